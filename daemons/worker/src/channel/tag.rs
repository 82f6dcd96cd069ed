//! Receiver tags: the receivers of a channel's messages, grouped by push worker and encoded once (`docs/protocol/semantics.md` §10).

use std::collections::BTreeSet;

use bytes::Bytes;
use wk_link::item::Receivers;
use wk_rpc::Table;
use wk_types::channel::SYSTEM_UID;
use wk_types::{BUCKETS, Bucket, Daemon, Place, Pool};

use super::cache::Since;
use crate::limits::RECEIVERS_PER_DELIVER;

const PUSH: Daemon = Daemon::Worker(Pool::Push);

/// Push worker of each bucket.
#[derive(Debug, Clone)]
pub struct Owners {
    /// Incremented with each change; 0: no table yet.
    pub version: u32,
    /// All push workers, on all nodes.
    places: BTreeSet<Place>,
    of_bucket: Box<[Place]>,
}

impl Default for Owners {
    fn default() -> Self {
        Self { version: 0, places: BTreeSet::new(), of_bucket: vec![Place::default(); usize::from(BUCKETS)].into() }
    }
}

impl Owners {
    /// Applies a node table. Returns true when owners have changed. Ignores a table in which a bucket has no owner.
    pub fn set(&mut self, table: &Table) -> bool {
        let Some(of_bucket) = table.owners(PUSH).map(|[owner, _]| owner).collect::<Option<Box<[Place]>>>() else { return false };
        if self.version > 0 && self.of_bucket == of_bucket {
            return false;
        }
        self.places = of_bucket.iter().copied().collect();
        self.of_bucket = of_bucket;
        self.version += 1;
        true
    }

    fn of(&self, uid: &str) -> Place {
        self.of_bucket.get(usize::from(Bucket::of(uid).index())).copied().unwrap_or_default()
    }
}

/// Receivers for one push worker, at most [`RECEIVERS_PER_DELIVER`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    pub to: Place,
    /// Number of uids.
    pub count: u32,
    /// Encoded list of uids.
    pub bytes: Bytes,
}

impl Part {
    fn uids(&self) -> impl Iterator<Item = &str> {
        Receivers::new(self.count, &self.bytes).iter()
    }

    fn without(&self, changed: &Since) -> Self {
        if !self.uids().any(|uid| changed.contains_key(uid)) {
            return self.clone();
        }
        let (count, bytes) = Receivers::encode_list(self.uids().filter(|uid| !changed.contains_key(*uid)));
        Self { to: self.to, count, bytes }
    }

    fn takes(&self, other: &Self) -> bool {
        self.to == other.to && (self.count + other.count) as usize <= RECEIVERS_PER_DELIVER
    }

    fn add(&mut self, other: &Self) {
        (self.count, self.bytes) = Receivers::encode_list(self.uids().chain(other.uids()));
    }
}

/// Receivers of a channel. Immutable: a change creates a new tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tag {
    /// All receivers, grouped by push worker.
    pub parts: Box<[Part]>,
    /// Number of uids.
    pub uids: usize,
    /// [`Owners::version`] for which the tag was built.
    pub version: u32,
}

