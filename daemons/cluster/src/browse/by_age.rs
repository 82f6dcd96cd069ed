//! Lists channels by the time of their oldest message, the newest first. This time is stored in the channel's row, so only the channel rows are read,
//! each once.

use std::collections::BTreeMap;

use wk_proto::cluster::v1 as pb;
use wk_store::{Cf, DataDb, StoreError};
use wk_types::channel::CMD_SUFFIX;
use wk_types::hash::listed_place;

use super::list::range;
use super::sorted::{Buckets, Keys};
use crate::channel::rows::ChanRow;
use crate::error::Refusal;
use crate::limits::SORTED_TIME;

/// One page, and the total number of channels.
///
/// # Errors
/// [`Refusal`], also when there are too many channels to read in [`SORTED_TIME`].
pub(super) fn channels(
    db: &DataDb,
    request: &pb::ChannelsRequest,
    buckets: &Buckets,
    page: pb::AgePage,
    limit: usize,
) -> Result<pb::ChannelsReply, Refusal> {
    let mut kept = BTreeMap::new();
    let mut total = 0;
    let mut more = false;
    let keys = Keys { cf: Cf::Chan, table: &|bucket| range(bucket, 0).1, lead: 1, tail: 0, time: SORTED_TIME };
    keys.walk(db, buckets, &request.prefix, &request.prefix, |_, key, value| {
        let split = key.split_first().and_then(|(kind, id)| Some((u32::from(*kind), std::str::from_utf8(id).ok()?)));
        let (kind, id) = split.ok_or(StoreError::Shape { what: "key of a channel" })?;
        if ![0, kind].contains(&request.r#type) {
            return Ok(false);
        }
        if id.ends_with(CMD_SUFFIX) {
            return Ok(true);
        }
        total += 1;
        let place = listed_place(i64::from(ChanRow::decode(value)?.first_s) * 1000, id, kind);
        if page.beside != 0 && if page.newer { place <= page.beside } else { place >= page.beside } {
            return Ok(true);
        }
        let farthest = if page.newer { kept.last_key_value() } else { kept.first_key_value() };
        let is_farther = |((at, ..), ()): (&(i64, String, u32), &())| if page.newer { place > *at } else { place < *at };
        if kept.len() == limit && farthest.is_some_and(is_farther) {
            more = true;
            return Ok(true);
        }
        kept.insert((place, id.to_owned(), kind), ());
        if kept.len() > limit {
            more = true;
            drop(if page.newer { kept.pop_last() } else { kept.pop_first() });
        }
        Ok(true)
    })?;
    let channels = kept.into_keys().rev().map(|(_, id, kind)| pb::ChannelRef { id, r#type: kind }).collect();
    Ok(pb::ChannelsReply { channels, next: vec![1; usize::from(more)], sorted: true, partial: false, total: Some(total), of_demo: 0 })
}

#[cfg(test)]
mod tests {
    use wk_store::{Batch, Options, keys};
    use wk_types::{BUCKETS, Bucket};

    use super::*;

    #[test]
    fn pages_lie_side_by_side() {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for n in 0..300_u32 {
            // Three channels for each second, and as many command channels.
            let row = ChanRow {
                number: 1,
                first_seq: 1,
                last_seq: 1,
                first_s: 1 + n / 3,
                senders: Some(Default::default()),
                ..Default::default()
            };
            for id in [format!("g{n}"), format!("g{n}{CMD_SUFFIX}")] {
                batch.put(Cf::Chan, keys::chan(Bucket::of(&format!("g{n}")), if n % 2 == 0 { 2 } else { 3 }, id.as_bytes()), row.encode());
            }
        }
        db.write(&batch).unwrap();
        let place = |channel: &pb::ChannelRef| {
            let n: i64 = channel.id.trim_start_matches('g').parse().unwrap();
            listed_place((1 + n / 3) * 1000, &channel.id, channel.r#type)
        };
        let ask = |r#type, page| {
            let request = pb::ChannelsRequest { r#type, ..Default::default() };
            channels(&db, &request, &Buckets(0..=BUCKETS - 1), page, 7).unwrap()
        };
        for (kind, count) in [(0, 300), (2, 150), (4, 0)] {
            let (mut pages, mut page) = (Vec::new(), pb::AgePage::default());
            loop {
                let reply = ask(kind, page);
                assert_eq!(reply.total, Some(count));
                pages.push(reply.channels);
                if reply.next.is_empty() {
                    break;
                }
                page.beside = place(&pages[pages.len() - 1][6]);
            }
            let all = pages.concat();
            assert!(all.len() as u64 == count && all.is_sorted_by(|a, b| place(a) > place(b)), "{all:?}");
            if let Some(third) = pages.get(2) {
                let back = ask(kind, pb::AgePage { beside: place(&third[0]), newer: true });
                assert_eq!((back.channels, back.next.is_empty()), (pages[1].clone(), false));
            }
        }
    }
}
