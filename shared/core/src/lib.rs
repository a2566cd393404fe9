//! The data and rules that the functions and the command share. Nothing here does I/O or reads the clock.
//!
//! Each of these subjects only knows those before it, and has its own errors and their text:
//!
//! 1. [`cluster`]: the volumes, snapshots and nodes in EC2, and their tags.
//! 2. [`state_store`]: what kops keeps in S3.
//! 3. [`backup`]: the backups in both, and the choice of one.
//! 4. [`health`]: what each member lacks, and whether the cluster is in use, down or lost. [`state`] has the words.
//! 5. [`restore`]: events, plans, restores and responses.

pub mod advice;
pub mod backup;
pub mod cluster;
pub mod dlm;
pub mod error;
pub mod format;
pub mod health;
pub mod ids;
pub mod ledger;
pub mod lock;
pub mod restore;
pub mod runs;
pub mod settings;
pub mod shell;
pub mod state;
pub mod state_store;