impl Tag {
    /// Groups `uids`, which must not contain duplicates. The system account receives nothing.
    #[must_use]
    pub fn build<'a>(uids: impl IntoIterator<Item = &'a str>, owners: &Owners) -> Self {
        let mut groups: Vec<(Place, Vec<&str>)> = Vec::new();
        let mut total = 0;
        for uid in uids {
            if uid == SYSTEM_UID {
                continue;
            }
            total += 1;
            let owner = owners.of(uid);
            match groups.iter_mut().find(|(to, _)| *to == owner) {
                Some((_, group)) => group.push(uid),
                None => groups.push((owner, vec![uid])),
            }
        }
        let chunks = groups.iter().flat_map(|(to, group)| group.chunks(RECEIVERS_PER_DELIVER).map(move |chunk| (*to, chunk)));
        let parts = chunks
            .map(|(to, chunk)| {
                let (count, bytes) = Receivers::encode_list(chunk.iter().copied());
                Part { to, count, bytes }
            })
            .collect();
        Self { parts, uids: total, version: owners.version }
    }

    /// Returns the receivers after changes of members. Unchanged parts are shared with this tag.
    #[must_use]
    pub fn after(&self, changed: &Since, owners: &Owners) -> Self {
        let mut parts: Vec<Part> = self.parts.iter().map(|part| part.without(changed)).filter(|part| part.count > 0).collect();
        let joined = changed.iter().filter(|(_, joined)| **joined).map(|(uid, _)| &**uid);
        for part in Self::build(joined, owners).parts {
            match parts.iter_mut().rev().find(|known| known.takes(&part)) {
                Some(known) => known.add(&part),
                None => parts.push(part),
            }
        }
        let uids: usize = parts.iter().map(|part| part.count as usize).sum();
        // Many users have left, so most Delivers would have few receivers. Build the tag anew.
        if parts.len() > owners.places.len() + 2 * uids.div_ceil(RECEIVERS_PER_DELIVER) {
            return Self::build(parts.iter().flat_map(|part| part.uids()), owners);
        }
        Self { parts: parts.into(), uids, version: owners.version }
    }

    /// Adds an empty part for each push worker that has none. Such a worker may have connections that subscribed without being members.
    #[must_use]
    pub fn everywhere(mut self, owners: &Owners) -> Self {
        let missing = owners.places.iter().filter(|place| self.parts.iter().all(|part| part.to != **place));
        let empty: Vec<Part> = missing.map(|to| Part { to: *to, count: 0, bytes: Bytes::new() }).collect();
        self.parts = self.parts.into_iter().chain(empty).collect();
        self
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1 as node;
    use wk_types::owner_slot;

    use super::*;

    fn table(slots: &[u32]) -> Table {
        let pool = node::PoolSlots { daemon: PUSH.to_string(), slots: slots.to_vec(), ..node::PoolSlots::default() };
        node::Table { epoch: 1, pools: vec![pool], ..node::Table::default() }.into()
    }

    #[test]
    fn groups_by_owner_and_cuts_long_lists() {
        let mut owners = Owners::default();
        assert!(owners.set(&table(&[0, 1])) && !owners.set(&table(&[0, 1])) && !owners.set(&table(&[])));
        let uids: Vec<String> = (0..5000).map(|n| format!("u{n}")).collect();
        let tag = Tag::build(uids.iter().map(String::as_str).chain([SYSTEM_UID]), &owners);
        assert_eq!((tag.uids, tag.version), (5000, 1));
        assert_eq!(tag.parts.iter().map(|p| p.count).sum::<u32>(), 5000);
        for part in &tag.parts {
            assert!(part.count <= 1000);
            let list = Receivers::new(part.count, &part.bytes);
            assert!(list.iter().all(|uid| owner_slot(Bucket::of(uid), &[0, 1]) == Some(part.to.slot())));
        }
        // Members come and go.
        let mut members: BTreeSet<&str> = uids.iter().map(String::as_str).collect();
        let since = |uids: &[&str], joined| uids.iter().map(|uid| ((*uid).into(), joined)).collect::<Since>();
        let mut changed = tag;
        for (uids, joined) in [(&["a", "b", "u7"][..], true), (&["u8", "a", "c"][..], false), (&["a"][..], true)] {
            changed = changed.after(&since(uids, joined), &owners);
            if joined {
                members.extend(uids)
            } else {
                members.retain(|uid| !uids.contains(uid))
            }
            let mut found: Vec<&str> = changed.parts.iter().flat_map(Part::uids).collect();
            found.sort_unstable();
            assert!(found.iter().eq(&members) && changed.uids == members.len(), "each once");
            assert!(changed.parts.len() <= 8 && changed.parts.iter().all(|part| part.count <= 1000));
            assert!(changed.parts.iter().all(|part| part.uids().all(|uid| owner_slot(Bucket::of(uid), &[0, 1]) == Some(part.to.slot()))));
        }
        let all_but_few: Vec<&str> = members.iter().copied().filter(|uid| uid.len() > 2).collect();
        let few = changed.after(&since(&all_but_few, false), &owners);
        assert_eq!(few.uids, members.len() - all_but_few.len());
        assert!(few.parts.len() <= 4, "the tag is rebuilt with fewer parts");
        let slots =
            |uids: &[&str]| Tag::build(uids.iter().copied(), &owners).everywhere(&owners).parts.iter().map(|p| p.to.slot()).sum::<u16>();
        assert_eq!((slots(&[]), slots(&["a"])), (1, 1), "slots 0 and 1, once each");
    }
}
