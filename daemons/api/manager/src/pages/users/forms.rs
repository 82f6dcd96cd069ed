//! Actions of operators on a user: disconnect, ban, mute, send a message. A confirmation dialog explains the effect of
//! each on the user's apps.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::response::Response;
use futures_util::future::try_join_all;
use wk_business::audit_actions::{Action, Channel, Device};
use wk_business::dto::{Blob, MessageSend, SendHeader};
use wk_business::node::NodeError;
use wk_business::operators::rights::RESOURCE_USERS;
use wk_business::restrictions::{self, RestrictionKind, kick_all};
use wk_business::sending;
use wk_proto::cluster::v1::Code;
use wk_proto::gateway::v1::Connection;
use wk_proto::worker::v1::{OnlineConn, QuitRequest};
use wk_types::{ChannelType, SYSTEM_UID};

use super::{Lang, PageContext, Pages, PathSegment, device_name, inline_name, texts};
use crate::pages::action_text;
use crate::pages::context::PostedForm;
use crate::pages::refusals::{RefusalContext, describe_refusal};
use crate::pages::restrictions::parse_restriction;

texts! {
    kick_one_title(name, device) = "Kick {device} of {name}?", "踢出 {name} 的 {device}？";
    kick_all_title(name) = "Kick {name} from all devices?", "将 {name} 从所有设备踢出？";
    kick_help = "The app is told that the server has signed it out, and is disconnected after 2 s. It may log in again \
        with the same token.", "应用会收到“已被服务器登出”的通知，2 秒后断开。可使用同一令牌重新登录。";
    kick_tokens = "Also remove the token: it cannot log in until your backend sets a new one",
        "同时移除令牌：业务后端设置新令牌前无法登录";
    kick_submit = "Kick", "踢出";
    kick_done(name, device) = "{name}, {device} was kicked.", "已踢出 {name}，{device}。";
    kick_all_done(name) = "{name} was kicked from all devices.", "已将 {name} 从所有设备踢出。";
    kick_already_offline(name) = "Nothing was done: {name} was already disconnected.", "未执行操作：{name} 已断开。";
    token_title(name, device) = "Remove the token of {name} for {device}?", "移除 {name} 的 {device} 令牌？";
    token_help = "Its connections are closed, and it cannot log in until your backend sets a new token.",
        "相关连接会关闭，业务后端设置新令牌前无法登录。";
    token_submit = "Remove", "移除";
    token_done(name, device) = "The token of {name} for {device} was removed.", "已移除 {name} 的 {device} 令牌。";
    ban_title(name) = "Ban {name}?", "封禁 {name}？";
    ban_help = "All devices are disconnected and cannot log in until the ban is over. Messages are kept, and others \
        may still write to this user.", "所有设备会断开，封禁结束前无法登录。消息会保留，其他人仍可向其发送消息。";
    ban_submit = "Ban", "封禁";
    erase_title(name) = "Erase {name} permanently?", "永久清除 {name}？";
    erase_help =
        "This deletes all messages, tokens, list entries and read positions of this user. Messages of other users and \
         existing backups are not changed. This cannot be undone.",
        "该用户的所有消息、令牌、名单记录和已读位置都会被删除。其他人保留自己发送的消息，\
             备份保留其创建时的全部内容。此操作无法撤销。";
    erase_confirm(name) = "To confirm, type {name}", "请输入 {name} 以确认";
    erase_submit = "Erase", "清除";
    ban_done(name) = "{name} is banned.", "已封禁 {name}。";
    unban_title(name) = "Unban {name}?", "解除 {name} 的封禁？";
    unban_help = "The apps of this user may log in again.", "该用户的应用可重新登录。";
    unban_submit = "Unban", "解除封禁";
    unban_done(name) = "{name} may log in again.", "{name} 可重新登录。";
    mute_title(name) = "Mute {name}?", "禁言 {name}？";
    mute_help = "This user stays online and can read, but their messages are refused in all channels.",
        "该用户保持在线并可阅读，但在所有频道发送的消息都会被拒绝。";
    mute_submit = "Mute", "禁言";
    mute_done(name) = "{name} is muted.", "已禁言 {name}。";
    unmute_title(name) = "Unmute {name}?", "解除 {name} 的禁言？";
    unmute_help = "Messages of this user are accepted again, in channels where the user may write.",
        "该用户可在有权限的频道重新发言。";
    unmute_submit = "Unmute", "解除禁言";
    unmute_done(name) = "{name} is no longer muted.", "{name} 可重新发言。";
    send_title(name) = "Send a message to {name}", "向 {name} 发送消息";
    send_help =
        "The app shows it in the conversation with the sender. It is stored, and waits while the user is offline.",
        "应用会在与发送者的会话中显示。消息会存储，用户离线时等待送达。";
    send_text = "Text", "文本";
    send_from = "Sender: the system account, or any uid", "发送者：系统账号或任意 uid";
    send_submit = "Send", "发送";
    send_done(name) = "The message to {name} was sent.", "已向 {name} 发送消息。";
    send_empty = "Nothing was sent: the text was empty.", "未发送：文本为空。";
    send_failed(reason) = "The message was not sent: {reason}.", "消息未发送：{reason}。";
    action_disk_full = "The action failed: the disk is full. Free some space, then try again.",
        "未完成：磁盘已满。请释放空间后重试。";
    action_damaged = "The action failed: stored data are damaged. Check Overview.", "未完成：存储的数据已损坏。请查看“总览”。";
    action_failed = "The action failed or is incomplete: a process is not responding. Check Processes, then try again.",
        "未完成或仅部分完成：有进程没有响应。请查看“进程”后重试。";
}

