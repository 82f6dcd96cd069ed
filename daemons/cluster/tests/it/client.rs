//! A plain client of the data stream, and helpers to make requests.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use wk_link::record::{ChannelBatch, Message, encode_message};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_client::DataClient;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;
use wk_rpc::clock::unix_ms;
use wk_types::{ChannelType, IdLease, IdMaker};

/// Timeout for any step, long enough for a very busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Number of the last client that got a lane for message ids.
static CLIENTS: AtomicU64 = AtomicU64::new(1000);

pub(crate) struct Client {
    requests: mpsc::Sender<pb::Request>,
    replies: Streaming<pb::Reply>,
    next: u64,
    early: HashMap<u64, pb::Reply>,
    number: u64,
    ids: IdMaker,
}

impl Client {
    pub(crate) async fn connect(socket: &Path) -> Self {
        let open = async {
            let channel = wk_rpc::dial(socket).await.expect("the socket is there");
            let (requests, stream) = mpsc::channel(4096);
            let mut client = DataClient::new(channel).max_decoding_message_size(16 << 20).max_encoding_message_size(16 << 20);
            let replies = client.open(ReceiverStream::new(stream)).await.expect("a stream").into_inner();
            let number = CLIENTS.fetch_add(1, Ordering::Relaxed);
            Self { requests, replies, next: 0, early: HashMap::new(), number, ids: IdMaker::default() }
        };
        tokio::time::timeout(PATIENCE, open).await.expect("the daemon answers")
    }

    pub(crate) async fn send(&mut self, op: Op) -> u64 {
        self.next += 1;
        // The error is ignored: if the daemon was killed, the caller notices it in `reply`.
        let _gone = self.requests.send(pb::Request { id: self.next, op: Some(op) }).await;
        self.next
    }

    /// The next reply, or nothing when the stream has ended.
    pub(crate) async fn reply(&mut self) -> Option<pb::Reply> {
        tokio::time::timeout(PATIENCE, self.replies.message()).await.expect("a reply comes in time").ok().flatten()
    }

    pub(crate) async fn call(&mut self, op: Op) -> Result<ReplyResult, pb::Error> {
        let id = self.send(op).await;
        self.answer(id).await
    }

    /// The answer to one of the requests that were sent.
    pub(crate) async fn answer(&mut self, id: u64) -> Result<ReplyResult, pb::Error> {
        loop {
            let reply = match self.early.remove(&id) {
                Some(reply) => reply,
                None => self.reply().await.expect("the stream is open"),
            };
            if reply.id != id {
                self.early.insert(reply.id, reply);
                continue;
            }
            return match reply.error {
                Some(error) => Err(error),
                None => Ok(reply.result.expect("a result or an error")),
            };
        }
    }

    /// Makes a call that has a time limit in the daemon, such as a search. Retries if it fails because the machine is busy.
    pub(crate) async fn call_patiently(&mut self, op: Op) -> ReplyResult {
        let began = Instant::now();
        loop {
            match self.call(op.clone()).await {
                Ok(result) => return result,
                Err(error) => {
                    let busy = matches!(error.code(), pb::Code::TooLarge | pb::Code::Overloaded);
                    assert!(busy && began.elapsed() < PATIENCE, "{error:?}");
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

    pub(crate) async fn lookup(&mut self, of: pb::query::Of) -> pb::Answer {
        let request = pb::LookupRequest { queries: vec![pb::Query { of: Some(of) }] };
        match self.call(Op::Lookup(request)).await {
            Ok(ReplyResult::Lookup(reply)) => reply.answers.into_iter().next().expect("one answer"),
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

    pub(crate) async fn cursors(&mut self) -> pb::LoadCursorsReply {
        match self.call(Op::LoadCursors(pb::LoadCursorsRequest { consumer: "dispatch".into() })).await {
            Ok(ReplyResult::LoadCursors(reply)) => reply,
            other => unreachable!("not cursors: {other:?}"),
        }
    }

    /// Creates message ids, as a gateway does.
    pub(crate) async fn alloc(&mut self, count: usize) -> Vec<i64> {
        let request = pb::AllocIdsRequest { owner: self.number, last: self.ids.last(), ..Default::default() };
        let Ok(ReplyResult::AllocIds(reply)) = self.call(Op::AllocIds(request)).await else { unreachable!("no answer") };
        let pb::IdLease { first, end } = reply.lease.expect("a lease");
        self.ids.renew(IdLease { first, end });
        (0..count).map(|_| self.ids.make(unix_ms()).expect("there is room")).collect()
    }
}

/// A message for tests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Text {
    pub(crate) id: i64,
    pub(crate) from: String,
    pub(crate) no: String,
    pub(crate) payload: Vec<u8>,
}

impl Text {
    pub(crate) fn new(id: i64, from: &str, no: &str, payload: &[u8]) -> Self {
        Self { id, from: from.into(), no: no.into(), payload: payload.into() }
    }

    pub(crate) fn message(&self) -> Message<'_> {
        Message {
            message_id: self.id,
            flags: 2,
            setting: 0,
            expire: 0,
            client_seq: 1,
            from_uid: &self.from,
            client_msg_no: &self.no,
            topic: "",
            stream_no: "",
            payload: &self.payload,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        encode_message(&self.message())
    }
}

/// Frames of several channels, all of type 2.
pub(crate) fn frames(channels: &[(&str, Vec<Text>)]) -> Bytes {
    let mut out = BytesMut::new();
    for (channel, messages) in channels {
        let messages: Vec<Bytes> = messages.iter().map(Text::encode).collect();
        ChannelBatch::encode(&mut out, channel, ChannelType::GROUP, messages.iter().map(|bytes| &bytes[..]));
    }
    out.freeze()
}

pub(crate) fn append(channels: &[(&str, Vec<Text>)]) -> pb::AppendRequest {
    pb::AppendRequest { channels: u32::try_from(channels.len()).expect("few"), batches: frames(channels), owner: None }
}

pub(crate) fn group(id: &str) -> pb::ChannelRef {
    pb::ChannelRef { id: id.into(), r#type: 2 }
}
