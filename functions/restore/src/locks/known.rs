//! The locks of the Region. An invocation lists them once, however many clusters it works on.

use etcd_backup_aws::{Aws, locks};
use etcd_backup_core::error::AwsError;
use etcd_backup_core::ids::SnapshotId;
use etcd_backup_core::lock::Locks;

#[derive(Default)]
pub struct KnownLocks(Option<Locks>);

impl KnownLocks {
    /// They may be some minutes old.
    pub async fn all(&mut self, aws: &Aws) -> Result<&mut Locks, AwsError> {
        let all = match self.0.take() {
            Some(all) => all,
            None => locks::all(aws).await?,
        };
        Ok(self.0.insert(all))
    }

    /// Asks for the lock of one snapshot again. Returns whether it has changed.
    pub async fn refresh(&mut self, aws: &Aws, snapshot: &SnapshotId) -> Result<bool, AwsError> {
        let all = self.all(aws).await?;
        let lock = locks::of(aws, snapshot).await?;
        let has_changed = all.remove(snapshot) != lock;
        all.extend(lock.map(|lock| (snapshot.clone(), lock)));
        Ok(has_changed)
    }
}