/// The confirmation dialog for an action.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Dialog {
    pub(super) title: String,
    /// Effect on the user's apps.
    pub(super) help: &'static str,
    /// Last part of the URL for the action.
    pub(super) action: &'static str,
    /// Hidden fields.
    pub(super) fields: Vec<(&'static str, String)>,
    pub(super) has_tokens_option: bool,
    pub(super) has_text_field: bool,
    /// The operator must type the name.
    pub(super) needs_confirmation: bool,
    /// The form has fields for the duration and the reason.
    pub(super) has_reason_fields: bool,
    pub(super) button: &'static str,
}

impl Dialog {
    /// Returns the dialog that `?ask=` selects. `None` if the operator may not take the action.
    pub(super) fn from_query(ctx: &PageContext, uid: &str, conns: &[Connection]) -> Option<Self> {
        let t = ctx.t;
        let dialog = ctx.query_param("ask");
        if !ctx.can_change(RESOURCE_USERS) {
            return None;
        }
        Self::new(t, &dialog, &inline_name(uid), conns, &ctx.query_param("conn"), &ctx.query_param("flag"))
    }

    fn new(t: Lang, dialog: &str, name: &str, conns: &[Connection], conn: &str, flag: &str) -> Option<Self> {
        let plain = |title, help, button| Self { title, help, button, action: "ban", ..Self::default() };
        let with_rule_field = |base: Self| Self { fields: vec![("rule", dialog.to_owned())], ..base };
        Some(match dialog {
            "kick" => {
                let connection = conns.iter().find(|connection| connection.conn.to_string() == conn);
                let title = match (connection, conn) {
                    (Some(connection), _) => t.kick_one_title(name, device_name(t, connection.device_flag)),
                    (None, "") => t.kick_all_title(name),
                    // The connection has ended, or it is not among those that were read.
                    (None, conn) => t.kick_one_title(name, format!("#{conn}")),
                };
                let fields = vec![("conn", conn.to_owned())];
                Self { action: "kick", fields, has_tokens_option: true, ..plain(title, t.kick_help(), t.kick_submit()) }
            }
            "token" => {
                let title = t.token_title(name, device_name(t, flag.parse().ok()?));
                Self {
                    action: "kick",
                    fields: vec![("flag", flag.to_owned())],
                    ..plain(title, t.token_help(), t.token_submit())
                }
            }
            "ban" => Self {
                has_reason_fields: true,
                ..with_rule_field(plain(t.ban_title(name), t.ban_help(), t.ban_submit()))
            },
            "unban" => with_rule_field(plain(t.unban_title(name), t.unban_help(), t.unban_submit())),
            "mute" => Self {
                has_reason_fields: true,
                ..with_rule_field(plain(t.mute_title(name), t.mute_help(), t.mute_submit()))
            },
            "unmute" => with_rule_field(plain(t.unmute_title(name), t.unmute_help(), t.unmute_submit())),
            "erase" => Self {
                action: "erase",
                needs_confirmation: true,
                ..plain(t.erase_title(name), t.erase_help(), t.erase_submit())
            },
            "send" => {
                let fields = vec![("number", sending::new_client_msg_no())];
                Self {
                    action: "send",
                    fields,
                    has_text_field: true,
                    ..plain(t.send_title(name), t.send_help(), t.send_submit())
                }
            }
            _ => return None,
        })
    }
}

