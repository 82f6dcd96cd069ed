//! Lists rows of many buckets, sorted by id and optionally filtered by an id prefix.
//!
//! In a bucket, keys begin with a header of fixed size (channel type or length of the id), and are then sorted by id. For each header, the search
//! seeks to the first wanted id and stops at the first id that is not needed. So the cost is one seek per bucket and header, and does not grow with
//! the number of rows.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, Step, StoreError, keys as store_keys};
use wk_types::Bucket;

use super::list::bucket_of;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, SORTED_TIME};
use crate::shard::keys;

/// Bytes after the id in a row's key.
pub(super) const SUB_BYTES: usize = 4;

/// Id, then channel type or device flag: the sort order of an answer.
pub(super) type Name = (String, u32);

pub(super) struct Buckets(pub(super) RangeInclusive<u16>);

impl Buckets {
    pub(super) fn new(first: Bucket, through: Option<u32>) -> Result<Self, Refusal> {
        let last = through.map_or(Ok(first), bucket_of)?;
        Ok(Self(first.index()..=last.index()))
    }
}

pub(super) fn rows(db: &DataDb, request: &pb::RowsRequest, buckets: &Buckets, limit: usize) -> Result<pb::RowsReply, Refusal> {
    let after = request.after.as_ref().map(|key| (key.id.clone(), key.sub));
    let mut first = First::new(limit, after, &request.prefix);
    let keys = Keys { cf: Cf::Meta, table: &|bucket| keys::table(bucket, request.table()), lead: 2, tail: SUB_BYTES, time: SORTED_TIME };
    keys.walk(db, buckets, &request.prefix, &first.start.clone(), |_, key, value| {
        let (id, sub) = keys::row_decode(key).ok_or(StoreError::Shape { what: "row key" })?;
        first.offer(id, sub, value.len(), || Ok(Some(value.to_vec())))
    })?;
    let row = |((id, sub), value)| pb::PutRow { key: Some(pb::RowKey { table: request.table, id, sub }), value };
    Ok(pb::RowsReply { more: first.bound.is_some(), rows: first.kept.into_iter().map(row).collect(), sorted: true })
}

/// Collects the first `limit` entries that are sorted after the name `after`.
pub(super) struct First<T> {
    limit: usize,
    after: Option<Name>,
    /// Smallest id that can be needed.
    pub(super) start: String,
    pub(super) kept: BTreeMap<Name, T>,
    bytes: usize,
    /// First entry that did not fit.
    pub(super) bound: Option<Name>,
}

impl<T> First<T> {
    pub(super) fn new(limit: usize, after: Option<Name>, prefix: &str) -> Self {
        let start = after.as_ref().map_or("", |(id, _)| id).max(prefix).to_owned();
        Self { limit, after, start, kept: BTreeMap::new(), bytes: 0, bound: None }
    }

    /// Keeps an entry if it belongs to the answer. Returns `false` if the answer has no room for this entry or any later one.
    pub(super) fn offer(
        &mut self,
        id: &str,
        sub: u32,
        bytes: usize,
        entry: impl FnOnce() -> Result<Option<T>, Refusal>,
    ) -> Result<bool, Refusal> {
        let behind = |name: &Name| (id, sub) >= (name.0.as_str(), name.1);
        if self.bound.as_ref().is_some_and(behind) {
            return Ok(false);
        }
        let name = (id.to_owned(), sub);
        if self.after.as_ref().is_some_and(|after| name <= *after) {
            return Ok(true);
        }
        let Some(entry) = entry()? else { return Ok(true) };
        self.kept.insert(name, entry);
        self.bytes += id.len() + bytes;
        if self.kept.len() > self.limit || self.kept.len() > 1 && self.bytes > ANSWER_BYTES_MAX {
            self.bound = self.kept.pop_last().map(|(name, _)| name);
        }
        Ok(true)
    }
}

/// Format of the keys in a list: a prefix for each bucket, `lead` bytes, the id, `tail` bytes.
pub(super) struct Keys<'a> {
    pub(super) cf: Cf,
    pub(super) table: &'a dyn Fn(Bucket) -> Vec<u8>,
    pub(super) lead: usize,
    pub(super) tail: usize,
    /// Time limit of a walk.
    pub(super) time: Duration,
}

