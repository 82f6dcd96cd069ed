use bytes::BytesMut;
use proptest::prelude::*;
use wk_link::record::{Message, StoredMessage, encode_row};
use wk_store::{Batch, ChannelNumber, Options, keys};

use super::*;
use crate::limits::SEARCHED_PAYLOAD_BYTES_MAX;

const START_S: i64 = 1_700_000_000;

struct Fixture {
    db: DataDb,
    _dir: tempfile::TempDir,
}

impl Fixture {
    /// Stores the logs of the groups `g0`, `g1`, … A message is its time after [`START_S`] and its payload. Its id is
    /// 1,000 times the number of its group, plus its sequence.
    fn new(logs: &[Vec<(i64, String)>]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let mut batch = Batch::new();
        for (channel_number, log) in (0..).zip(logs) {
            let id = format!("g{channel_number}");
            let bucket = Bucket::for_key(&id);
            let mut row = ChannelRow { channel_number, first_seq: 1, ..Default::default() };
            for (offset_s, payload) in log {
                (row.last_seq, row.last_time_ms) = (row.last_seq + 1, (START_S + offset_s) * 1000);
                let message = Message {
                    message_id: (channel_number * 1000 + row.last_seq).cast_signed(),
                    flags: 0,
                    setting: 0,
                    expire: 0,
                    client_seq: 0,
                    from_uid: if row.last_seq % 2 == 1 { "ann" } else { "ben" },
                    client_msg_no: "",
                    topic: if row.last_seq == 2 { "news" } else { "" },
                    stream_no: "",
                    payload: payload.as_bytes(),
                };
                let mut bytes = BytesMut::new();
                message.encode(&mut bytes);
                let key = keys::msg(bucket, ChannelNumber(channel_number), row.last_seq);
                batch.put(Cf::Msg, key, encode_row(START_S + offset_s, &bytes));
            }
            batch.put(Cf::Chan, keys::chan(bucket, 2, id.as_bytes()), row.encode());
        }
        db.write(&batch).unwrap();
        Self { db, _dir: dir }
    }

    fn page(&self, request: &pb::TextSearchRequest) -> pb::TextSearchReply {
        search(&self.db, request, u32::MAX)
    }
}

/// Ends the search after this many batches of messages.
fn search(db: &DataDb, request: &pb::TextSearchRequest, batches_max: u32) -> pb::TextSearchReply {
    let mut search = TextSearch::new(db.clone(), request.clone()).unwrap();
    while search.is_opening() {
        search.step().unwrap();
    }
    (0..batches_max).all(|_| search.step().unwrap());
    search.take_page()
}

