//! Actions (*orders*) of operators on a user: disconnect, ban, mute, send a message. A confirmation dialog explains the effect of each on the user's
//! apps.

use std::collections::BTreeSet;

use axum::extract::{Path, State};
use axum::response::Response;
use futures_util::future::try_join_all;
use wk_business::actions::{Action, Channel, Device};
use wk_business::bars::{self, Kind, kick_all};
use wk_business::dto::{Blob, MessageSend, SendHeader};
use wk_business::node::NodeError;
use wk_business::operators::rights::PEOPLE;
use wk_business::sending;
use wk_proto::gateway::v1::Connection;
use wk_proto::worker::v1::{OnlineConn, QuitRequest};
use wk_types::{ChannelType, SYSTEM_UID};

use super::{Lang, Pages, Part, Visit, device, name, texts};
use crate::pages::bars::of;
use crate::pages::refusals::{Whose, told};
use crate::pages::sentences;
use crate::pages::visit::Order;

texts! {
    kick_one(name, device) = "Kick {device} of {name}?", "踢出 {name} 的 {device}？";
    kick_all(name) = "Kick {name} from all devices?", "将 {name} 从所有设备踢出？";
    kick_means = "The app is told that the server has signed it out, and is disconnected after 2 s. It may log in again with the same token.", "应用会收到“已被服务器登出”的通知，2 秒后断开。可使用同一令牌重新登录。";
    kick_tokens = "Also remove the token: it cannot log in until your backend sets a new one", "同时移除令牌：业务后端设置新令牌前无法登录";
    kick_do = "Kick", "踢出";
    kick_done(name, device) = "{name}, {device} was kicked.", "已踢出 {name}，{device}。";
    kick_all_done(name) = "{name} was kicked from all devices.", "已将 {name} 从所有设备踢出。";
    kick_gone(name) = "Nothing was done: {name} was disconnected already.", "未执行操作：{name} 已断开。";
    token_ask(name, device) = "Remove the token of {name} for {device}?", "移除 {name} 的 {device} 令牌？";
    token_means = "Its connections are closed, and it cannot log in until your backend sets a new token.", "相关连接会关闭，业务后端设置新令牌前无法登录。";
    token_do = "Remove", "移除";
    token_done(name, device) = "The token of {name} for {device} was removed.", "已移除 {name} 的 {device} 令牌。";
    ban_title(name) = "Ban {name}?", "封禁 {name}？";
    ban_means = "All devices are disconnected and cannot log in until the ban is over. Messages are kept, and others may still write to this user.", "所有设备会断开，封禁结束前无法登录。消息会保留，其他人仍可向其发送消息。";
    ban_do = "Ban", "封禁";
    erase_title(name) = "Erase {name} for good?", "永久清除 {name}？";
    erase_means = "This deletes all messages, tokens, list entries and read positions of this user. Others keep what they wrote. Backups keep everything that was there when they were made. Nothing brings it back.", "该用户的所有消息、令牌、名单记录和已读位置都会被删除。其他人保留自己发送的消息，备份保留其创建时的全部内容。此操作无法撤销。";
    erase_word(name) = "To confirm, type {name}", "请输入 {name} 以确认";
    erase_do = "Erase", "清除";
    ban_done(name) = "{name} is banned.", "已封禁 {name}。";
    unban_title(name) = "Lift the ban of {name}?", "解除 {name} 的封禁？";
    unban_means = "The apps of this user may log in again.", "该用户的应用可重新登录。";
    unban_do = "Lift the ban", "解除封禁";
    unban_done(name) = "{name} may log in again.", "{name} 可重新登录。";
    mute_title(name) = "Mute {name}?", "禁言 {name}？";
    mute_means = "This user stays online and reads, but every message it sends is refused, in all channels.", "该用户保持在线并可阅读，但在所有频道发送的消息都会被拒绝。";
    mute_do = "Mute", "禁言";
    mute_done(name) = "{name} is muted.", "已禁言 {name}。";
    unmute_title(name) = "Let {name} speak again?", "解除 {name} 的禁言？";
    unmute_means = "Messages of this user are accepted again, in channels where the user may write.", "该用户可在有权限的频道重新发言。";
    unmute_do = "Let speak", "解除禁言";
    unmute_done(name) = "{name} may speak again.", "{name} 可重新发言。";
    send_title(name) = "Send a message to {name}", "向 {name} 发送消息";
    send_means = "The app shows it in the conversation with the sender. It is stored, and waits while the user is offline.", "应用会在与发送者的会话中显示。消息会存储，用户离线时等待送达。";
    send_text = "Text", "文本";
    send_from = "Sender: the system account, or any uid", "发送者：系统账号或任意 uid";
    send_do = "Send", "发送";
    send_done(name) = "The message to {name} was sent.", "已向 {name} 发送消息。";
    send_empty = "Nothing was sent: the text was empty.", "未发送：文本为空。";
    send_failed(why) = "The message was not sent: {why}.", "消息未发送：{why}。";
    order_failed = "This was not done, or only in part: a process does not answer. Look at Processes, and try again.", "未完成或仅部分完成：有进程没有响应。请查看“进程”后重试。";
}

