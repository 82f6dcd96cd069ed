//! Handles the forms with which operators change channels. The handlers call the same functions as the HTTP API.

use axum::extract::{FromRef, FromRequest, Request, State};
use axum::response::Response;
use wk_business::actions::{Action, Users, With};
use wk_business::bars::{Kind, store};
use wk_business::channels::{self, ListVerb, Target};
use wk_business::dto::{Allowlist, Blob, ChannelCreate, ClearMessages, Denylist, MessageSend, SendHeader, SubscriberAdd, SubscriberRemove};
use wk_business::error::{ApiError, internal};
use wk_business::retention;
use wk_business::sending::{self, SendAnswer};
use wk_business::text::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::has_special_chars;
use wk_types::limits::{ID_BYTES_MAX, PAYLOAD_BYTES_MAX};

use super::name::Name;
use super::one::{LISTS, seal};
use super::texts::Words;
use crate::pages::names::shown;
use crate::pages::refusals::{Whose, told};
use crate::pages::visit::Order;
use crate::pages::{Pages, bars, sentences};

/// Right that all these changes need (`Visit::may`).
const RIGHT: &str = "*";

/// A form that changes a channel, sent by an operator who has [`RIGHT`].
pub(super) struct Change {
    order: Order,
    name: Name,
    t: Words,
}

impl<S> FromRequest<S> for Change
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let order = Order::from_request(request, state).await?;
        if let Some(no) = order.refuse(RIGHT) {
            return Err(no);
        }
        let t = Words(order.visit.t);
        match named(&order) {
            Some(name) => Ok(Self { order, name, t }),
            None => Err(order.back(t.bad_id())),
        }
    }
}

/// Reads the channel from a form.
fn named(order: &Order) -> Option<Name> {
    Name::of(order.field("kind"), order.field("id").trim())
}

/// Redirects back with the result.
fn end(order: &Order, action: &Action, outcome: Result<String, ApiError>) -> Response {
    order.done(action, &outcome.unwrap_or_else(|err| Words(order.visit.t).not_done(err)))
}

/// Reads a list of users, one for each line.
fn users(text: &str) -> Vec<String> {
    text.lines().map(str::trim).filter(|uid| !uid.is_empty()).map(str::to_owned).collect()
}

pub(super) async fn make(State(pages): State<Pages>, Change { order, name, t }: Change) -> Response {
    let action = Action::MakeChannel { channel: name.place() };
    if name.id.len() > ID_BYTES_MAX || has_special_chars(&name.id) {
        return order.back(t.bad_id());
    }
    let node = &*pages.node;
    let there = Target::of_channel(&name.id, name.kind.0).info(node).await;
    if matches!(there, Ok(Some(_))) {
        return order.done_at(&name.href(), &action, &t.exists(name.title(t)));
    }
    let request = ChannelCreate {
        channel_id: name.id.clone(),
        channel_type: name.kind.0,
        subscribers: users(order.field("users")),
        ..ChannelCreate::default()
    };
    match channels::create(node, request).await {
        Ok(_) => order.done_at(&name.href(), &action, &t.made(name.title(t))),
        Err(err) => order.done(&action, &t.not_done(err)),
    }
}

/// Adds users to a list of a channel, or removes them.
pub(super) async fn members(State(pages): State<Pages>, Change { order, name, t }: Change) -> Response {
    // A user selected with a click is in a field of its own, because the name may contain any characters.
    let one = order.field("user");
    let uids = if one.is_empty() { users(order.field("users")) } else { vec![one.to_owned()] };
    let (list, add) = (order.field("list"), order.field("do") != "remove");
    if uids.is_empty() {
        return order.back(t.nobody_named());
    }
    let (channel, users) = (name.place(), Users::of(&uids));
    let action =
        if add { Action::AddTo { list: list.into(), channel, users } } else { Action::RemoveFrom { list: list.into(), channel, users } };
    let count = t.count(u64::try_from(uids.len()).unwrap_or(0));
    let node = &*pages.node;
    let channel_id = name.id.clone();
    let channel_type = name.kind.0;
    let verb = if add { ListVerb::Add } else { ListVerb::Remove };
    let changed = match LISTS.iter().find(|(name, _)| *name == list).map(|(_, list)| *list) {
        Some(pb::List::Allow) => channels::allowlist(node, verb, Allowlist { channel_id, channel_type, uids }).await,
        Some(pb::List::Deny) => channels::denylist(node, verb, Denylist { channel_id, channel_type, uids }).await,
        _ if add => {
            let request = SubscriberAdd { channel_id, channel_type, subscribers: uids, ..SubscriberAdd::default() };
            channels::add_subscribers(node, request).await
        }
        _ => {
            let request = SubscriberRemove { channel_id, channel_type, subscribers: uids, ..SubscriberRemove::default() };
            channels::remove_subscribers(node, request).await
        }
    };
    let title = name.title(t);
    end(&order, &action, changed.map(|_| if add { t.added(count, title) } else { t.removed(count, title) }))
}

