//! What a plan or an audit has not looked at. That is neither a finding nor a warning, but it must be said.

use serde::{Deserialize, Serialize};

/// Something that was not looked at. It is displayed with what changes that.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub enum Unchecked {
    /// kops's backups and control files. Every message says this in the same words.
    #[strum(to_string = "kops's backups weren't searched, and its control files weren't checked, because no state \
                         store is set. Name it with --state, or in the stack's parameter StateStore.")]
    StateStore,
}
