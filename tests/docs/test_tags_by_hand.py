"""The commands with which the runbooks take kops's tags off a volume, and give them back."""

import re

from harness.programs import require
from harness.shell import blocks, run_bash, run_with_real_cli, section

EXAMPLE = "vol-0123456789abcdef0"


def test_nodes_lose_a_volume_and_find_it_again_with_the_tags_of_the_table(aws):
    require("aws")
    cluster = aws.cluster()
    volume = cluster.volumes["main/b"]
    before = dict(aws.ec2.tags[volume])
    [untag] = blocks("docs/runbooks/one-lost-member.md", "Take a volume out of the cluster")
    run_bash(aws, untag.replace(EXAMPLE, volume))
    assert not cluster.findable().get("main/b")
    page = "docs/runbooks/no-quorum.md", "If the volumes lack tags"
    rows = re.findall(r"^ *\| (`.*`) \| `(.*?)`", section(*page), re.MULTILINE)
    table = {key.strip("`"): value for keys, value in rows for key in keys.split(", ")}
    show, add = blocks(*page)
    shown = run_with_real_cli(show.replace(EXAMPLE, volume), aws.environment_of("person"))
    for key, value in table.items():
        if f'"{key}"' not in shown:
            command = add.replace("k8s.io/role/master", key).replace('"1"', f'"{value}"')
            run_bash(aws, f"VOLUME={volume}\n{command}")
    assert aws.ec2.tags[volume] == before


def test_the_command_for_the_activities_names_a_group_of_the_cluster(aws):
    [group, *_] = aws.cluster().groups
    [command] = blocks("docs/runbooks/no-quorum.md", "1. Find out why the nodes don't launch")
    assert "Activities" in run_bash(aws, command.replace("control-plane-eu-west-2a.masters.k8s.mycompany.tld", group))
