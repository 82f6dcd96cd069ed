//! All data of the fake cluster, and the reply to each request.

use std::collections::{BTreeMap, BTreeSet};

use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_rpc::Op;
use wk_rpc::client::ReplyResult;
use wk_types::NodeId;
use wk_types::message_ids::first_id;

use super::logs::Logs;
use super::{SortKey, ref_key};

/// The real daemon refuses a lookup with more queries.
const LOOKUP_QUERIES_MAX: usize = 4096;
/// Time that a lease of message ids covers. Unit: ms.
const ID_LEASE_MS: i64 = 8_000;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) logs: Logs,
    /// By table, id and sub number.
    pub(super) rows: BTreeMap<(i32, String, u32), Vec<u8>>,
    lists: BTreeMap<(i32, SortKey), BTreeSet<String>>,
    /// By user and channel.
    pub(super) conversations: BTreeMap<(String, SortKey), pb::Conversation>,
    /// Positions of the last syncs of commands, by user.
    pub(super) recorded_syncs: BTreeMap<String, Vec<Vec<pb::Position>>>,
    /// By consumer, raft group and bucket.
    pub(super) cursors: BTreeMap<(String, u32, u32), u64>,
    /// Advances with each stored message and each change of a conversation.
    pub(super) clock_ms: i64,
    /// Number of channels, conversations or messages in one reply. 0: no limit.
    pub(super) page_size: usize,
    /// Payloads of edits by a backend. Before each requested edit, the last one is written to the same message.
    pub(super) competing_edits: Vec<Vec<u8>>,
}

impl State {
    pub(super) fn respond(&mut self, op: Op) -> Result<ReplyResult, pb::Error> {
        Ok(match op {
            Op::Append(request) => ReplyResult::Append(self.logs.append(&request)),
            Op::Lookup(request) if request.queries.len() > LOOKUP_QUERIES_MAX => {
                return Err(error(pb::Code::TooLarge, "too many queries".into()));
            }
            Op::Lookup(request) => {
                let results = request.queries.into_iter().filter_map(|query| query.kind).map(|kind| self.query(kind));
                ReplyResult::Lookup(pb::LookupReply { results: results.collect() })
            }
            Op::Read(request) if request.limit as usize > self.page_limit() => {
                return Err(error(pb::Code::TooLarge, "the page is too large".into()));
            }
            Op::Read(request) => ReplyResult::Read(self.logs.read(request)),
            Op::Recent(request) => {
                let recent = |query: &pb::HeadQuery| {
                    let channel = ref_key(query.channel.clone());
                    self.logs.recent(&channel, self.logs.head(query), query.after_seq, request.limit)
                };
                let channels = request.channels.iter().take(self.page_limit()).map(recent).collect();
                ReplyResult::Recent(pb::RecentReply { channels })
            }
            Op::Edit(request) => ReplyResult::Edit(self.edit(&request)),
            Op::Propose(request) => {
                request.commands.into_iter().filter_map(|command| command.change).for_each(|change| self.apply(change));
                ReplyResult::Propose(pb::ProposeReply { index: 1 })
            }
            Op::Scan(request) => {
                let uids = self.list(request.list).into_iter().flatten().filter(|uid| **uid > request.after);
                let members = uids.map(|uid| pb::Member { uid: uid.clone(), ..pb::Member::default() }).collect();
                ReplyResult::Scan(pb::ScanReply { members, more: false, changes: Vec::new() })
            }
            Op::Conversations(request) => ReplyResult::Conversations(self.list_conversations(request)),
            Op::ConversationSync(request) => ReplyResult::ConversationSync(self.sync_conversations(&request)),
            Op::Journal(request) => ReplyResult::Journal(self.logs.journal(&request)),
            Op::SaveCursors(request) => ReplyResult::SaveCursors(self.save_cursors(request)),
            Op::LoadCursors(request) => ReplyResult::LoadCursors(self.load_cursors(&request.consumer)),
            Op::AllocIds(request) => {
                // Each incarnation of a daemon gets its own range (lane) of ids, as in a real node.
                let lane = usize::try_from(request.owner % 8).unwrap_or_default();
                let [first, end] = [0, ID_LEASE_MS].map(|ms| first_id(unix_ms() + ms, NodeId(1), lane));
                ReplyResult::AllocIds(pb::AllocIdsReply { lease: Some(pb::IdLease { first, end }) })
            }
            // The fake stores nothing for these requests.
            Op::Events(request) => {
                ReplyResult::Events(pb::EventsReply { events: vec![pb::Events::default(); request.streams.len()] })
            }
            Op::Readers(_) => ReplyResult::Readers(pb::ReadersReply::default()),
            Op::Spool(_) => ReplyResult::Spool(pb::SpoolReply::default()),
            Op::Channels(_) => ReplyResult::Channels(pb::ChannelsReply::default()),
            other => return Err(error(pb::Code::Rejected, format!("the fake cluster does not implement {other:?}"))),
        })
    }

