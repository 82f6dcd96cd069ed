//! Tests that raft groups behave the same on several threads as on one.

use std::path::Path;
use std::process::Command;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use wk_cluster::config::Config;
use wk_link::record::Stored;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::RaftOptions;

use crate::client::{Client, Text, append, group};
use crate::node::{Node, config};

/// Environment variable for `cluster.threads`. Daemons that a test starts read it too.
const VARIABLE: &str = "WK_CLUSTER_THREADS";

/// Threads for the groups of the tests in this process.
#[expect(clippy::disallowed_methods, reason = "the test that reruns the others can only pass them a variable")]
pub(crate) fn asked() -> usize {
    std::env::var(VARIABLE).map_or(1, |count| count.parse().expect("a number"))
}

/// Tests that involve several threads of a node: appends, reads, long polls, takeovers, restarts, imports, removals, backup and restore.
const MEETINGS: [&str; 7] = [
    "node::",
    "clock::ids_go_on_above_those_of_the_messages_when_the_log_is_lost",
    "conversations::members_of_many_shards_join_in_one_request",
    "import::a_claimed_channel_waits_for_its_old_messages_and_goes_on_behind_them",
    "import::the_events_of_an_old_stream_go_with_its_message",
    "restored::what_was_acknowledged_comes_back_and_nothing_is_given_out_twice",
    "retention::a_deleted_message_is_gone_and_its_repetition_is_not_stored",
];

#[test]
fn what_holds_on_one_thread_holds_on_three() {
    let again = Command::new(std::env::current_exe().unwrap()).args(MEETINGS).env(VARIABLE, "3").output().unwrap();
    let said = String::from_utf8_lossy(&again.stdout);
    assert!(again.status.success(), "{said}{}", String::from_utf8_lossy(&again.stderr));
    // Each name must match at least one test.
    assert!(MEETINGS.iter().all(|name| said.contains(&format!("test {name}"))), "{said}");
}

const CHANNELS: u8 = 24;

/// One request: for each channel, the client number and payload of each message. There are few possible values, so many messages are
/// duplicates.
type Request = Vec<(u8, Vec<(u8, u8)>)>;

fn history() -> impl Strategy<Value = Vec<Request>> {
    let messages = prop::collection::vec((0..12_u8, 0..3_u8), 1..4);
    prop::collection::vec(prop::collection::vec((0..CHANNELS, messages), 1..6), 200..300)
}

/// Answers by request, channel and message: id, sequence, and whether the message was a duplicate.
type Answers = Vec<Vec<Vec<(i64, u64, bool)>>>;
/// Id, sequence and payload of the messages in each channel.
type Log = Vec<Vec<(i64, u64, Vec<u8>)>>;

/// Sends all requests at once to a node with this number of threads.
async fn tell(folder: &Path, threads: usize, history: &[Request]) -> (Answers, Log) {
    let raft = RaftOptions { threads, ..RaftOptions::default() };
    let node = Node::open_with(folder, &Config { raft, ..config(folder, 8) }).await.expect("a node");
    let mut client = Client::connect(&node.socket).await;
    let mut ids = 1..;
    for request in history {
        let mut text = |(no, payload): &(u8, u8)| Text::new(ids.next().expect("an id"), "u", &no.to_string(), &[*payload]);
        let names: Vec<String> = request.iter().map(|(channel, _)| format!("g{channel}")).collect();
        let texts = request.iter().map(|(_, messages)| messages.iter().map(&mut text).collect());
        let channels: Vec<(&str, Vec<Text>)> = names.iter().map(String::as_str).zip(texts).collect();
        client.send(Op::Append(append(&channels))).await;
    }
    let mut answers = vec![Vec::new(); history.len()];
    for _ in history {
        let reply = client.reply().await.expect("a reply");
        let Some(ReplyResult::Append(appended)) = reply.result else { unreachable!("not appended: {reply:?}") };
        let messages = |channel: pb::ChannelAppended| {
            assert_eq!(channel.error, None);
            let places = channel.message_ids.into_iter().zip(channel.message_seqs).zip(channel.duplicates);
            places.map(|((id, seq), known)| (id, seq, known)).collect()
        };
        // Requests are numbered from 1.
        answers[usize::try_from(reply.id).expect("a number of ours") - 1] = appended.channels.into_iter().map(messages).collect();
    }
    let mut log = Vec::new();
    for channel in 0..CHANNELS {
        let all = pb::ReadRequest { channel: Some(group(&format!("g{channel}"))), limit: 10_000, ..Default::default() };
        let records = client.read(all).await.records;
        let rows = Stored::read_all(&records).expect("frames");
        log.push(rows.iter().map(|row| (row.message.message_id, row.message_seq, row.message.payload.to_vec())).collect());
    }
    node.close().await;
    (answers, log)
}

#[tokio::test]
async fn random_histories_have_the_same_answers() {
    let mut runner = TestRunner::deterministic();
    for _ in 0..2 {
        let history = history().new_tree(&mut runner).expect("a history").current();
        let (one, three) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let expected = tell(one.path(), 1, &history).await;
        assert!(expected.0.iter().flatten().flatten().any(|(.., known)| *known), "some messages come again");
        assert_eq!(tell(three.path(), 3, &history).await, expected);
        assert_eq!(tell(three.path(), 1, &[]).await.1, expected.1, "what three threads have written, one reads");
    }
}
