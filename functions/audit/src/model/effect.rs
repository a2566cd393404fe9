//! What a finding means for its cluster, if its kind doesn't say that.

use std::fmt;

use etcd_backup_core::ids::EtcdClusterName;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// An etcd cluster has lost the volumes for a quorum.
    Down(EtcdClusterName),
    /// The same, but nothing proves it.
    MayBeDown,
    /// Its volumes exist, but no node finds them.
    TagsLost(EtcdClusterName),
    /// The other members still have a quorum.
    MembersLost {
        etcd_cluster: EtcdClusterName,
        lost: usize,
        of: usize,
    },
    Deleted,
    AwaitsConsent,
}

impl fmt::Display for Effect {
    /// A few words for a subject. RESOLVED repeats the last of them: see [`super::cause::Cause::title`].
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |name: &EtcdClusterName| if name.is_main() { String::new() } else { format!(" of {name}") };
        match self {
            Self::Down(name) => write!(f, "etcd{} is down, volumes lost", part(name)),
            Self::MayBeDown => f.write_str("etcd may be down, volumes lost"),
            Self::TagsLost(name) => write!(f, "etcd{} is down, tags of volumes lost", part(name)),
            Self::MembersLost { etcd_cluster, lost, of } => {
                write!(f, "{} of {} members{} lost", in_words(*lost), in_words(*of), part(etcd_cluster))
            }
            Self::Deleted => f.write_str("cluster was deleted"),
            Self::AwaitsConsent => f.write_str("a change waits for consent"),
        }
    }
}

fn in_words(number: usize) -> String {
    let words = ["none", "one", "two", "three", "four", "five", "six", "seven"];
    words.get(number).map_or_else(|| number.to_string(), ToString::to_string)
}
