//! A plain client of the data stream, and helpers to make requests.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;
use wk_link::record::{ChannelBatch, Message, encode_message};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::client::DATA_PREFACE;
use wk_rpc::framing::{MessageReader, write_messages};
use wk_types::{ChannelType, IdGenerator, IdLease};

/// Timeout for any step, long enough for a very busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Each client leases message ids under an owner number of its own.
static NEXT_CLIENT_ID: AtomicU64 = AtomicU64::new(1000);

pub(crate) struct Client {
    requests: mpsc::Sender<pb::Request>,
    replies: MessageReader<pb::Reply>,
    last_request_id: u64,
    buffered_replies: HashMap<u64, pb::Reply>,
    client_id: u64,
    ids: IdGenerator,
}

impl Client {
    pub(crate) async fn connect(socket: &Path) -> Self {
        let open = async {
            let (read, write) = wk_rpc::Socket::connect(socket).await.expect("the socket is there").into_split();
            let (requests, requests_rx) = mpsc::channel(4096);
            tokio::spawn(write_messages(requests_rx, write, DATA_PREFACE));
            let mut replies = MessageReader::open(read, DATA_PREFACE).await.expect("a stream");
            replies.message().await.expect("the feature level");
            let client_id = NEXT_CLIENT_ID.fetch_add(1, Ordering::Relaxed);
            Self {
                requests,
                replies,
                last_request_id: 0,
                buffered_replies: HashMap::new(),
                client_id,
                ids: IdGenerator::default(),
            }
        };
        tokio::time::timeout(TIMEOUT, open).await.expect("the daemon answers")
    }

    pub(crate) async fn send(&mut self, op: Op) -> u64 {
        self.last_request_id += 1;
        // The error is ignored: if the daemon was killed, the caller notices it in `next_reply`.
        let _ignored = self.requests.send(pb::Request { id: self.last_request_id, op: Some(op) }).await;
        self.last_request_id
    }

    /// The next reply, or nothing when the stream has ended.
    pub(crate) async fn next_reply(&mut self) -> Option<pb::Reply> {
        tokio::time::timeout(TIMEOUT, self.replies.message()).await.expect("a reply comes in time").ok().flatten()
    }

    pub(crate) async fn call(&mut self, op: Op) -> Result<ReplyResult, pb::Error> {
        let id = self.send(op).await;
        self.wait_for_response(id).await
    }

    /// The response to one of the requests that were sent.
    pub(crate) async fn wait_for_response(&mut self, id: u64) -> Result<ReplyResult, pb::Error> {
        loop {
            let reply = match self.buffered_replies.remove(&id) {
                Some(reply) => reply,
                None => self.next_reply().await.expect("the stream is open"),
            };
            if reply.id != id {
                self.buffered_replies.insert(reply.id, reply);
                continue;
            }
            return match reply.error {
                Some(error) => Err(error),
                None => Ok(reply.result.expect("a result or an error")),
            };
        }
    }

    /// Makes a call that has a time limit in the daemon, such as a search. Retries if it fails because the machine is
    /// busy.
    pub(crate) async fn call_with_retry(&mut self, op: Op) -> ReplyResult {
        let started = Instant::now();
        loop {
            match self.call(op.clone()).await {
                Ok(result) => return result,
                Err(error) => {
                    let is_busy = matches!(error.code(), pb::Code::TooLarge | pb::Code::Overloaded);
                    assert!(is_busy, "{error:?}");
                    assert!(started.elapsed() < TIMEOUT, "{error:?}");
                }
            }
        }
    }

    pub(crate) async fn append(&mut self, request: pb::AppendRequest) -> Result<Vec<pb::ChannelAppended>, pb::Error> {
        match self.call(Op::Append(request)).await? {
            ReplyResult::Append(reply) => Ok(reply.channels),
            other => unreachable!("not an append reply: {other:?}"),
        }
    }

    pub(crate) async fn read(&mut self, request: pb::ReadRequest) -> pb::ReadReply {
        match self.call(Op::Read(request)).await {
            Ok(ReplyResult::Read(reply)) => reply,
            other => unreachable!("not a read reply: {other:?}"),
        }
    }