pub(super) async fn send(State(pages): State<Pages>, Change { order, name, t }: Change) -> Response {
    let text = order.field("text");
    let from = order.field("from").trim();
    // In a personal chat, the message goes from one user to the other.
    let (from, to) = name.pair().map_or((from, &*name.id), |(a, b)| if from == b { (b, a) } else { (a, b) });
    let action = Action::Send { channel: name.place(), sender: from.into() };
    let payload = serde_json::json!({ "type": 1, "content": text }).to_string().into_bytes();
    if text.trim().is_empty() {
        return order.back(t.empty_text());
    }
    if payload.len() > PAYLOAD_BYTES_MAX {
        return order.back(t.long_text());
    }
    let request = MessageSend {
        header: SendHeader { red_dot: 1, ..SendHeader::default() },
        from_uid: from.to_owned(),
        channel_id: to.to_owned(),
        channel_type: name.kind.0,
        // The form carries a unique number, so that a form that is sent twice creates only one message.
        client_msg_no: order.field("number").to_owned(),
        payload: Blob(payload),
        ..MessageSend::default()
    };
    let said = |sent: SendAnswer| match sent.refused() {
        Some(reason) => t.not_done(told(order.visit.t, reason, Whose { sender: from, channel: to, by: "" })),
        None => t.sent(name.title(t)),
    };
    let sent = sending::send(&*pages.node, request).await;
    end(&order, &action, sent.map(said))
}

/// Bans a channel, or lifts the ban.
pub(super) async fn ban(State(pages): State<Pages>, Change { order, name, t }: Change) -> Response {
    let ban = order.field("do") != "allow";
    let (channel, title) = (name.place(), name.title(t));
    let action = if ban { Action::BanChannel { channel, term: sentences::term(&order) } } else { Action::UnbanChannel { channel } };
    let bar = match ban.then(|| bars::of(&order)).transpose() {
        Ok(bar) => bar,
        Err(why) => return order.done(&action, &t.bar_odd(why)),
    };
    let done = store(&*pages.node, Kind::Ban, Target::of_channel(&name.id, name.kind.0), bar).await;
    let done = done.map_err(|err| internal("更新频道信息失败！", &err));
    end(&order, &action, done.map(|()| if ban { t.ban_done(title) } else { t.allow_done(title) }))
}

pub(super) async fn delete(State(pages): State<Pages>, Change { order, name, t }: Change) -> Response {
    let days = order.field("days");
    let channel = name.place();
    let action = match days {
        "all" => Action::DeleteMessages { channel, with: With::default() },
        days => Action::DeleteOldMessages { channel, days: days.into() },
    };
    // An invalid age deletes nothing.
    let age: Option<i64> = if days == "all" { None } else { Some(days.parse().unwrap_or(i64::MAX)) };
    if !name.is_confirmed(order.field("word")) {
        // Keep the question open, with the selected age.
        let to = order.field("to");
        let ask: String = form_urlencoded::byte_serialize(format!("delete {days}").as_bytes()).collect();
        let to = format!("{to}{}ask={ask}", if to.contains('?') { '&' } else { '?' });
        return order.visit.back(&to, &t.not_confirmed(shown(name.word())));
    }
    let (login_uid, channel_id) = name.pair().unwrap_or(("", &name.id));
    let request = ClearMessages {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: name.kind.0,
        before_seq: None,
        before_time: age.map(|days| (unix_ms() / 1000).saturating_sub(days.saturating_mul(86_400)).max(0)),
    };
    let deleted = retention::clear(&*pages.node, request).await;
    end(&order, &action, deleted.map(|done| t.deleted(t.count(done.deleted), name.title(t))))
}

/// Shows the texts of one channel to an operator who may read them. This is recorded in the ledger, the log of what operators do.
pub(super) async fn texts(State(pages): State<Pages>, order: Order) -> Response {
    let t = Words(order.visit.t);
    let Some(name) = named(&order) else { return order.back(t.bad_id()) };
    let action = Action::ReadTexts { channel: name.place() };
    if !order.visit.may_read_texts() {
        return order.done(&action, t.no_texts_for_you());
    }
    let (to, seal) = (order.field("to"), seal(&pages, &order.visit, &name));
    let to = format!("{to}{}texts={seal}", if to.contains('?') { '&' } else { '?' });
    order.done_at(&to, &action, &t.shown(name.title(t)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_stand_on_lines() {
        assert_eq!(users(" ann \r\n\n<b>\nben cat\n"), ["ann", "<b>", "ben cat"]);
    }
}
