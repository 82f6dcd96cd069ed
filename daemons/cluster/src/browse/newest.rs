//! Lists channels by their last activity: the newest message, or the creation of the channel.
//!
//! If an id prefix is given, all matching channels are read, up to a limit. Without a prefix, only the buckets that can contribute to the page are
//! read, because [`Ages`] caches the time of the newest message in each bucket. The cost does not depend on the number of channels.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, StoreError, keys as store_keys};
use wk_types::channel::{CMD_SUFFIX, person_parts};
use wk_types::{BUCKETS, Bucket, demo};

use super::list::{check, range};
use super::listed::{Ages, Known};
use super::sorted::{Buckets, Keys, SUB_BYTES};
use crate::channel::rows::ChanRow;
use crate::error::Refusal;
use crate::limits::{NEWEST_CHANNELS_MAX, SORTED_TIME};
use crate::shard::keys;

/// Time, id and type: the sort order of an answer.
type SortKey = (Reverse<i64>, String, u32);

/// Returns one page of channels, without duplicates. The request gives the id prefix, the channel type, and the start of the page.
///
/// # Errors
/// [`Refusal`], also when more than [`NEWEST_CHANNELS_MAX`] channels have this prefix.
pub fn latest(db: &DataDb, ages: &Ages, request: &pb::ChannelsRequest) -> Result<pb::ChannelsReply, Refusal> {
    let (bucket, limit) = check(request.bucket, request.limit)?;
    let buckets = Buckets::new(bucket, request.through)?;
    if request.prefix.is_empty() {
        return ages.logs_and_settings(db, SORTED_TIME, |lists| of_all(db, lists, request, &buckets, limit))?;
    }
    of_few(db, request, &buckets, limit, NEWEST_CHANNELS_MAX)
}

/// Page that is being built.
struct NewestChannels {
    after: Option<SortKey>,
    limit: usize,
    kept: BTreeMap<SortKey, ()>,
    /// More channels follow.
    more: bool,
}

impl NewestChannels {
    fn of(request: &pb::ChannelsRequest, limit: usize) -> Self {
        Self { after: decode(&request.after), limit, kept: BTreeMap::new(), more: false }
    }

    /// Time of the oldest entry on a full page. Older channels do not belong on it.
    fn end(&self) -> i64 {
        self.kept.last_key_value().filter(|_| self.kept.len() == self.limit).map_or(i64::MIN, |((Reverse(time), ..), ())| *time)
    }

    fn offer(&mut self, time: i64, id: &str, kind: u32, is_new: impl Fn() -> Result<bool, StoreError>) -> Result<(), Refusal> {
        let before = |place: &SortKey| (Reverse(time), id, kind) < (place.0, place.1.as_str(), place.2);
        let is_shown = |place: &SortKey| (Reverse(time), id, kind) <= (place.0, place.1.as_str(), place.2);
        if self.after.as_ref().is_some_and(is_shown) {
            return Ok(());
        }
        if self.kept.len() == self.limit && !self.kept.last_key_value().is_some_and(|(last, ())| before(last)) {
            // A channel with a log is already counted, so its settings row does not count again.
            self.more = self.more || is_new()?;
            return Ok(());
        }
        if is_new()? {
            self.kept.insert((Reverse(time), id.to_owned(), kind), ());
            if self.kept.len() > self.limit {
                (self.more, _) = (true, self.kept.pop_last());
            }
        }
        Ok(())
    }