impl Keys<'_> {
    /// Passes each key, without the prefix of its bucket, to `take`, if its id begins with `prefix` and is not below `start`. `take` returns `false`
    /// to skip the rest of the ids with this header.
    pub(super) fn walk(
        &self,
        db: &DataDb,
        buckets: &Buckets,
        prefix: &str,
        start: &str,
        mut take: impl FnMut(Bucket, &[u8], &[u8]) -> Result<bool, Refusal>,
    ) -> Result<(), Refusal> {
        let until = Instant::now() + self.time;
        let mut fault = Ok(());
        let mut index = *buckets.0.start();
        let table = |index| Bucket::from_index(index).map(|bucket| (bucket, (self.table)(bucket)));
        let begin = |table: &[u8]| [table, &vec![0; self.lead], start.as_bytes()].concat();
        let (Some(mut at), Some((_, last))) = (table(index), table(*buckets.0.end())) else { return Ok(()) };
        db.skip(self.cf, &begin(&at.1), &store_keys::prefix_end(&last), |key, value| {
            let Some(rest) = key.strip_prefix(&at.1[..]) else {
                if Instant::now() > until {
                    fault = Err(Refusal::too_large("the list took too long: use a longer id prefix"));
                    return Step::End;
                }
                index += 1;
                let Some(next) = table(index) else { return Step::End };
                at = next;
                return Step::To(begin(&at.1));
            };
            let Some((lead, id)) =
                rest.split_at_checked(self.lead).and_then(|(lead, id)| Some((lead, id.get(..id.len().checked_sub(self.tail)?)?)))
            else {
                fault = Err(StoreError::Shape { what: "key of a list" }.into());
                return Step::End;
            };
            let search = |lead: &[u8]| [&at.1[..], lead, start.as_bytes()].concat();
            if id < start.as_bytes() {
                // Because of the bytes after the id, this key may already be sorted after the seek target. Seek only forwards, to avoid an endless
                // loop.
                return Some(search(lead)).filter(|first| key < &first[..]).map_or(Step::Next, Step::To);
            }
            let more = if id.starts_with(prefix.as_bytes()) { take(at.0, rest, value) } else { Ok(false) };
            match more {
                Ok(true) => Step::Next,
                Ok(false) => {
                    let mut next = store_keys::prefix_end(lead);
                    next.resize(next.len().max(self.lead), 0);
                    Step::To(search(&next))
                }
                Err(refusal) => {
                    fault = Err(refusal);
                    Step::End
                }
            }
        })?;
        fault
    }
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};
    use wk_types::BUCKETS;

    use super::*;

    const INFO: pb::Table = pb::Table::ChannelInfo;

    fn db(ids: &[String]) -> (tempfile::TempDir, DataDb) {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for id in ids {
            for sub in [1, 2] {
                let key = pb::RowKey { table: INFO.into(), id: id.clone(), sub };
                batch.put(Cf::Meta, keys::row(&key).unwrap(), id.clone().into_bytes());
            }
        }
        db.write(&batch).unwrap();
        (folder, db)
    }

    fn ask(prefix: &str, limit: u32) -> pb::RowsRequest {
        pb::RowsRequest { table: INFO.into(), prefix: prefix.into(), through: Some(u32::from(BUCKETS) - 1), limit, ..Default::default() }
    }

    /// All pages of a list.
    fn all(db: &DataDb, mut request: pb::RowsRequest) -> Vec<(String, u32)> {
        let mut names = Vec::new();
        loop {
            let reply = super::super::rows(db, &request).unwrap();
            assert!(reply.sorted);
            names.extend(reply.rows.iter().map(|row| (String::from_utf8(row.value.clone()).unwrap(), row.key.as_ref().unwrap().sub)));
            request.after = reply.rows.last().and_then(|row| row.key.clone());
            if !reply.more {
                return names;
            }
        }
    }

    #[test]
    fn every_row_with_a_beginning_comes_once_and_in_order() {
        let odd = ["", "u", "u\0", "u\0\0\0\0\u{1}", "U1", "u1 <b>", "群", "群1", "u\u{10ffff}", "v"];
        let mut ids: Vec<String> = (0..500).map(|n| format!("u{n}")).chain(odd.iter().skip(1).map(ToString::to_string)).collect();
        let (_folder, db) = db(&ids);
        ids.sort_unstable();
        for prefix in ["", "u", "u1", "u49", "u499", "群", "u\0", "x"] {
            let wanted: Vec<_> = ids.iter().filter(|id| id.starts_with(prefix)).flat_map(|id| [(id.clone(), 1), (id.clone(), 2)]).collect();
            for limit in [1, 7, 10_000] {
                assert_eq!(all(&db, ask(prefix, limit)), wanted, "{prefix:?}, pages of {limit}");
            }
        }
    }

    /// `cargo test --release -p wk-cluster --lib browse::sorted -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn a_page_of_many() {
        let ids: Vec<String> = (0..100_000).map(|n| format!("user{n}")).collect();
        let (_folder, db) = db(&ids);
        for prefix in ["", "u", "user5", "user9999", "user99999", "x"] {
            let begun = Instant::now();
            let found = super::super::rows(&db, &ask(prefix, 20)).unwrap().rows.len();
            println!("{prefix:?}: {found} rows in {:?}", begun.elapsed());
        }
    }
}
