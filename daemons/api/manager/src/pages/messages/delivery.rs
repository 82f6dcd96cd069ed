//! Lists the receivers of a stored message. Shows whether each has read it, and whether the backend was notified.

use tokio::join;
use tokio::time::timeout;
use wk_business::conversations::readers;
use wk_business::dto::Reader;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_config::events::{MSG_NOTIFY, MSG_OFFLINE};
use wk_proto::api::v1::Endpoint;
use wk_types::{ChannelKey, ChannelType};

use super::lookup::MessageInfo;
use crate::lang::{Lang, texts};
use crate::names::path;
use crate::pages::Pages;
use crate::pages::extensions::list_webhooks;

/// Number of receivers on a page.
const PAGE_ROWS: u32 = 20;

texts! {
    receivers_title = "Receivers", "谁收到了";
    receivers_author = "sender", "发送者";
    receivers_read = "read", "已读";
    receivers_online = "online, unread", "在线，未读";
    receivers_offline = "offline, gets it when back online", "离线，上线后收到";
    receivers_unknown = "unknown", "暂时未知";
    receivers_find = "Find a receiver", "跳转到用户名";
    receivers_more = "Next 20", "后 20 个";
    receivers_first = "First page", "回到开头";
    receivers_unavailable = "The list of receivers is temporarily unavailable.", "暂时无法读取接收情况。";
    backend_label = "Backend", "业务后端";
    backend_notified(name) = "{name} was notified", "已通知 {name}";
    backend_pending(name) = "{name} has not been notified yet", "尚未通知 {name}";
    backend_dead_letters(count) = "dead letters: {count}", "从未接收：{count}";
    backend_none = "No webhook subscribes to messages", "没有接收消息事件的 Webhook";
}

/// A receiver.
pub(super) struct Receiver {
    pub(super) uid: String,
    pub(super) href: String,
    pub(super) state: ReceiverState,
}

/// State of a message at one receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReceiverState {
    Author,
    Read,
    Online,
    Offline,
    Unknown,
}

impl ReceiverState {
    fn from_reader(reader: &Reader, message: &MessageInfo) -> Self {
        let has_read = reader.read_to_msg_seq.is_some_and(|read_seq| u64::from(read_seq) >= message.seq);
        match reader.online {
            _ if reader.uid == message.from_uid => Self::Author,
            _ if has_read => Self::Read,
            Some(1) => Self::Online,
            Some(_) => Self::Offline,
            None => Self::Unknown,
        }
    }

    pub(super) fn text(self, t: Lang) -> &'static str {
        match self {
            Self::Author => t.receivers_author(),
            Self::Read => t.receivers_read(),
            Self::Online => t.receivers_online(),
            Self::Offline => t.receivers_offline(),
            Self::Unknown => t.receivers_unknown(),
        }
    }

    /// Returns the CSS class of the state indicator.
    pub(super) fn class(self) -> &'static str {
        if matches!(self, Self::Author | Self::Read) { "state on" } else { "state off" }
    }
}

/// Delivery state of the message at a webhook endpoint that gets `msg.notify` or `msg.offline`.
pub(super) struct WebhookDelivery {
    pub(super) text: String,
    pub(super) href: String,
    /// Number of dead letters. Empty: none.
    pub(super) dead_letters: String,
}

impl WebhookDelivery {
    /// Describes an endpoint. `None`: it does not get these events.
    fn for_endpoint(t: Lang, endpoint: &Endpoint, stored_ms: i64) -> Option<Self> {
        let is_subscribed = endpoint.events.iter().any(|event| [MSG_NOTIFY, MSG_OFFLINE].contains(&event.as_str()));
        if !is_subscribed {
            return None;
        }
        // Events are delivered in order, so the message still waits unless the oldest waiting event is newer. Times are
        // in whole seconds.
        let is_pending = endpoint.oldest_ms > 0 && endpoint.oldest_ms <= stored_ms.unsigned_abs().saturating_add(999);
        Some(Self {
            text: if is_pending { t.backend_pending(&endpoint.name) } else { t.backend_notified(&endpoint.name) },
            href: path(&["extensions", "webhooks", &endpoint.name]),
            dead_letters: if endpoint.dead_letters == 0 {
                String::new()
            } else {
                t.backend_dead_letters(t.count(endpoint.dead_letters))
            },
        })
    }
}

