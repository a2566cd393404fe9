"""After a click on AWS's confirmation link, any reader of an alert can end the subscription. No page may invite that."""

import re

from harness.lambda_runtime import ROOT

SECTION = ROOT / "docs/getting-started.md"


def test_each_page_that_says_to_confirm_links_to_the_safe_way():
    assert "**Copy its link, and don't click it.**" in SECTION.read_text()
    pages = {*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")} - {SECTION}
    lines = [line for page in pages for line in page.read_text().splitlines()]
    asking = [line for line in lines if re.search(r"\bconfirm\b[^.]*(subscription|e-mail)", line, re.IGNORECASE)]
    assert asking and [line for line in asking if "getting-started.md#confirm-the-subscription" not in line] == []
