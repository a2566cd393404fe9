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
        self.times: list[datetime] = []

    def write(self, at: datetime) -> None:
        self.times.append(at)
        for file in self._files(at):
            self.s3.put_object(**file, Body=b"")

    def write_days(self, days: int) -> None:
        """One backup on each of so many days before today."""
        for age in range(days, 0, -1):
            self.write(self.aws.now.replace(hour=0, minute=5) - timedelta(days=age))

    def days(self) -> set[date]:
        return {at.date() for at in self.times}

    def delete(self, is_deleted: Callable[[datetime], bool]) -> None:
        for at in [*filter(is_deleted, self.times)]:
            self.times.remove(at)
            for file in self._files(at):
                self.s3.delete_object(**file)

    def thin_out(self, retention_days: int) -> None:
        """Keeps the last hour, the first backup of each hour for a week, and the first of each day for the retention."""
        kept = {at for at in self.times if self.aws.now - at < timedelta(hours=1)}
        for period, days in (("%F %H", 7), ("%F", retention_days)):
            young = (at for at in self.times if self.aws.now - at < timedelta(days=days))
            kept |= {*{f"{at:{period}}": at for at in sorted(young, reverse=True)}.values()}
        self.delete(lambda at: at not in kept)

    def _files(self, at: datetime) -> list[dict[str, str]]:
        return [self.cluster.file_in(self.store, f"backups/etcd/main/{at:%FT%TZ}-000001/{name}") for name in FILES]
