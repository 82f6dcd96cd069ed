//! Simulated cluster daemon in memory: rows, lists, log, journal and cursors, behind the real `Data` stream.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use wk_link::codec::Reader;
use wk_link::record::{ChannelBatch, EditInfo, Message, StoredMessage, encode_row, encode_with_original_hash};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::data_server::{Data, DataServer};
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_proto::cluster::v1::request::Op;

type ChannelKey = (String, u32);

/// Channel, sequences, senders and their channel ids of a journal entry.
type JournalRow = (ChannelKey, Vec<u64>, Vec<u64>, Vec<String>);

/// Everything the cluster remembers.
#[derive(Default)]
pub(crate) struct State {
    pub(crate) rows: BTreeMap<(i32, String, u32), Vec<u8>>,
    /// Members, by list, channel id and channel type.
    pub(crate) lists: BTreeMap<(i32, String, u32), BTreeSet<String>>,
    /// Rows of each channel in order.
    pub(crate) messages: BTreeMap<ChannelKey, Vec<(i64, Vec<u8>)>>,
    /// Journal entries, by group and index.
    pub(crate) journal: BTreeMap<(u32, u64), JournalRow>,
    pub(crate) applied_index: [u64; GROUPS],
    pub(crate) cursors: BTreeMap<(String, u32, u32), u64>,
    pub(crate) lookups: u64,
    /// Appends are stored, but not answered.
    pub(crate) drop_append_replies: bool,
    /// Features of the cluster.
    pub(crate) features: u32,
    /// Payloads of competing edits by a backend. Before each requested edit, one of them is written to the same
    /// message.
    pub(crate) competing_edits: Vec<&'static [u8]>,
    /// Edits that were stored.
    pub(crate) edits: usize,
}

const GROUPS: usize = 4;

#[derive(Clone, Default)]
pub(crate) struct FakeCluster(pub(crate) Arc<Mutex<State>>);

impl FakeCluster {
    pub(crate) fn serve(&self, socket: &Path) {
        let listener = std::os::unix::net::UnixListener::bind(socket).unwrap();
        let routes = Routes::new(DataServer::new(self.clone()));
        tokio::spawn(wk_rpc::serve(listener, routes, wk_rpc::ServeOptions::default(), std::future::pending()));
    }

    /// Message ids of a channel in the order of the log.
    pub(crate) fn message_ids(&self, id: &str, channel_type: u32) -> Vec<i64> {
        self.0
            .lock()
            .messages
            .get(&(id.to_owned(), channel_type))
            .map(|rows| rows.iter().map(|row| row.0).collect())
            .unwrap_or_default()
    }
}

