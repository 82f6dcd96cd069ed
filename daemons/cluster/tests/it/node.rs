//! Runs a node in the test process, and tests its basic requests over a real socket.

use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::BufMut;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use wk_cluster::config::{Config, ExtraFiles, RetentionSettings, ScrubSettings};
use wk_cluster::metrics::Metrics;
use wk_cluster::startup::engine::{Engine, OpenError};
use wk_cluster_state::messages::command::{TRACK_SENDERS_VERSION, begin_append};
use wk_cluster_state::messages::response::ChannelResult;
use wk_link::codec::Reader;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_raft::RaftOptions;
use wk_types::{Bucket, NodeId};

use crate::client::{Client, TIMEOUT, TestMessage, append_request, encode_batches, group_channel};
use crate::threads;

pub(crate) fn node_config(dir: &Path, slot_groups: u16) -> Config {
    Config {
        node: NodeId(1001),
        peers: wk_cluster_peer::PeerConfig::default(),
        dir: dir.join("cluster"),
        raft_dir: dir.join("raft"),
        backup_files: ExtraFiles { data_dir: dir.to_owned(), ..ExtraFiles::default() },
        slot_groups,
        flush_interval: Duration::from_secs(1),
        disk_reserve_bytes: 1 << 20,
        log_buffer_bytes: None,
        accepted_loss: String::new(),
        cache_bytes: 8 << 20,
        write_buffer_bytes: 64 << 20,
        channel_cache_rows: 1000,
        retention: RetentionSettings::default(),
        enforced_expire: false,
        scrub: ScrubSettings { interval: Duration::ZERO, bytes_per_s: 0 },
        raft: RaftOptions { threads: threads::thread_count(), ..RaftOptions::default() },
        feature_raise_delay: Duration::ZERO,
        stable_after: Duration::from_secs(3_600),
        write_delay: None,
        request_fault: None,
    }
}

pub(crate) struct Node {
    engine: Engine,
    pub(crate) socket: PathBuf,
    stop: CancellationToken,
    server: JoinHandle<()>,
    /// Ends with `stop`.
    lease_reporter: JoinHandle<()>,
}

impl Node {
    async fn open(dir: &Path, slot_groups: u16) -> Result<Self, OpenError> {
        Self::open_with(dir, &node_config(dir, slot_groups)).await
    }

    pub(crate) async fn open_with(dir: &Path, config: &Config) -> Result<Self, OpenError> {
        let metrics = Metrics::register(&wk_telemetry::Metrics::new());
        let engine = Engine::open(config, &metrics, |_| {}).await?;
        let socket = dir.join("link.sock");
        let _removed = std::fs::remove_file(&socket);
        let listener = UnixListener::bind(&socket).expect("a socket");
        let stop = CancellationToken::new();
        let raw_handlers = vec![engine.data_service().into_raw_handler()];
        let options = wk_rpc::ServeOptions { raw_handlers, ..wk_rpc::ServeOptions::default() };
        let serving = wk_rpc::serve(listener, engine.routes(), options, stop.clone().cancelled_owned());
        let server = tokio::spawn(async move { serving.await.expect("served") });
        let reconciler = engine.reconciler().cloned();
        let stopped = stop.clone();
        let lease_reporter = tokio::spawn(async move {
            let Some(reconciler) = reconciler else { return };
            stopped.run_until_cancelled(report_no_processes(reconciler)).await;
        });
        Ok(Self { engine, socket, stop, server, lease_reporter })
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.engine
    }

    pub(crate) fn features(&self) -> u32 {
        self.engine.dispatcher().shards.feature_level()
    }

    pub(crate) async fn close(self) {
        close_engine(self.stop_server().await).await;
    }

    /// Stops the gRPC server. Pass the returned engine to [`close_engine`] to close the node.
    async fn stop_server(self) -> Engine {
        self.engine.stop_streams().await;
        self.stop.cancel();
        self.server.abort();
        let _aborted = self.server.await;
        self.lease_reporter.await.expect("it ends with the server");
        self.engine
    }
}

