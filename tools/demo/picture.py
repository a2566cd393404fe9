"""Draws docs/restore.svg: the terminal of a real restore on the emulated AWS, up to the lines that say it is done."""

import re
from html import escape

from demo import screen_after, up_to_done
from harness.lambda_runtime import ROOT
from scene import CLUSTER, COLUMNS, Scene

# In pixels. Each piece of text gets its place and width, so the columns fit with any font.
COLUMN, ROW, MARGIN = 8.4, 20, 20
# By the terminal's codes. The picture has its own background, so it looks the same on light and dark pages.
STYLES = {
    "1": 'font-weight="bold"',
    "2": 'opacity="0.7"',
    "31": 'fill="#ff7b72"',
    "32": 'fill="#56d364"',
    "33": 'fill="#e3b341"',
    "36": 'fill="#76e3ea"',
}


def draw(lines: list[str]) -> str:
    texts, row, styles = [], 1, set()
    for line in lines:
        column = 0
        for codes, word in re.findall(r"\x1b\[([\d;]*)m|\x1b\[[\d;?]*[A-Za-z]|([^\x1b ]+| )", line):
            if not word:
                styles = set() if codes in ("", "0") else styles | set(codes.split(";"))
                continue
            if column + len(word) > COLUMNS:
                row, column = row + 1, 0
            if word != " ":
                place = f'x="{MARGIN + column * COLUMN:.1f}" y="{MARGIN + row * ROW - 5}" textLength="{len(word) * COLUMN:.1f}"'
                texts.append(
                    f"<text {' '.join([place, *(STYLES[code] for code in sorted(styles))])}>{escape(word)}</text>"
                )
            column += len(word)
        texts.append("\n")
        row += 1
    width, height = round(2 * MARGIN + COLUMNS * COLUMN), 2 * MARGIN + (row - 1) * ROW
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">\n'
        f'<rect x="0.5" y="0.5" width="{width - 1}" height="{height - 1}" rx="8" fill="#161b22" stroke="#6e7681"/>\n'
        '<g fill="#e6edf3" font-family="ui-monospace, Menlo, Consolas, DejaVu Sans Mono, monospace" font-size="14">\n'
        f"{''.join(texts)}</g>\n</svg>\n"
    )


def main(aws: Scene) -> None:
    aws.begin(days_before_deletion=1, control_plane_nodes=3)
    aws.kops.lose_volumes()
    screen = up_to_done(screen_after(aws, f"restore {CLUSTER}", typed=f"{CLUSTER}\n"))
    (ROOT / "docs/restore.svg").write_text(draw(screen.split("\n")))


if __name__ == "__main__":
    scene = Scene()
    try:
        main(scene)
    finally:
        scene.reset()
