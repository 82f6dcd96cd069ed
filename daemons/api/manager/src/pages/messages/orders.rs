//! Recalls or deletes one message, and records it in the ledger.

use axum::extract::State;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::actions::{Action, Channel};
use wk_business::changes::{self, Recall};
use wk_business::dto::{AskedId, Blob, DeleteMessages, Digits, MessageUpdate};
use wk_business::limits::PAGE_DEADLINE;
use wk_business::operators::rights::PEOPLE;
use wk_business::retention;
use wk_types::channel::person_parts;
use wk_types::{ChannelKey, ChannelType};

use super::Asked;
use super::look::{SearchResult, find};
use crate::pages::lang::texts;
use crate::pages::names::name;
use crate::pages::users::address_of;
use crate::pages::visit::Order;
use crate::pages::{Pages, path};

texts! {
    message_delete_ask = "Delete this message…", "删除此消息…";
    message_delete_question(seq, who, name) = "Delete message {seq} of {who} in {name}?", "删除 {who} 在 {name} 中的消息 {seq}？";
    message_delete_says = "It is deleted from the disk and from every history, and nobody can bring it back. Devices that have it keep it, until your app removes it there.",
        "消息会从磁盘和所有历史记录中删除，无法恢复。已收到的设备仍会保留，直到您的应用将其移除。";
    message_delete = "Delete message", "删除消息";
    message_deleted(who) = "The message of {who} was deleted.", "已删除 {who} 的消息。";
    message_deleted_before = "The message was gone already.", "消息此前已被删除。";
    message_not_deleted(why) = "Nothing was deleted: {why}", "未删除：{why}";
    message_recall_ask = "Recall…", "撤回…";
    message_recall_question(seq, who, name) = "Recall message {seq} of {who} in {name}?", "撤回 {who} 在 {name} 中的消息 {seq}？";
    message_recall_says = "Its text is replaced by a notice that a moderator has recalled it, in every history and in open chats. The text cannot be restored, and its author cannot edit it any more.",
        "在所有历史记录和打开的聊天中，其内容将被替换为管理员已撤回的提示。内容无法恢复，作者也不能再编辑。";
    message_recall = "Recall message", "撤回消息";
    message_recalled = "The message was recalled.", "消息已撤回。";
    message_not_recalled(why) = "Nothing was recalled: {why}", "未撤回：{why}";
}

/// `revoker` of a recall in the manager. Users do not learn the names of operators; the audit log has them.
const REVOKER: &str = "moderator";

pub(super) async fn recall(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse("*") {
        return no;
    }
    let (t, channel, id) = (order.visit.t, order.field("id"), order.field("message"));
    let kind: u8 = order.field("kind").parse().unwrap_or(0);
    let Ok(message_id) = id.parse() else { return order.back(&t.message_not_recalled(id)) };
    let asked = Asked { channel: channel.to_owned(), kind: kind.to_string(), ..Asked::default() };
    let Ok(SearchResult::Message(message)) = timeout(PAGE_DEADLINE, find(&pages, id, Some(AskedId::exact(message_id)), &asked)).await
    else {
        return order.back(&t.message_not_recalled(t.message_silent()));
    };
    let (login_uid, channel_id) = person_parts(channel).filter(|_| kind == ChannelType::PERSON.0).unwrap_or(("", channel));
    let request = MessageUpdate {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: kind,
        message_id: AskedId::exact(message_id),
        // The current version, so that an author cannot escape a recall by editing.
        expected_version: Digits(Some(message.version.into())),
        payload: Blob(Recall { revoker: REVOKER.to_owned() }.payload()),
        ..MessageUpdate::default()
    };
    let (seq, place) = (message.seq.to_string().into(), Channel { id: channel.to_owned(), r#type: kind });
    let action = Action::RecallMessage { seq, sender: message.from_uid.into(), channel: place, id: id.to_owned().into() };
    match changes::update(&*pages.node, request, None).await {
        Ok(_) => {
            changes::notify_phones(&*pages.node, &ChannelKey::new(channel, ChannelType(kind)), "").await;
            order.done(&action, t.message_recalled())
        }
        Err(err) => order.done(&action, &t.message_not_recalled(err)),
    }
}

pub(super) async fn delete(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse("*") {
        return no;
    }
    let t = order.visit.t;
    let channel = order.field("id");
    let id = order.field("message");
    let kind: u8 = order.field("kind").parse().unwrap_or(0);
    let Ok(message_id) = id.parse() else { return order.back(&t.message_not_deleted(id)) };
    let action = action(&pages, message_id, kind, channel).await;
    let pair = person_parts(channel).filter(|_| kind == ChannelType::PERSON.0);
    let (login_uid, channel_id) = pair.unwrap_or(("", channel));
    let request = DeleteMessages {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: kind,
        message_ids: vec![AskedId::exact(message_id)],
        ..DeleteMessages::default()
    };
    match retention::delete(&*pages.node, request).await {
        Ok(done) => {
            let (from, mute) = (order.field("from"), address_of(order.field("from")) + "?ask=mute");
            let who = if from.is_empty() { t.message_backend().to_owned() } else { name(from) };
            let said = if done.deleted > 0 { t.message_deleted(who) } else { t.message_deleted_before().to_owned() };
            // Continue with the messages around the deleted one.
            let to = format!("{}?before={}", path(&["channels", &kind.to_string(), channel]), order.field("before"));
            let next = (!from.is_empty() && order.visit.may(PEOPLE)).then_some((t.mute_ask(), &*mute));
            order.done_with(&to, &action, &said, next)
        }
        Err(err) => order.done(&action, &t.message_not_deleted(err)),
    }
}

/// Describes the deletion for the ledger. Call this before deleting, because it reads the sender from the message.
async fn action(pages: &Pages, message_id: i64, kind: u8, channel: &str) -> Action {
    let (id, place) = (message_id.to_string(), Channel { id: channel.to_owned(), r#type: kind });
    let asked = Asked { channel: channel.to_owned(), kind: kind.to_string(), ..Asked::default() };
    match timeout(PAGE_DEADLINE, find(pages, &id, Some(AskedId::exact(message_id)), &asked)).await {
        Ok(SearchResult::Message(message)) => {
            Action::DeleteMessage { seq: message.seq.to_string().into(), sender: message.from_uid.into(), channel: place, id: id.into() }
        }
        _ => Action::DeleteMessages { channel: place, with: id.into() },
    }
}
