//! Commands that tell the online members of a channel about edits, reactions and expired messages. They are not stored,
//! because devices also fetch when a chat is opened.

pub mod expiry;
pub(crate) mod notifier;

use futures_util::future::try_join_all;
use serde_json::{Value, json};
use wk_link::item::{ChannelSend, Deliver, Encoder, Receivers};
use wk_link::record::Message;
use wk_types::channel::{CMD_SUFFIX, ONLINE_CMD_CHANNEL, Recipients, external_id, recipients};
use wk_types::{ChannelKey, ChannelType, ConnId, SYSTEM_UID};

use crate::node::{Node, NodeError};
use crate::sending::{NO_PERSIST, SYNC_ONCE, new_client_msg_no};

/// The data that have changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncCommand {
    Extras,
    Reactions,
    Expiry,
}

/// Receivers who know a channel under the same id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Audience<'a> {
    /// Exceptions do not work in temporary channels, nor for connections that have subscribed to a data channel.
    Members {
        except: Vec<String>,
    },
    Users {
        uids: Vec<String>,
        channel_id: &'a str,
    },
}

impl<'a> Audience<'a> {
    /// All receivers of a channel. The two users of a chat know it under different names.
    pub(crate) fn all(channel: &'a ChannelKey) -> Vec<Self> {
        match recipients(channel.kind, &channel.id) {
            Recipients::Fixed(uids) => uids.into_iter().map(|uid| Self::user(channel, uid)).collect(),
            Recipients::Members(_) => vec![Self::Members { except: Vec::new() }],
        }
    }

    /// One user of a chat of two.
    pub(crate) fn user(channel: &'a ChannelKey, uid: &str) -> Self {
        Self::Users { uids: vec![uid.to_owned()], channel_id: channel_id_for_user(channel, uid) }
    }

    pub(crate) fn channel_id(&self, channel: &'a ChannelKey) -> &'a str {
        match self {
            Self::Members { .. } => &channel.id,
            Self::Users { channel_id, .. } => channel_id,
        }
    }

    /// Channel and receivers of the [`ChannelSend`].
    fn into_route(self, channel: &ChannelKey) -> (ChannelKey, Vec<String>) {
        match self {
            Self::Users { uids, .. } => (ChannelKey::new(ONLINE_CMD_CHANNEL, ChannelType::TEMP), uids),
            Self::Members { except } => {
                let suffix = if channel.kind == ChannelType::TEMP || channel.is_cmd() { "" } else { CMD_SUFFIX };
                let excluded = except.iter().map(|uid| format!("{}{uid}", ChannelSend::EXCLUDED_PREFIX));
                (ChannelKey::new(format!("{}{suffix}", channel.id), channel.kind), excluded.collect())
            }
        }
    }
}

impl SyncCommand {
    /// Sends the command to a channel. An empty `sender` is the system account.
    pub async fn send(self, node: &dyn Node, channel: &ChannelKey, sender: &str) {
        let commands = Audience::all(channel).into_iter().map(|audience| (audience, json!({})));
        if let Err(err) = self.send_each(node, channel, sender, commands.collect()).await {
            tracing::debug!(%err, ?channel, command = ?self, "cannot notify the devices of a channel");
        }
    }

    /// Sends one command to each audience, with an object of further fields for its `param`. A refusal by a hook or a
    /// rule is no error.
    pub(crate) async fn send_each(
        self,
        node: &dyn Node,
        channel: &ChannelKey,
        sender: &str,
        commands: Vec<(Audience<'_>, Value)>,
    ) -> Result<(), NodeError> {
        let sends = commands.into_iter().map(|(audience, param)| self.send_one(node, channel, sender, audience, param));
        try_join_all(sends).await.map(drop)
    }

    async fn send_one(
        self,
        node: &dyn Node,
        channel: &ChannelKey,
        sender: &str,
        audience: Audience<'_>,
        mut param: Value,
    ) -> Result<(), NodeError> {
        let (name, msg_no_prefix) = match self {
            Self::Extras => ("syncMessageExtra", Deliver::EDIT_COMMAND_PREFIX),
            Self::Reactions => ("syncMessageReaction", Deliver::REACTION_COMMAND_PREFIX),
            Self::Expiry => ("messagesExpired", Deliver::EXPIRY_COMMAND_PREFIX),
        };
        param["channel_id"] = audience.channel_id(channel).into();
        param["channel_type"] = channel.kind.0.into();
        let (route, receivers) = audience.into_route(channel);
        let (count, list) = Receivers::encode_list(receivers.iter().map(String::as_str));
        let message_id = node.next_message_id().await?;
        let body = Encoder::default().encode(&ChannelSend {
            conn: ConnId::NONE,
            accepted_ms: wk_os::clock::monotonic_ms(),
            system_device: true,
            channel_type: route.kind,
            channel_id: &route.id,
            sender_channel_id: "",
            receivers: Receivers::new(count, &list),
            message: Message {
                message_id,
                flags: NO_PERSIST | SYNC_ONCE,
                setting: 0,
                expire: 0,
                client_seq: 0,
                from_uid: if sender.is_empty() { SYSTEM_UID } else { sender },
                client_msg_no: &format!("{msg_no_prefix}{}", new_client_msg_no()),
                topic: "",
                stream_no: "",
                payload: json!({ "type": 99, "cmd": name, "param": param }).to_string().as_bytes(),
            },
        });
        node.send(route.bucket(), message_id, body).await.map(drop)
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
