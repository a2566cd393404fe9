//! Reads etcd's database from a volume, and writes volumes for new members.
//!
//! | module | what it does |
//! |---|---|
//! | [`volume`] | copies the database out of a member's volume or its snapshot |
//! | [`trashcan`] | does the same for the databases that etcd-manager has replaced |
//! | [`database`] | reads a database, and writes a new one with the same keys |
//! | [`history`] | replays the write-ahead log (WAL) onto a database, and gives the state at each revision |
//! | [`member`] | writes the volume of a new member |
//!
//! Damaged input can't cause a panic, and takes neither much memory nor much time. The exception is a replay: its memory
//! grows with the log, so a crafted log can take gigabytes. Data in an unknown format is [`ReadError::Unsupported`],
//! never [`ReadError::Damaged`]. Errors never have keys or values.
//!
//! # Example
//!
//! Write a database, open it, and list its Pods. A file from `etcdctl snapshot save` is opened in the same way, and
//! [`volume::copy_database`] gets one out of a disk image.
//!
//! ```
//! use etcd_data::database::{Database, write_database};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let mut file = tempfile::tempfile()?;
//! // Without a source, it has no keys.
//! write_database(None, &|_| true, 1000, &mut file)?;
//!
//! let database = Database::open(file)?;
//! assert_eq!(database.summary()?.revision, 1000);
//! let pods = database.live(&|key| key.starts_with(b"/registry/pods/"))?;
//! assert!(pods.is_empty());
//! # Ok(())
//! # }
//! ```

pub mod database;
pub mod history;
pub mod member;
pub mod protobuf;
pub mod trashcan;
pub mod volume;

mod bbolt;
mod blocks;
mod bytes;
mod error;
mod ext4;
mod log;
mod messages;
mod read_ahead;
#[cfg(test)]
mod tests;

pub use error::ReadError;
