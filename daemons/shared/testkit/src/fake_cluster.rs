//! A cluster daemon in memory, for tests of the daemons that call it. It follows the rules of the cluster's proto, and
//! serves the framed transport of the real daemon. Tests without a socket call [`FakeCluster::respond`].

mod conversations;
mod logs;
mod server;
mod state;

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;
use wk_link::record::{Message, encode_message};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::Op;
use wk_rpc::client::ReplyResult;
use wk_types::{ChannelKey, ChannelType, MessageId};

use logs::Logs;
pub use server::Interception;
use server::ServerSettings;
use state::State;

/// Time of each message that is appended. Unit: s since 1970.
pub const APPEND_TIME_S: i64 = 1_700_000_000;

/// Type and id of a channel, in the sort order of the cluster's keys.
type SortKey = (u32, String);

/// A cluster. Clones share its state.
#[derive(Debug, Clone, Default)]
pub struct FakeCluster {
    state: Arc<Mutex<State>>,
    settings: Arc<Mutex<ServerSettings>>,
    /// Wakes the long polls of the journal.
    appended: Arc<Notify>,
}

impl FakeCluster {
    /// Creates a cluster whose channels are divided among this many raft groups. The default is one.
    pub fn with_groups(count: usize) -> Self {
        let cluster = Self::default();
        cluster.state.lock().logs = Logs::new(count);
        cluster
    }

    /// Creates a cluster that returns at most this many channels, conversations or messages in one reply. 0: no limit.
    pub fn with_page_size(page_size: usize) -> Self {
        let cluster = Self::default();
        cluster.state.lock().page_size = page_size;
        cluster
    }

    /// Carries out a request. A read of the journal does not wait for entries.
    ///
    /// # Errors
    /// The real daemon would refuse the request, or the fake does not implement it.
    pub fn respond(&self, op: Op) -> Result<ReplyResult, pb::Error> {
        let is_append = matches!(op, Op::Append(_));
        let result = self.state.lock().respond(op);
        if is_append {
            self.appended.notify_waiters();
        }
        result
    }

    /// Applies a change of rows, lists or conversations.
    pub fn apply(&self, change: Change) {
        self.state.lock().apply(change);
    }

    /// Changes the conversation of a user, as a channel worker does.
    pub fn change_conversation(&self, uid: &str, channel: &ChannelKey, change: pb::ConversationChange) {
        let channel = Some(channel_ref(sort_key(channel)));
        self.apply(Change::Conversation(pb::ConversationChange { uid: uid.to_owned(), channel, ..change }));
    }

    /// Appends a message, unless the channel has one with its id.
    pub fn append(&self, channel: &ChannelKey, message: &Message<'_>) {
        self.state.lock().logs.append_one(channel, &encode_message(message), APPEND_TIME_S * 1000);
        self.appended.notify_waiters();
    }

    /// Stores a message of this sender, one second after the previous one. Its id is its sequence.
    pub fn store_message(&self, channel: &ChannelKey, from_uid: &str) {
        let message = Message {
            message_id: i64::from(self.last_seq(channel)) + 1,
            flags: 0,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid,
            client_msg_no: "no",
            topic: "",
            stream_no: "",
            payload: b"x",
        };
        let state = &mut *self.state.lock();
        state.clock_ms += 1000;
        state.logs.append_one(channel, &encode_message(&message), state.clock_ms);
    }

    /// Deletes one message.
    pub fn remove_message(&self, channel: &ChannelKey, seq: u32) {
        self.state.lock().logs.delete(&sort_key(channel), seq);
    }

    /// Makes a backend write this payload to the message of the next edit, just before that edit.
    pub fn add_competing_edit(&self, payload: &[u8]) {
        self.state.lock().competing_edits.push(payload.to_vec());
    }

    /// Last sequence of a channel.
    pub fn last_seq(&self, channel: &ChannelKey) -> u32 {
        self.state.lock().logs.last_seq(&sort_key(channel))
    }

    /// Message ids of a channel, in the order of its log.
    pub fn message_ids(&self, id: &str, channel_type: u8) -> Vec<MessageId> {
        let key = sort_key(&ChannelKey::new(id, ChannelType(channel_type)));
        self.state.lock().logs.messages(&key).iter().map(|message| message.id).collect()
    }

    /// Ids of the messages of all channels.
    pub fn all_message_ids(&self) -> Vec<MessageId> {
        self.state.lock().logs.all_messages().map(|message| message.id).collect()
    }

    /// Payload and version of a message. `None`: the channel has no message with this id.
    pub fn payload_and_version(&self, channel: &ChannelKey, id: MessageId) -> Option<(Vec<u8>, u32)> {
        let state = self.state.lock();
        let stored = state.logs.messages(&sort_key(channel)).iter().find(|message| message.id == id)?;
        Some((stored.decode().payload.to_vec(), stored.last_edit().map_or(0, |edit| edit.version)))
    }

    /// Number of edits that were stored.
    pub fn edit_count(&self) -> usize {
        self.state.lock().logs.edit_count
    }

    /// Index of the last journal entry of a raft group.
    pub fn last_journal_index(&self, group: u32) -> Option<u64> {
        self.state.lock().logs.last_journal_index(group)
    }

    /// Saved position of a consumer of the journal.
    pub fn cursor(&self, consumer: &str, group: u32, bucket: u32) -> Option<u64> {
        self.state.lock().cursors.get(&(consumer.to_owned(), group, bucket)).copied()
    }
}

fn sort_key(channel: &ChannelKey) -> SortKey {
    (channel.kind.0.into(), channel.id.to_string())
}

fn ref_key(channel: Option<pb::ChannelRef>) -> SortKey {
    let channel = channel.unwrap_or_default();
    (channel.r#type, channel.id)
}

fn channel_ref((r#type, id): SortKey) -> pb::ChannelRef {
    pb::ChannelRef { id, r#type }
}

fn to_u32(number: impl TryInto<u32>) -> u32 {
    number.try_into().unwrap_or(u32::MAX)
}
