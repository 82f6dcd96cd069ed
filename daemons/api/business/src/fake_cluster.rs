//! In-memory cluster for tests of histories, conversations, commands and lists: logs, positions of users, sync records,
//! rows, members. It follows the rules of the cluster's proto.
#![expect(clippy::unwrap_used, reason = "a test double: a failure here is a failure of the test")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::node::pending_events::EventOutcome;
use crate::node::queries::channel_ref;
use crate::node::{Node, NodeError};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use wk_link::item::{Event, Sendack};
use wk_link::record::{Message, StoredMessage, encode_message, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::worker::v1 as worker;
use wk_rpc::CallError;
use wk_types::channel::CMD_SUFFIX;
use wk_types::history_start::{channel_row_subkey, decode_seq};
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{Bucket, ChannelKey, ChannelType, MessageId, SYSTEM_UID};

/// (type, id): the sort order of the cluster's keys.
type SortKey = (u32, String);

#[derive(Debug, Clone)]
struct LogEntry {
    from_uid: String,
    time_ms: i64,
    is_deleted: bool,
}

#[derive(Debug, Default)]
struct State {
    clock_ms: i64,
    logs: BTreeMap<SortKey, Vec<LogEntry>>,
    conversations: BTreeMap<(String, SortKey), pb::Conversation>,
    recorded_syncs: BTreeMap<String, Vec<Vec<pb::Position>>>,
    /// By table, id and sub number.
    table_rows: BTreeMap<(i32, String, u32), Vec<u8>>,
    lists: BTreeMap<(i32, SortKey), BTreeSet<String>>,
}

/// The cluster.
#[derive(Debug, Default)]
pub struct FakeCluster {
    state: Mutex<State>,
    /// Number of channels, conversations or messages in one response. 0: all.
    page_size: usize,
}

fn channel_key(channel: &ChannelKey) -> SortKey {
    (channel.kind.0.into(), channel.id.to_string())
}

fn ref_key(channel: Option<pb::ChannelRef>) -> SortKey {
    let channel = channel.unwrap_or_default();
    (channel.r#type, channel.id)
}

impl FakeCluster {
    /// Creates an empty cluster. `page_size`: number of channels, conversations or messages in one response, 0: all.
    pub fn new(page_size: usize) -> Self {
        Self { page_size, ..Self::default() }
    }

    /// Stores a message, one second after the previous one.
    pub fn store_message(&self, channel: &ChannelKey, from_uid: &str) {
        let mut state = self.state.lock();
        state.clock_ms += 1000;
        let time_ms = state.clock_ms;
        state.logs.entry(channel_key(channel)).or_default().push(LogEntry {
            from_uid: from_uid.to_owned(),
            time_ms,
            is_deleted: false,
        });
    }

    /// Deletes one message.
    pub fn remove_message(&self, channel: &ChannelKey, seq: u32) {
        if let Some(message) =
            self.state.lock().logs.get_mut(&channel_key(channel)).and_then(|log| log.get_mut(seq as usize - 1))
        {
            message.is_deleted = true;
        }
    }

    /// Last sequence of a log.
    pub fn last_seq(&self, channel: &ChannelKey) -> u32 {
        self.state.lock().logs.get(&channel_key(channel)).map_or(0, |log| u32::try_from(log.len()).unwrap_or(u32::MAX))
    }

    /// Changes the conversation of a user, as a channel worker does.
    pub fn change_conversation(&self, uid: &str, channel: &ChannelKey, change: pb::ConversationChange) {
        let channel = Some(channel_ref(channel));
        self.state.lock().change_conversation(pb::ConversationChange { uid: uid.to_owned(), channel, ..change });
    }
}

fn row_key(key: pb::RowKey) -> (i32, String, u32) {
    (key.table, key.id, key.sub)
}

fn list_key(key: Option<pb::ListKey>) -> (i32, SortKey) {
    let key = key.unwrap_or_default();
    (key.list, ref_key(key.channel))
}

impl State {
    /// Entry for a conversation of the requested kind that has visible messages. For a chat, it includes the messages.
    fn sync_entry(&self, request: &pb::ConversationSyncRequest, key: &SortKey) -> Option<pb::SyncEntry> {
        let (uid, kind) = (request.uid.clone(), ChannelType(u8::try_from(key.0).ok()?));
        let mut row =
            self.conversations.get(&(uid.clone(), key.clone())).filter(|row| row.kinds & request.kinds != 0)?.clone();
        if request.kinds() == pb::Kinds::Commands {
            let last_seq = u32::try_from(self.logs.get(&(key.0, format!("{}{CMD_SUFFIX}", key.1)))?.len()).ok()?;
            let after_seq = Some(row.commands);
            return Some(pb::SyncEntry { conversation: Some(row), last_seq, after_seq, ..pb::SyncEntry::default() });
        }
        let visible_id = Some(user_facing_id(&uid, &key.1, kind)).filter(|id| *id != SYSTEM_UID)?;
        let history_start_row = channel_row_subkey(&uid, kind, &key.1)
            .and_then(|sub| self.table_rows.get(&(pb::Table::System.into(), key.1.clone(), sub)));
        row.deleted = row.deleted.max(history_start_row.and_then(|value| decode_seq(value).ok()).unwrap_or(0));
        let filter = SyncFilter::new(&request.last_msg_seqs, request.only_unread, &request.excluded_types);
        let after_seq = filter.lower_bound(visible_id, kind, row.read).map(|seq| seq.max(row.deleted));
        let counted = Some(row.read.max(row.deleted));
        let head = self.head(&pb::HeadQuery {
            channel: row.channel.clone(),
            uid,
            count_after_seq: counted,
            ..pb::HeadQuery::default()
        });
        let recent = after_seq.map(|after_seq| {
            let (count, records) = self.records(key, after_seq + 1..=u32::MAX, request.message_limit as usize, true);
            pb::RecentMessages { head: Some(head), count, records }
        });
        let (last_seq, last_ms) = (head.last, head.last_ms);
        (last_seq > row.deleted).then_some(pb::SyncEntry {
            conversation: Some(row),
            last_seq,
            last_ms,
            after_seq,
            recent,
        })
    }

    fn apply(&mut self, command: pb::Command) {
        match command.change {
            Some(Change::Conversation(change)) => self.change_conversation(change),
            Some(Change::RecordCommandSync(recorded_sync)) => {
                let recorded_syncs = self.recorded_syncs.entry(recorded_sync.uid).or_default();
                recorded_syncs.push(recorded_sync.channels);
                recorded_syncs.drain(..recorded_syncs.len().saturating_sub(4));
            }
            Some(Change::AckCommandSync(ack)) => self.acknowledge(&ack),
            Some(Change::Put(put)) => drop(self.table_rows.insert(row_key(put.key.unwrap_or_default()), put.value)),
            Some(Change::Delete(key)) => drop(self.table_rows.remove(&row_key(key))),
            Some(Change::Add(change)) => self.lists.entry(list_key(change.list)).or_default().extend(change.members),
            Some(Change::Remove(change)) => {
                self.lists.entry(list_key(change.list)).or_default().retain(|uid| !change.members.contains(uid))
            }
            Some(Change::Clear(key)) => drop(self.lists.remove(&list_key(Some(key)))),
            other => unreachable!("{other:?}"),
        }
    }

    fn head(&self, query: &pb::HeadQuery) -> pb::Head {
        let Some(log) = self.logs.get(&ref_key(query.channel.clone())) else { return pb::Head::default() };
        let with_seqs = || (1_u32..).zip(log);
        let own_seq =
            with_seqs().filter(|(_, message)| message.from_uid == query.uid).map(|(seq, _)| seq).max().unwrap_or(0);
        let floor = query.count_after_seq.unwrap_or(query.after_seq).max(own_seq);
        pb::Head {
            first: 1,
            last: u32::try_from(log.len()).unwrap(),
            first_ms: log.first().map_or(0, |message| message.time_ms),
            last_ms: log.last().map_or(0, |message| message.time_ms),
            last_sent_seq: own_seq,
            missing_count: u32::try_from(
                with_seqs().filter(|(seq, message)| *seq > floor && message.is_deleted).count(),
            )
            .unwrap(),
            newest_start_seq: 0,
        }
    }

    fn records(&self, key: &SortKey, seqs: RangeInclusive<u32>, limit: usize, from_newest: bool) -> (u32, Bytes) {
        let log = self.logs.get(key).map(Vec::as_slice).unwrap_or_default();
        let found: Vec<_> = (1..).zip(log).filter(|(seq, message)| seqs.contains(seq) && !message.is_deleted).collect();
        let found =
            if from_newest { &found[found.len().saturating_sub(limit)..] } else { &found[..limit.min(found.len())] };
        let mut out = BytesMut::new();
        for (seq, message) in found {
            let record = Message {
                message_id: i64::from(*seq),
                flags: 0,
                setting: 0,
                expire: 0,
                client_seq: 0,
                from_uid: &message.from_uid,
                client_msg_no: "no",
                topic: "",
                stream_no: "",
                payload: b"x",
            };
            StoredMessage::encode_from_row(
                &mut out,
                u64::from(*seq),
                &encode_row(message.time_ms / 1000, &encode_message(&record)),
            );
        }
        (u32::try_from(found.len()).unwrap(), out.freeze())
    }

    fn change_conversation(&mut self, change: pb::ConversationChange) {
        let how = change.merge_mode();
        let key = (change.uid.clone(), ref_key(change.channel.clone()));
        let exists = self.conversations.contains_key(&key);
        match how {
            pb::MergeMode::Leave => drop(self.conversations.remove(&key)),
            pb::MergeMode::IfPresent if !exists => {}
            pb::MergeMode::IfMissing
                if self.conversations.get(&key).is_some_and(|row| row.kinds & change.kinds == change.kinds) => {}
            _ => {
                self.clock_ms += 1;
                let now = self.clock_ms;
                let new_row = pb::Conversation {
                    channel: change.channel.clone(),
                    created_at_ms: now,
                    ..pb::Conversation::default()
                };
                let row = self.conversations.entry(key).or_insert(new_row);
                let had_commands = row.kinds & pb::Kinds::Commands as i32 != 0;
                row.kinds |= change.kinds;
                row.read = row.read.max(change.read());
                let is_joining = matches!(how, pb::MergeMode::Join | pb::MergeMode::Enter);
                row.deleted = if is_joining { 0 } else { row.deleted.max(change.deleted()) };
                if !(is_joining || how == pb::MergeMode::Stay) || !had_commands {
                    row.commands = row.commands.max(change.commands());
                }
                row.updated_at_ms = now;
            }
        }
    }

    fn acknowledge(&mut self, ack: &pb::AckCommandSync) {
        let Some(recorded_syncs) =
            self.recorded_syncs.get_mut(&ack.uid).filter(|recorded_syncs| !recorded_syncs.is_empty())
        else {
            return;
        };
        let by_last_seq = recorded_syncs
            .iter()
            .rposition(|recorded_sync| recorded_sync.last().is_some_and(|last| last.seq == ack.seq));
        let by_max_seq = || {
            recorded_syncs
                .iter()
                .rposition(|recorded_sync| recorded_sync.iter().map(|position| position.seq).max() == Some(ack.seq))
        };
        let index = by_last_seq.or_else(by_max_seq).unwrap_or(0);
        for position in recorded_syncs.drain(..=index).next_back().unwrap_or_default() {
            let (kind, id) = ref_key(position.channel);
            let key = (ack.uid.clone(), (kind, wk_types::channel::strip_cmd_suffix(&id).to_owned()));
            if let Some(row) = self.conversations.get_mut(&key) {
                row.commands = row.commands.max(position.seq);
            }
        }
    }
}

#[tonic::async_trait]
impl Node for FakeCluster {
    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, NodeError> {
        assert!(queries.len() <= 4096, "the cluster refuses more");
        let state = self.state.lock();
        let response = |query: pb::Query| match query.kind {
            Some(pb::query::Kind::LastSeq(channel)) => {
                let last = state.logs.get(&ref_key(Some(channel))).map_or(0, Vec::len);
                pb::QueryResult { number: u64::try_from(last).unwrap(), ..pb::QueryResult::default() }
            }
            Some(pb::query::Kind::Head(head)) => {
                pb::QueryResult { head: Some(state.head(&head)), ..pb::QueryResult::default() }
            }
            Some(pb::query::Kind::Conversation(key)) => pb::QueryResult {
                conversation: state.conversations.get(&(key.uid, ref_key(key.channel))).cloned(),
                ..pb::QueryResult::default()
            },
            Some(pb::query::Kind::Contains(key)) => {
                let is_member =
                    state.lists.get(&list_key(key.list)).is_some_and(|members| members.contains(&key.member));
                pb::QueryResult { number: is_member.into(), ..pb::QueryResult::default() }
            }
            Some(pb::query::Kind::Count(key)) => {
                let members = state.lists.get(&list_key(Some(key))).map_or(0, BTreeSet::len);
                pb::QueryResult { number: u64::try_from(members).unwrap(), ..pb::QueryResult::default() }
            }
            Some(pb::query::Kind::Row(key)) => {
                pb::QueryResult { value: state.table_rows.get(&row_key(key)).cloned(), ..pb::QueryResult::default() }
            }
            _ => pb::QueryResult::default(),
        };
        Ok(queries.into_iter().map(response).collect())
    }

    async fn read_messages(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, NodeError> {
        let (channel, limit) = (ref_key(request.channel), request.limit as usize);
        if self.page_size != 0 && limit > self.page_size {
            return Err(CallError::from(pb::Error { code: pb::Code::TooLarge.into(), ..pb::Error::default() }).into());
        }
        let state = self.state.lock();
        let to_u32 = |seq: u64| u32::try_from(seq).unwrap_or(u32::MAX);
        let last = if request.last == 0 { u32::MAX } else { to_u32(request.last) };
        let (count, records) = state.records(&channel, to_u32(request.first)..=last, limit, request.newest);
        let last_seq = state.logs.get(&channel).map_or(0, |log| log.len() as u64);
        Ok(pb::ReadReply { count, records, last_seq })
    }

    async fn conversations(
        &self,
        uid: &str,
        after: Option<pb::ChannelRef>,
        limit: u32,
    ) -> Result<pb::ConversationsReply, NodeError> {
        let state = self.state.lock();
        let after = after.map(|after| ref_key(Some(after)));
        let rest = state
            .conversations
            .iter()
            .filter(|((owner, key), _)| owner == uid && after.as_ref().is_none_or(|after| key > after));
        let limit = if self.page_size == 0 { limit as usize } else { self.page_size };
        let all: Vec<_> = rest.map(|(_, row)| row.clone()).collect();
        Ok(pb::ConversationsReply { more: all.len() > limit, conversations: all.into_iter().take(limit).collect() })
    }

    async fn sync_conversations(
        &self,
        request: pb::ConversationSyncRequest,
    ) -> Result<pb::ConversationSyncReply, NodeError> {
        let state = self.state.lock();
        let after = request.after.clone().map(|after| ref_key(Some(after)));
        let mut keys: Vec<SortKey> = request.channels.iter().map(|channel| ref_key(Some(channel.clone()))).collect();
        let mut next = None;
        if keys.is_empty() {
            let user_keys = state.conversations.keys().filter(|(uid, _)| *uid == request.uid).map(|(_, key)| key);
            keys = user_keys.filter(|key| after.as_ref().is_none_or(|after| *key > after)).cloned().collect();
            if self.page_size > 0 && keys.len() > self.page_size {
                keys.truncate(self.page_size);
                next = keys.last().map(|(kind, id)| pb::ChannelRef { id: id.clone(), r#type: *kind });
            }
        }
        let is_changed = |entry: &pb::SyncEntry| entry.after_seq.is_some_and(|seq| entry.last_seq > seq);
        let mut entries: Vec<_> = keys.iter().filter_map(|key| state.sync_entry(&request, key)).collect();
        let is_chat = request.kinds() == pb::Kinds::Chat;
        let fits_page = keys.len() <= request.page_size as usize || !entries.iter().any(is_changed);
        if !is_chat || !request.channels.is_empty() || after.is_none() && next.is_none() && fits_page {
            entries.retain(is_changed);
            if is_chat && request.channels.is_empty() {
                entries.sort_by_key(|entry| std::cmp::Reverse(entry.last_ms));
            }
        } else {
            entries.iter_mut().for_each(|entry| entry.recent = None);
        }
        if self.page_size > 0 {
            // The reply is full.
            entries.iter_mut().skip(self.page_size - 1).for_each(|entry| entry.recent = None);
        }
        Ok(pb::ConversationSyncReply { entries, next })
    }

    async fn recent_messages(
        &self,
        channels: Vec<pb::HeadQuery>,
        limit: u32,
    ) -> Result<Vec<pb::RecentMessages>, NodeError> {
        let state = self.state.lock();
        let recent = |channel: pb::HeadQuery| {
            let head = state.head(&channel);
            let (count, records) =
                state.records(&ref_key(channel.channel), channel.after_seq + 1..=u32::MAX, limit as usize, true);
            pb::RecentMessages { head: Some(head), count, records }
        };
        let page_size = if self.page_size == 0 { channels.len() } else { self.page_size };
        Ok(channels.into_iter().take(page_size).map(recent).collect())
    }

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        let mut state = self.state.lock();
        commands.into_iter().for_each(|command| state.apply(command));
        Ok(())
    }

    async fn find_messages(&self, _: pb::FindRequest) -> Result<pb::FindReply, NodeError> {
        Err(NodeError::NoMessageId)
    }

    async fn edit(&self, _: pb::EditRequest) -> Result<pb::EditReply, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn edited_messages(&self, _: pb::EditedRequest) -> Result<pb::EditedReply, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn delete_messages(&self, _: pb::FindRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn clear_messages(&self, _: pb::ClearRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoMessageId)
    }
    fn announce_deletion(&self, _: &pb::ChannelRef) {}
    fn supports_events(&self) -> bool {
        false
    }
    async fn send_event(&self, _: Event<'_>) -> Result<EventOutcome, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn stored_events(&self, _: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn live_stream_state(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
    }
    async fn scan_list(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, NodeError> {
        let state = self.state.lock();
        let members =
            state.lists.get(&list_key(request.list)).into_iter().flatten().filter(|uid| **uid > request.after);
        let members = members.map(|uid| pb::Member { uid: uid.clone(), ..pb::Member::default() }).collect();
        Ok(pb::ScanReply { members, more: false })
    }
    async fn count_readers(&self, _: pb::ReadersRequest) -> Result<pb::ReadersReply, NodeError> {
        Ok(pb::ReadersReply::default())
    }
    async fn set_token(&self, _: worker::SetTokenRequest) -> Result<u32, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn sign_out(&self, _: worker::QuitRequest) -> Result<(), NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn online_conns(&self, _: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn change_user(&self, _: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.propose(commands).await
    }
    async fn change_channel(&self, _: &str, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        self.propose(commands).await
    }
    async fn reload_system_uids(&self) -> Result<(), NodeError> {
        Ok(())
    }
    async fn next_message_id(&self) -> Result<MessageId, NodeError> {
        Err(NodeError::NoMessageId)
    }
    async fn send(&self, _: Bucket, _: MessageId, _: Bytes) -> Result<Sendack, NodeError> {
        Err(NodeError::NoMessageId)
    }
}

/// A group.
pub fn group(id: &str) -> ChannelKey {
    ChannelKey::new(id, ChannelType::GROUP)
}
