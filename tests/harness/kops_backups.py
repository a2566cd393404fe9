"""Many days of kops's backups of `main`, and how etcd-manager thins them out. They are empty, so nobody may read them."""

from collections.abc import Callable
from datetime import date, datetime, timedelta

from harness.aws import Aws
from harness.fleet import Cluster

FILES = ("etcd.backup.gz", "_etcd_backup.meta")


class KopsBackups:
    def __init__(self, aws: Aws, cluster: Cluster, store: str) -> None:
        self.aws, self.cluster, self.store = aws, cluster, store
        self.s3 = aws.boto("s3")

    def files(self) -> list[tuple[datetime, dict[str, str]]]:
        """Those of all backups, also of the real ones, each with the time in its name."""
        folder = self.cluster.file_in(self.store, "backups/etcd/main/20")
        keys = [
            one["Key"]
            for one in self.s3.list_objects_v2(Bucket=folder["Bucket"], Prefix=folder["Key"]).get("Contents", [])
        ]
        return [(datetime.fromisoformat(key.split("/")[-2][:19]), folder | {"Key": key}) for key in keys]

    def write(self, at: datetime) -> None:
        for name in FILES:
            file = self.cluster.file_in(self.store, f"backups/etcd/main/{at:%FT%TZ}-000001/{name}")
            self.aws.put_file(self.aws.region, **file, Body=b"")

    def write_days(self, days: int) -> None:
        """One backup on each of so many days before today."""
        for age in range(days, 0, -1):
            self.write(self.aws.now.replace(hour=0, minute=5) - timedelta(days=age))

    def days(self) -> set[date]:
        return {at.date() for at, _ in self.files()}

    def delete(self, is_deleted: Callable[[datetime], bool]) -> None:
        for at, file in self.files():
            if is_deleted(at):
                self.s3.delete_object(**file)

    def thin_out(self, retention_days: int) -> None:
        """Keeps the last hour, the first backup of each hour for a week, and the first of each day for the retention."""
        times = {at for at, _ in self.files()}
        kept = {at for at in times if self.aws.now - at < timedelta(hours=1)}
        for period, days in (("%F %H", 7), ("%F", retention_days)):
            young = (at for at in times if self.aws.now - at < timedelta(days=days))
            kept |= {*{f"{at:{period}}": at for at in sorted(young, reverse=True)}.values()}
        # etcd-manager deletes all versions, and leaves no delete marker.
        folder = self.cluster.file_in(self.store, "backups/etcd/main/20")
        going = {file["Key"] for at, file in self.files() if at not in kept}
        pages = self.s3.get_paginator("list_object_versions").paginate(Bucket=folder["Bucket"], Prefix=folder["Key"])
        for page in [*pages] if going else []:
            for one in page.get("Versions", []) + page.get("DeleteMarkers", []):
                if one["Key"] in going:
                    self.s3.delete_object(Bucket=folder["Bucket"], Key=one["Key"], VersionId=one["VersionId"])