/// Tells the other nodes that this one has no other daemons, as a cluster daemon does that was started alone.
async fn report_no_processes(reconciler: wk_cluster::control::Reconciler) {
    let links = reconciler.links();
    let mut members_rx = reconciler.subscribe_members();
    links.processes().set_table(wk_proto::node::v1::Table::default());
    loop {
        links.processes().record_lease(&reconciler.node_lease(), links.node());
        members_rx.changed().await.expect("the reconciler has the sender");
    }
}

/// Closes a node that has no streams any more.
async fn close_engine(engine: Engine) {
    let closed = tokio::time::timeout(TIMEOUT, engine.close()).await;
    closed.expect("a node that has nothing left to do ends").expect("the last flush");
}

#[tokio::test]
async fn appends_are_idempotent_and_can_be_read() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 4).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let first = append_request(&[
        ("g1", vec![TestMessage::new(11, "ann", "n1", b"a"), TestMessage::new(12, "ann", "n2", b"b")]),
        ("g2", vec![TestMessage::new(13, "bob", "", b"c")]),
    ]);
    let appended = client.append(first.clone()).await.unwrap();
    assert_eq!(appended[0].message_seqs, [1, 2]);
    assert_eq!(
        (appended[1].message_ids.as_slice(), appended[1].message_seqs.as_slice()),
        (&[13_i64][..], &[1_u64][..])
    );
    let repeated = client.append(first).await.unwrap();
    assert_eq!(
        (repeated[0].message_seqs.as_slice(), repeated[0].duplicates.as_slice()),
        (&[1_u64, 2][..], &[true, true][..])
    );
    assert_eq!(repeated[1].duplicates, [true]);

    // A message with the same sender, `client_msg_no` and payload is a duplicate, even with another id or within one
    // batch. With another payload it is a new message.
    let mixed = [
        TestMessage::new(21, "ann", "n1", b"a"),
        TestMessage::new(22, "ann", "n1", b"other"),
        TestMessage::new(23, "bob", "n1", b"a"),
        TestMessage::new(24, "bob", "n1", b"a"),
    ];
    let mixed = client.append(append_request(&[("g1", mixed.to_vec())])).await.unwrap();
    assert_eq!(mixed[0].message_ids, [11, 22, 23, 23]);
    assert_eq!(mixed[0].message_seqs, [1, 3, 4, 4]);
    assert_eq!(mixed[0].duplicates, [true, false, false, true]);
    // Repeat both messages with this `client_msg_no`. The older one must be recognised too.
    let replayed = [TestMessage::new(11, "ann", "n1", b"a"), TestMessage::new(22, "ann", "n1", b"other")];
    let replayed = client.append(append_request(&[("g1", replayed.to_vec())])).await.unwrap();
    assert_eq!(
        (replayed[0].message_ids.as_slice(), replayed[0].message_seqs.as_slice()),
        (&[11_i64, 22][..], &[1_u64, 3][..])
    );
    assert_eq!(replayed[0].duplicates, [true, true]);

    let request_for =
        |first, last, limit, newest| pb::ReadRequest { channel: Some(group_channel("g1")), first, last, limit, newest };
    let read = client.read(request_for(0, 0, 100, false)).await;
    let rows = StoredMessage::read_all(&read.records).unwrap();
    assert_eq!((read.last_seq, read.count), (4, 4));
    assert_eq!(rows.iter().map(|row| row.message_seq).collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!(rows[2].message.payload, b"other");
    assert_eq!(appended[0].timestamp, rows[0].timestamp_s);
    let seqs = |read: pb::ReadReply| {
        StoredMessage::read_all(&read.records).unwrap().iter().map(|row| row.message_seq).collect::<Vec<_>>()
    };
    assert_eq!(seqs(client.read(request_for(0, 0, 2, true)).await), [3, 4]);
    assert_eq!(seqs(client.read(request_for(2, 3, 2, true)).await), [2, 3]);
    assert_eq!(seqs(client.read(request_for(2, 0, 2, false)).await), [2, 3]);
    assert_eq!(seqs(client.read(request_for(9, 0, 2, false)).await), [0_u64; 0]);

    assert_eq!(client.lookup(Kind::LastSeq(group_channel("g1"))).await.number, 4);
    assert_eq!(client.lookup(Kind::LastSeq(group_channel("nobody"))).await.number, 0);
    let key = |id: i64, from: &str, msg_no: &str, channel: &str| pb::StoredKey {
        check_order: false,
        channel: Some(group_channel(channel)),
        message_id: id,
        from_uid: from.into(),
        client_msg_no: msg_no.into(),
        payload: None,
    };
    let with_payload = |payload: &[u8]| pb::StoredKey { payload: Some(payload.to_vec()), ..key(99, "ann", "n1", "g1") };
    for (expected, query) in
        [((11, 1), with_payload(b"a")), ((22, 3), with_payload(b"other")), ((0, 0), with_payload(b"third"))]
    {
        let response = client.lookup(Kind::Stored(query)).await;
        assert_eq!((response.message_id, response.number), expected, "by payload");
    }
    for (expected, id, msg_no) in [((11, 1), 11, "n1"), ((22, 3), 22, "n1"), ((12, 2), 12, "n2"), ((0, 0), 99, "n2")] {
        let response = client.lookup(Kind::Stored(key(id, "ann", msg_no, "g1"))).await;
        assert_eq!((response.message_id, response.number), expected, "by id");
    }
    let by_id = client.lookup(Kind::Stored(key(13, "", "", "g2"))).await;
    assert_eq!((by_id.message_id, by_id.number), (13, 1));
    assert_eq!(client.lookup(Kind::Stored(key(13, "", "", "g1"))).await.number, 0);
    node.close().await;
}

