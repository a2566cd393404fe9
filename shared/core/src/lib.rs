//! The data and rules that the functions and the command share. Nothing here does I/O or reads the clock.
//!
//! Each of these subjects only knows those before it, and has its own errors and their text:
//!
//! 1. [`cluster`]: the volumes, snapshots and nodes in EC2, and their tags.
//! 2. [`state_store`]: what kops keeps in S3.
//! 3. [`backup`]: the backups in both, and the choice of one.
//! 4. [`health`]: what each member lacks, and whether the cluster is in use, down or lost. [`state`] has the words.
//! 5. [`event`]: what somebody asks the function restore for.
//! 6. [`restore`]: plans and restores. [`response`] has what people are told of them.
//!
//! [`dlm`] has the rules about the policy, its runs and its snapshots, and [`schedule`] what is recorded of the jobs.
//! Whatever is stored is in a [`record`].

pub mod advice;
pub mod backup;
pub mod cluster;
pub mod day;
pub mod dlm;
pub mod error;
pub mod event;
pub mod format;
pub mod health;
pub mod ids;
pub mod lock;
pub mod record;
pub mod response;
pub mod restore;
pub mod schedule;
pub mod settings;
pub mod shell;
pub mod state;
pub mod state_store;