fn text(content: &str) -> String {
    format!(r#"{{"type":1,"content":"{content}"}}"#)
}

fn request(filter: pb::TextFilter, limit: u32) -> pb::TextSearchRequest {
    pb::TextSearchRequest { all_channels: true, filter: Some(filter), limit, ..Default::default() }
}

fn words(text: &str) -> pb::TextFilter {
    pb::TextFilter { text: text.into(), ..Default::default() }
}

fn ids(reply: &pb::TextSearchReply) -> Vec<i64> {
    let records = reply.hits.iter().filter_map(|hit| hit.message.as_ref());
    records.map(|found| StoredMessage::read_all(&found.record).unwrap()[0].message.message_id).collect()
}

/// Follows the cursors to the end.
fn all_pages(
    mut request: pb::TextSearchRequest,
    page: impl Fn(&pb::TextSearchRequest) -> pb::TextSearchReply,
) -> Vec<i64> {
    let mut found = Vec::new();
    loop {
        let reply = page(&request);
        found.extend(ids(&reply));
        let Some(next) = reply.next else { return found };
        assert!(request.cursor.is_none_or(|cursor| SortKey::from(next) < cursor.into()), "each page advances");
        request.cursor = Some(next);
    }
}

#[test]
fn filters_select_messages() {
    let payloads = [
        text("已添加为好友 Café"),
        r#"{"type":8,"name":"Invoice 1187.pdf","content":"paid"}"#.to_owned(),
        r#"{"type":99,"content":"paid"}"#.to_owned(),
        r#"{"type":1006,"content":"paid"}"#.to_owned(),
        "paid, but not JSON".to_owned(),
        text(&"paid ".repeat(SEARCHED_PAYLOAD_BYTES_MAX / 5)),
    ];
    let fixture = Fixture::new(&[(0..).step_by(100).zip(payloads).collect()]);
    let fields = |content: &str, name: &str| pb::TextFilter { content: content.into(), name: name.into(), ..words("") };
    for (filter, expected) in [
        (words("cafe 添加"), vec![1]),
        (words("cafe paid"), vec![]),
        (words("PAID 1187"), vec![2]),
        (words("paidinvoice"), vec![]),
        (words("type"), vec![]),
        (words(""), vec![5, 2, 1]),
        (fields("1187", ""), vec![]),
        (fields("cafe", "1187"), vec![2, 1]),
        (fields("paid 1187", "paid 1187"), vec![]),
        (pb::TextFilter { payload_types: vec![99, 1006], ..words("paid") }, vec![4, 3]),
        (pb::TextFilter { from_uid: "ann".into(), ..words("") }, vec![5, 1]),
        (pb::TextFilter { topic: "news".into(), ..words("") }, vec![2]),
        (pb::TextFilter { start_time_s: START_S + 100, end_time_s: START_S + 400, ..words("") }, vec![5, 2]),
        (pb::TextFilter { start_time_s: START_S + 1, end_time_s: START_S + 399, ..words("") }, vec![2]),
        (pb::TextFilter { start_time_s: i64::MIN, end_time_s: i64::MAX, ..words("cafe") }, vec![1]),
    ] {
        let reply = fixture.page(&request(filter.clone(), 20));
        assert_eq!((ids(&reply), reply.next), (expected, None), "{filter:?}");
    }
}

#[test]
fn no_cursor_reaches_hidden_messages_or_other_channels() {
    let log = || (0..5).map(|offset_s| (offset_s, text("a"))).collect();
    let fixture = Fixture::new(&[log(), log()]);
    let channels = ["g0", "missing"]
        .map(|id| pb::SearchedChannel { channel: Some(pb::ChannelRef { id: id.into(), r#type: 2 }), hidden_seq: 3 });
    let own = pb::TextSearchRequest { all_channels: false, channels: channels.into(), ..request(words("a"), 20) };
    assert_eq!(ids(&fixture.page(&own)), [5, 4]);
    let foreign = fixture.page(&request(words("a"), 20)).hits.into_iter().filter_map(|hit| hit.position);
    let bucket = Bucket::for_key("g0").index().into();
    let forged = [(i64::MAX, u64::MAX), (i64::MIN, u64::MAX), (START_S, u64::MAX), (START_S, 0)]
        .map(|(time_s, seq)| pb::SearchKey { time_s, bucket, channel_number: 0, seq });
    for cursor in foreign.chain(forged) {
        let found = ids(&fixture.page(&pb::TextSearchRequest { cursor: Some(cursor), ..own.clone() }));
        assert!([5, 4].ends_with(&found), "{cursor:?} {found:?}");
    }
}

#[test]
fn channels_are_opened_in_several_steps() {
    let logs: Vec<_> = (0..).take(2 * OPEN_BATCH_CHANNELS + 1).map(|offset_s| vec![(offset_s, text("a"))]).collect();
    let fixture = Fixture::new(&logs);
    let all = request(words("a"), 1000);
    let page = fixture.page(&all);
    assert_eq!(page.hits.len(), logs.len());
    let to_searched =
        |hit: &pb::TextHit| pb::SearchedChannel { channel: hit.message.clone().unwrap().channel, hidden_seq: 0 };
    let channels = page.hits.iter().map(to_searched).collect();
    assert_eq!(fixture.page(&pb::TextSearchRequest { all_channels: false, channels, ..all }), page);
}

#[test]
fn large_hits_end_the_page_early() {
    let fixture = Fixture::new(&[(0..100).map(|offset_s| (offset_s, text(&"a".repeat(60_000)))).collect()]);
    let request = request(words("a"), 100);
    assert_eq!(fixture.page(&request).hits.len(), TEXT_SEARCH_REPLY_BYTES_MAX / 60_100);
    assert_eq!(all_pages(request, |request| fixture.page(request)), (1..=100).rev().collect::<Vec<_>>());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// Many messages share a second, and timestamps go back by up to 5 s, as after an import.
    #[test]
    fn pages_have_no_gap_and_no_repetition(
        logs in prop::collection::vec(prop::collection::vec((0..6_i64, any::<bool>()), 0..60), 1..6),
        limit in 1..25_u32,
        batches_max in 1..4_u32,
    ) {
        let to_message = |(index, (lag_s, is_hit)): (i64, &(i64, bool))| {
            (index / 3 - lag_s, text(if *is_hit { "hit" } else { "miss" }))
        };
        let messages: Vec<_> = logs.iter().map(|log| (0..).zip(log).map(to_message).collect()).collect();
        let fixture = Fixture::new(&messages);
        let whole = ids(&fixture.page(&request(words("hit"), 1000)));
        for (group, log) in (0..).zip(&logs) {
            let hits = (1..).zip(log).filter(|(_, (_, is_hit))| *is_hit).map(|(seq, _)| group * 1000 + seq);
            let found = whole.iter().copied().filter(|id| id / 1000 == group).rev();
            prop_assert_eq!(found.collect::<Vec<_>>(), hits.collect::<Vec<_>>());
        }

        let interrupted = |db: &DataDb, request: &pb::TextSearchRequest| search(db, request, batches_max);
        let on_two_nodes = |request: &pb::TextSearchRequest| {
            let part = |rest| interrupted(&fixture.db.with_scope(|bucket| bucket.index() % 2 == rest), request);
            merge_text_search(request, vec![part(0), part(1)])
        };
        let paged = request(words("hit"), limit);
        prop_assert_eq!(&all_pages(paged.clone(), |request| fixture.page(request)), &whole);
        prop_assert_eq!(&all_pages(paged.clone(), |request| interrupted(&fixture.db, request)), &whole);
        prop_assert_eq!(&all_pages(paged, on_two_nodes), &whole);
    }
}