#[tokio::test]
async fn queued_appends_are_stored_on_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 24).await.unwrap();
    let shards = node.engine.dispatcher().shards.clone();
    let names: Vec<String> = (0..24 * 4).map(|n| format!("g{n}")).collect();
    let groups: Vec<_> = names.iter().map(|name| shards.channel_group(Bucket::for_key(name))).collect();
    for opened in join_all(groups.iter().map(|group| shards.wait_until_open(group))).await {
        opened.unwrap();
    }
    let engine = node.stop_server().await;
    // Each group gets its messages and the order to stop at the same moment.
    let stored = names.iter().zip(&groups).map(|(name, group)| {
        let mut command = begin_append(TRACK_SENDERS_VERSION, 1_000, 0);
        command.put_slice(&encode_batches(&[(name, vec![TestMessage::new(1, "ann", "no", b"x")])]));
        group.propose_in_order(command.freeze(), 1)
    });
    let (stored, ()) = tokio::join!(join_all(stored), close_engine(engine));
    for proposed in stored {
        let response = proposed.unwrap().response;
        assert!(matches!(ChannelResult::read(&mut Reader::new(&response)), Ok(ChannelResult::Stored { .. })));
    }
}

#[tokio::test]
async fn invalid_channel_does_not_fail_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 2).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let valid = || vec![TestMessage::new(1, "u", "", b"x")];
    let mixed = append_request(&[
        ("", valid()),
        ("ok", valid()),
        ("none", vec![]),
        ("zero", vec![TestMessage::new(0, "u", "", b"")]),
    ]);
    let responses = client.append(mixed).await.unwrap();
    let codes: Vec<_> = responses.iter().map(|response| response.error.as_ref().map(pb::Error::code)).collect();
    assert_eq!(codes, [Some(Code::Rejected), None, Some(Code::Rejected), Some(Code::Rejected)]);
    let large =
        client.append(append_request(&[("big", vec![TestMessage::new(5, "u", "", &vec![7; 2 << 20])])])).await.unwrap();
    assert_eq!(large[0].error.as_ref().map(pb::Error::code), Some(Code::TooLarge));

    let mut miscounted = append_request(&[("ok", valid())]);
    miscounted.channels = 2;
    assert_eq!(client.append(miscounted).await.unwrap_err().code(), Code::Rejected);
    assert_eq!(client.append(pb::AppendRequest::default()).await.unwrap_err().code(), Code::Rejected);

    let append_as = |generation| {
        let owner = Some(owner(generation));
        pb::AppendRequest {
            owner,
            ..append_request(&[("ok", vec![TestMessage::new(50 + i64::try_from(generation).unwrap(), "u", "", b"x")])])
        }
    };
    assert!(client.append(append_as(2)).await.unwrap()[0].error.is_none());
    assert_eq!(client.append(append_as(1)).await.unwrap()[0].error.as_ref().map(pb::Error::code), Some(Code::Fenced));
    node.close().await;
}

