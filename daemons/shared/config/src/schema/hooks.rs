//! Hooks of the business backend.

use std::time::Duration;

use super::{millis, secs};
use crate::reload::{API, CHANNEL, CLUSTER, restart};
use crate::value::{ListItem, Secret, SecretUrl, named_enum};

named_enum! {
    /// Handling of a message when a hook does not respond.
    OnTimeout {
        /// The message is sent.
        #[default]
        Allow = "allow",
        /// The message is refused, and the sender may retry.
        Refuse = "refuse",
    }
}

/// Channel data that a backend can provide.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pull {
    /// Flags.
    ChannelInfo,
    /// Members.
    Subscribers,
    /// Deny list.
    Blacklist,
    /// Allow list.
    Whitelist,
}

impl Pull {
    const ALL: [(Self, &'static str); 4] = [
        (Self::ChannelInfo, "channelInfo"),
        (Self::Subscribers, "subscribers"),
        (Self::Blacklist, "blacklist"),
        (Self::Whitelist, "whitelist"),
    ];
}

impl ListItem for Pull {
    const ALLOWED: &'static str = "a list of channelInfo, subscribers, blacklist, whitelist";
    fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|(_, name)| name.eq_ignore_ascii_case(text)).map(|(pull, _)| pull)
    }
    fn show(&self) -> String {
        Self::ALL.into_iter().find(|(pull, _)| pull == self).map(|(_, name)| name.to_owned()).unwrap_or_default()
    }
}

section! {
    /// Requests to the business backend before an action.
    Hooks {}
    sections {
        /// Asks whether a message may be sent.
        before_send: BeforeSend = "beforeSend";
    }
}

section! {
    /// Asks the backend before a message is stored.
    BeforeSend {
        /// URL of the backend; not set: it is not asked.
        url: SecretUrl = SecretUrl::default(), "url" => restart(CLUSTER | API | CHANNEL);
        /// Channel types whose messages are sent to the backend; not set: all.
        channel_types: Vec<u8> = Vec::new(), "channelTypes" => restart(API | CHANNEL);
        /// Timeout of the response.
        timeout: Duration = secs(1), "timeout", millis(10)..=secs(3) => restart(API | CHANNEL);
        /// Handling of a message without a response. `allow`: it is sent. `refuse`: the sender is told to retry.
        on_timeout: OnTimeout = OnTimeout::Allow, "onTimeout" => restart(API | CHANNEL);
        /// Secrets to sign each request, as for webhook endpoints. Two are possible while the secret is being changed.
        secret: Vec<Secret> = Vec::new(), "secret" => restart(API | CHANNEL);
    }
}
