"""A cluster with the real volumes of the fixture trashcans, at the time of the fixture."""

import json
from typing import Any

from harness.history import time
from harness.images import emptied_image, put_on, trashcan_set
from harness.stack import STORE


def move_to_set(aws: Any, cluster: Any, name: str) -> None:
    """Gives the volumes the data of a set, at its time."""
    images = trashcan_set(name)
    aws.clock.move_to(time(json.loads(images["main/a"].with_name("meta.json").read_text())["taken_at"]))
    put_on(aws, cluster, {**images})


def emptied_cluster(aws: Any, name: str) -> Any:
    """kops has backed up revision 107, and etcd has run on to 180. Now the volumes have `emptied` or `begun-anew`."""
    cluster = aws.cluster()
    move_to_set(aws, cluster, "restored-by-ctl")
    aws.settings["STATE_STORE"] = cluster.write_control_files(STORE.removeprefix("s3://"))
    s3, folder = aws.boto("s3"), cluster.file_in(STORE, "backups/etcd/main/2")
    for file in s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"])["Contents"]:
        s3.delete_object(Bucket=folder["Bucket"], Key=file["Key"])
    cluster.last_backup = cluster.back_up_by_kops(STORE)
    aws.invoke("restore", {"cluster": cluster.name, "action": "check"})
    move_to_set(aws, cluster, name)
    if name == "emptied":
        # Its database is only complete with the journal, which the emulated etcd-manager doesn't read.
        put_on(aws, cluster, {f"main/{member}": emptied_image("abc", member) for member in "abc"})
    cluster.back_up_by_kops(STORE)
    move_to_set(aws, cluster, name)
    aws.advance(minutes=1)
    return cluster
