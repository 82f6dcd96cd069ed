//! Receiver tags: the receivers of a channel's messages, grouped by push worker and encoded once
//! (`docs/reference/semantics.md` §10).

use std::collections::BTreeSet;

use bytes::Bytes;
use hashbrown::HashMap;
use wk_link::item::Receivers;
use wk_rpc::Table;
use wk_types::channel::SYSTEM_UID;
use wk_types::{BUCKETS, Bucket, Daemon, Pool, ProcessAddr};

use crate::limits::RECEIVERS_PER_DELIVER;

const PUSH_POOL: Daemon = Daemon::Worker(Pool::Push);

/// Last change of membership of each user: true if the user joined, false if the user left.
pub type MemberDelta = HashMap<Box<str>, bool>;

/// Push worker of each bucket.
#[derive(Debug, Clone)]
pub struct PushOwners {
    /// Incremented with each change; 0: no table yet.
    pub version: u32,
    /// All push workers, on all nodes.
    pub(super) workers: BTreeSet<ProcessAddr>,
    by_bucket: Box<[ProcessAddr]>,
}

impl Default for PushOwners {
    fn default() -> Self {
        Self {
            version: 0,
            workers: BTreeSet::new(),
            by_bucket: vec![ProcessAddr::default(); usize::from(BUCKETS)].into(),
        }
    }
}

impl PushOwners {
    /// Applies a node table. Returns true when owners have changed. A bucket whose node is down keeps its last owner.
    /// The table is ignored if there is none.
    pub fn update(&mut self, table: &Table) -> bool {
        let owners = table.owners(PUSH_POOL).zip(&self.by_bucket);
        let owners = owners.map(|([owner, _], last)| if self.version > 0 { owner.or(Some(*last)) } else { owner });
        let Some(by_bucket) = owners.collect::<Option<Box<[ProcessAddr]>>>() else { return false };
        if self.version > 0 && self.by_bucket == by_bucket {
            return false;
        }
        self.workers = by_bucket.iter().copied().collect();
        self.by_bucket = by_bucket;
        self.version += 1;
        true
    }

    fn owner_of(&self, uid: &str) -> ProcessAddr {
        self.by_bucket.get(usize::from(Bucket::for_key(uid).index())).copied().unwrap_or_default()
    }
}

/// Receivers for one push worker, at most [`RECEIVERS_PER_DELIVER`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverTagPart {
    pub worker: ProcessAddr,
    /// Number of uids.
    pub count: u32,
    /// Encoded list of uids.
    pub bytes: Bytes,
}

impl ReceiverTagPart {
    fn uids(&self) -> impl Iterator<Item = &str> {
        Receivers::new(self.count, &self.bytes).iter()
    }

    fn without(&self, delta: &MemberDelta) -> Self {
        if !self.uids().any(|uid| delta.contains_key(uid)) {
            return self.clone();
        }
        let (count, bytes) = Receivers::encode_list(self.uids().filter(|uid| !delta.contains_key(*uid)));
        Self { worker: self.worker, count, bytes }
    }

    fn can_merge(&self, other: &Self) -> bool {
        self.worker == other.worker && (self.count + other.count) as usize <= RECEIVERS_PER_DELIVER
    }

    fn merge(&mut self, other: &Self) {
        (self.count, self.bytes) = Receivers::encode_list(self.uids().chain(other.uids()));
    }
}

/// Receivers of a channel. Immutable: a change creates a new tag.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReceiverTag {
    /// All receivers, grouped by push worker.
    pub parts: Box<[ReceiverTagPart]>,
    /// Number of uids.
    pub uid_count: usize,
    /// [`PushOwners::version`] for which the tag was built.
    pub owners_version: u32,
}

