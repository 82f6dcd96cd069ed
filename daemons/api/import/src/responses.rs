//! Responses of the old server's HTTP routes, with the fields that an import needs. Go writes an empty list as null,
//! and later releases may add fields.

use serde::{Deserialize, Deserializer};

/// Reads null as the default value.
fn null_as_default<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(deserializer: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// One page of a list that is sorted newest first.
#[derive(Debug, Deserialize)]
pub(super) struct ListPage<T> {
    #[serde(default = "Vec::new", deserialize_with = "null_as_default", bound(deserialize = "T: Deserialize<'de>"))]
    pub(super) data: Vec<T>,
    /// 1: there are older entries.
    #[serde(default)]
    pub(super) more: u8,
}

/// Entry of a list that is sorted newest first.
pub(super) trait ListEntry {
    /// Position in the list. Unit: ns since 1970; 0: the entry has no position.
    fn created_at(&self) -> i64;
    /// Distinguishes entries that have the same creation time.
    fn key(&self) -> (&str, u64);
}

/// A node of the old cluster.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Node {
    /// `cluster.nodeId`.
    pub(super) id: u64,
    /// 1: the node is running.
    pub(super) online: u8,
    /// Release of the node; empty if it is not known.
    pub(super) app_version: String,
}

/// `GET /cluster/users`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct User {
    pub(super) uid: String,
    /// Unit: ns since 1970.
    pub(super) created_at: i64,
}

/// `GET /cluster/devices`.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Device {
    pub(super) uid: String,
    /// Not encrypted.
    pub(super) token: String,
    pub(super) device_flag: u64,
    /// 1: master.
    pub(super) device_level: u8,
    /// Unit: ns since 1970.
    pub(super) created_at: i64,
    /// Unit: ns since 1970.
    pub(super) updated_at: i64,
}

/// `GET /cluster/channels`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Channel {
    /// Channel id. For a person channel (type 1), this is a uid.
    pub(super) channel_id: String,
    pub(super) channel_type: u8,
    /// 1: the channel accepts no messages.
    pub(super) ban: u8,
    pub(super) disband: u8,
    /// Number of members, if the old server returns it.
    pub(super) subscriber_count: Option<u64>,
    /// Unit: ns since 1970.
    pub(super) created_at: i64,
    /// Unit: ns since 1970.
    pub(super) updated_at: i64,
}

/// `GET /cluster/nodes/ID/channels`: a channel that stores messages. It may have no row ([`Channel`]).
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct SourceChannel {
    /// Internal id.
    pub(super) channel_id: String,
    pub(super) channel_type: u8,
    /// Sequence of the newest message; 0 if the channel has no messages.
    pub(super) last_message_seq: u64,
    /// Unit: ns since 1970.
    pub(super) created_at: i64,
}

/// `GET /cluster/conversations`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Conversation {
    pub(super) uid: String,
    /// 0: messages, 1: commands.
    pub(super) r#type: u8,
    /// Internal id.
    pub(super) channel_id: String,
    pub(super) channel_type: u8,
    /// Newest sequence that was read.
    pub(super) readed_to_msg_seq: u64,
}

/// `POST /conversation/sync`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SyncedConversation {
    /// Channel id. For a person channel (type 1), this is the uid of the other user.
    pub(super) channel_id: String,
    pub(super) channel_type: u8,
    /// Number of unread messages.
    pub(super) unread: u64,
    /// Newest sequence that was read.
    pub(super) readed_to_msg_seq: u64,
    /// Sequence of the newest message.
    pub(super) last_msg_seq: u64,
}

/// `GET /plugin/bind`.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default)]
pub(super) struct PluginBinding {
    pub(super) uid: String,
    /// Id of the plugin.
    pub(super) plugin_no: String,
}

/// `GET /plugins`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Plugin {
    pub(super) no: String,
    pub(super) version: String,
}

