//! Lists sorted by age, the newest entry first: channels by their oldest message, rows of a table by a time in them, and all bans and mutes.
//!
//! Rows are stored by id, so the newest ones cannot be found directly. [`Ages`] reads the ids and times of a list on the first request, and keeps
//! them in memory. [`DataDb::changes`] tells in which buckets rows were added or removed since then, and only these are read again. So a page costs a
//! pass through the cached times, and reads of the rows that it shows. Writes have no extra cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_rpc::clock::unix_ms;
use wk_store::{Cf, DataDb, Direction, Listed, StoreError, keys as store_keys};
use wk_types::channel::CMD_SUFFIX;
use wk_types::hash::listed_place;
use wk_types::{BUCKETS, Bucket};

use super::list::range;
use crate::channel::rows::ChanRow;
use crate::error::Refusal;
use crate::limits::{AGES_BYTES_MAX, ANSWER_BYTES_MAX, ROWS_MAX, SEARCH_TIME};
use crate::shard::keys;

/// Flag of a banned channel.
const BAN: u8 = 1;
/// Flag of a disbanded channel.
const DISBAND: u8 = 2;

/// Cached fields of a list entry.
#[derive(Debug, Clone, Copy)]
struct Entry {
    /// Sort key, see [`listed_place`].
    place: i64,
    /// Position of the id in `Known::names`.
    start: u32,
    id_bytes: u16,
    /// Channel type or device flag.
    sub: u8,
    marks: u8,
}

/// Cached entries of a bucket.
#[derive(Debug, Default)]
pub(super) struct Known {
    /// Value of [`DataDb::changes`] before the entries were read. `None`: they were never read.
    changes: Option<u64>,
    entries: Vec<Entry>,
    names: String,
    /// For channels with messages: time of the newest message. Unit: ms since 1970.
    newest_ms: i64,
    /// For bans and mutes: time at which each entry expires. [`i64::MAX`]: never. Unit: ms since 1970.
    ends: Vec<i64>,
}

impl Known {
    fn read(db: &DataDb, listed: Listed, bucket: Bucket) -> Result<Self, Refusal> {
        let (mut known, mut fault) = (Self { changes: Some(db.changes(listed, bucket)), ..Self::default() }, Ok(()));
        let (cf, prefix) = match keys::table_of(listed) {
            Some(table) => (Cf::Meta, keys::table(bucket, table)),
            None => range(bucket, 0),
        };
        db.visit(cf, &prefix, &store_keys::prefix_end(&prefix), Direction::Forward, |key, value| {
            match described(listed, key.get(prefix.len()..).unwrap_or_default(), value) {
                Ok(Some(row)) => {
                    known.newest_ms = known.newest_ms.max(row.last_ms);
                    known.add(&row);
                }
                Ok(None) => {}
                Err(error) => fault = Err(error),
            }
            fault.is_ok()
        })?;
        fault?;
        known.entries.shrink_to_fit();
        known.names.shrink_to_fit();
        known.ends.shrink_to_fit();
        Ok(known)
    }

    fn add(&mut self, row: &Described<'_>) {
        let (start, id_bytes) = (u32::try_from(self.names.len()), u16::try_from(row.id.len()));
        if let (Ok(start), Ok(id_bytes)) = (start, id_bytes) {
            let place = listed_place(row.ms, row.id, row.sub.into());
            self.entries.push(Entry { place, start, id_bytes, sub: row.sub, marks: row.marks });
            self.names.push_str(row.id);
            self.ends.extend(row.end_ms);
        }
    }

    /// Whether an entry is still valid. The check is needed because expired bans and mutes are not deleted from the database.
    fn holds(&self, n: usize, now_ms: i64) -> bool {
        self.ends.get(n).is_none_or(|end_ms| *end_ms > now_ms)
    }

    fn id(&self, entry: &Entry) -> &str {
        let start = usize::try_from(entry.start).unwrap_or(usize::MAX);
        self.names.get(start..start.saturating_add(entry.id_bytes.into())).unwrap_or_default()
    }

    /// Ids and channel types of the entries.
    pub(super) fn names(&self) -> impl Iterator<Item = (&str, u8)> {
        self.entries.iter().map(|entry| (self.id(entry), entry.sub))
    }

    /// For channels with messages: whether the list contains this channel. The entries are sorted by type and id, as their rows are.
    pub(super) fn has(&self, id: &str, kind: u8) -> bool {
        self.entries.binary_search_by(|entry| (entry.sub, self.id(entry)).cmp(&(kind, id))).is_ok()
    }