impl ReceiverTag {
    /// Groups `uids`, which must not contain duplicates. The system account receives nothing.
    #[must_use]
    pub fn build<'a>(uids: impl IntoIterator<Item = &'a str>, owners: &PushOwners) -> Self {
        let mut groups: Vec<(ProcessAddr, Vec<&str>)> = Vec::new();
        let mut total = 0;
        for uid in uids {
            if uid == SYSTEM_UID {
                continue;
            }
            total += 1;
            let owner = owners.owner_of(uid);
            match groups.iter_mut().find(|(worker, _)| *worker == owner) {
                Some((_, group)) => group.push(uid),
                None => groups.push((owner, vec![uid])),
            }
        }
        let chunks = groups
            .iter()
            .flat_map(|(worker, group)| group.chunks(RECEIVERS_PER_DELIVER).map(move |chunk| (*worker, chunk)));
        let parts = chunks
            .map(|(worker, chunk)| {
                let (count, bytes) = Receivers::encode_list(chunk.iter().copied());
                ReceiverTagPart { worker, count, bytes }
            })
            .collect();
        Self { parts, uid_count: total, owners_version: owners.version }
    }

    /// Returns the receivers after changes of members. Unchanged parts are shared with this tag.
    #[must_use]
    pub fn with_delta(&self, delta: &MemberDelta, owners: &PushOwners) -> Self {
        let mut parts: Vec<ReceiverTagPart> =
            self.parts.iter().map(|part| part.without(delta)).filter(|part| part.count > 0).collect();
        let joined = delta.iter().filter(|(_, joined)| **joined).map(|(uid, _)| &**uid);
        for part in Self::build(joined, owners).parts {
            match parts.iter_mut().rev().find(|existing| existing.can_merge(&part)) {
                Some(existing) => existing.merge(&part),
                None => parts.push(part),
            }
        }
        let uid_count: usize = parts.iter().map(|part| part.count as usize).sum();
        // Many users have left, so most Delivers would have few receivers. Build the tag anew.
        if parts.len() > owners.workers.len() + 2 * uid_count.div_ceil(RECEIVERS_PER_DELIVER) {
            return Self::build(parts.iter().flat_map(|part| part.uids()), owners);
        }
        Self { parts: parts.into(), uid_count, owners_version: owners.version }
    }

    /// Adds an empty part for each push worker that has none. Such a worker may have connections that subscribed
    /// without being members.
    #[must_use]
    pub fn with_all_workers(mut self, owners: &PushOwners) -> Self {
        let missing = owners.workers.iter().filter(|worker| self.parts.iter().all(|part| part.worker != **worker));
        let empty: Vec<ReceiverTagPart> =
            missing.map(|worker| ReceiverTagPart { worker: *worker, count: 0, bytes: Bytes::new() }).collect();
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
        let pool =
            node::PoolSlots { daemon: PUSH_POOL.to_string(), slots: slots.to_vec(), ..node::PoolSlots::default() };
        node::Table { epoch: 1, pools: vec![pool], ..node::Table::default() }.into()
    }

    #[test]
    fn groups_by_owner_and_splits_long_lists() {
        let mut owners = PushOwners::default();
        assert!(owners.update(&table(&[0, 1])));
        assert!(!owners.update(&table(&[0, 1])));
        assert!(!owners.update(&table(&[])));
        let uids: Vec<String> = (0..5000).map(|n| format!("u{n}")).collect();
        let tag = ReceiverTag::build(uids.iter().map(String::as_str).chain([SYSTEM_UID]), &owners);
        assert_eq!((tag.uid_count, tag.owners_version), (5000, 1));
        assert_eq!(tag.parts.iter().map(|part| part.count).sum::<u32>(), 5000);
        for part in &tag.parts {
            assert!(part.count <= 1000);
            let list = Receivers::new(part.count, &part.bytes);
            assert!(list.iter().all(|uid| owner_slot(Bucket::for_key(uid), &[0, 1]) == Some(part.worker.slot())));
        }
        // Members come and go.
        let mut members: BTreeSet<&str> = uids.iter().map(String::as_str).collect();
        let delta_of = |uids: &[&str], joined| uids.iter().map(|uid| ((*uid).into(), joined)).collect::<MemberDelta>();
        let mut updated = tag;
        for (uids, joined) in [(&["a", "b", "u7"][..], true), (&["u8", "a", "c"][..], false), (&["a"][..], true)] {
            updated = updated.with_delta(&delta_of(uids, joined), &owners);
            if joined {
                members.extend(uids)
            } else {
                members.retain(|uid| !uids.contains(uid))
            }
            let mut found: Vec<&str> = updated.parts.iter().flat_map(ReceiverTagPart::uids).collect();
            found.sort_unstable();
            assert!(found.iter().eq(&members), "each once");
            assert_eq!(updated.uid_count, members.len(), "each once");
            assert!(updated.parts.len() <= 8);
            assert!(updated.parts.iter().all(|part| part.count <= 1000));
            assert!(updated.parts.iter().all(|part| {
                part.uids().all(|uid| owner_slot(Bucket::for_key(uid), &[0, 1]) == Some(part.worker.slot()))
            }));
        }
        let all_but_few: Vec<&str> = members.iter().copied().filter(|uid| uid.len() > 2).collect();
        let few = updated.with_delta(&delta_of(&all_but_few, false), &owners);
        assert_eq!(few.uid_count, members.len() - all_but_few.len());
        assert!(few.parts.len() <= 4, "the tag is rebuilt with fewer parts");
        let slots = |uids: &[&str]| {
            ReceiverTag::build(uids.iter().copied(), &owners)
                .with_all_workers(&owners)
                .parts
                .iter()
                .map(|part| part.worker.slot())
                .sum::<u16>()
        };
        assert_eq!((slots(&[]), slots(&["a"])), (1, 1), "slots 0 and 1, once each");
    }
}