/// `POST /channel/messagesync`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct MessageSyncResponse {
    /// Sorted by sequence, oldest first.
    #[serde(deserialize_with = "null_as_default")]
    pub(super) messages: Vec<Message>,
}

/// Message of `POST /channel/messagesync` or of `GET /cluster/messages`. The second route returns neither flags nor
/// settings.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    pub(super) header: Header,
    pub(super) setting: u8,
    #[serde(deserialize_with = "int_or_string")]
    pub(super) message_id: i64,
    pub(super) message_seq: u64,
    pub(super) client_msg_no: String,
    /// Empty: the system account.
    pub(super) from_uid: String,
    pub(super) topic: String,
    pub(super) expire: u32,
    /// Unit: s since 1970.
    pub(super) timestamp: i64,
    /// Base64.
    #[serde(deserialize_with = "null_as_default")]
    pub(super) payload: String,
    /// Internal id. Only in `GET /cluster/messages`, like the next two fields.
    pub(super) channel_id: String,
    pub(super) channel_type: u8,
    /// 1: stream message, whose text grows by events.
    pub(super) is_stream: u8,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) event_meta: EventMeta,
}

/// Flags of a message, 0 or 1 each.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Header {
    pub(super) no_persist: u8,
    pub(super) red_dot: u8,
    pub(super) sync_once: u8,
}

/// State of a stream message after all of its events so far.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct EventMeta {
    /// There was a `stream.finish`.
    pub(super) completed: bool,
    #[serde(deserialize_with = "null_as_default")]
    pub(super) events: Vec<EventState>,
}

/// State of one event key.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct EventState {
    pub(super) event_key: String,
    pub(super) status: String,
    pub(super) last_msg_event_seq: u64,
    /// Any JSON.
    pub(super) snapshot: Option<serde_json::Value>,
    pub(super) end_reason: u8,
    pub(super) error: String,
}

/// Reads an id, which some routes return as a number and others as a string.
fn int_or_string<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum IntOrString {
        Number(i64),
        Text(String),
    }
    match IntOrString::deserialize(deserializer)? {
        IntOrString::Number(number) => Ok(number),
        IntOrString::Text(text) => text.parse().map_err(serde::de::Error::custom),
    }
}

macro_rules! impl_list_entry {
    ($($entry:ident: $id:ident, $sub_id:expr;)*) => {
        $(impl ListEntry for $entry {
            fn created_at(&self) -> i64 {
                self.created_at
            }

            fn key(&self) -> (&str, u64) {
                let sub_id: fn(&Self) -> u64 = $sub_id;
                (&self.$id, sub_id(self))
            }
        })*
    };
}

impl_list_entry! {
    User: uid, |_| 0;
    Device: uid, |device| device.device_flag;
    Channel: channel_id, |channel| channel.channel_type.into();
    SourceChannel: channel_id, |channel| channel.channel_type.into();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_decodes_as_an_empty_list() {
        let page: ListPage<User> = serde_json::from_str(r#"{"total":0,"data":null}"#).unwrap();
        assert!(page.data.is_empty());
        assert_eq!(page.more, 0);
        assert!(serde_json::from_str::<MessageSyncResponse>(r#"{"messages":null}"#).unwrap().messages.is_empty());
    }

    #[test]
    fn message_id_decodes_from_number_or_string() {
        let synced = r#"{"header":{"red_dot":1},"message_id":2134583384343687168,"message_seq":3,"payload":null,"event_meta":null}"#;
        let message: Message = serde_json::from_str(synced).unwrap();
        assert_eq!(
            (message.message_id, message.header.red_dot, message.payload.as_str()),
            (2_134_583_384_343_687_168, 1, "")
        );
        let listed: Message = serde_json::from_str(r#"{"message_id":"2134583384343687168","is_stream":1}"#).unwrap();
        assert_eq!((listed.message_id, listed.is_stream), (2_134_583_384_343_687_168, 1));
    }
}
