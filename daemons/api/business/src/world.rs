//! In-memory cluster for tests of histories, conversations, commands and lists: logs, positions of users, offers, rows, members. It follows the rules
//! of the cluster's proto.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use wk_business::history::reference;
use wk_business::node::waiting_events::Outcome;
use wk_business::node::{Node, NodeError};
use wk_link::item::{Event, Sendack};
use wk_link::record::{Message, Stored, encode_message, encode_row};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::worker::v1 as worker;
use wk_rpc::CallError;
use wk_types::channel::CMD_SUFFIX;
use wk_types::wanted::{Wanted, outward};
use wk_types::{Bucket, ChannelKey, ChannelType, MessageId, SYSTEM_UID};

/// (type, id): the sort order of the cluster's keys.
type Key = (u32, String);

#[derive(Debug, Clone)]
struct Entry {
    from: String,
    time_ms: i64,
    gone: bool,
}

#[derive(Debug, Default)]
struct State {
    clock: i64,
    logs: BTreeMap<Key, Vec<Entry>>,
    rows: BTreeMap<(String, Key), pb::Conversation>,
    offers: BTreeMap<String, Vec<Vec<pb::Position>>>,
    /// By table, id and sub number.
    facts: BTreeMap<(i32, String, u32), Vec<u8>>,
    lists: BTreeMap<(i32, Key), BTreeSet<String>>,
}

/// The cluster.
#[derive(Debug, Default)]
pub struct World {
    state: Mutex<State>,
    /// Number of channels, conversations or messages in one answer. 0: all.
    page: usize,
    /// The cluster daemon is of an earlier release, which rejects requests for conversations with new messages.
    pub is_old: AtomicBool,
}

fn key(channel: &ChannelKey) -> Key {
    (channel.kind.0.into(), channel.id.to_string())
}

