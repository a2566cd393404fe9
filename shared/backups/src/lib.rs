//! Finds, reads and chooses the backups of a cluster, and remembers what is known about them and about restores.
//!
//! A [`catalog::Catalog`] lists the backups and reads them. [`choose`] picks the one that an event asks for. Nothing here
//! logs or stores a key or a value out of etcd.

#![warn(missing_docs)]

pub mod catalog;
pub mod choose;
mod disk;
pub mod objects;
pub mod read;
pub mod records;
pub mod replay;
pub mod snapshot_volume;
pub mod state_store;
pub mod walk;