    fn reply(self, of_demo: u64) -> pb::ChannelsReply {
        let next = self.kept.last_key_value().filter(|_| self.more).map(|(place, ())| encode(place)).unwrap_or_default();
        let channels = self.kept.into_keys().map(|(_, id, kind)| pb::ChannelRef { id, r#type: kind }).collect();
        pb::ChannelsReply { channels, next, sorted: true, partial: false, total: None, of_demo }
    }
}

/// Passes the logs of these buckets to `each`: time of the newest message ([`i64::MIN`] for a command log), id, type.
fn logs(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &Buckets,
    mut each: impl FnMut(i64, &str, u32) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let logs = Keys { cf: Cf::Chan, table: &|bucket| range(bucket, 0).1, lead: 1, tail: 0, time: SORTED_TIME };
    logs.walk(db, buckets, &request.prefix, &request.prefix, |_, key, value| {
        let split = key.split_first().and_then(|(kind, id)| Some((u32::from(*kind), std::str::from_utf8(id).ok()?)));
        let (kind, id) = split.ok_or_else(shape)?;
        if ![0, kind].contains(&request.r#type) {
            return Ok(false);
        }
        each(if id.ends_with(CMD_SUFFIX) { i64::MIN } else { ChanRow::decode(value)?.last_ms }, id, kind)?;
        Ok(true)
    })
}

fn of_few(db: &DataDb, request: &pb::ChannelsRequest, buckets: &Buckets, limit: usize, most: usize) -> Result<pb::ChannelsReply, Refusal> {
    let (mut page, mut looked) = (NewestChannels::of(request, limit), 0);
    let mut look = || {
        looked += 1;
        if looked > most { Err(Refusal::too_large("there are too many channels to sort them by time: ask for them by id")) } else { Ok(()) }
    };
    logs(db, request, buckets, |time, id, kind| {
        look()?;
        if time == i64::MIN { Ok(()) } else { page.offer(time, id, kind, || Ok(true)) }
    })?;
    let rows = Keys { cf: Cf::Meta, table: &|bucket| range(bucket, 2).1, lead: 2, tail: SUB_BYTES, time: SORTED_TIME };
    rows.walk(db, buckets, &request.prefix, &request.prefix, |bucket, key, value| {
        let (id, kind) = keys::row_decode(key).ok_or_else(shape)?;
        look()?;
        if [0, kind].contains(&request.r#type) {
            let row = pb::ChannelInfoRow::decode(value).unwrap_or_default();
            let log = store_keys::chan(bucket, u8::try_from(kind).unwrap_or(0), id.as_bytes());
            page.offer(row.created_at_ms, id, kind, || Ok(db.get(Cf::Chan, &log)?.is_none()))?;
        }
        Ok(true)
    })?;
    Ok(page.reply(0))
}

/// Channels with messages, and channels with settings, by bucket.
type Lists<'a> = (&'a [Known], &'a [Known]);

fn of_all(
    db: &DataDb,
    lists: Lists<'_>,
    request: &pb::ChannelsRequest,
    buckets: &Buckets,
    limit: usize,
) -> Result<pb::ChannelsReply, Refusal> {
    let (mut page, mut of_demo) = (NewestChannels::of(request, limit), 0);
    let fits = |kind: u8| [0, u32::from(kind)].contains(&request.r#type);
    let is_left_out = |id: &str| request.without_demo && is_of_demo(id);
    let all = (0..BUCKETS).filter_map(Bucket::from_index).zip(lists.0.iter().zip(lists.1));
    let all: Vec<_> = all.filter(|(bucket, _)| buckets.0.contains(&bucket.index())).collect();
    // Buckets are read in order of their newest message.
    let mut order: Vec<(Reverse<i64>, u16)> = Vec::new();
    for (bucket, (written, _)) in &all {
        let (mut is_wanted, mut left_out) = (false, 0);
        for (id, _) in written.names().filter(|(_, kind)| fits(*kind)) {
            if is_left_out(id) { left_out += 1 } else { is_wanted = true }
        }
        of_demo += left_out;
        order.extend(is_wanted.then(|| (Reverse(written.newest_ms().max(db.written_ms(*bucket))), bucket.index())));
    }
    order.sort_unstable();
    for (Reverse(newest_ms), bucket) in order {
        if newest_ms < page.end() {
            page.more = true;
            break;
        }
        logs(db, request, &Buckets(bucket..=bucket), |time, id, kind| {
            if time == i64::MIN || is_left_out(id) { Ok(()) } else { page.offer(time, id, kind, || Ok(true)) }
        })?;
    }
    // Adds channels that were created, but have no messages.
    let mut end = page.end();
    for (_, (written, with_settings)) in &all {
        for (id, kind, time) in with_settings.made().filter(|(_, kind, _)| fits(*kind)) {
            let is_new = || !written.has(id, kind);
            if is_left_out(id) {
                of_demo += u64::from(is_new());
            } else if time >= end || !page.more {
                page.offer(time, id, kind.into(), || Ok(is_new()))?;
                end = page.end();
            }
        }
    }
    Ok(page.reply(of_demo))
}

fn is_of_demo(id: &str) -> bool {
    // The prefix check rejects most channels quickly. The names of demo users have the same prefix.
    id.starts_with("demo-") && demo::session(person_parts(id).map_or(id, |(one, _)| one)).is_some()
}

fn shape() -> StoreError {
    StoreError::Shape { what: "key of a channel" }
}

fn encode((Reverse(time), id, kind): &SortKey) -> Vec<u8> {
    [&time.to_be_bytes()[..], &kind.to_be_bytes(), id.as_bytes()].concat()
}

fn decode(bytes: &[u8]) -> Option<SortKey> {
    let (time, rest) = bytes.split_first_chunk()?;
    let (kind, id) = rest.split_first_chunk()?;
    Some((Reverse(i64::from_be_bytes(*time)), String::from_utf8_lossy(id).into_owned(), u32::from_be_bytes(*kind)))
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Listed, Options};

    use super::*;

    fn db() -> (tempfile::TempDir, DataDb) {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        (folder, db)
    }

    /// Stores a message in a group.
    fn write(batch: &mut Batch, id: &str, last_ms: i64) {
        let (bucket, row) = (Bucket::of(id), ChanRow { number: 1, first_seq: 1, last_seq: 1, last_ms, ..ChanRow::default() });
        batch.put(Cf::Chan, store_keys::chan(bucket, 2, id.as_bytes()), row.encode());
        batch.touch(Listed::Logs, bucket);
        batch.wrote(bucket, last_ms);
    }

    fn make(batch: &mut Batch, id: &str, created_at_ms: i64) {
        let key = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: id.into(), sub: 2 };
        batch.put(Cf::Meta, keys::row(&key).unwrap(), pb::ChannelInfoRow { created_at_ms, ..Default::default() }.encode_to_vec());
        batch.touch(Listed::Settings, Bucket::of(id));
    }

    #[test]
    fn many_with_one_beginning_are_not_looked_at_one_by_one() {
        let (_folder, db) = db();
        let mut batch = Batch::new();
        (0..20).for_each(|n| write(&mut batch, &format!("g{n:02}"), n));
        db.write(&batch).unwrap();
        let of = |prefix: &str, most| {
            let request = pb::ChannelsRequest { prefix: prefix.into(), ..Default::default() };
            let found = of_few(&db, &request, &Buckets(0..=BUCKETS - 1), 2, most);
            found.map(|reply| reply.channels.into_iter().map(|channel| channel.id).collect::<Vec<_>>()).map_err(|refusal| refusal.code)
        };
        assert_eq!((of("g", 20), of("g", 19)), (Ok(vec!["g19".into(), "g18".into()]), Err(pb::Code::TooLarge)));
        assert_eq!(of("g0", 10), Ok(vec!["g09".into(), "g08".into()]), "others do not count");
        let (ann, ben) = (demo::name("ann", "0123456789ab"), demo::name("ben", "0123456789ab"));
        assert!(is_of_demo(&ann) && is_of_demo(&format!("{ann}@{ben}")) && !is_of_demo("demo-day") && !is_of_demo("ann@ben"));
    }

    /// All channels from all pages, and the number of demo channels that were left out.
    fn pages(db: &DataDb, ages: &Ages, limit: u32) -> (Vec<String>, u64) {
        let mut ids = Vec::new();
        let mut request = pb::ChannelsRequest { limit, through: Some(u32::from(BUCKETS) - 1), without_demo: true, ..Default::default() };
        loop {
            let reply = latest(db, ages, &request).unwrap();
            assert!(!reply.channels.is_empty(), "no page is empty");
            ids.extend(reply.channels.into_iter().map(|channel| channel.id));
            if reply.next.is_empty() {
                return (ids, reply.of_demo);
            }
            request.after = reply.next;
        }
    }

    #[test]
    fn all_come_once_with_the_newest_first_and_changes_show_at_once() {
        let (_folder, db) = db();
        let mut batch = Batch::new();
        for n in 0..400 {
            write(&mut batch, &format!("g{n}"), 10 * n);
            make(&mut batch, &format!("g{n}"), 1);
        }
        make(&mut batch, "made", 2_005);
        make(&mut batch, "old", 0);
        write(&mut batch, &demo::name("team", "0123456789ab"), 9_999);
        db.write(&batch).unwrap();
        let ages = Ages::default();
        let mut wanted: Vec<String> = (0..400).rev().map(|n| format!("g{n}")).collect();
        wanted.insert(199, "made".into());
        wanted.push("old".into());
        for limit in [1, 7, 67, 402, 1_000] {
            assert_eq!(pages(&db, &ages, limit), (wanted.clone(), 1), "pages of {limit}");
        }
        let mut batch = Batch::new();
        write(&mut batch, "g3", 5_000);
        write(&mut batch, "new", 4_500);
        db.write(&batch).unwrap();
        assert_eq!(pages(&db, &ages, 50).0[..3], ["g3", "new", "g399"]);
    }

    /// `cargo test --release -p wk-cluster --lib browse::newest -- --ignored --nocapture` shows what a page costs.
    #[test]
    #[ignore = "a measurement"]
    fn what_a_page_of_many_costs() {
        for count in [1_000, 100_000] {
            let (_folder, db) = db();
            let mut batch = Batch::new();
            (0..count).for_each(|n| write(&mut batch, &format!("group{n}"), n));
            db.write(&batch).unwrap();
            let (ages, request) = (Ages::default(), pb::ChannelsRequest { limit: 20, through: Some(1023), ..Default::default() });
            for _ in 0..3 {
                let begun = std::time::Instant::now();
                let found = latest(&db, &ages, &request).map(|reply| reply.channels.len());
                println!("{found:?} of {count} channels in {:?}", begun.elapsed());
            }
        }
    }
}
