//! Tests that raft groups behave the same on several threads as on one.

use std::path::Path;
use std::process::Command;

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use wk_cluster::config::Config;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::RaftOptions;

use crate::client::{Client, TestMessage, append_request, group_channel};
use crate::node::{Node, node_config};

/// Environment variable for `cluster.threads`. Daemons that a test starts read it too.
const THREADS_ENV: &str = "WK_CLUSTER_THREADS";

/// Threads for the groups of the tests in this process.
#[expect(clippy::disallowed_methods, reason = "the test that reruns the others can only pass them a variable")]
pub(crate) fn thread_count() -> usize {
    std::env::var(THREADS_ENV).map_or(1, |count| count.parse().expect("a number"))
}

/// Tests that involve several threads of a node: appends, reads, long polls, ownership changes, restarts, imports,
/// removals, backup and restore.
const CROSS_THREAD_TESTS: [&str; 7] = [
    "node::",
    "clock::ids_stay_above_stored_messages_after_log_loss",
    "conversations::members_of_many_shards_join_in_one_request",
    "import::claimed_channel_refuses_sends_until_import_ends",
    "import::imported_stream_events_are_removed_with_their_message",
    "backup_restore::restore_keeps_acked_messages_and_never_reuses_ids_or_seqs",
    "retention::deleted_message_is_hidden_and_still_deduplicated",
];

#[test]
fn cross_thread_tests_pass_on_three_threads() {
    let output =
        Command::new(std::env::current_exe().unwrap()).args(CROSS_THREAD_TESTS).env(THREADS_ENV, "3").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    // Each name must match at least one test.
    assert!(CROSS_THREAD_TESTS.iter().all(|name| stdout.contains(&format!("test {name}"))), "{stdout}");
}

const CHANNELS: u8 = 24;

/// One request: for each channel, the `client_msg_no` and payload of each message. There are few possible values, so
/// many messages are duplicates.
type Request = Vec<(u8, Vec<(u8, u8)>)>;

fn request_sequence() -> impl Strategy<Value = Vec<Request>> {
    let messages = prop::collection::vec((0..12_u8, 0..3_u8), 1..4);
    prop::collection::vec(prop::collection::vec((0..CHANNELS, messages), 1..6), 200..300)
}

/// Responses by request, channel and message: id, sequence, and whether the message was a duplicate.
type Responses = Vec<Vec<Vec<(i64, u64, bool)>>>;
/// Id, sequence and payload of the messages in each channel.
type StoredMessages = Vec<Vec<(i64, u64, Vec<u8>)>>;

/// Sends all requests at once to a node with this number of threads.
async fn run_requests(dir: &Path, threads: usize, requests: &[Request]) -> (Responses, StoredMessages) {
    let raft = RaftOptions { threads, ..RaftOptions::default() };
    let node = Node::open_with(dir, &Config { raft, ..node_config(dir, 8) }).await.expect("a node");
    let mut client = Client::connect(&node.socket).await;
    let mut ids = 1..;
    for request in requests {
        let mut new_message = |(msg_no, payload): &(u8, u8)| {
            TestMessage::new(ids.next().expect("an id"), "u", &msg_no.to_string(), &[*payload])
        };
        let names: Vec<String> = request.iter().map(|(channel, _)| format!("g{channel}")).collect();
        let batches = request.iter().map(|(_, messages)| messages.iter().map(&mut new_message).collect());
        let channels: Vec<(&str, Vec<TestMessage>)> = names.iter().map(String::as_str).zip(batches).collect();
        client.send(Op::Append(append_request(&channels))).await;
    }
    let mut responses = vec![Vec::new(); requests.len()];
    for _ in requests {
        let reply = client.next_reply().await.expect("a reply");
        let Some(ReplyResult::Append(appended)) = reply.result else { unreachable!("not appended: {reply:?}") };
        let messages = |channel: pb::ChannelAppended| {
            assert_eq!(channel.error, None);
            let results = channel.message_ids.into_iter().zip(channel.message_seqs).zip(channel.duplicates);
            results.map(|((id, seq), is_duplicate)| (id, seq, is_duplicate)).collect()
        };
        // Requests are numbered from 1.
        responses[usize::try_from(reply.id).expect("a number of ours") - 1] =
            appended.channels.into_iter().map(messages).collect();
    }
    let mut stored = Vec::new();
    for channel in 0..CHANNELS {
        let all = pb::ReadRequest {
            channel: Some(group_channel(&format!("g{channel}"))),
            limit: 10_000,
            ..Default::default()
        };
        let records = client.read(all).await.records;
        let rows = StoredMessage::read_all(&records).expect("frames");
        stored.push(
            rows.iter().map(|row| (row.message.message_id, row.message_seq, row.message.payload.to_vec())).collect(),
        );
    }
    node.close().await;
    (responses, stored)
}

#[tokio::test]
async fn responses_are_equal_on_one_and_three_threads() {
    let mut runner = TestRunner::deterministic();
    for _ in 0..2 {
        let requests = request_sequence().new_tree(&mut runner).expect("a history").current();
        let one = tempfile::tempdir().unwrap();
        let three = tempfile::tempdir().unwrap();
        let expected = run_requests(one.path(), 1, &requests).await;
        assert!(
            expected.0.iter().flatten().flatten().any(|(.., is_duplicate)| *is_duplicate),
            "some messages come again"
        );
        assert_eq!(run_requests(three.path(), 3, &requests).await, expected);
        assert_eq!(
            run_requests(three.path(), 1, &[]).await.1,
            expected.1,
            "what three threads have written, one reads"
        );
    }
}
