"""Tests that no text from outside can put a command into a line that people paste, or send control codes to a terminal.

Control-plane nodes write to the state store and to etcd, and many people may write tags.
"""

import json
import re
import subprocess

import pytest

from harness.images import attached_volume, node, put_on, sound_image, with_objects
from harness.invariants import event_to_apply
from harness.lambda_runtime import FunctionError

BUCKET = "my-kops-state"
# Runs `pwn` without quotes, in double quotes and in single quotes.
METACHARACTERS = """$(pwn)`pwn`;pwn;'$(pwn)'"$(pwn)"|pwn"""
# Clears the screen in two ways, overwrites the line, reverses the text, and begins a line that looks like a command.
CONTROL_CODES = "\x1b[2J\x9b2J\r\u202e\naws $(pwn)\n"
PROGRAMS = ("aws", "kubectl", "kops", "terraform", "etcd-backup")
# A command may go on in indented lines. `E` is the folder of an etcd cluster in the state store.
COMMAND = re.compile(
    rf"^ *(?:E=.*\n.+|(?:{'|'.join(PROGRAMS)}) (?!is |has |keeps |would ).*)(?:(?<=[&|\\])\n.+)*", re.MULTILINE
)


class Reader:
    """Somebody who reads every answer and every alert, and pastes every command in them into bash."""

    def __init__(self, aws, folder):
        self._aws, self._folder = aws, folder
        self.commands, self.text = [], ""

    def invoke(self, name, event):
        """Returns the answer, or the type of the error."""
        try:
            answer = self._aws.invoke(name, event)
            texts = [
                answer["text"],
                answer.get("problem") or "",
                *answer.get("warnings", []),
                *answer.get("next_steps", []),
            ]
        except FunctionError as error:
            assert error.type != "Runtime.ExitError", error
            answer, texts = error.type, [error.message]
        while self._aws.messages:
            texts += self._aws.messages.pop().values()
        for text in texts:
            assert not re.search("[\0-\x09\x0b-\x1f\x7f-\x9f\u202e]", text), text
            for command in COMMAND.findall(text):
                assert is_harmless(command, self._folder), f"{command}\n\nin\n\n{text}"
                self.commands.append(command)
        self.text += "\n".join(texts)
        return answer

    def has_pasted(self, *words):
        return any(all(word in command for word in words) for command in self.commands)


def is_harmless(command, folder):
    """Whether bash understands the command, and runs no other program than those that it is meant to."""
    stand_ins = [f"{program}() {{ :; }}" for program in (*PROGRAMS, "jq", "sleep", "grep")]
    script = "\n".join([*stand_ins, "pwn() { : >pwned; }", command])
    result = subprocess.run(["bash", "-c", script], cwd=folder, stdin=subprocess.DEVNULL, capture_output=True)
    return not result.stderr and not (folder / "pwned").exists()


@pytest.mark.parametrize("quote", ["", "'", '"'])
def test_quotes_alone_would_not_be_enough(tmp_path, quote):
    [command] = COMMAND.findall(f"Delete it:\naws s3 rm {quote}{METACHARACTERS}{quote}\nThen go on.")
    assert not is_harmless(command, tmp_path) and (tmp_path / "pwned").exists()


@pytest.fixture(params=[METACHARACTERS, METACHARACTERS + CONTROL_CODES], ids=["metacharacters", "control codes"])
def evil(request):
    return request.param


@pytest.fixture
def reader(aws, tmp_path):
    return Reader(aws, tmp_path)


def look_at(reader, cluster):
    """Asks for everything that changes nothing. Returns the plan."""
    reader.invoke("audit", {})
    reader.invoke("restore", {"cluster": cluster.name, "action": "list"})
    return reader.invoke("restore", {"cluster": cluster.name, "action": "plan"})


def apply(reader, planned):
    return reader.invoke("restore", event_to_apply(planned))


def add_volume(aws, tags):
    """boto3 couldn't read an answer that has these tags."""
    id = aws.boto("ec2").create_volume(AvailabilityZone="eu-west-2a", Size=20)["VolumeId"]
    aws.ec2.tags[id].update(tags)
    return id


