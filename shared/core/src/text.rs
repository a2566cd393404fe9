//! Parts of messages.

use std::fmt::Display;

use itertools::Itertools;

/// These commands create blank volumes in the place of missing ones, or move tags back to old volumes.
pub const NO_KOPS: &str =
    "nobody may run kops update cluster, kops reconcile cluster or terraform apply";

pub fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().join(", ")
}

/// Like [`list`], but only counts the items after the first `max`: `a, b and 7 more`.
pub fn short_list(items: impl IntoIterator<Item = impl Display>, max: usize) -> String {
    let mut items = items.into_iter();
    let listed = list(items.by_ref().take(max));
    match items.count() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
