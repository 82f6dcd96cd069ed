//! Recalls or deletes one message, and records it in the audit log.

use axum::extract::State;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::audit_actions::{Action, Channel};
use wk_business::dto::{Blob, DeleteMessages, MessageUpdate, NumericString, RequestedId};
use wk_business::edits::{self, Recall};
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::operators::rights::RESOURCE_USERS;
use wk_business::retention;
use wk_business::sync_commands::SyncCommand;
use wk_types::channel::split_person_id;
use wk_types::{ChannelKey, ChannelType};

use super::MessageQuery;
use super::lookup::{SearchResult, find_message};
use crate::lang::texts;
use crate::names::{inline_name, path};
use crate::pages::Pages;
use crate::pages::context::PostedForm;
use crate::pages::users::user_url;

texts! {
    message_delete_button = "Delete this message…", "删除此消息…";
    message_delete_title(seq, user, name) = "Delete message {seq} of {user} in {name}?",
        "删除 {user} 在 {name} 中的消息 {seq}？";
    message_delete_help =
        "The message is permanently deleted from disk and from the history. Devices that have received it keep it \
         until your app removes it.",
        "消息会从磁盘和所有历史记录中删除，无法恢复。已收到的设备仍会保留，直到您的应用将其移除。";
    message_delete = "Delete message", "删除消息";
    message_deleted(user) = "The message of {user} was deleted.", "已删除 {user} 的消息。";
    message_already_deleted = "The message was already deleted.", "消息此前已被删除。";
    message_not_deleted(reason) = "Nothing was deleted: {reason}", "未删除：{reason}";
    message_recall_button = "Recall…", "撤回…";
    message_recall_title(seq, user, name) = "Recall message {seq} of {user} in {name}?",
        "撤回 {user} 在 {name} 中的消息 {seq}？";
    message_recall_help = "Its text is replaced by a notice that a moderator has recalled it, in every history and in \
        open chats. The text cannot be restored, and its author cannot edit it any more.",
        "在所有历史记录和打开的聊天中，其内容将被替换为管理员已撤回的提示。内容无法恢复，作者也不能再编辑。";
    message_recall = "Recall message", "撤回消息";
    message_recalled = "The message was recalled.", "消息已撤回。";
    message_not_recalled(reason) = "Nothing was recalled: {reason}", "未撤回：{reason}";
}

/// `revoker` of a recall in the manager. Users do not learn the names of operators; the audit log has them.
const REVOKER: &str = "moderator";

pub(super) async fn recall(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right("*") {
        return refusal;
    }
    let t = form.ctx.t;
    let channel = form.field("id");
    let id = form.field("message");
    let kind: u8 = form.field("kind").parse().unwrap_or(0);
    let Ok(message_id) = id.parse() else { return form.redirect_back(&t.message_not_recalled(id)) };
    let params = MessageQuery { channel: channel.to_owned(), kind: kind.to_string(), ..MessageQuery::default() };
    let Ok(SearchResult::Message(message)) =
        timeout(MANAGER_PAGE_DEADLINE, find_message(&pages, id, Some(RequestedId::exact(message_id)), &params)).await
    else {
        return form.redirect_back(&t.message_not_recalled(t.message_unavailable()));
    };
    let (login_uid, channel_id) = login_and_channel(kind, channel);
    let request = MessageUpdate {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: kind,
        message_id: RequestedId::exact(message_id),
        // The current version, so that an author cannot escape a recall by editing.
        expected_version: NumericString(Some(message.version.into())),
        payload: Blob(Recall { revoker: REVOKER.to_owned() }.to_payload()),
        ..MessageUpdate::default()
    };
    let seq = message.seq.to_string().into();
    let audit_channel = Channel { id: channel.to_owned(), r#type: kind };
    let action = Action::RecallMessage {
        seq,
        sender: message.from_uid.into(),
        channel: audit_channel,
        id: id.to_owned().into(),
    };
    match edits::update(&*pages.node, request, None).await {
        Ok(_) => {
            SyncCommand::Extras.send(&*pages.node, &ChannelKey::new(channel, ChannelType(kind)), "").await;
            form.audit_and_redirect(&action, t.message_recalled())
        }
        Err(err) => form.audit_and_redirect(&action, &t.message_not_recalled(err)),
    }
}

pub(super) async fn delete(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right("*") {
        return refusal;
    }
    let t = form.ctx.t;
    let channel = form.field("id");
    let id = form.field("message");
    let kind: u8 = form.field("kind").parse().unwrap_or(0);
    let Ok(message_id) = id.parse() else { return form.redirect_back(&t.message_not_deleted(id)) };
    let action = delete_action(&pages, message_id, kind, channel).await;
    let (login_uid, channel_id) = login_and_channel(kind, channel);
    let request = DeleteMessages {
        login_uid: login_uid.to_owned(),
        channel_id: channel_id.to_owned(),
        channel_type: kind,
        message_ids: vec![RequestedId::exact(message_id)],
        ..DeleteMessages::default()
    };
    match retention::delete(&*pages.node, request).await {
        Ok(result) => {
            let from = form.field("from");
            let mute_url = user_url(form.field("from")) + "?ask=mute";
            let sender = if from.is_empty() { t.message_backend().to_owned() } else { inline_name(from) };
            let message =
                if result.deleted > 0 { t.message_deleted(sender) } else { t.message_already_deleted().to_owned() };
            // Continue with the messages around the deleted one.
            let to = format!("{}?before={}", path(&["channels", &kind.to_string(), channel]), form.field("before"));
            let next_step =
                (!from.is_empty() && form.ctx.can_change(RESOURCE_USERS)).then_some((t.mute_button(), &*mute_url));
            form.audit_with_next_step(&to, &action, &message, next_step)
        }
        Err(err) => form.audit_and_redirect(&action, &t.message_not_deleted(err)),
    }
}

/// Describes the deletion for the audit log. Call this before deleting, because it reads the sender from the message.
async fn delete_action(pages: &Pages, message_id: i64, kind: u8, channel: &str) -> Action {
    let id = message_id.to_string();
    let audit_channel = Channel { id: channel.to_owned(), r#type: kind };
    let params = MessageQuery { channel: channel.to_owned(), kind: kind.to_string(), ..MessageQuery::default() };
    match timeout(MANAGER_PAGE_DEADLINE, find_message(pages, &id, Some(RequestedId::exact(message_id)), &params)).await
    {
        Ok(SearchResult::Message(message)) => Action::DeleteMessage {
            seq: message.seq.to_string().into(),
            sender: message.from_uid.into(),
            channel: audit_channel,
            id: id.into(),
        },
        _ => Action::DeleteMessages { channel: audit_channel, with: id.into() },
    }
}

/// Returns the `login_uid` and `channel_id` of a request about this channel. Only a person channel has a `login_uid`.
fn login_and_channel(kind: u8, channel: &str) -> (&str, &str) {
    match split_person_id(channel) {
        Some(uids) if kind == ChannelType::PERSON.0 => uids,
        _ => ("", channel),
    }
}