impl State {
    fn query(&self, query: pb::Query) -> pb::QueryResult {
        use pb::query::Kind;
        match query.kind.unwrap() {
            Kind::Row(key) => pb::QueryResult {
                value: self.rows.get(&(key.table, key.id, key.sub)).cloned(),
                ..pb::QueryResult::default()
            },
            Kind::Contains(member) => {
                let is_member = self.list(&member.list.unwrap()).is_some_and(|set| set.contains(&member.member));
                pb::QueryResult { number: u64::from(is_member), ..pb::QueryResult::default() }
            }
            Kind::Count(list) => pb::QueryResult {
                number: self.list(&list).map_or(0, |s| u64::try_from(s.len()).unwrap()),
                ..pb::QueryResult::default()
            },
            Kind::Stored(key) => {
                let channel = key.channel.unwrap();
                let seq = self.seq(&(channel.id, channel.r#type), key.message_id).unwrap_or(0);
                pb::QueryResult { number: seq, message_id: key.message_id, ..pb::QueryResult::default() }
            }
            Kind::LastSeq(_) | Kind::Head(_) | Kind::Conversation(_) => pb::QueryResult::default(),
        }
    }

    fn list(&self, key: &pb::ListKey) -> Option<&BTreeSet<String>> {
        let channel = key.channel.clone().unwrap();
        self.lists.get(&(key.list, channel.id, channel.r#type))
    }

    fn seq(&self, channel: &ChannelKey, id: i64) -> Option<u64> {
        let rows = self.messages.get(channel)?;
        rows.iter().position(|row| row.0 == id).map(|index| u64::try_from(index).unwrap() + 1)
    }

    fn append(&mut self, request: &pb::AppendRequest) -> pb::AppendReply {
        let mut reader = Reader::new(&request.batches);
        let mut channels = Vec::new();
        while !reader.is_empty() {
            let batch = ChannelBatch::read(&mut reader).unwrap();
            let key = (batch.channel_id.to_owned(), u32::from(batch.channel_type.0));
            let bucket = wk_types::ChannelKey::new(batch.channel_id, batch.channel_type).bucket();
            let group = usize::from(bucket.index()) % GROUPS;
            self.applied_index[group] += 1;
            let index = self.applied_index[group];
            let mut appended = pb::ChannelAppended {
                group: u32::try_from(group).unwrap(),
                index,
                timestamp: 1_700_000_000,
                ..Default::default()
            };
            let mut seqs = Vec::new();
            let mut senders = Vec::new();
            let mut sender_channel_ids = Vec::new();
            for (bytes, (conn, sender_channel_id)) in batch.messages().zip(batch.senders()) {
                let bytes = bytes.unwrap();
                let id = Message::decode(bytes).unwrap().message_id;
                let existing_seq = self.seq(&key, id);
                if existing_seq.is_none() {
                    self.messages.entry(key.clone()).or_default().push((id, bytes.to_vec()));
                    seqs.push(self.seq(&key, id).unwrap());
                    senders.push(conn.0);
                    sender_channel_ids.push(sender_channel_id.to_owned());
                }
                appended.message_ids.push(id);
                appended.message_seqs.push(self.seq(&key, id).unwrap());
                appended.duplicates.push(existing_seq.is_some());
            }
            if !seqs.is_empty() {
                self.journal.insert((u32::try_from(group).unwrap(), index), (key, seqs, senders, sender_channel_ids));
            }
            channels.push(appended);
        }
        pb::AppendReply { channels }
    }

    fn propose(&mut self, commands: Vec<pb::Command>) {
        use pb::command::Change;
        let key = |list: pb::ListKey| {
            let channel = list.channel.unwrap();
            (list.list, channel.id, channel.r#type)
        };
        for command in commands {
            match command.change.unwrap() {
                Change::Put(put) => {
                    let row_key = put.key.unwrap();
                    self.rows.insert((row_key.table, row_key.id, row_key.sub), put.value);
                }
                Change::Delete(row_key) => drop(self.rows.remove(&(row_key.table, row_key.id, row_key.sub))),
                Change::Add(change) => self.lists.entry(key(change.list.unwrap())).or_default().extend(change.members),
                Change::Remove(change) => {
                    let set = self.lists.entry(key(change.list.unwrap())).or_default();
                    set.retain(|member| !change.members.contains(member));
                }
                Change::Clear(list) => drop(self.lists.remove(&key(list))),
                other => unreachable!("features are 0: {other:?}"),
            }
        }
    }

    fn journal(&self, req: &pb::JournalRequest) -> pb::JournalReply {
        let rows =
            self.journal.range((req.group, req.after + 1)..(req.group + 1, 0)).filter(|((_, index), (key, ..))| {
                let channel_type = wk_types::ChannelType(u8::try_from(key.1).unwrap());
                let bucket = wk_types::ChannelKey::new(key.0.as_str(), channel_type).bucket();
                let position = req.buckets.iter().position(|candidate| *candidate == u32::from(bucket.index()));
                req.buckets.is_empty()
                    || position.is_some_and(|position| req.after_each.get(position).is_none_or(|after| index > after))
            });
        let entries = rows.map(|((_, index), (key, seqs, senders, sender_channel_ids))| {
            let mut records = BytesMut::new();
            for seq in seqs {
                let bytes = &self.messages[key][usize::try_from(*seq).unwrap() - 1].1;
                StoredMessage::encode_from_row(&mut records, *seq, &encode_row(1_700_000_000, bytes));
            }
            let channel = Some(pb::ChannelRef { id: key.0.clone(), r#type: key.1 });
            let count = u32::try_from(seqs.len()).unwrap();
            let senders = senders.clone();
            pb::JournalEntry {
                index: *index,
                channel,
                count,
                records: records.freeze(),
                senders,
                sender_channel_ids: sender_channel_ids.clone(),
                ..Default::default()
            }
        });
        let upto = self.applied_index[usize::try_from(req.group).unwrap()];
        pb::JournalReply { entries: entries.collect(), upto, groups: u32::try_from(GROUPS).unwrap() }
    }

    /// Payload and version of a message.
    pub(crate) fn message(&self, channel: &ChannelKey, id: i64) -> (Vec<u8>, u32) {
        let bytes = &self.messages[channel].iter().find(|row| row.0 == id).unwrap().1;
        let message = Message::decode(bytes).unwrap();
        (
            message.payload.to_vec(),
            EditInfo::read(&bytes[message.encoded_len()..]).map_or(0, |edit_info| edit_info.version),
        )
    }

    fn read(&self, req: &pb::ReadRequest) -> pb::ReadReply {
        let channel = req.channel.clone().unwrap();
        let mut records = BytesMut::new();
        for seq in req.first..=req.last {
            let bytes = &self.messages[&(channel.id.clone(), channel.r#type)][usize::try_from(seq).unwrap() - 1].1;
            StoredMessage::encode_from_row(&mut records, seq, &encode_row(1_700_000_000, bytes));
        }
        pb::ReadReply { records: records.freeze(), ..pb::ReadReply::default() }
    }

    fn edit(&mut self, req: &pb::EditRequest) -> pb::EditReply {
        let channel = req.channel.clone().unwrap();
        let rows = self.messages.get_mut(&(channel.id, channel.r#type)).unwrap();
        let bytes = &mut rows[usize::try_from(req.message_seq).unwrap() - 1].1;
        let row = bytes.clone();
        let message = Message::decode(&row).unwrap();
        let last_edit = EditInfo::read(&row[message.encoded_len()..]);
        let version = last_edit.map_or(0, |edit_info| edit_info.version);
        let mut hasher = DefaultHasher::new();
        (&req.request_id, &req.payload).hash(&mut hasher);
        let request_hash = hasher.finish();
        if last_edit.is_some_and(|last_edit| {
            (last_edit.version, last_edit.request_hash) == (req.expected_version + 1, request_hash)
        }) {
            return pb::EditReply { result: pb::EditResult::Done.into(), version, time_ms: 5 };
        }
        if version != req.expected_version {
            return pb::EditReply { result: pb::EditResult::Conflict.into(), version, time_ms: 0 };
        }
        let mut edited =
            BytesMut::from(&encode_with_original_hash(&Message { payload: &req.payload, ..message }, Some(1))[..]);
        EditInfo { version: version + 1, time_ms: 5, request_hash, change: pb::MessageChange::Unspecified }
            .encode(&mut edited);
        *bytes = edited.to_vec();
        self.edits += 1;
        pb::EditReply { result: pb::EditResult::Done.into(), version: version + 1, time_ms: 5 }
    }

    /// The response to a request; `None`: it gets none.
    fn respond(&mut self, op: Op) -> Option<ReplyResult> {
        Some(match op {
            Op::Append(req) => {
                let reply = self.append(&req);
                if self.drop_append_replies {
                    return None;
                }
                ReplyResult::Append(reply)
            }
            Op::Lookup(req) => {
                self.lookups += 1;
                ReplyResult::Lookup(pb::LookupReply {
                    results: req.queries.into_iter().map(|query| self.query(query)).collect(),
                })
            }
            Op::Propose(req) => {
                self.propose(req.commands);
                ReplyResult::Propose(pb::ProposeReply { index: 1 })
            }
            Op::Journal(req) => ReplyResult::Journal(self.journal(&req)),
            Op::SaveCursors(req) => {
                for cursor in req.cursors {
                    self.cursors.insert((cursor.consumer, cursor.group, cursor.bucket), cursor.index);
                }
                let applied = if req.owner.is_some() { self.applied_index.to_vec() } else { Vec::new() };
                ReplyResult::SaveCursors(pb::SaveCursorsReply { applied })
            }
            Op::LoadCursors(req) => {
                let consumer_cursors = self.cursors.iter().filter(|((consumer, ..), _)| *consumer == req.consumer);
                let cursors = consumer_cursors.map(|((consumer, group, bucket), index)| pb::Cursor {
                    consumer: consumer.clone(),
                    group: *group,
                    bucket: *bucket,
                    index: *index,
                    remove: false,
                });
                ReplyResult::LoadCursors(pb::LoadCursorsReply {
                    stopped_groups: Vec::new(),
                    cursors: cursors.collect(),
                    applied: self.applied_index.to_vec(),
                })
            }
            Op::Scan(req) => {
                let set = self.list(&req.list.unwrap()).cloned().unwrap_or_default();
                let members = set
                    .into_iter()
                    .filter(|member| *member > req.after)
                    .map(|uid| pb::Member { uid, ..pb::Member::default() })
                    .collect();
                ReplyResult::Scan(pb::ScanReply { members, more: false })
            }
            Op::Read(req) => ReplyResult::Read(self.read(&req)),
            Op::Events(req) => {
                ReplyResult::Events(pb::EventsReply { events: vec![pb::Events::default(); req.streams.len()] })
            }
            Op::Edit(req) => {
                if let Some(payload) = self.competing_edits.pop() {
                    let competing =
                        pb::EditRequest { payload: payload.into(), request_id: "a backend".into(), ..req.clone() };
                    assert_eq!(self.edit(&competing).result(), pb::EditResult::Done);
                }
                ReplyResult::Edit(self.edit(&req))
            }
            _ => return None,
        })
    }
}

type Replies = Pin<Box<dyn tokio_stream::Stream<Item = Result<pb::Reply, Status>> + Send>>;

#[tonic::async_trait]
impl Data for FakeCluster {
    type OpenStream = Replies;

    async fn open(&self, request: Request<Streaming<pb::Request>>) -> Result<Response<Replies>, Status> {
        let mut requests = request.into_inner();
        let (replies, out) = mpsc::channel(64);
        let state = Arc::clone(&self.0);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let (result, features) = {
                    let mut state = state.lock();
                    (state.respond(request.op.unwrap()), state.features)
                };
                if result.is_some() {
                    let reply = pb::Reply { id: request.id, result, features, ..pb::Reply::default() };
                    if replies.send(Ok(reply)).await.is_err() {
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(out))))
    }
}