    /// Id, channel type and creation time of each entry. Unit: ms since 1970.
    pub(super) fn made(&self) -> impl Iterator<Item = (&str, u8, i64)> {
        self.entries.iter().map(|entry| (self.id(entry), entry.sub, entry.place.div_euclid(1_000_000)))
    }

    /// Time of the newest message when the entries were read. Unit: ms since 1970.
    pub(super) fn newest_ms(&self) -> i64 {
        self.newest_ms
    }

    fn bytes(&self) -> usize {
        self.names.len() + size_of_val(&*self.entries) + size_of_val(&*self.ends)
    }
}

/// Fields of an entry, as read from its row.
#[derive(Default)]
struct Described<'a> {
    id: &'a str,
    sub: u8,
    ms: i64,
    marks: u8,
    /// See [`Known::newest_ms`].
    last_ms: i64,
    /// See [`Known::ends`].
    end_ms: Option<i64>,
}

/// Decodes a row. `None`: it belongs to no list.
fn described<'a>(listed: Listed, key: &'a [u8], value: &[u8]) -> Result<Option<Described<'a>>, StoreError> {
    let shape = || StoreError::Shape { what: "key of a list" };
    if listed == Listed::Logs {
        let (sub, id) = key.split_first().and_then(|(sub, id)| Some((*sub, std::str::from_utf8(id).ok()?))).ok_or_else(shape)?;
        let row = ChanRow::decode(value)?;
        let log = Described { id, sub, ms: i64::from(row.first_s) * 1000, last_ms: row.last_ms, ..Described::default() };
        return Ok((!id.ends_with(CMD_SUFFIX)).then_some(log));
    }
    let (id, sub) = keys::row_decode(key).ok_or_else(shape)?;
    let of_time = |ms| Described { ms, ..Described::default() };
    let row = match listed {
        Listed::Users => pb::UserRow::decode(value).map(|row| of_time(row.created_at_ms)).ok(),
        Listed::Devices => pb::DeviceRow::decode(value).map(|row| of_time(row.updated_at_ms)).ok(),
        Listed::Settings | Listed::Logs => {
            // A row that cannot be decoded is treated as empty, because the channel exists. The next write replaces it.
            let row = pb::ChannelInfoRow::decode(value).unwrap_or_default();
            Some(Described { marks: (u8::from(row.ban) * BAN) | (u8::from(row.disband) * DISBAND), ..of_time(row.created_at_ms) })
        }
        Listed::Barred => pb::ChannelInfoRow::decode(value).ok().filter(|row| row.ban || row.send_ban).map(|row| barred(&row)),
    };
    Ok(row.and_then(|row| Some(Described { id, sub: u8::try_from(sub).ok()?, ..row })))
}

/// Combines a ban and a mute: the later start and the later end.
fn barred(row: &pb::ChannelInfoRow) -> Described<'static> {
    let bars = [(row.ban, &row.banned), (row.send_ban, &row.muted)].into_iter().filter(|(holds, _)| *holds);
    // Bans and mutes that were set through the first version of the HTTP API have no times.
    let times = bars.map(|(_, bar)| bar.as_ref().map_or((row.updated_at_ms, 0), |bar| (bar.since_ms, bar.until_ms)));
    times.fold(Described { end_ms: Some(0), ..Described::default() }, |all, (since_ms, until_ms)| {
        let end_ms = if until_ms == 0 { i64::MAX } else { until_ms };
        Described { ms: all.ms.max(since_ms), end_ms: all.end_ms.max(Some(end_ms)), ..all }
    })
}

/// Page of a list: ids with their channel types or device flags, sorted by their distance from the start of the page.
struct NamesPage {
    names: Vec<(String, u8)>,
    /// Position of the last entry.
    last: i64,
    /// Number of matching entries on all pages.
    total: u64,
    /// More entries follow.
    more: bool,
}

type Lists = BTreeMap<Listed, Vec<Known>>;

/// Cached ids and times of the lists that were requested.
#[derive(Debug, Default)]
pub struct Ages {
    lists: Mutex<Lists>,
}

