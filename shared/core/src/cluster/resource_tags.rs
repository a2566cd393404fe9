//! The tags of a volume or snapshot, and what they say.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

use super::tags::{Membership, Tags, UnclearTags, cluster_of, owner};
use crate::ids::{ClusterName, MemberKey};

/// Tags that are parsed once. Clones share the tags and the result, as the snapshots of a volume do.
#[derive(Clone, Debug, Default)]
pub struct ResourceTags(Arc<(Tags, OnceLock<Meaning>)>);

#[derive(Clone, Debug)]
struct Meaning {
    membership: Option<Result<Membership, UnclearTags>>,
    owner: Option<(ClusterName, MemberKey)>,
    cluster: Option<ClusterName>,
}

impl ResourceTags {
    fn meaning(&self) -> &Meaning {
        let (tags, meaning) = &*self.0;
        meaning.get_or_init(|| Meaning {
            membership: Membership::of(tags),
            owner: owner(tags),
            cluster: cluster_of(tags),
        })
    }

    /// See [`Membership::of`].
    pub fn membership(&self) -> Option<Result<&Membership, &UnclearTags>> {
        self.meaning().membership.as_ref().map(Result::as_ref)
    }

    /// See [`owner`].
    pub fn owner(&self) -> Option<(ClusterName, MemberKey)> {
        self.meaning().owner.clone()
    }

    /// See [`cluster_of`].
    pub fn cluster(&self) -> Option<ClusterName> {
        self.meaning().cluster.clone()
    }
}

impl<T: Into<Tags>> From<T> for ResourceTags {
    fn from(tags: T) -> Self {
        Self(Arc::new((tags.into(), OnceLock::new())))
    }
}

impl Deref for ResourceTags {
    type Target = Tags;

    fn deref(&self) -> &Tags {
        &self.0.0
    }
}

impl DerefMut for ResourceTags {
    fn deref_mut(&mut self) -> &mut Tags {
        let (tags, meaning) = Arc::make_mut(&mut self.0);
        meaning.take();
        tags
    }
}

impl PartialEq for ResourceTags {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0) || **self == **other
    }
}

impl Eq for ResourceTags {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::tags::CLUSTER;

    #[test]
    fn a_change_is_parsed_again_and_leaves_the_clones_alone() {
        let first = ResourceTags::from([(CLUSTER.to_owned(), "one".to_owned())]);
        assert_eq!(first.cluster(), Some("one".into()));
        let mut second = first.clone();
        second.insert(CLUSTER.to_owned(), "two".to_owned());
        assert_eq!((first.cluster(), second.cluster()), (Some("one".into()), Some("two".into())));
    }
}