def test_tags(aws, reader, evil):
    cluster = aws.cluster(control_plane_nodes=1)
    aws.ec2.tags[cluster.volumes["main/a"]].update({"Name": f"name{evil}", f"key{evil}": f"value{evil}"})
    aws.ec2.tags[cluster.back_up()["main/a"]][f"key{evil}"] = f"value{evil}"
    assert apply(reader, look_at(reader, cluster))["stage"] == "done"

    # One more volume: of the same member, and with other names of a member, of its peers, and of an etcd cluster.
    tags = {key: value for key, value in aws.ec2.tags[cluster.volumes["main/a"]].items() if key != "k8s.io/etcd/main"}
    for etcd_cluster, members in [
        ("main", "a/a"),
        ("main", f"b{evil}/a,b{evil}"),
        ("main", f"b/b,c{evil}"),
        (f"etcd{evil}", "a/a"),
    ]:
        id = add_volume(aws, tags | {"Name": f"other{evil}", f"k8s.io/etcd/{etcd_cluster}": members})
        reader.invoke("restore", {"cluster": cluster.name, "action": "backup"})
        aws.advance(minutes=1)
        look_at(reader, cluster)
        aws.boto("ec2").delete_volume(VolumeId=id)
        assert id in reader.text

    # A tag that must be removed is named in the command.
    tags, key = aws.ec2.tags[cluster.volumes["main/a"]], f"kubernetes.io/cluster/other{evil}"
    tags.update({"Name": f"a.etcd-main.{cluster.name}", key: "owned"})
    look_at(reader, cluster)
    assert reader.has_pasted("delete-tags", "pwn"), reader.text
    del tags[key]

    # Without volumes, the members are known from the tags of snapshots.
    cluster.lose_volumes()
    look_at(reader, cluster)

    # A cluster's name comes from a tag, too.
    name = f"cluster{evil}"
    add_volume(
        aws,
        {
            "KubernetesCluster": name,
            "k8s.io/role/master": "1",
            "k8s.io/etcd/main": "a/a,b,c",
            "Name": f"a.etcd-main.{name}",
        },
    )
    aws.advance(days=2)
    reader.invoke("audit", {})
    for unknown in ("unknown.mycompany.tld", name):
        reader.invoke("restore", {"cluster": unknown, "action": "plan"})


@pytest.mark.slow
def test_names_of_autoscaling_groups(aws, reader, evil):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    cluster.back_up()
    groups = aws.autoscaling.autoscaling_groups
    _, group = groups.popitem()
    group.name = f"group{evil}"
    groups[group.name] = group
    aws.boto("autoscaling").suspend_processes(AutoScalingGroupName=group.name, ScalingProcesses=["Launch"])
    look_at(reader, cluster)
    assert reader.has_pasted("resume-processes", "group", "pwn")

    aws.boto("autoscaling").resume_processes(AutoScalingGroupName=group.name, ScalingProcesses=["Launch"])
    aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    aws.zones_without_capacity = {"eu-west-2a"}
    assert apply(reader, look_at(reader, cluster))["healthy"] is False


def test_names_and_files_in_the_state_store(aws, reader, evil):
    cluster = aws.cluster(control_plane_nodes=1)
    store = aws.settings["STATE_STORE"] = cluster.write_control_files(BUCKET)
    s3 = aws.boto("s3")

    def file(path):
        return cluster.file_in(store, f"backups/etcd/{path}")

    # The newest backup, and the versions and places in files.
    aws.advance(minutes=5)
    sound, newest = cluster.back_up_by_kops(store), f"{aws.now:%Y-%m-%dT%H:%M:%SZ}-backup{evil}"
    s3.put_object(
        **file(f"main/{newest}/etcd.backup.gz"),
        Body=s3.get_object(**file(f"main/{sound}/etcd.backup.gz"))["Body"].read(),
    )
    for version in ("3.5.1", f"3.4.1{evil}"):
        s3.put_object(
            **file(f"main/{newest}/_etcd_backup.meta"),
            Body=json.dumps({"etcdVersion": version, "clusterSpec": {"etcdVersion": version}}),
        )
        look_at(reader, cluster)
    cluster.write_spec(
        store, kubernetes=f"1.35.0{evil}", etcd=f"3.6.0{evil}", kmsKeyId=f"key{evil}", encryptedVolume=True
    )
    look_at(reader, cluster)
    cluster.write_spec(store, backup_store=f"s3://store{evil}")
    assert look_at(reader, cluster) == "NoBackup"
    assert re.search("s3://store.* --local", reader.text)
    s3.delete_object(**cluster.file_in(store, "cluster-completed.spec"))

    # Repairs, which name a command, the newest backup, and the folder of an etcd cluster.
    s3.delete_object(**file("main/control/etcd-cluster-spec"))
    look_at(reader, cluster)
    assert reader.has_pasted("_etcd_backup.meta"), reader.text
    for etcd_cluster in ("main", f"folder{evil}"):
        s3.put_object(**file(f"{etcd_cluster}/control/command{evil} /_command.json"), Body="{}")
    assert look_at(reader, cluster) == "StateStoreUnsafe"
    assert reader.has_pasted("aws s3 rm", "command", "pwn")


def test_names_in_the_database(aws, reader, evil, tmp_path):
    cluster = aws.cluster(control_plane_nodes=1, etcd_clusters=("main",))
    objects = {}
    for name in ("plain", f"name{evil}"):
        objects |= node(name, f"v1.33.4{evil}", instance=f"i-{evil}")
        objects |= attached_volume(name, add_volume(aws, {"Name": f"pod{evil}"}), name)
    put_on(aws, cluster, {"main/a": with_objects(sound_image("main", "a", "a"), tmp_path, objects)})
    aws.settings["STATE_STORE"] = store = cluster.write_control_files(BUCKET)
    cluster.write_spec(store)
    assert apply(reader, look_at(reader, cluster))["stage"] == "done"
    assert reader.has_pasted("kubectl delete volumeattachment plain")
    assert not reader.has_pasted("pwn"), "Kubernetes allows no such name, so the object is ignored"