impl Ages {
    /// Returns a page of a list.
    ///
    /// # Errors
    /// [`Refusal`], also when there are too many entries, or when the table has no times.
    pub fn newest(&self, db: &DataDb, request: &pb::NewestRequest) -> Result<pb::NewestReply, Refusal> {
        let listed = match request.table() {
            pb::Table::Unspecified => Listed::Logs,
            pb::Table::User => Listed::Users,
            pb::Table::Device => Listed::Devices,
            pb::Table::ChannelInfo => Listed::Settings,
            pb::Table::Barred => Listed::Barred,
            _ => return Err(Refusal::rejected("rows of this table have no age")),
        };
        let table = keys::table_of(listed);
        let NamesPage { names, last: beside, total, more } = self.page(db, listed, request)?;
        let named = |(id, sub): (String, u8)| pb::RowKey { table: table.map_or(0, Into::into), id, sub: sub.into() };
        let wanted: Vec<pb::RowKey> = names.into_iter().map(named).collect();
        let stored = match table {
            Some(_) => db.multi_get(Cf::Meta, &wanted.iter().map(keys::row).collect::<Result<Vec<_>, _>>()?)?,
            None => vec![Some(Bytes::new()); wanted.len()],
        };
        if stored.iter().flatten().map(Bytes::len).sum::<usize>() > ANSWER_BYTES_MAX {
            return Err(Refusal::too_large("the rows of the page are too large"));
        }
        // A row may have been removed since its id was cached.
        let row = |(key, value): (pb::RowKey, Option<Bytes>)| Some(pb::PutRow { key: Some(key), value: value?.into() });
        let mut rows: Vec<pb::PutRow> = wanted.into_iter().zip(stored).filter_map(row).collect();
        if request.page.is_some_and(|page| page.newer) {
            rows.reverse();
        }
        Ok(pb::NewestReply { rows, more, total, beside })
    }

    /// Passes the cached channels with messages, and those with settings, to `look`.
    ///
    /// # Errors
    /// [`Refusal`]: there are too many channels, or the time ran out while the cache was updated. In the second case, the next request continues the
    /// update.
    pub(super) fn logs_and_settings<T>(
        &self,
        db: &DataDb,
        within: Duration,
        look: impl FnOnce((&[Known], &[Known])) -> T,
    ) -> Result<T, Refusal> {
        let (mut lists, until) = (self.lists.lock(), Instant::now() + within);
        refresh(&mut lists, db, Listed::Logs, until)?;
        refresh(&mut lists, db, Listed::Settings, until)?;
        match (lists.get(&Listed::Logs), lists.get(&Listed::Settings)) {
            (Some(logs), Some(settings)) => Ok(look((logs, settings))),
            _ => Err(Refusal::too_large("there are too many channels to keep their list in memory")),
        }
    }

    fn page(&self, db: &DataDb, listed: Listed, request: &pb::NewestRequest) -> Result<NamesPage, Refusal> {
        let limit = usize::try_from(request.limit).ok().filter(|_| (1..=ROWS_MAX).contains(&request.limit));
        let (page, limit) = (request.page.unwrap_or_default(), limit.ok_or_else(|| Refusal::rejected("limit is out of range"))?);
        let mut lists = self.lists.lock();
        refresh(&mut lists, db, listed, Instant::now() + SEARCH_TIME)?;
        let (known, now_ms) = (lists.get(&listed).map_or(&[][..], Vec::as_slice), unix_ms());
        let fits = |entry: &Entry| {
            let marks = (u8::from(request.ban) * BAN) | (u8::from(request.disband) * DISBAND);
            request.sub.is_none_or(|sub| sub == u32::from(entry.sub)) && entry.marks & marks == marks
        };
        // Keeps the entries nearest to the start of the page, as (distance, bucket, index). One entry more than the limit shows that a next page
        // exists.
        let (mut kept, mut total) = (BTreeSet::new(), 0);
        for (bucket, known) in known.iter().enumerate() {
            for (n, entry) in known.entries.iter().enumerate().filter(|(n, entry)| fits(entry) && known.holds(*n, now_ms)) {
                total += 1;
                let distance = |place: i64| if page.newer { place } else { place.saturating_neg() };
                if page.beside != 0 && distance(entry.place) <= distance(page.beside) {
                    continue;
                }
                let at = (distance(entry.place), bucket, n);
                if kept.len() <= limit || kept.last().is_some_and(|last| at < *last) {
                    kept.insert(at);
                }
                if kept.len() > limit + 1 {
                    kept.pop_last();
                }
            }
        }
        let name = |(_, bucket, n): &(i64, usize, usize)| {
            let known = known.get(*bucket)?;
            known.entries.get(*n).map(|entry| (known.id(entry).to_owned(), entry.sub))
        };
        let last = kept.iter().take(limit).next_back().map_or(0, |(distance, ..)| if page.newer { *distance } else { -distance });
        Ok(NamesPage { names: kept.iter().take(limit).filter_map(name).collect(), last, total, more: kept.len() > limit })
    }
}

