//! Commands that tell the online members of a channel to fetch its edits or reactions. They are not stored, because
//! devices also fetch when a chat is opened.

use wk_link::item::Deliver;
use wk_types::channel::{Recipients, external_id, recipients};
use wk_types::{ChannelKey, ChannelType};

use crate::dto::{Blob, MessageSend, SendHeader};
use crate::node::Node;
use crate::sending;

/// The data that devices should fetch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncCommand {
    Extras,
    Reactions,
}

impl SyncCommand {
    /// Sends the command to a channel. An empty `sender` is the system account.
    pub async fn send(self, node: &dyn Node, channel: &ChannelKey, sender: &str) {
        let (name, msg_no_prefix) = match self {
            Self::Extras => ("syncMessageExtra", Deliver::EDIT_COMMAND_PREFIX),
            Self::Reactions => ("syncMessageReaction", Deliver::REACTION_COMMAND_PREFIX),
        };
        // The two users of a chat know it under different names. An empty list means all members.
        let commands: Vec<(Vec<String>, &str)> = match recipients(channel.kind, &channel.id) {
            Recipients::Fixed(uids) => {
                uids.into_iter().map(|uid| (vec![uid.to_owned()], channel_id_for_user(channel, uid))).collect()
            }
            Recipients::Members(_) => vec![(Vec::new(), &channel.id)],
        };
        for (subscribers, channel_id) in commands {
            let param = serde_json::json!({ "channel_id": channel_id, "channel_type": channel.kind.0 });
            let request = MessageSend {
                header: SendHeader { no_persist: 1, sync_once: 1, ..SendHeader::default() },
                client_msg_no: format!("{msg_no_prefix}{}", sending::new_client_msg_no()),
                from_uid: sender.to_owned(),
                channel_id: if subscribers.is_empty() { channel_id.to_owned() } else { String::new() },
                channel_type: if subscribers.is_empty() { channel.kind.0 } else { 0 },
                subscribers,
                payload: Blob(serde_json::json!({ "type": 99, "cmd": name, "param": param }).to_string().into_bytes()),
                ..MessageSend::default()
            };
            if let Err(err) = sending::send(node, request).await {
                tracing::debug!(%err, channel_id, command = name, "cannot notify the devices of a channel");
            }
        }
    }
}

/// Id under which a user knows a chat of two. For an agent channel, that is the agent for its user, and the internal id
/// for the agent.
fn channel_id_for_user<'a>(channel: &'a ChannelKey, uid: &str) -> &'a str {
    if channel.kind == ChannelType::AGENT
        && let Some(rest) = channel.id.strip_prefix(uid)
        && let Some(agent) = rest.strip_prefix('@')
    {
        return agent;
    }
    external_id(channel.kind, &channel.id, "", uid)
}