/// Records the result of an action.
fn audit_outcome(form: &PostedForm, action: &Action, result: Result<String, NodeError>) -> Response {
    form.audit_and_redirect(action, &result.unwrap_or_else(|err| report_failure(form, action, &err)))
}

/// Logs a failed action, and returns the text for the operator.
fn report_failure(form: &PostedForm, action: &Action, err: &NodeError) -> String {
    tracing::warn!(%err, ?action, "operator action failed");
    match err.code() {
        Some(Code::DiskFull) => form.ctx.t.action_disk_full(),
        Some(Code::Damaged) => form.ctx.t.action_damaged(),
        _ => form.ctx.t.action_failed(),
    }
    .to_owned()
}

/// Ends one connection, removes the token of a device type, or ends all connections.
pub(super) async fn kick(
    State(pages): State<Pages>,
    Path(PathSegment(uid)): Path<PathSegment>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_USERS) {
        return refusal;
    }
    let user = (&*uid).into();
    match form.field("flag").parse::<u8>() {
        Ok(flag) => audit_outcome(
            &form,
            &Action::LogOut { user, device: Device(flag.into()) },
            remove_token(&pages, form.ctx.t, &uid, flag).await,
        ),
        Err(_) => audit_outcome(&form, &Action::Kick { user }, kick_conns(&pages, &form, &uid).await),
    }
}

async fn remove_token(pages: &Pages, t: Lang, uid: &str, flag: u8) -> Result<String, NodeError> {
    pages.node.sign_out(QuitRequest { uid: uid.to_owned(), device_flag: flag.into() }).await?;
    Ok(t.token_done(inline_name(uid), device_name(t, flag.into())))
}

async fn kick_conns(pages: &Pages, form: &PostedForm, uid: &str) -> Result<String, NodeError> {
    let t = form.ctx.t;
    let conn_id = form.field("conn");
    let online = pages.node.online_conns(vec![uid.to_owned()]).await?;
    let selected: Vec<OnlineConn> =
        online.into_iter().filter(|conn| conn_id.is_empty() || conn.conn.to_string() == conn_id).collect();
    if form.field("tokens") == "on" {
        let mut flags: BTreeSet<i32> =
            selected.iter().filter_map(|conn| i32::try_from(conn.device_flag).ok()).collect();
        if conn_id.is_empty() {
            // -1 stands for the usual device types, including devices that are offline.
            flags.insert(-1);
        }
        let sign_out = |device_flag| pages.node.sign_out(QuitRequest { uid: uid.to_owned(), device_flag });
        try_join_all(flags.into_iter().map(sign_out)).await?;
    } else {
        kick_all(&*pages.admin, selected.iter()).await?;
    }
    Ok(match selected.first() {
        None if conn_id.is_empty() && form.field("tokens") == "on" => t.kick_all_done(inline_name(uid)),
        None => t.kick_already_offline(inline_name(uid)),
        Some(conn) if !conn_id.is_empty() => t.kick_done(inline_name(uid), device_name(t, conn.device_flag)),
        Some(_) => t.kick_all_done(inline_name(uid)),
    })
}

