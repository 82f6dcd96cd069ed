//! Lists the receivers of a stored message. Shows whether each has read it, and whether the backend was notified.

use tokio::join;
use tokio::time::timeout;
use wk_business::conversations::readers;
use wk_business::dto::Reader;
use wk_business::limits::PAGE_DEADLINE;
use wk_config::events::{MSG_NOTIFY, MSG_OFFLINE};
use wk_proto::api::v1::Endpoint;
use wk_types::{ChannelKey, ChannelType};

use super::look::Shown;
use crate::pages::extensions::webhooks;
use crate::pages::lang::{Lang, texts};
use crate::pages::{Pages, path};

/// Number of receivers on a page.
const ROWS: u32 = 20;

texts! {
    people_title = "Who has it", "谁收到了";
    people_wrote = "wrote it", "发送者";
    people_read = "has read it", "已读";
    people_online = "connected, has not read it", "在线，未读";
    people_away = "offline, gets it when back online", "离线，上线后收到";
    people_unknown = "not known now", "暂时未知";
    people_find = "Go to a name", "跳转到用户名";
    people_more = "Next 20", "后 20 个";
    people_first = "Back to the first", "回到开头";
    people_silent = "Who has it cannot be read for a moment.", "暂时无法读取接收情况。";
    backend_word = "Backend", "业务后端";
    backend_has(name) = "{name} was told", "已通知 {name}";
    backend_not_yet(name) = "{name} was not told yet", "尚未通知 {name}";
    backend_dead(count) = "never taken: {count}", "从未接收：{count}";
    backend_none = "No webhook is told of messages", "没有接收消息事件的 Webhook";
}

/// A receiver.
pub(super) struct Person {
    pub(super) uid: String,
    pub(super) href: String,
    pub(super) state: Has,
}

/// State of a message at one receiver.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Has {
    Wrote,
    Read,
    Online,
    Away,
    Unknown,
}

impl Has {
    fn of(reader: &Reader, message: &Shown) -> Self {
        let has_read = reader.read_to_msg_seq.is_some_and(|read| u64::from(read) >= message.seq);
        match reader.online {
            _ if reader.uid == message.from_uid => Self::Wrote,
            _ if has_read => Self::Read,
            Some(1) => Self::Online,
            Some(_) => Self::Away,
            None => Self::Unknown,
        }
    }

    pub(super) fn text(self, t: Lang) -> &'static str {
        match self {
            Self::Wrote => t.people_wrote(),
            Self::Read => t.people_read(),
            Self::Online => t.people_online(),
            Self::Away => t.people_away(),
            Self::Unknown => t.people_unknown(),
        }
    }

    /// Returns the CSS class of the state indicator.
    pub(super) fn class(self) -> &'static str {
        if matches!(self, Self::Wrote | Self::Read) { "state on" } else { "state" }
    }
}

/// Delivery state of the message at a webhook endpoint that gets `msg.notify` or `msg.offline`.
pub(super) struct Told {
    pub(super) text: String,
    pub(super) href: String,
    /// Number of dead letters. Empty: none.
    pub(super) dead: String,
}

impl Told {
    /// Describes an endpoint. `None`: it does not get these events.
    fn of(t: Lang, endpoint: &Endpoint, stored_ms: i64) -> Option<Self> {
        let hears = endpoint.events.iter().any(|event| [MSG_NOTIFY, MSG_OFFLINE].contains(&event.as_str()));
        // Events are delivered in order, so the message still waits unless the oldest waiting event is newer. Times are in whole seconds.
        let waits = endpoint.oldest_ms > 0 && endpoint.oldest_ms <= stored_ms.unsigned_abs().saturating_add(999);
        hears.then(|| Self {
            text: if waits { t.backend_not_yet(&endpoint.name) } else { t.backend_has(&endpoint.name) },
            href: path(&["extensions", "webhooks", &endpoint.name]),
            dead: if endpoint.dead == 0 { String::new() } else { t.backend_dead(t.count(endpoint.dead)) },
        })
    }
}

/// Receivers and webhooks of a message.
#[derive(Default)]
pub(super) struct People {
    /// `None`: the cluster does not answer.
    pub(super) rows: Option<Vec<Person>>,
    /// Address of the next page. Empty: there is none.
    pub(super) next: String,
    /// `None`: currently unknown.
    pub(super) told: Option<Vec<Told>>,
}

pub(super) async fn people(pages: &Pages, t: Lang, message: &Shown, after: &str) -> People {
    let channel = ChannelKey::new(&*message.channel.id, ChannelType(u8::try_from(message.channel.r#type).unwrap_or(0)));
    let page = timeout(PAGE_DEADLINE, readers::page(&*pages.node, &channel, after, ROWS));
    let (page, endpoints) = join!(page, webhooks(pages));
    let page = page.ok().and_then(|page| page.inspect_err(|err| tracing::debug!(%err, "receivers of a message")).ok());
    let last = page.as_ref().filter(|page| page.more == 1).and_then(|page| page.members.last());
    let next = last.map_or_else(String::new, |last| message.page_with("people", &last.uid));
    let person = |reader: Reader| Person { href: path(&["users", &reader.uid]), state: Has::of(&reader, message), uid: reader.uid };
    let told = endpoints.ok().map(|all| all.iter().filter_map(|endpoint| Told::of(t, endpoint, message.stored_ms)).collect());
    People { rows: page.map(|page| page.members.into_iter().map(person).collect()), next, told }
}

#[cfg(test)]
mod tests {
    use super::super::look::tests::message;
    use super::*;

    #[test]
    fn a_receiver_has_it_read_it_or_was_away() {
        let has = |uid: &str, online, read| {
            Has::of(&Reader { uid: uid.into(), online, read_to_msg_seq: read, unread: None, joined_after_msg_seq: None }, &message())
        };
        assert_eq!([has("ann", Some(0), None), has("ben", Some(0), Some(64))], [Has::Wrote, Has::Read]);
        assert_eq!(
            [has("ben", Some(1), Some(63)), has("ben", Some(0), None), has("ben", None, None)],
            [Has::Online, Has::Away, Has::Unknown]
        );
    }

    #[test]
    fn a_backend_has_heard_of_it_when_nothing_of_that_time_waits() {
        let told = |events: &[&str], oldest_ms| {
            let events = events.iter().map(|event| (*event).to_owned()).collect();
            let endpoint = Endpoint { name: "crm".into(), events, oldest_ms, dead: 2, ..Endpoint::default() };
            Told::of(Lang::English, &endpoint, 5_000).map(|told| told.text)
        };
        let (has, waits) = ("crm was told".to_owned(), "crm was not told yet".to_owned());
        assert_eq!([told(&[MSG_NOTIFY], 0), told(&[MSG_OFFLINE], 6_000)], [Some(has.clone()), Some(has)]);
        assert_eq!([told(&[MSG_NOTIFY], 5_000), told(&["user.onlinestatus"], 1)], [Some(waits), None]);
    }
}