/// Receivers and webhooks of a message.
#[derive(Default)]
pub(super) struct Delivery {
    /// `None`: the cluster does not answer.
    pub(super) receivers: Option<Vec<Receiver>>,
    /// URL of the next page. Empty: there is none.
    pub(super) next: String,
    /// `None`: currently unknown.
    pub(super) webhooks: Option<Vec<WebhookDelivery>>,
}

pub(super) async fn load_delivery(pages: &Pages, t: Lang, message: &MessageInfo, after: &str) -> Delivery {
    let channel = ChannelKey::new(&*message.channel.id, ChannelType(u8::try_from(message.channel.r#type).unwrap_or(0)));
    let page = timeout(MANAGER_PAGE_DEADLINE, readers::read_page(&*pages.node, &channel, after, PAGE_ROWS));
    let (page, endpoints) = join!(page, list_webhooks(pages));
    let page = page
        .ok()
        .and_then(|page| page.inspect_err(|err| tracing::debug!(%err, "cannot read the receivers of a message")).ok());
    let last = page.as_ref().filter(|page| page.more == 1).and_then(|page| page.members.last());
    let next = last.map_or_else(String::new, |last| message.url_with("people", &last.uid));
    let deliveries = endpoints.ok().map(|endpoints| {
        endpoints.iter().filter_map(|endpoint| WebhookDelivery::for_endpoint(t, endpoint, message.stored_ms)).collect()
    });
    Delivery {
        receivers: page.map(|page| page.members.into_iter().map(|reader| receiver_row(reader, message)).collect()),
        next,
        webhooks: deliveries,
    }
}

fn receiver_row(reader: Reader, message: &MessageInfo) -> Receiver {
    Receiver {
        href: path(&["users", &reader.uid]),
        state: ReceiverState::from_reader(&reader, message),
        uid: reader.uid,
    }
}

#[cfg(test)]
mod tests {
    use super::super::lookup::tests::message;
    use super::*;

    #[test]
    fn receiver_state_follows_read_position_and_presence() {
        let state = |uid: &str, online, read_seq| {
            ReceiverState::from_reader(
                &Reader {
                    uid: uid.into(),
                    online,
                    read_to_msg_seq: read_seq,
                    unread: None,
                    joined_after_msg_seq: None,
                },
                &message(),
            )
        };
        assert_eq!(
            [state("ann", Some(0), None), state("ben", Some(0), Some(64))],
            [ReceiverState::Author, ReceiverState::Read]
        );
        assert_eq!(
            [state("ben", Some(1), Some(63)), state("ben", Some(0), None), state("ben", None, None)],
            [ReceiverState::Online, ReceiverState::Offline, ReceiverState::Unknown]
        );
    }

    #[test]
    fn webhook_is_notified_unless_older_events_wait() {
        let status_text = |events: &[&str], oldest_ms| {
            let events = events.iter().map(|event| (*event).to_owned()).collect();
            let endpoint = Endpoint { name: "crm".into(), events, oldest_ms, dead_letters: 2, ..Endpoint::default() };
            WebhookDelivery::for_endpoint(Lang::English, &endpoint, 5_000).map(|delivery| delivery.text)
        };
        let notified = "crm was notified".to_owned();
        let pending = "crm has not been notified yet".to_owned();
        assert_eq!(
            [status_text(&[MSG_NOTIFY], 0), status_text(&[MSG_OFFLINE], 6_000)],
            [Some(notified.clone()), Some(notified)]
        );
        assert_eq!([status_text(&[MSG_NOTIFY], 5_000), status_text(&["user.onlinestatus"], 1)], [Some(pending), None]);
    }
}
