//! What an audit speaks of: findings, their kinds, causes and keys, and the sources that it reads.

pub mod cause;
pub mod effect;
pub mod finding;
pub mod key;
pub mod kind;
pub mod request;
pub mod source;

use etcd_backup_core::ids::ClusterName;

/// A cluster, or `None` for the account.
pub type Subject = Option<ClusterName>;