/// Bans or mutes a user, or lifts the ban or mute.
pub(super) async fn ban(
    State(pages): State<Pages>,
    Path(PathSegment(uid)): Path<PathSegment>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_USERS) {
        return refusal;
    }
    let t = form.ctx.t;
    let user = (&*uid).into();
    let term = action_text::restriction_terms_from_form(&form);
    let (kind, should_restrict, action, message) = match form.field("rule") {
        "ban" => (RestrictionKind::Ban, true, Action::Ban { user, term }, t.ban_done(inline_name(&uid))),
        "unban" => (RestrictionKind::Ban, false, Action::Unban { user }, t.unban_done(inline_name(&uid))),
        "mute" => (RestrictionKind::Mute, true, Action::Mute { user, term }, t.mute_done(inline_name(&uid))),
        "unmute" => (RestrictionKind::Mute, false, Action::Unmute { user }, t.unmute_done(inline_name(&uid))),
        _ => return form.redirect_back(t.form_expired()),
    };
    let restriction = if should_restrict {
        match parse_restriction(&form) {
            Ok(restriction) => Some(restriction),
            Err(reason) => return form.audit_and_redirect(&action, &t.restriction_invalid(reason)),
        }
    } else {
        None
    };
    audit_outcome(
        &form,
        &action,
        restrictions::set(&*pages.node, &*pages.admin, kind, &uid, restriction).await.map(|()| message),
    )
}

/// Sends a text message to a user. Default sender: the system account.
pub(super) async fn send(
    State(pages): State<Pages>,
    Path(PathSegment(uid)): Path<PathSegment>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_USERS) {
        return refusal;
    }
    let t = form.ctx.t;
    let text = form.field("text").trim();
    let from = form.field("from").trim();
    let from = if from.is_empty() { SYSTEM_UID } else { from };
    let action =
        Action::Send { channel: Channel { id: uid.clone(), r#type: ChannelType::PERSON.0 }, sender: from.into() };
    if text.is_empty() {
        return form.redirect_back(t.send_empty());
    }
    let request = MessageSend {
        header: SendHeader::default(),
        from_uid: from.to_owned(),
        channel_id: uid.clone(),
        channel_type: ChannelType::PERSON.0,
        // The form carries a unique number, so that a form that is sent twice creates only one message.
        client_msg_no: form.field("number").to_owned(),
        // Payload format that SDKs show as text.
        payload: Blob(serde_json::json!({ "type": 1, "content": text }).to_string().into_bytes()),
        ..MessageSend::default()
    };
    let message = match sending::send(&*pages.node, request).await {
        Ok(sent) => match sent.refusal_reason() {
            Some(reason) => t.send_failed(describe_refusal(
                t,
                reason,
                RefusalContext { sender: from, channel: &uid, refused_by: "" },
            )),
            None => t.send_done(inline_name(&uid)),
        },
        Err(err) => t.send_failed(err),
    };
    form.audit_and_redirect(&action, &message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dialog_names_user_and_device() {
        let conns = [Connection { conn: 7, device_flag: 1, ..Connection::default() }];
        let dialog = |dialog, conn, flag| Dialog::new(Lang::English, dialog, "ann", &conns, conn, flag);
        assert_eq!(dialog("kick", "7", "").unwrap().title, "Kick Web of ann?");
        assert_eq!(dialog("kick", "", "").unwrap().title, "Kick ann from all devices?");
        assert_eq!(dialog("kick", "8", "").unwrap().title, "Kick #8 of ann?");
        assert_eq!(dialog("token", "", "2").unwrap().title, "Remove the token of ann for PC?");
        assert!(dialog("mute", "", "").unwrap().has_reason_fields);
        assert!(!dialog("unmute", "", "").unwrap().has_reason_fields);
        assert_eq!(dialog("unban", "", "").unwrap().fields, [("rule", "unban".to_owned())]);
        assert_eq!((dialog("", "", ""), dialog("token", "", "x"), dialog("delete", "", "")), (None, None, None));
    }
}