    pub(super) fn page_limit(&self) -> usize {
        if self.page_size == 0 { usize::MAX } else { self.page_size }
    }

    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Put(put) => drop(self.rows.insert(row_key(put.key.unwrap_or_default()), put.value)),
            Change::Delete(key) => drop(self.rows.remove(&row_key(key))),
            Change::Add(change) => self.lists.entry(list_key(change.list)).or_default().extend(change.members),
            Change::Remove(change) => {
                self.lists.entry(list_key(change.list)).or_default().retain(|uid| !change.members.contains(uid));
            }
            Change::Clear(key) => drop(self.lists.remove(&list_key(Some(key)))),
            Change::Conversation(change) => self.change_conversation(&change),
            Change::RecordCommandSync(sync) => self.record_command_sync(sync),
            Change::AckCommandSync(ack) => self.acknowledge_commands(&ack),
            other => unreachable!("the fake cluster does not implement {other:?}"),
        }
    }

    fn query(&self, kind: Kind) -> pb::QueryResult {
        let empty = pb::QueryResult::default();
        match kind {
            Kind::Row(key) => pb::QueryResult { value: self.rows.get(&row_key(key)).cloned(), ..empty },
            Kind::Contains(key) => {
                let is_member = self.list(key.list).is_some_and(|members| members.contains(&key.member));
                pb::QueryResult { number: is_member.into(), ..empty }
            }
            Kind::Count(key) => {
                pb::QueryResult { number: self.list(Some(key)).map_or(0, BTreeSet::len) as u64, ..empty }
            }
            Kind::Stored(key) => {
                let seq = self.logs.seq_of(&ref_key(key.channel), key.message_id).unwrap_or(0);
                pb::QueryResult { number: seq.into(), message_id: key.message_id, ..empty }
            }
            Kind::LastSeq(channel) => {
                pb::QueryResult { number: self.logs.last_seq(&ref_key(Some(channel))).into(), ..empty }
            }
            Kind::Head(query) => pb::QueryResult { head: Some(self.logs.head(&query)), ..empty },
            Kind::Conversation(key) => {
                let conversation = self.conversations.get(&(key.uid, ref_key(key.channel))).cloned();
                pb::QueryResult { conversation, ..empty }
            }
        }
    }

    fn list(&self, key: Option<pb::ListKey>) -> Option<&BTreeSet<String>> {
        self.lists.get(&list_key(key))
    }

    fn edit(&mut self, request: &pb::EditRequest) -> pb::EditReply {
        if let Some(payload) = self.competing_edits.pop() {
            let competing =
                pb::EditRequest { payload: payload.into(), request_id: "a backend".into(), ..request.clone() };
            assert_eq!(self.logs.edit(&competing).result(), pb::EditResult::Done);
        }
        self.logs.edit(request)
    }

    fn save_cursors(&mut self, request: pb::SaveCursorsRequest) -> pb::SaveCursorsReply {
        for cursor in request.cursors {
            let key = (cursor.consumer, cursor.group, cursor.bucket);
            if cursor.remove {
                self.cursors.remove(&key);
            } else {
                self.cursors.insert(key, cursor.index);
            }
        }
        let applied = if request.owner.is_some() { self.logs.applied_index.clone() } else { Vec::new() };
        pb::SaveCursorsReply { applied }
    }

    fn load_cursors(&self, consumer: &str) -> pb::LoadCursorsReply {
        let saved = self.cursors.iter().filter(|((name, ..), _)| name == consumer);
        let cursors = saved.map(|((_, group, bucket), index)| pb::Cursor {
            consumer: consumer.to_owned(),
            group: *group,
            bucket: *bucket,
            index: *index,
            remove: false,
        });
        pb::LoadCursorsReply {
            stopped_groups: Vec::new(),
            cursors: cursors.collect(),
            applied: self.logs.applied_index.clone(),
        }
    }
}

fn row_key(key: pb::RowKey) -> (i32, String, u32) {
    (key.table, key.id, key.sub)
}

fn list_key(key: Option<pb::ListKey>) -> (i32, SortKey) {
    let key = key.unwrap_or_default();
    (key.list, ref_key(key.channel))
}

fn error(code: pb::Code, detail: String) -> pb::Error {
    pb::Error { code: code.into(), detail, retry_after_ms: 0 }
}