fn of(channel: Option<pb::ChannelRef>) -> Key {
    let channel = channel.unwrap_or_default();
    (channel.r#type, channel.id)
}

impl World {
    /// Creates an empty cluster. `page`: number of channels, conversations or messages in one answer, 0: all.
    pub fn new(page: usize) -> Self {
        Self { page, ..Self::default() }
    }

    /// Stores a message, one second after the previous one.
    pub fn store(&self, channel: &ChannelKey, from: &str) {
        let mut state = self.state.lock();
        state.clock += 1000;
        let time_ms = state.clock;
        state.logs.entry(key(channel)).or_default().push(Entry { from: from.to_owned(), time_ms, gone: false });
    }

    /// Deletes one message.
    pub fn remove(&self, channel: &ChannelKey, seq: u32) {
        if let Some(message) = self.state.lock().logs.get_mut(&key(channel)).and_then(|log| log.get_mut(seq as usize - 1)) {
            message.gone = true;
        }
    }

    /// Last sequence of a log.
    pub fn last(&self, channel: &ChannelKey) -> u32 {
        self.state.lock().logs.get(&key(channel)).map_or(0, |log| u32::try_from(log.len()).unwrap_or(u32::MAX))
    }

    /// Changes the conversation of a user, as a channel worker does.
    pub fn change(&self, uid: &str, channel: &ChannelKey, change: pb::ConversationChange) {
        let channel = Some(reference(channel));
        self.state.lock().conversation(pb::ConversationChange { uid: uid.to_owned(), channel, ..change });
    }
}

fn fact(key: pb::RowKey) -> (i32, String, u32) {
    (key.table, key.id, key.sub)
}

fn list(key: Option<pb::ListKey>) -> (i32, Key) {
    let key = key.unwrap_or_default();
    (key.list, of(key.channel))
}

impl State {
    fn apply(&mut self, command: pb::Command) {
        match command.change {
            Some(Change::Conversation(change)) => self.conversation(change),
            Some(Change::Offer(offer)) => {
                let offers = self.offers.entry(offer.uid).or_default();
                offers.push(offer.channels);
                offers.drain(..offers.len().saturating_sub(4));
            }
            Some(Change::Ack(ack)) => self.acknowledge(&ack),
            Some(Change::Put(put)) => drop(self.facts.insert(fact(put.key.unwrap_or_default()), put.value)),
            Some(Change::Delete(key)) => drop(self.facts.remove(&fact(key))),
            Some(Change::Add(change)) => self.lists.entry(list(change.list)).or_default().extend(change.members),
            Some(Change::Remove(change)) => self.lists.entry(list(change.list)).or_default().retain(|uid| !change.members.contains(uid)),
            Some(Change::Clear(key)) => drop(self.lists.remove(&list(Some(key)))),
            other => unreachable!("{other:?}"),
        }
    }

    fn head(&self, of_channel: &pb::HeadOf) -> pb::Head {
        let Some(log) = self.logs.get(&of(of_channel.channel.clone())) else { return pb::Head::default() };
        let numbered = || (1_u32..).zip(log);
        let own = numbered().filter(|(_, message)| message.from == of_channel.uid).map(|(seq, _)| seq).max().unwrap_or(0);
        let floor = of_channel.counted.unwrap_or(of_channel.floor).max(own);
        pb::Head {
            first: 1,
            last: u32::try_from(log.len()).unwrap(),
            first_ms: log.first().map_or(0, |message| message.time_ms),
            last_ms: log.last().map_or(0, |message| message.time_ms),
            own,
            gone: u32::try_from(numbered().filter(|(seq, message)| *seq > floor && message.gone).count()).unwrap(),
            from: 0,
        }
    }

    fn records(&self, key: &Key, seqs: RangeInclusive<u32>, limit: usize, newest: bool) -> (u32, Bytes) {
        let log = self.logs.get(key).map(Vec::as_slice).unwrap_or_default();
        let found: Vec<_> = (1..).zip(log).filter(|(seq, message)| seqs.contains(seq) && !message.gone).collect();
        let found = if newest { &found[found.len().saturating_sub(limit)..] } else { &found[..limit.min(found.len())] };
        let mut out = BytesMut::new();
        for (seq, message) in found {
            let encoded = Message {
                message_id: i64::from(*seq),
                flags: 0,
                setting: 0,
                expire: 0,
                client_seq: 0,
                from_uid: &message.from,
                client_msg_no: "no",
                topic: "",
                stream_no: "",
                payload: b"x",
            };
            Stored::encode_from_row(&mut out, u64::from(*seq), &encode_row(message.time_ms / 1000, &encode_message(&encoded)));
        }
        (u32::try_from(found.len()).unwrap(), out.freeze())
    }

    fn conversation(&mut self, change: pb::ConversationChange) {
        let how = change.how();
        let place = (change.uid.clone(), of(change.channel.clone()));
        let there = self.rows.contains_key(&place);
        match how {
            pb::How::Leave => drop(self.rows.remove(&place)),
            pb::How::IfPresent if !there => {}
            pb::How::IfMissing if self.rows.get(&place).is_some_and(|row| row.kinds & change.kinds == change.kinds) => {}
            _ => {
                self.clock += 1;
                let now = self.clock;
                let new = pb::Conversation { channel: change.channel.clone(), created_at_ms: now, ..pb::Conversation::default() };
                let row = self.rows.entry(place).or_insert(new);
                let had_commands = row.kinds & pb::Kinds::Commands as i32 != 0;
                row.kinds |= change.kinds;
                row.read = row.read.max(change.read());
                let enters = matches!(how, pb::How::Join | pb::How::Enter);
                row.deleted = if enters { 0 } else { row.deleted.max(change.deleted()) };
                if !(enters || how == pb::How::Stay) || !had_commands {
                    row.commands = row.commands.max(change.commands());
                }
                row.updated_at_ms = now;
            }
        }
    }

    fn acknowledge(&mut self, ack: &pb::Ack) {
        let Some(offers) = self.offers.get_mut(&ack.uid).filter(|offers| !offers.is_empty()) else { return };
        let ends = offers.iter().rposition(|offer| offer.last().is_some_and(|last| last.seq == ack.seq));
        let largest = || offers.iter().rposition(|offer| offer.iter().map(|position| position.seq).max() == Some(ack.seq));
        let at = ends.or_else(largest).unwrap_or(0);
        for position in offers.drain(..=at).next_back().unwrap_or_default() {
            let (kind, id) = of(position.channel);
            let place = (ack.uid.clone(), (kind, wk_types::channel::base_id(&id).to_owned()));
            if let Some(row) = self.rows.get_mut(&place) {
                row.commands = row.commands.max(position.seq);
            }
        }
    }
}

#[tonic::async_trait]
impl Node for World {
    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::Answer>, NodeError> {
        assert!(queries.len() <= 4096, "the cluster refuses more");
        let state = self.state.lock();
        let answer = |query: pb::Query| match query.of {
            Some(pb::query::Of::LastSeq(channel)) => {
                let last = state.logs.get(&of(Some(channel))).map_or(0, Vec::len);
                pb::Answer { number: u64::try_from(last).unwrap(), ..pb::Answer::default() }
            }
            Some(pb::query::Of::Head(head)) => pb::Answer { head: Some(state.head(&head)), ..pb::Answer::default() },
            Some(pb::query::Of::Conversation(key)) => {
                pb::Answer { conversation: state.rows.get(&(key.uid, of(key.channel))).cloned(), ..pb::Answer::default() }
            }
            Some(pb::query::Of::Contains(key)) => {
                let has = state.lists.get(&list(key.list)).is_some_and(|members| members.contains(&key.member));
                pb::Answer { number: has.into(), ..pb::Answer::default() }
            }
            Some(pb::query::Of::Count(key)) => {
                let members = state.lists.get(&list(Some(key))).map_or(0, BTreeSet::len);
                pb::Answer { number: u64::try_from(members).unwrap(), ..pb::Answer::default() }
            }
            Some(pb::query::Of::Row(key)) => pb::Answer { value: state.facts.get(&fact(key)).cloned(), ..pb::Answer::default() },
            _ => pb::Answer::default(),
        };
        Ok(queries.into_iter().map(answer).collect())
    }

    async fn read(&self, request: pb::ReadRequest) -> Result<pb::ReadReply, NodeError> {
        let (channel, limit) = (of(request.channel), request.limit as usize);
        if self.page != 0 && limit > self.page {
            return Err(CallError::from(pb::Error { code: pb::Code::TooLarge.into(), ..pb::Error::default() }).into());
        }
        let state = self.state.lock();
        let place = |seq: u64| u32::try_from(seq).unwrap_or(u32::MAX);
        let last = if request.last == 0 { u32::MAX } else { place(request.last) };
        let (count, records) = state.records(&channel, place(request.first)..=last, limit, request.newest);
        let last_seq = state.logs.get(&channel).map_or(0, |log| log.len() as u64);
        Ok(pb::ReadReply { count, records, last_seq })
    }

    async fn conversations(&self, uid: &str, after: Option<pb::ChannelRef>, limit: u32) -> Result<pb::ConversationsReply, NodeError> {
        let state = self.state.lock();
        let after = after.map(|after| of(Some(after)));
        let rest = state.rows.iter().filter(|((owner, key), _)| owner == uid && after.as_ref().is_none_or(|after| key > after));
        let limit = if self.page == 0 { limit as usize } else { self.page };
        let all: Vec<_> = rest.map(|(_, row)| row.clone()).collect();
        Ok(pb::ConversationsReply { more: all.len() > limit, conversations: all.into_iter().take(limit).collect() })
    }

    async fn news(&self, request: pb::NewsRequest) -> Result<pb::NewsReply, NodeError> {
        let refused = |code: pb::Code| Err(CallError::from(pb::Error { code: code.into(), ..pb::Error::default() }).into());
        let state = self.state.lock();
        if self.is_old.load(Ordering::Relaxed) || request.unless.clone().is_some_and(|key| state.facts.contains_key(&fact(key))) {
            return refused(pb::Code::Rejected);
        }
        let is_chat = request.kinds() == pb::Kinds::Chat;
        let named = |key: &Key| outward(&request.uid, &key.1, ChannelType(u8::try_from(key.0).unwrap())).to_owned();
        let asked = |((uid, key), row): &(&(String, Key), &pb::Conversation)| {
            *uid == request.uid && row.kinds & request.kinds != 0 && !(is_chat && named(key) == SYSTEM_UID)
        };
        let rows: Vec<_> = state.rows.iter().filter(asked).collect();
        if rows.len() > request.conversations_max as usize {
            return refused(pb::Code::TooLarge);
        }
        let (wanted, mut news) = (Wanted::new(&request.known, request.unread, &request.excluded), Vec::new());
        for ((_, key), row) in rows {
            let conversation = Some(row.clone());
            if !is_chat {
                let log = state.logs.get(&(key.0, format!("{}{CMD_SUFFIX}", key.1)));
                news.extend(log.filter(|log| log.len() > row.commands as usize).map(|_| pb::News { conversation, recent: None }));
                continue;
            }
            let Some(bound) = wanted.bound(&named(key), ChannelType(u8::try_from(key.0).unwrap()), row.read) else { continue };
            let uid = request.uid.clone();
            let floor = bound.max(row.deleted);
            let counted = Some(row.read.max(row.deleted));
            let head = Some(state.head(&pb::HeadOf { channel: row.channel.clone(), uid, floor, counted, ..pb::HeadOf::default() }));
            let (count, records) = state.records(key, floor + 1..=u32::MAX, request.limit as usize, true);
            let recent = Some(pb::Recent { head, count, records }).filter(|_| self.page == 0 || news.len() < self.page);
            if count > 0 {
                news.push(pb::News { conversation, recent });
            }
        }
        Ok(pb::NewsReply { news })
    }

    async fn recent(&self, channels: Vec<pb::HeadOf>, limit: u32) -> Result<Vec<pb::Recent>, NodeError> {
        let state = self.state.lock();
        let recent = |channel: pb::HeadOf| {
            let head = state.head(&channel);
            let (count, records) = state.records(&of(channel.channel), channel.floor + 1..=u32::MAX, limit as usize, true);
            pb::Recent { head: Some(head), count, records }
        };
        let page = if self.page == 0 { channels.len() } else { self.page };
        Ok(channels.into_iter().take(page).map(recent).collect())
    }

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<(), NodeError> {
        let mut state = self.state.lock();
        commands.into_iter().for_each(|command| state.apply(command));
        Ok(())
    }

    async fn find(&self, _: pb::FindRequest) -> Result<pb::FindReply, NodeError> {
        Err(NodeError::NoId)
    }

    async fn edit(&self, _: pb::EditRequest) -> Result<pb::EditReply, NodeError> {
        Err(NodeError::NoId)
    }
    async fn edited(&self, _: pb::EditedRequest) -> Result<pb::EditedReply, NodeError> {
        Err(NodeError::NoId)
    }
    async fn delete_messages(&self, _: pb::FindRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoId)
    }
    async fn clear_messages(&self, _: pb::ClearRequest) -> Result<u64, NodeError> {
        Err(NodeError::NoId)
    }
    fn announce_deletion(&self, _: &pb::ChannelRef) {}
    fn takes_events(&self) -> bool {
        false
    }
    async fn event(&self, _: Event<'_>) -> Result<Outcome, NodeError> {
        Err(NodeError::NoId)
    }
    async fn events(&self, _: pb::EventsRequest) -> Result<Vec<pb::Events>, NodeError> {
        Err(NodeError::NoId)
    }
    async fn running_events(&self, _: pb::EventsRequest) -> Vec<pb::Events> {
        Vec::new()
    }
    async fn scan(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, NodeError> {
        let state = self.state.lock();
        let members = state.lists.get(&list(request.list)).into_iter().flatten().filter(|uid| **uid > request.after);
        let members = members.map(|uid| pb::Member { uid: uid.clone(), ..pb::Member::default() }).collect();
        Ok(pb::ScanReply { members, more: false })
    }
    async fn readers(&self, _: pb::ReadersRequest) -> Result<pb::ReadersReply, NodeError> {
        Ok(pb::ReadersReply::default())
    }
    async fn set_token(&self, _: worker::SetTokenRequest) -> Result<u32, NodeError> {
        Err(NodeError::NoId)
    }
    async fn quit(&self, _: worker::QuitRequest) -> Result<(), NodeError> {
        Err(NodeError::NoId)
    }
    async fn online(&self, _: Vec<String>) -> Result<Vec<worker::OnlineConn>, NodeError> {
        Err(NodeError::NoId)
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
    async fn message_id(&self) -> Result<MessageId, NodeError> {
        Err(NodeError::NoId)
    }
    async fn send(&self, _: Bucket, _: MessageId, _: Bytes) -> Result<Sendack, NodeError> {
        Err(NodeError::NoId)
    }
}

/// A group.
pub fn group(id: &str) -> ChannelKey {
    ChannelKey::new(id, ChannelType::GROUP)
}