fn owner(generation: u64) -> pb::Owner {
    pb::Owner { slot: 0, generation, epoch: 1, first_epoch: 1, incarnation: 100 + generation }
}

#[tokio::test]
async fn old_owner_is_fenced_after_ownership_change() {
    let dir = tempfile::tempdir().unwrap();
    let write_delay = Some(wk_cluster::fault::WriteDelay::Fixed(Duration::from_millis(20)));
    let slow_config = Config { write_delay, ..node_config(dir.path(), 1) };
    let node = Node::open_with(dir.path(), &slow_config).await.unwrap();
    let mut old = Client::connect(&node.socket).await;
    let mut new = Client::connect(&node.socket).await;
    // Each append fills a whole log entry, so most appends wait in the queue of the group.
    let messages = |n: i64| (0..256).map(|m| TestMessage::new(1 + n * 256 + m, "u", "", &[7; 200])).collect::<Vec<_>>();
    let first = append_request(&[("g", messages(0))]);
    old.append(pb::AppendRequest { owner: Some(owner(1)), ..first }).await.unwrap();
    let mut sent = Vec::new();
    for n in 1..=16 {
        sent.push(
            old.send(Op::Append(pb::AppendRequest { owner: Some(owner(1)), ..append_request(&[("g", messages(n))]) }))
                .await,
        );
    }
    let first_reply = old.next_reply().await.unwrap();
    let bucket = u32::from(wk_types::Bucket::for_key("g").index());
    let cursor = pb::Cursor { consumer: "dispatch".into(), group: 0, bucket, index: 0, remove: false };
    let handoff = pb::SaveCursorsRequest { cursors: vec![cursor], owner: Some(owner(2)) };
    let applied = match new.call(Op::SaveCursors(handoff.clone())).await.unwrap() {
        ReplyResult::SaveCursors(reply) => reply.applied[0],
        other => unreachable!("not a takeover: {other:?}"),
    };
    let mut replies = vec![first_reply];
    while replies.len() < sent.len() {
        replies.push(old.next_reply().await.unwrap());
    }
    for reply in replies {
        let Some(ReplyResult::Append(reply)) = reply.result else { unreachable!("not an append reply: {reply:?}") };
        match &reply.channels[0].error {
            None => assert!(reply.channels[0].index <= applied, "{} lies behind {applied}", reply.channels[0].index),
            Some(error) => assert_eq!(error.code(), Code::Fenced),
        }
    }
    let late = old
        .append(pb::AppendRequest { owner: Some(owner(1)), ..append_request(&[("g", messages(99))]) })
        .await
        .unwrap();
    assert_eq!(late[0].error.as_ref().map(pb::Error::code), Some(Code::Fenced));
    let stale_handoff = pb::SaveCursorsRequest { owner: Some(owner(1)), ..handoff };
    assert_eq!(new.call(Op::SaveCursors(stale_handoff)).await.unwrap_err().code(), Code::Fenced);
    node.close().await;
}

#[tokio::test]
async fn ownership_change_fences_empty_groups_without_opening_them() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 4).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let cursor =
        |bucket| pb::Cursor { consumer: "dispatch".into(), group: bucket % 4, bucket, index: 0, remove: false };
    let handoff = pb::SaveCursorsRequest { cursors: (0..1024).map(cursor).collect(), owner: Some(owner(2)) };
    match client.call(Op::SaveCursors(handoff.clone())).await.unwrap() {
        ReplyResult::SaveCursors(reply) => assert_eq!(reply.applied, [0; 4]),
        other => unreachable!("not a takeover: {other:?}"),
    }
    assert_eq!(client.load_cursors().await.applied, [0; 4], "no group was opened");
    let append_as = |generation, id| pb::AppendRequest {
        owner: Some(owner(generation)),
        ..append_request(&[("g", vec![TestMessage::new(id, "u", "", b"x")])])
    };
    let late = client.append(append_as(1, 1)).await.unwrap();
    assert_eq!(late[0].error.as_ref().map(pb::Error::code), Some(Code::Fenced));
    let index = client.append(append_as(2, 2)).await.unwrap()[0].index;
    let bucket = u32::from(wk_types::Bucket::for_key("g").index());
    let loaded = client.load_cursors().await;
    let first = pb::Cursor { index: index - 1, ..cursor(bucket) };
    assert_eq!(loaded.cursors, [first], "the first message creates the cursor");
    // Now that the group has data, the same ownership change is written to its log.
    match client.call(Op::SaveCursors(handoff)).await.unwrap() {
        ReplyResult::SaveCursors(reply) => assert!(reply.applied[usize::try_from(bucket % 4).unwrap()] > index),
        other => unreachable!("not a takeover: {other:?}"),
    }
    node.close().await;
}