/// The confirmation dialog for an order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Question {
    pub(super) title: String,
    /// Effect on the user's apps.
    pub(super) means: &'static str,
    /// Last part of the address for the order.
    pub(super) order: &'static str,
    /// Hidden fields.
    pub(super) fields: Vec<(&'static str, String)>,
    pub(super) asks_tokens: bool,
    pub(super) asks_text: bool,
    /// The operator must type the name.
    pub(super) asks_name: bool,
    /// The form has fields for the duration and the reason.
    pub(super) asks_reason: bool,
    pub(super) button: &'static str,
}

impl Question {
    /// Returns the dialog that `?ask=` selects. `None` if the operator may not give the order.
    pub(super) fn of(visit: &Visit, uid: &str, conns: &[Connection]) -> Option<Self> {
        let (t, ask) = (visit.t, visit.asked("ask"));
        visit.may(PEOPLE).then(|| Self::new(t, &ask, &name(uid), conns, &visit.asked("conn"), &visit.asked("flag"))).flatten()
    }

    fn new(t: Lang, ask: &str, name: &str, conns: &[Connection], conn: &str, flag: &str) -> Option<Self> {
        let plain = |title, means, button| Self { title, means, button, order: "ban", ..Self::default() };
        let rule = |question: Self| Self { fields: vec![("rule", ask.to_owned())], ..question };
        Some(match ask {
            "kick" => {
                let one = conns.iter().find(|one| one.conn.to_string() == conn);
                let title = match (one, conn) {
                    (Some(one), _) => t.kick_one(name, device(t, one.device_flag)),
                    (None, "") => t.kick_all(name),
                    // The connection has ended, or it is not among those that were read.
                    (None, conn) => t.kick_one(name, format!("#{conn}")),
                };
                let fields = vec![("conn", conn.to_owned())];
                Self { order: "kick", fields, asks_tokens: true, ..plain(title, t.kick_means(), t.kick_do()) }
            }
            "token" => {
                let title = t.token_ask(name, device(t, flag.parse().ok()?));
                Self { order: "kick", fields: vec![("flag", flag.to_owned())], ..plain(title, t.token_means(), t.token_do()) }
            }
            "ban" => Self { asks_reason: true, ..rule(plain(t.ban_title(name), t.ban_means(), t.ban_do())) },
            "unban" => rule(plain(t.unban_title(name), t.unban_means(), t.unban_do())),
            "mute" => Self { asks_reason: true, ..rule(plain(t.mute_title(name), t.mute_means(), t.mute_do())) },
            "unmute" => rule(plain(t.unmute_title(name), t.unmute_means(), t.unmute_do())),
            "erase" => Self { order: "erase", asks_name: true, ..plain(t.erase_title(name), t.erase_means(), t.erase_do()) },
            "send" => {
                let fields = vec![("number", sending::fresh_number())];
                Self { order: "send", fields, asks_text: true, ..plain(t.send_title(name), t.send_means(), t.send_do()) }
            }
            _ => return None,
        })
    }
}

/// Records the result of an order.
fn done(order: &Order, action: &Action, result: Result<String, NodeError>) -> Response {
    let failed = |err: NodeError| {
        tracing::warn!(%err, ?action, "an order of an operator failed");
        order.visit.t.order_failed().to_owned()
    };
    order.done(action, &result.unwrap_or_else(failed))
}

/// Ends one connection, removes the token of a device type, or ends all connections.
pub(super) async fn kick(State(pages): State<Pages>, Path(Part(uid)): Path<Part>, order: Order) -> Response {
    if let Some(no) = order.refuse(PEOPLE) {
        return no;
    }
    let user = (&*uid).into();
    match order.field("flag").parse::<u8>() {
        Ok(flag) => {
            done(&order, &Action::LogOut { user, device: Device(flag.into()) }, remove_token(&pages, order.visit.t, &uid, flag).await)
        }
        Err(_) => done(&order, &Action::Kick { user }, kick_conns(&pages, &order, &uid).await),
    }
}

async fn remove_token(pages: &Pages, t: Lang, uid: &str, flag: u8) -> Result<String, NodeError> {
    pages.node.quit(QuitRequest { uid: uid.to_owned(), device_flag: flag.into() }).await?;
    Ok(t.token_done(name(uid), device(t, flag.into())))
}