    pub(crate) async fn lookup(&mut self, query: pb::query::Kind) -> pb::QueryResult {
        let request = pb::LookupRequest { queries: vec![pb::Query { kind: Some(query) }], partial: false };
        match self.call(Op::Lookup(request)).await {
            Ok(ReplyResult::Lookup(reply)) => reply.results.into_iter().next().expect("one answer"),
            other => unreachable!("not a lookup reply: {other:?}"),
        }
    }

    pub(crate) async fn edit(&mut self, request: pb::EditRequest) -> Result<pb::EditReply, pb::Error> {
        match self.call(Op::Edit(request)).await? {
            ReplyResult::Edit(reply) => Ok(reply),
            other => unreachable!("not an edit reply: {other:?}"),
        }
    }

    pub(crate) async fn journal(&mut self, request: pb::JournalRequest) -> pb::JournalReply {
        match self.call(Op::Journal(request)).await {
            Ok(ReplyResult::Journal(reply)) => reply,
            other => unreachable!("not a journal reply: {other:?}"),
        }
    }

    pub(crate) async fn load_cursors(&mut self) -> pb::LoadCursorsReply {
        match self
            .call(Op::LoadCursors(pb::LoadCursorsRequest { consumer: "dispatch".into(), ..Default::default() }))
            .await
        {
            Ok(ReplyResult::LoadCursors(reply)) => reply,
            other => unreachable!("not cursors: {other:?}"),
        }
    }

    /// Creates message ids, as a gateway does.
    pub(crate) async fn alloc_ids(&mut self, count: usize) -> Vec<i64> {
        let request = pb::AllocIdsRequest { owner: self.client_id, last: self.ids.last(), ..Default::default() };
        let Ok(ReplyResult::AllocIds(reply)) = self.call(Op::AllocIds(request)).await else {
            unreachable!("no answer")
        };
        let pb::IdLease { first, end } = reply.lease.expect("a lease");
        self.ids.renew(IdLease { first, end });
        (0..count).map(|_| self.ids.generate(unix_ms()).expect("there is room")).collect()
    }
}

/// A message for tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TestMessage {
    pub(crate) id: i64,
    pub(crate) from_uid: String,
    pub(crate) client_msg_no: String,
    pub(crate) payload: Vec<u8>,
}

impl TestMessage {
    pub(crate) fn new(id: i64, from_uid: &str, client_msg_no: &str, payload: &[u8]) -> Self {
        Self { id, from_uid: from_uid.into(), client_msg_no: client_msg_no.into(), payload: payload.into() }
    }

    pub(crate) fn as_record(&self) -> Message<'_> {
        Message {
            message_id: self.id,
            // Some messages lack the red dot.
            flags: if self.id % 3 == 0 { 0 } else { 2 },
            setting: 0,
            expire: 0,
            client_seq: 1,
            from_uid: &self.from_uid,
            client_msg_no: &self.client_msg_no,
            topic: "",
            stream_no: "",
            payload: &self.payload,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode_message(&self.as_record())
    }
}

/// Frames of several channels, all of type 2.
pub(crate) fn encode_batches(channels: &[(&str, Vec<TestMessage>)]) -> Bytes {
    let mut out = BytesMut::new();
    for (channel, messages) in channels {
        let messages: Vec<Bytes> = messages.iter().map(TestMessage::encode).collect();
        ChannelBatch::encode(&mut out, channel, ChannelType::GROUP, messages.iter().map(|bytes| &bytes[..]));
    }
    out.freeze()
}

pub(crate) fn append_request(channels: &[(&str, Vec<TestMessage>)]) -> pb::AppendRequest {
    pb::AppendRequest {
        channels: u32::try_from(channels.len()).expect("few"),
        batches: encode_batches(channels),
        owner: None,
    }
}

pub(crate) fn group_channel(id: &str) -> pb::ChannelRef {
    pb::ChannelRef { id: id.into(), r#type: 2 }
}