#[tokio::test]
async fn journal_wakes_readers_and_is_truncated_behind_cursors() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 1).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let request_for = |after, wait_ms, buckets| pb::JournalRequest {
        group: 0,
        after,
        limit: 1000,
        buckets,
        wait_ms,
        after_each: vec![],
        without_messages: false,
        changes: false,
    };
    let empty = client.journal(request_for(0, 0, vec![])).await;
    assert_eq!((empty.entries.len(), empty.groups), (0, 1));

    let waiting = client.send(Op::Journal(request_for(empty.upto, 30_000, vec![]))).await;
    let stored = client
        .append(append_request(&[(
            "g",
            vec![TestMessage::new(1, "u", "a", b"1"), TestMessage::new(2, "u", "b", b"2")],
        )]))
        .await
        .unwrap();
    let polled = match client.wait_for_response(waiting).await.unwrap() {
        ReplyResult::Journal(reply) => reply,
        other => unreachable!("not the waiting poll: {other:?}"),
    };
    assert_eq!(polled.entries.len(), 1);
    let entry = &polled.entries[0];
    assert_eq!((entry.index, entry.count, entry.channel.clone()), (stored[0].index, 2, Some(group_channel("g"))));
    assert!(polled.upto >= entry.index);
    let bare = client.journal(pb::JournalRequest { without_messages: true, ..request_for(0, 0, vec![]) }).await.entries;
    assert_eq!(bare.len(), 1, "without messages: {bare:?}");
    assert!(bare[0].records.is_empty(), "without messages: {bare:?}");
    assert!(bare[0].timestamp > 0, "without messages: {bare:?}");
    assert_eq!((bare[0].index, bare[0].count, &bare[0].channel), (entry.index, 2, &entry.channel));
    let bucket = u32::from(wk_types::Bucket::for_key("g").index());
    assert_eq!(client.journal(request_for(0, 0, vec![(bucket + 1) % 1024])).await.entries.len(), 0);
    assert_eq!(client.journal(request_for(0, 0, vec![bucket])).await.entries.len(), 1);
    let request_after = |index| pb::JournalRequest {
        after_each: vec![0, index],
        ..request_for(0, 0, vec![(bucket + 1) % 1024, bucket])
    };
    assert_eq!(client.journal(request_after(stored[0].index - 1)).await.entries.len(), 1);
    let none = client.journal(request_after(stored[0].index)).await;
    assert_eq!((none.entries.len(), none.upto >= stored[0].index), (0, true), "this bucket has it already");

    for n in 0..600 {
        client.append(append_request(&[("g", vec![TestMessage::new(100 + n, "u", "", b"x")])])).await.unwrap();
    }
    let last = client.journal(request_for(0, 0, vec![])).await.upto;
    let cursor = |index| pb::Cursor { consumer: "dispatch".into(), group: 0, bucket, index, remove: false };
    let save = |index| Op::SaveCursors(pb::SaveCursorsRequest { cursors: vec![cursor(index)], owner: None });
    client.call(save(last)).await.unwrap();
    client.call(save(5)).await.unwrap();
    assert_eq!(client.journal(request_for(0, 0, vec![])).await.entries.len(), 0, "everything was consumed and cut");
    let loaded = client.load_cursors().await;
    assert_eq!(loaded.cursors, [cursor(last)], "positions never fall");
    assert!(loaded.applied[0] > last);
    node.close().await;
}