/// Reloads the buckets that have changed, and returns their number. If the deadline passes, fails but keeps the buckets that were already reloaded.
fn refresh(lists: &mut Lists, db: &DataDb, listed: Listed, until: Instant) -> Result<usize, Refusal> {
    let (buckets, mut read) = (lists.entry(listed).or_default(), 0);
    buckets.resize_with(usize::from(BUCKETS), Known::default);
    let mut bytes: usize = buckets.iter().map(Known::bytes).sum();
    for (bucket, known) in (0..BUCKETS).filter_map(Bucket::from_index).zip(buckets.iter_mut()) {
        if known.changes == Some(db.changes(listed, bucket)) {
            continue;
        }
        if Instant::now() > until {
            return Err(Refusal::too_large("the list took too long: repeat the request to continue"));
        }
        bytes -= known.bytes();
        *known = Known::read(db, listed, bucket)?;
        bytes += known.bytes();
        read += 1;
        if bytes > AGES_BYTES_MAX {
            lists.clear();
            return Err(Refusal::too_large("there are too many entries to sort them by time"));
        }
    }
    // The memory limit also applies to all lists together. If it is exceeded, the other lists are dropped.
    if lists.values().flatten().map(Known::bytes).sum::<usize>() > AGES_BYTES_MAX {
        lists.retain(|other, _| *other == listed);
    }
    Ok(read)
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options};

    use super::*;

    fn db() -> (tempfile::TempDir, DataDb) {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        (folder, db)
    }

    #[test]
    fn pages_lie_side_by_side() {
        let (_folder, db) = db();
        let mut batch = Batch::new();
        for n in 0..300_u32 {
            // Three channels for each second, and as many command channels.
            let first_s = 1 + n / 3;
            let row = ChanRow { number: 1, first_seq: 1, last_seq: 1, first_s, senders: Some(Default::default()), ..Default::default() };
            for id in [format!("g{n}"), format!("g{n}{CMD_SUFFIX}")] {
                let key = store_keys::chan(Bucket::of(&format!("g{n}")), if n % 2 == 0 { 2 } else { 3 }, id.as_bytes());
                batch.put(Cf::Chan, key, row.encode());
            }
        }
        db.write(&batch).unwrap();
        let place = |(id, sub): &(String, u32)| {
            let n: i64 = id.trim_start_matches('g').parse().unwrap();
            listed_place((1 + n / 3) * 1000, id, *sub)
        };
        let ages = Ages::default();
        let ask = |sub, page| {
            let reply = ages.newest(&db, &pb::NewestRequest { sub, page: Some(page), limit: 7, ..Default::default() }).unwrap();
            let names: Vec<_> = reply.rows.into_iter().filter_map(|row| row.key).map(|key| (key.id, key.sub)).collect();
            (names, reply.more, reply.total)
        };
        for (sub, count) in [(None, 300), (Some(2), 150), (Some(4), 0)] {
            let (mut pages, mut page) = (Vec::new(), pb::AgePage::default());
            loop {
                let (names, more, total) = ask(sub, page);
                assert_eq!(total, count);
                pages.push(names);
                if !more {
                    break;
                }
                page.beside = place(&pages[pages.len() - 1][6]);
            }
            let all = pages.concat();
            assert!(all.len() as u64 == count && all.is_sorted_by(|a, b| place(a) > place(b)), "{all:?}");
            if let Some(third) = pages.get(2) {
                let back = ask(sub, pb::AgePage { beside: place(&third[0]), newer: true });
                assert_eq!((back.0, back.1), (pages[1].clone(), true));
            }
        }
    }

    fn put(batch: &mut Batch, id: &str, sub: u32, row: &pb::ChannelInfoRow) {
        let key = keys::row(&pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.into(), sub }).unwrap();
        batch.put(Cf::Meta, &key, row.encode_to_vec());
        let (listed, bucket) = keys::listed(&key).unwrap();
        batch.touch(listed, bucket);
    }

    #[test]
    fn bans_and_mutes_come_once_with_the_newest_first_until_they_end() {
        let (_folder, db) = db();
        let (mut batch, now_ms) = (Batch::new(), unix_ms());
        let bar = |since_ms, until_ms| Some(pb::Bar { since_ms, until_ms, ..Default::default() });
        for n in 0..2_000 {
            put(&mut batch, &format!("u{n}"), 1, &pb::ChannelInfoRow { large: true, created_at_ms: n, ..Default::default() });
        }
        let both = pb::ChannelInfoRow { ban: true, send_ban: true, banned: bar(5, now_ms - 1), muted: bar(9, 0), ..Default::default() };
        put(&mut batch, "both", 1, &both);
        put(&mut batch, "over", 1, &pb::ChannelInfoRow { ban: true, banned: bar(7, now_ms - 1), ..Default::default() });
        put(&mut batch, "day", 2, &pb::ChannelInfoRow { ban: true, banned: bar(8, now_ms + 86_400_000), ..Default::default() });
        put(&mut batch, "first", 1, &pb::ChannelInfoRow { ban: true, updated_at_ms: 6, ..Default::default() });
        db.write(&batch).unwrap();
        let ages = Ages::default();
        let ask = |request| {
            let reply = ages.newest(&db, &pb::NewestRequest { table: pb::Table::Barred.into(), limit: 2, ..request }).unwrap();
            let ids: Vec<String> = reply.rows.into_iter().map(|row| row.key.unwrap().id).collect();
            (ids.join(" "), reply.more, reply.total, reply.beside)
        };
        let (ids, more, total, beside) = ask(pb::NewestRequest::default());
        assert_eq!((ids.as_str(), more, total), ("both day", true, 3));
        let page = Some(pb::AgePage { beside, newer: false });
        let (ids, more, ..) = ask(pb::NewestRequest { page, ..Default::default() });
        assert_eq!((ids.as_str(), more), ("first", false));
        assert_eq!(ask(pb::NewestRequest { sub: Some(1), ..Default::default() }).0, "both first");
        let key = pb::RowKey { table: pb::Table::Barred.into(), id: "both".into(), sub: 1 };
        assert!(keys::row(&key).is_err(), "this table cannot be written");
    }

    #[test]
    fn only_buckets_that_have_changed_are_read_again() {
        let (_folder, db) = db();
        let mut batch = Batch::new();
        for n in 0..5_000 {
            let row = pb::ChannelInfoRow { created_at_ms: 1 + n, ban: n % 1_000 == 0, ..Default::default() };
            put(&mut batch, &format!("g{n}"), 2, &row);
        }
        db.write(&batch).unwrap();
        let ages = Ages::default();
        let ask = |request| {
            let reply = ages.newest(&db, &pb::NewestRequest { table: pb::Table::ChannelInfo.into(), limit: 3, ..request }).unwrap();
            let ids: Vec<String> = reply.rows.into_iter().map(|row| row.key.unwrap().id).collect();
            (ids.join(" "), reply.more, reply.total)
        };
        let read = || refresh(&mut ages.lists.lock(), &db, Listed::Settings, Instant::now() + SEARCH_TIME).unwrap();
        assert_eq!(ask(pb::NewestRequest::default()), ("g4999 g4998 g4997".into(), true, 5_000));
        assert_eq!(read(), 0);
        // One channel is banned, one is removed, and one is new.
        let mut batch = Batch::new();
        put(&mut batch, "g77", 2, &pb::ChannelInfoRow { created_at_ms: 78, ban: true, ..Default::default() });
        put(&mut batch, "new", 3, &pb::ChannelInfoRow { created_at_ms: 9_999, ..Default::default() });
        let gone = keys::row(&pb::RowKey { table: pb::Table::ChannelInfo.into(), id: "g4999".into(), sub: 2 }).unwrap();
        batch.delete(Cf::Meta, &gone);
        batch.touch(Listed::Settings, Bucket::of("g4999"));
        db.write(&batch).unwrap();
        assert_eq!(read(), 3);
        assert_eq!(ask(pb::NewestRequest::default()), ("new g4998 g4997".into(), true, 5_000));
        let banned = pb::NewestRequest { ban: true, ..Default::default() };
        assert_eq!(ask(banned), ("g4000 g3000 g2000".into(), true, 6));
        let page = Some(pb::AgePage { beside: listed_place(2_001, "g2000", 2), newer: false });
        assert_eq!(ask(pb::NewestRequest { page, ..banned }), ("g1000 g77 g0".into(), false, 6));
        assert_eq!(ask(pb::NewestRequest { sub: Some(3), ..Default::default() }), ("new".into(), false, 1));
    }

    /// `cargo test --release -p wk-cluster --lib browse::listed -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn what_a_page_of_many_costs() {
        let (_folder, db) = db();
        let mut batch = Batch::new();
        (0..100_000).for_each(|n| put(&mut batch, &format!("group{n}"), 2, &pb::ChannelInfoRow { created_at_ms: n, ..Default::default() }));
        db.write(&batch).unwrap();
        let ages = Ages::default();
        for limit in [20, 20, 1_000] {
            let begun = Instant::now();
            let request = pb::NewestRequest { table: pb::Table::ChannelInfo.into(), limit, ..Default::default() };
            let found = ages.newest(&db, &request).unwrap().rows.len();
            println!("{found} of 100,000 rows in {:?}", begun.elapsed());
        }
    }
}
