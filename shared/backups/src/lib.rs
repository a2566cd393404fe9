//! Finds, reads and chooses the backups of a cluster.
//!
//! A [`Catalog`] lists the backups and reads them. [`select`] picks the one that a selector asks for, and [`timeline`]
//! says what has changed between two times. [`prune`] says which leftovers may be deleted.
//! Nothing here logs or stores a key or a value out of etcd.

mod catalog;
mod ebs_reader;
mod error;
pub mod file;
mod open;
pub mod prune;
mod replay;
pub mod select;
pub mod state_store;
pub mod timeline;
mod trashcan;

pub use self::catalog::{Catalog, eligible, is_from_before};
pub use self::ebs_reader::{BlocksChecksum, EbsReader};
pub use self::error::{OpenError, run_blocking};
pub use self::open::{OpenBackup, kubernetes_version};
pub use self::replay::Replay;
