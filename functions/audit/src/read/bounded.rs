//! Works on many clusters within Lambda's limit of 1,024 file descriptors.

use futures::{StreamExt, stream};

/// Each cluster needs a few connections at a time. Without one for SNS, the audit could tell nobody.
pub const CLUSTERS_AT_ONCE: usize = 32;

/// Awaits the work for each cluster. The results are in the same order.
pub async fn each<Work: Future>(work: impl IntoIterator<Item = Work>) -> Vec<Work::Output> {
    stream::iter(work).buffered(CLUSTERS_AT_ONCE).collect().await
}