fn add_subscribers(channel: &str, members: &[&str]) -> pb::Command {
    let change =
        pb::ListChange { list: Some(subscribers(channel)), members: members.iter().map(ToString::to_string).collect() };
    pb::Command { routing_id: channel.into(), change: Some(pb::command::Change::Add(change)) }
}

fn subscribers(channel: &str) -> pb::ListKey {
    pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(group_channel(channel)) }
}

#[tokio::test]
async fn metadata_and_ids_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 4).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let key = pb::RowKey { table: pb::Table::User.into(), id: "ann".into(), sub: 0 };
    let put = pb::command::Change::Put(pb::PutRow { key: Some(key.clone()), value: b"row".to_vec() });
    let propose = |commands| Op::Propose(pb::ProposeRequest { commands });
    client.call(propose(vec![pb::Command { routing_id: "ann".into(), change: Some(put) }])).await.unwrap();
    client.call(propose(vec![add_subscribers("g", &["c", "a", "b"]), add_subscribers("g", &["a"])])).await.unwrap();
    assert_eq!(
        client.call(propose(vec![add_subscribers("g", &["x"]), add_subscribers("h", &[""])])).await.unwrap_err().code(),
        Code::Rejected
    );
    client
        .call(propose(vec![add_subscribers("h", &["x"]), add_subscribers("i", &["x"]), add_subscribers("h", &["y"])]))
        .await
        .unwrap();
    let before = client.alloc_ids(1000).await;
    drop(client);
    node.close().await;

    let node = Node::open(dir.path(), 4).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    assert_eq!(client.lookup(Kind::Row(key)).await.value.as_deref(), Some(&b"row"[..]));
    for (channel, members) in [("g", 3), ("h", 2), ("i", 1)] {
        assert_eq!(client.lookup(Kind::Count(subscribers(channel))).await.number, members);
    }
    let member = |uid: &str| Kind::Contains(pb::MemberKey { list: Some(subscribers("g")), member: uid.into() });
    assert_eq!((client.lookup(member("b")).await.number, client.lookup(member("x")).await.number), (1, 0));
    let scan = |after: &str| {
        Op::Scan(pb::ScanRequest { list: Some(subscribers("g")), after: after.into(), limit: 2, changes_after: None })
    };
    let uids = |result: ReplyResult| match result {
        ReplyResult::Scan(reply) => {
            (reply.members.into_iter().map(|member| member.uid).collect::<Vec<_>>(), reply.more)
        }
        other => unreachable!("not a scan: {other:?}"),
    };
    assert_eq!(uids(client.call(scan("")).await.unwrap()), (vec!["a".into(), "b".into()], true));
    assert_eq!(uids(client.call(scan("b")).await.unwrap()), (vec!["c".to_string()], false));
    let after = client.alloc_ids(1).await;
    assert!(before.iter().max() < after.iter().min(), "ids continue upward");
    drop(client);
    node.close().await;

    let error_text = Node::open(dir.path(), 8).await.err().unwrap().to_string();
    assert!(error_text.contains("cluster.slotGroupCount is 8"), "{error_text}");
    assert!(error_text.contains("made with 4"), "{error_text}");
}

#[tokio::test]
async fn one_shard_handles_many_concurrent_requests() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(dir.path(), 1).await.unwrap();
    let mut client = Client::connect(&node.socket).await;
    let count = 2_000_i64;
    let started = Instant::now();
    for n in 0..count {
        let channel = format!("c{}", n % 50);
        client
            .send(Op::Append(append_request(&[(
                &channel,
                vec![TestMessage::new(1 + n, "u", &format!("{n}"), &[7; 256])],
            )])))
            .await;
    }
    let mut stored = 0;
    let mut overloaded = 0;
    for _ in 0..count {
        let Some(ReplyResult::Append(reply)) = client.next_reply().await.unwrap().result else {
            unreachable!("not an append")
        };
        match &reply.channels[0].error {
            None => stored += 1,
            Some(error) => {
                assert_eq!(error.code(), Code::Overloaded);
                overloaded += 1;
            }
        }
    }
    eprintln!("{stored} stored, {overloaded} refused in {:?}", started.elapsed());
    assert!(stored > 0);
    node.close().await;
}
