"""The commands with which the runbooks take kops's tags off a volume, and give them back."""

import pytest

from harness.shell import blocks, run_bash

EXAMPLE = "vol-0123456789abcdef0"


@pytest.mark.parametrize("step", [("lost-data.md", "5. Replace the emptied member"), ("alerts.md", "not_restorable")])
def test_nodes_lose_a_volume_and_find_it_again(aws, step):
    cluster = aws.cluster()
    volume = cluster.volumes["main/a"]
    before = dict(aws.ec2.tags[volume])
    [untag] = blocks(f"docs/runbooks/{step[0]}", step[1])
    run_bash(aws, untag.replace(EXAMPLE, volume))
    assert not cluster.findable().get("main/a")
    [tag] = blocks("docs/runbooks/no-quorum.md", "If the volumes lack tags")
    run_bash(aws, tag.replace(EXAMPLE, volume))
    assert aws.ec2.tags[volume] == before


def test_the_command_for_the_activities_names_a_group_of_the_cluster(aws):
    [group, *_] = aws.cluster().groups
    [command] = blocks("docs/runbooks/no-quorum.md", "1. Find out why the nodes don't launch")
    assert "Activities" in run_bash(aws, command.replace("control-plane-eu-west-2a.masters.k8s.mycompany.tld", group))
