//! What is stored of a source.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::model::source::Watched;

/// A source that the stack has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KnownSource {
    pub source: Watched,
    /// The first of the audits in a row that have lacked it.
    pub lacking_since: Option<Timestamp>,
}
