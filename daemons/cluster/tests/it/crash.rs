//! Kills the real binary several times. No acknowledged message may be lost, and none may be stored twice.

use std::collections::{BTreeMap, HashMap, HashSet};

use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::startup::Daemon;

const CHANNELS: usize = 23;
const ROUNDS: usize = 4;
const REQUESTS_PER_ROUND: usize = 250;

/// One request of one channel, retried unchanged until it is acknowledged.
#[derive(Clone)]
struct PendingAppend {
    channel: String,
    messages: Vec<TestMessage>,
}

/// Key of an acknowledged message: its channel, and its `client_msg_no` or id.
type MessageKey = (String, String);

fn message_key(append: &PendingAppend, message: &TestMessage) -> MessageKey {
    let key = if message.client_msg_no.is_empty() {
        message.id.to_string()
    } else {
        format!("{}/{}", message.from_uid, message.client_msg_no)
    };
    (append.channel.clone(), key)
}

#[derive(Default)]
struct History {
    acknowledged: HashMap<MessageKey, (i64, u64)>,
    ids: HashSet<i64>,
}

impl History {
    fn acknowledge(&mut self, append: &PendingAppend, stored: &pb::ChannelAppended) {
        assert_eq!(stored.error, None);
        for (n, message) in append.messages.iter().enumerate() {
            let id_and_seq = (stored.message_ids[n], stored.message_seqs[n]);
            let previous = self.acknowledged.insert(message_key(append, message), id_and_seq);
            assert!(
                previous.is_none_or(|previous| previous == id_and_seq && stored.duplicates[n]),
                "a second answer differs from the first"
            );
        }
    }
}

async fn make_appends(client: &mut Client, round: usize, history: &mut History) -> Vec<PendingAppend> {
    let ids = client.alloc_ids(REQUESTS_PER_ROUND * 3).await;
    for id in &ids {
        assert!(history.ids.insert(*id), "id {id} came twice");
    }
    let mut ids = ids.into_iter();
    let mut appends = Vec::new();
    for n in 0..REQUESTS_PER_ROUND {
        let messages = (0..1 + n % 3).map(|k| {
            let msg_no = if n % 5 == 0 { String::new() } else { format!("{round}-{n}-{k}") };
            TestMessage::new(
                ids.next().expect("enough ids"),
                &format!("u{}", n % 4),
                &msg_no,
                format!("{round}.{n}.{k}").as_bytes(),
            )
        });
        appends.push(PendingAppend { channel: format!("group{}", n % CHANNELS), messages: messages.collect() });
    }
    appends
}

/// Sends all requests, and reads at most `acks` replies. Returns the requests that were not acknowledged.
async fn send_appends(
    client: &mut Client,
    appends: Vec<PendingAppend>,
    acks: usize,
    history: &mut History,
) -> Vec<PendingAppend> {
    let mut in_flight = BTreeMap::new();
    for append in appends {
        let request = append_request(&[(&append.channel, append.messages.clone())]);
        in_flight.insert(client.send(Op::Append(request)).await, append);
    }
    for _ in 0..acks.min(in_flight.len()) {
        let Some(reply) = client.next_reply().await else { break };
        let Some(ReplyResult::Append(stored)) = reply.result else { unreachable!("not an append: {reply:?}") };
        let append = in_flight.remove(&reply.id).expect("an open request");
        history.acknowledge(&append, &stored.channels[0]);
    }
    in_flight.into_values().collect()
}

#[tokio::test]
async fn sigkill_loses_no_acknowledged_message() {
    let dir = tempfile::tempdir().unwrap();
    let mut history = History::default();
    let mut unknown_outcome: Vec<PendingAppend> = Vec::new();
    let mut all_appends: Vec<PendingAppend> = Vec::new();
    for round in 0..ROUNDS {
        let daemon = Daemon::start(dir.path(), "cluster:\n  slotGroupCount: 4\n");
        let mut client = Client::connect(&daemon.socket).await;
        // First repeat the requests with an unknown outcome. Then repeat all acknowledged ones, which must change
        // nothing.
        let unacked = send_appends(&mut client, std::mem::take(&mut unknown_outcome), usize::MAX, &mut history).await;
        assert!(unacked.is_empty());
        assert!(send_appends(&mut client, all_appends.clone(), usize::MAX, &mut history).await.is_empty());
        let appends = make_appends(&mut client, round, &mut history).await;
        all_appends.extend(appends.clone());
        unknown_outcome = send_appends(&mut client, appends, 20 + 60 * round, &mut history).await;
        daemon.kill();
    }
    let daemon = Daemon::start(dir.path(), "cluster:\n  slotGroupCount: 4\n");
    let mut client = Client::connect(&daemon.socket).await;
    assert!(send_appends(&mut client, unknown_outcome, usize::MAX, &mut history).await.is_empty());
    let stored_seqs = read_all(&mut client, &history).await;
    assert_eq!(read_journal(&mut client).await, stored_seqs, "the journal has every message once");
    drop(client);
    assert_eq!(daemon.stop().await, 0, "a clean stop");
}

#[expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "helper of a test: a failure here is a failure of the test"
)]
/// Returns channel and sequence of all stored messages. Checks that there are no gaps, and that each message has its
/// acknowledged id and sequence.
async fn read_all(client: &mut Client, history: &History) -> HashSet<(String, u64)> {
    let mut stored_seqs = HashSet::new();
    for n in 0..CHANNELS {
        let channel = format!("group{n}");
        let request =
            pb::ReadRequest { channel: Some(group_channel(&channel)), first: 0, last: 0, limit: 10_000, newest: false };
        let read = client.read(request).await;
        let rows = StoredMessage::read_all(&read.records).unwrap();
        let seqs: Vec<u64> = rows.iter().map(|row| row.message_seq).collect();
        assert_eq!(seqs, (1..=read.last_seq).collect::<Vec<_>>(), "sequences of {channel} have gaps");
        let mut keys = HashSet::new();
        for row in rows {
            let key = match row.message.client_msg_no {
                "" => row.message.message_id.to_string(),
                msg_no => format!("{}/{msg_no}", row.message.from_uid),
            };
            assert!(keys.insert(key.clone()), "{key} is stored twice in {channel}");
            let id_and_seq =
                history.acknowledged.get(&(channel.clone(), key)).expect("everything was acknowledged in the end");
            assert_eq!(*id_and_seq, (row.message.message_id, row.message_seq));
            stored_seqs.insert((channel.clone(), row.message_seq));
        }
    }
    assert_eq!(stored_seqs.len(), history.acknowledged.len());
    stored_seqs
}

#[expect(clippy::unwrap_used, reason = "helper of a test: a failure here is a failure of the test")]
async fn read_journal(client: &mut Client) -> HashSet<(String, u64)> {
    let mut stored_seqs = HashSet::new();
    for shard in 0..4 {
        let mut after = 0;
        loop {
            let request = pb::JournalRequest {
                group: shard,
                after,
                limit: 100,
                buckets: vec![],
                wait_ms: 0,
                after_each: vec![],
                without_messages: false,
                changes: false,
            };
            let reply = client.journal(request).await;
            for entry in &reply.entries {
                let channel = entry.channel.as_ref().unwrap().id.clone();
                for row in StoredMessage::read_all(&entry.records).unwrap() {
                    assert!(stored_seqs.insert((channel.clone(), row.message_seq)), "the journal has a message twice");
                }
            }
            after = reply.upto;
            if reply.entries.is_empty() {
                break;
            }
        }
    }
    stored_seqs
}
