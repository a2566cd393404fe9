//! What is stored of a source.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::model::source::Source;

/// A source that the stack has read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sight {
    pub source: Source,
    /// The first of the audits in a row that have lacked it.
    pub lacking_since: Option<Timestamp>,
}