async fn kick_conns(pages: &Pages, order: &Order, uid: &str) -> Result<String, NodeError> {
    let (t, wanted) = (order.visit.t, order.field("conn"));
    let online = pages.node.online(vec![uid.to_owned()]).await?;
    let chosen: Vec<OnlineConn> = online.into_iter().filter(|conn| wanted.is_empty() || conn.conn.to_string() == wanted).collect();
    if order.field("tokens") == "on" {
        // -1 stands for the usual device types, including devices that are offline.
        let usual = wanted.is_empty().then_some(-1);
        let flags: BTreeSet<i32> = chosen.iter().filter_map(|conn| i32::try_from(conn.device_flag).ok()).chain(usual).collect();
        let quit = |device_flag| pages.node.quit(QuitRequest { uid: uid.to_owned(), device_flag });
        try_join_all(flags.into_iter().map(quit)).await?;
    } else {
        kick_all(&*pages.monitor, chosen.iter()).await?;
    }
    Ok(match chosen.first() {
        None if wanted.is_empty() && order.field("tokens") == "on" => t.kick_all_done(name(uid)),
        None => t.kick_gone(name(uid)),
        Some(conn) if !wanted.is_empty() => t.kick_done(name(uid), device(t, conn.device_flag)),
        Some(_) => t.kick_all_done(name(uid)),
    })
}

/// Bans or mutes a user, or lifts the ban or mute.
pub(super) async fn ban(State(pages): State<Pages>, Path(Part(uid)): Path<Part>, order: Order) -> Response {
    if let Some(no) = order.refuse(PEOPLE) {
        return no;
    }
    let t = order.visit.t;
    let user = (&*uid).into();
    let term = sentences::term(&order);
    let (kind, begins, action, said) = match order.field("rule") {
        "ban" => (Kind::Ban, true, Action::Ban { user, term }, t.ban_done(name(&uid))),
        "unban" => (Kind::Ban, false, Action::Unban { user }, t.unban_done(name(&uid))),
        "mute" => (Kind::Mute, true, Action::Mute { user, term }, t.mute_done(name(&uid))),
        "unmute" => (Kind::Mute, false, Action::Unmute { user }, t.unmute_done(name(&uid))),
        _ => return order.back(t.form_is_old()),
    };
    let bar = match begins.then(|| of(&order)).transpose() {
        Ok(bar) => bar,
        Err(why) => return order.done(&action, &t.bar_odd(why)),
    };
    done(&order, &action, bars::set(&*pages.node, &*pages.monitor, kind, &uid, bar).await.map(|()| said))
}

/// Sends a text message to a user. Default sender: the system account.
pub(super) async fn send(State(pages): State<Pages>, Path(Part(uid)): Path<Part>, order: Order) -> Response {
    if let Some(no) = order.refuse(PEOPLE) {
        return no;
    }
    let t = order.visit.t;
    let text = order.field("text").trim();
    let from = order.field("from").trim();
    let from = if from.is_empty() { SYSTEM_UID } else { from };
    let action = Action::Send { channel: Channel { id: uid.clone(), r#type: ChannelType::PERSON.0 }, sender: from.into() };
    if text.is_empty() {
        return order.back(t.send_empty());
    }
    let request = MessageSend {
        header: SendHeader { red_dot: 1, ..SendHeader::default() },
        from_uid: from.to_owned(),
        channel_id: uid.clone(),
        channel_type: ChannelType::PERSON.0,
        // The form carries a unique number, so that a form that is sent twice creates only one message.
        client_msg_no: order.field("number").to_owned(),
        // Payload format that SDKs show as text.
        payload: Blob(serde_json::json!({ "type": 1, "content": text }).to_string().into_bytes()),
        ..MessageSend::default()
    };
    let said = match sending::send(&*pages.node, request).await {
        Ok(sent) => match sent.refused() {
            Some(reason) => t.send_failed(told(t, reason, Whose { sender: from, channel: &uid, by: "" })),
            None => t.send_done(name(&uid)),
        },
        Err(err) => t.send_failed(err),
    };
    order.done(&action, &said)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_question_names_what_it_is_about() {
        let conns = [Connection { conn: 7, device_flag: 1, ..Connection::default() }];
        let ask = |ask, conn, flag| Question::new(Lang::English, ask, "ann", &conns, conn, flag);
        assert_eq!(ask("kick", "7", "").unwrap().title, "Kick Web of ann?");
        assert_eq!(ask("kick", "", "").unwrap().title, "Kick ann from all devices?");
        assert_eq!(ask("kick", "8", "").unwrap().title, "Kick #8 of ann?");
        assert_eq!(ask("token", "", "2").unwrap().title, "Remove the token of ann for PC?");
        assert!(ask("mute", "", "").unwrap().asks_reason && !ask("unmute", "", "").unwrap().asks_reason);
        assert_eq!(ask("unban", "", "").unwrap().fields, [("rule", "unban".to_owned())]);
        assert_eq!((ask("", "", ""), ask("token", "", "x"), ask("delete", "", "")), (None, None, None));
    }
}
