//! The page of one user: connections, reasons for refused logins, unread messages, and muted chats.

use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use tokio::join;
use tokio::time::timeout;
use wk_business::channels::ChannelTarget;
use wk_business::cluster::users::read_devices;
use wk_business::conversations;
use wk_business::erasure_steps::without_erasure_ban;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::NodeError;
use wk_business::node::queries::lookup_all;
use wk_business::restrictions::RestrictionKind;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as cluster;
use wk_proto::gateway::v1::Connection;
use wk_proto::worker::v1::{LoginsRequest, Logout, LogoutCause, OnlineConn, RefusedLogin};
use wk_types::channel::person_peer;
use wk_types::{ChannelType, InstanceName, SYSTEM_UID};

use super::chat_settings::{self, ChatSettings};
use super::forms::Dialog;
use super::refused_logins::{self, RECENT_MS, newest_first, worker_warnings};
use super::{
    Lang, PageContext, Pages, PathSegment, connected, device_name, inline_name, path, peer_host, texts, user_url,
};
use crate::pages::context::datetime_html;
use crate::pages::restrictions::describe_restriction;

/// Number of conversations that are shown, newest first.
const CONVERSATIONS_MAX: usize = 20;
/// Number of refused logins that are shown.
const REFUSED_LOGINS_MAX: u32 = 5;

texts! {
    profile_online(name) = "{name} is online", "{name} 在线";
    profile_offline(name) = "{name} is offline", "{name} 离线";
    profile_banned(name) = "{name} is banned", "{name} 已被封禁";
    profile_refused(name) = "{name} is offline, and a login was refused", "{name} 离线，且有登录被拒绝";
    profile_unknown(name) = "There is no user {name}", "没有名为 {name} 的用户";
    profile_was_erased = "All data of this user was erased:", "此用户名的全部数据已清除：";
    profile_see_report = "see the report", "查看证明";
    profile_see_erasure = "View progress", "查看进度";
    profile_presence_unknown(name) = "The online status of {name} is unavailable", "暂时无法得知 {name} 是否在线";
    profile_ban_details(details) = "No login is accepted: {details}. Messages are kept.",
        "无法登录：{details}。消息会保留。";
    profile_mute_details(details) = "Every message of this user is refused: {details}.",
        "该用户的所有消息都会被拒绝：{details}。";
    profile_is_system = "A system account: it may write to every channel.", "系统账号：可向所有频道发送消息。";
    profile_deny_list(count) = "{count} users are on the deny list.", "不接收 {count} 个用户的消息（黑名单）。";
    profile_allow_list(count) = "{count} users are on the allow list.", "白名单中有 {count} 个用户。";
    profile_no_conns = "Not connected.", "未连接。";
    profile_main_device = "main device", "主设备";
    profile_since = "since", "自";
    profile_traffic(sent, received) = "{sent} sent, {received} received", "已发 {sent}，已收 {received}";
    profile_slow(size) = "slow: {size} pending for this device", "较慢：{size} 等待此设备接收";
    profile_last_refused = "Last refused logins", "最近被拒绝的登录";
    profile_logged_out = "logged out", "已登出";
    logout_other_device = "logged in on another device of this type", "在另一台同类设备上登录";
    logout_new_token = "your backend set a new token", "业务后端设置了新令牌";
    logout_no_token = "its token was removed", "令牌已被移除";
    logout_connection_limit = "a newer login exceeded limits.connectionsPerUser",
        "新的登录超过了 limits.connectionsPerUser";
    logout_gateway = "its gateway process has ended", "其 gateway 进程已结束";
    logout_kicked = "kicked by an operator or your backend", "被操作员或业务后端踢出";
    profile_tokens = "Tokens", "令牌";
    profile_token_set = "set", "设置于";
    profile_token_removed = "signed out", "登出于";
    profile_no_tokens = "No token is set. Apps need one unless tokenAuthOn is false.",
        "未设置。除非 tokenAuthOn 为 false，否则应用需要令牌。";
    profile_remove_token = "Remove…", "移除…";
    profile_messages = "Messages of this user", "此用户的消息";
    profile_conversations = "Conversations", "会话";
    profile_no_conversations = "None yet.", "暂无。";
    profile_unread(count, total) = "{count} unread of {total}", "{total} 条中 {count} 条未读";
    profile_all_read = "all read", "全部已读";
    profile_denied = "may not write here: on the deny list", "不能在此发言：在黑名单中";
    profile_newest_only(count) = "The {count} with the newest messages are shown.", "显示最新的 {count} 个会话。";
    profile_cluster_down =
        "The cluster is not responding, so tokens, lists and conversations are missing. This page recovers \
         automatically.",
        "cluster 没有响应：此处缺少令牌、名单和会话。页面会自动恢复。";
    ban_button = "Ban…", "封禁…";
    unban_button = "Unban…", "解除封禁…";
    mute_button = "Mute…", "禁言…";
    unmute_button = "Unmute…", "解除禁言…";
    send_button = "Send a message…", "发送消息…";
    erase_button = "Erase…", "清除…";
}

/// Stored data of a user.
#[derive(Debug, Default)]
struct StoredUser {
    info: Option<cluster::ChannelInfoRow>,
    has_row: bool,
    is_system: bool,
    deny_list_len: u64,
    allow_list_len: u64,
    tokens: Vec<(u32, cluster::DeviceRow)>,
}

/// All data of a user. `None`: the process with the data does not answer.
#[derive(Debug, Default)]
struct UserData {
    conns: Option<Vec<Connection>>,
    stored: Option<StoredUser>,
    /// The list is left empty when the browser polls for updates, because the updated part does not show conversations.
    conversations: Option<Vec<ConversationRow>>,
    has_conversations: bool,
    refused: Vec<RefusedLogin>,
    logouts: Vec<Logout>,
    unresponsive_workers: Vec<InstanceName>,
    /// No gateway has described the connections. The list comes from the worker, without addresses.
    gateway_down: bool,
}

/// A row of the conversations.
#[derive(Debug, Clone, PartialEq)]
struct ConversationRow {
    title: String,
    href: String,
    unread: u32,
    last_seq: u32,
    /// The user is on the deny list of the conversation.
    is_denied: bool,
}

impl ConversationRow {
    /// Describes the unread messages. The argument is a reference because templates pass references.
    fn unread_text(&self, t: &Lang) -> String {
        t.profile_unread(t.count(self.unread.into()), t.count(self.last_seq.into()))
    }
}

/// State of a user, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum UserStatus {
    /// All data of the user is being deleted.
    Erasing,
    Banned,
    Online,
    /// Offline, and a login was refused recently.
    LoginRefused,
    Offline,
    /// The node has no data about this user.
    NotFound,
    /// The gateway does not answer.
    PresenceUnknown,
}

impl UserData {
    fn status(&self, now_ms: i64) -> UserStatus {
        let is_recent = |refused: &RefusedLogin| refused.last_ms > now_ms - RECENT_MS;
        match &self.conns {
            _ if self.stored.as_ref().and_then(|stored| stored.info.as_ref()).is_some_and(|info| info.ban) => {
                UserStatus::Banned
            }
            None => UserStatus::PresenceUnknown,
            Some(conns) if !conns.is_empty() => UserStatus::Online,
            Some(_) if self.refused.first().is_some_and(is_recent) => UserStatus::LoginRefused,
            Some(_)
                if self.stored.as_ref().is_some_and(is_blank)
                    && self.conversations.is_some()
                    && !self.has_conversations =>
            {
                UserStatus::NotFound
            }
            Some(_) => UserStatus::Offline,
        }
    }
}

fn is_blank(stored: &StoredUser) -> bool {
    stored.info.is_none() && !stored.has_row && stored.tokens.is_empty() && !stored.is_system
}

/// Waits for an answer, at most for [`MANAGER_PAGE_DEADLINE`].
async fn with_timeout<T>(call: impl Future<Output = Result<T, NodeError>>) -> Option<T> {
    timeout(MANAGER_PAGE_DEADLINE, call)
        .await
        .ok()?
        .inspect_err(|err| tracing::debug!(%err, "cannot load a part of the user page"))
        .ok()
}

/// Returns the connections of a user, and whether they come from a gateway. A gateway of an earlier release cannot list
/// them. In that case they come from the user's worker, without details.
async fn load_connections(pages: &Pages, uid: &str) -> (Option<Vec<Connection>>, bool) {
    let from_gateway = connected::user_connections(&*pages.admin, uid).await;
    if from_gateway.is_some() {
        return (from_gateway, true);
    }
    let online = pages.node.online_conns(vec![uid.to_owned()]).await.ok();
    (online.map(|conns| conns.into_iter().filter(|conn| conn.uid == uid).map(connection_from_worker).collect()), false)
}

fn connection_from_worker(conn: OnlineConn) -> Connection {
    Connection {
        conn: conn.conn,
        device_flag: conn.device_flag,
        device_level: conn.device_level,
        ..Connection::default()
    }
}

async fn load_user(pages: &Pages, uid: &str, with_conversations: bool) -> UserData {
    let refused = pages.admin.login_reports(LoginsRequest { uid: uid.to_owned(), limit: REFUSED_LOGINS_MAX });
    let conns = timeout(MANAGER_PAGE_DEADLINE, load_connections(pages, uid));
    let conversations = async {
        if with_conversations {
            return load_conversations(pages, uid)
                .await
                .map(|conversations| (!conversations.is_empty(), conversations));
        }
        let request = cluster::ConversationsRequest { uid: uid.to_owned(), limit: 1, ..Default::default() };
        Ok((!pages.node.call(request).await?.conversations.is_empty(), Vec::new()))
    };
    let (conns, stored, conversations, (replies, unresponsive_workers)) =
        join!(conns, with_timeout(load_stored(pages, uid)), with_timeout(conversations), refused);
    let mut logouts: Vec<Logout> = replies.iter().flat_map(|reply| reply.logouts.clone()).collect();
    logouts.sort_by_key(|logout| std::cmp::Reverse(logout.at_ms));
    let mut refused = newest_first(replies.into_iter().flat_map(|reply| reply.refused).collect());
    refused.truncate(REFUSED_LOGINS_MAX as usize);
    let (conns, from_gateway) = conns.unwrap_or_default();
    let (has_conversations, conversations) = conversations.unzip();
    UserData {
        conns,
        stored,
        conversations,
        has_conversations: has_conversations == Some(true),
        refused,
        logouts,
        unresponsive_workers,
        gateway_down: !from_gateway,
    }
}

async fn load_stored(pages: &Pages, uid: &str) -> Result<StoredUser, NodeError> {
    use cluster::query::Kind;
    let target = ChannelTarget::new_unvalidated(uid, ChannelType::PERSON.0);
    let count = |list| Kind::Count(target.list_key(list));
    let row = cluster::RowKey { table: cluster::Table::User.into(), id: uid.to_owned(), sub: 0 };
    let system = cluster::MemberKey {
        list: Some(ChannelTarget::GLOBAL.list_key(cluster::List::SystemUids)),
        member: uid.to_owned(),
    };
    let lookups = [Kind::Row(row), Kind::Contains(system), count(cluster::List::Deny), count(cluster::List::Allow)];
    let queries = lookups.into_iter().map(|query| cluster::Query { kind: Some(query) }).collect();
    let (found, info, tokens) =
        join!(lookup_all(&*pages.node, queries), target.read_info(&*pages.node), read_devices(pages.services(), uid));
    let found = found?;
    let number = |index: usize| found.get(index).map_or(0, |response| response.number);
    Ok(StoredUser {
        info: info?,
        has_row: found.first().is_some_and(|response| response.value.is_some()),
        is_system: number(1) > 0,
        deny_list_len: number(2),
        allow_list_len: number(3),
        tokens: tokens?,
    })
}

/// Returns the conversations with the newest messages.
async fn load_conversations(pages: &Pages, uid: &str) -> Result<Vec<ConversationRow>, NodeError> {
    let mut entries = {
        let _permit = pages.read_permits.acquire(uid).await;
        conversations::list_newest(&*pages.node, &pages.read_permits, uid).await?
    };
    entries.truncate(CONVERSATIONS_MAX);
    let denied = lookup_all(&*pages.node, entries.iter().map(|entry| deny_list_query(entry, uid)).collect()).await?;
    Ok(entries.iter().zip(denied).map(|(entry, denied)| conversation_row(entry, uid, denied.number > 0)).collect())
}

fn conversation_row(entry: &conversations::ConversationEntry, uid: &str, is_denied: bool) -> ConversationRow {
    ConversationRow {
        title: peer_or_channel_id(entry, uid),
        href: path(&["channels", &entry.channel.kind.0.to_string(), &entry.channel.id]),
        unread: entry.position().unread_count(&entry.head),
        last_seq: entry.head.last,
        is_denied,
    }
}

fn deny_list_query(entry: &conversations::ConversationEntry, uid: &str) -> cluster::Query {
    let list = ChannelTarget::new_unvalidated(&peer_or_channel_id(entry, uid), entry.channel.kind.0)
        .list_key(cluster::List::Deny);
    cluster::Query {
        kind: Some(cluster::query::Kind::Contains(cluster::MemberKey { list: Some(list), member: uid.to_owned() })),
    }
}

/// Returns the other user of a person channel, who owns its deny list, or else the id of the channel.
fn peer_or_channel_id(entry: &conversations::ConversationEntry, uid: &str) -> String {
    match person_peer(&entry.channel.id, uid) {
        Some(peer) if entry.channel.kind == ChannelType::PERSON => peer.to_owned(),
        _ => entry.channel.id.to_string(),
    }
}

/// A connection in readable form.
struct ConnectionRow {
    id: u64,
    device: String,
    is_main: bool,
    address: String,
    since_ms: i64,
    protocol: String,
    traffic: String,
    /// Data that waits for the device. Empty: none.
    pending: String,
}

impl ConnectionRow {
    fn new(t: Lang, conn: &Connection, now_ms: i64) -> Self {
        Self {
            id: conn.conn,
            device: device_name(t, conn.device_flag),
            is_main: conn.device_level == 1,
            address: peer_host(&conn.peer).to_owned(),
            since_ms: now_ms.saturating_sub_unsigned(conn.up_ms),
            protocol: if conn.json { "JSON-RPC".to_owned() } else { format!("v{}", conn.version) },
            traffic: t.profile_traffic(t.count(conn.in_msgs.into()), t.count(conn.out_msgs.into())),
            pending: if conn.pending_bytes > 0 { t.profile_slow(t.bytes(conn.pending_bytes)) } else { String::new() },
        }
    }
}

/// Token of a device type. The page never shows its value.
struct TokenRow {
    flag: u32,
    device: String,
    is_set: bool,
    at_ms: i64,
}

#[derive(Template)]
#[template(path = "user.html", blocks = ["all"])]
struct UserPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    uid: &'a str,
    href: String,
    status: UserStatus,
    heading: String,
    warnings: Vec<String>,
    conns: Vec<ConnectionRow>,
    refused: Vec<refused_logins::RefusedRow>,
    /// Sessions that the server ended: time, device and reason.
    logouts: Vec<(i64, String, &'static str)>,
    notes: Vec<String>,
    tokens: Vec<TokenRow>,
    conversations: Vec<ConversationRow>,
    /// `None`: the cluster does not answer.
    chat_settings: Option<ChatSettings>,
    is_banned: bool,
    is_muted: bool,
    /// Time when an erasure ended. Empty: there was none, or it is still running.
    erased_at: String,
    dialog: Option<Dialog>,
}

pub(super) async fn show(
    State(pages): State<Pages>,
    ctx: PageContext,
    Path(PathSegment(uid)): Path<PathSegment>,
) -> Response {
    let t = ctx.t;
    let now_ms = unix_ms();
    let is_whole_page = !ctx.is_part_requested("all");
    let chat_settings = async {
        if is_whole_page { chat_settings::load(&pages, t, &uid, now_ms).await } else { Ok(ChatSettings::default()) }
    };
    let (chat_settings, data, erasure) = join!(
        with_timeout(chat_settings),
        load_user(&pages, &uid, is_whole_page),
        // The page of the erasure shows the error.
        async { pages.erasures.wait_for_report(&uid, Duration::ZERO).await.unwrap_or_default() }
    );
    let is_erasing = erasure.asked > 0 && !erasure.done;
    let status = if is_erasing { UserStatus::Erasing } else { data.status(now_ms) };
    let mut warnings = worker_warnings(t, &data.unresponsive_workers);
    if data.gateway_down {
        warnings.push(t.gateway_unresponsive().to_owned());
    }
    if data.stored.is_none() || data.conversations.is_none() || chat_settings.is_none() {
        warnings.push(t.profile_cluster_down().to_owned());
    }
    let conns = data.conns.unwrap_or_default();
    let stored = data.stored.unwrap_or_default();
    let info = stored.info.clone().unwrap_or_default();
    // During an erasure the user is banned. Do not show this ban.
    let info = if is_erasing { without_erasure_ban(info, now_ms) } else { info };
    let dialog = Dialog::from_query(&ctx, &uid, &conns);
    let page = UserPage {
        ctx: &ctx,
        t,
        uid: &uid,
        href: user_url(&uid),
        status,
        heading: heading(t, &uid, status),
        warnings,
        notes: user_notes(t, &stored, &info, now_ms),
        tokens: stored.tokens.iter().map(|(flag, row)| token_row(t, *flag, row)).collect(),
        conns: conns.iter().map(|conn| ConnectionRow::new(t, conn, now_ms)).collect(),
        logouts: data
            .logouts
            .iter()
            .take(REFUSED_LOGINS_MAX as usize)
            .map(|logout| (logout.at_ms, device_name(t, logout.device_flag), describe_logout(t, logout.cause())))
            .collect(),
        refused: data
            .refused
            .into_iter()
            .map(|refused| refused_logins::RefusedRow::for_user_page(t, refused))
            .collect(),
        conversations: data.conversations.unwrap_or_default(),
        chat_settings,
        is_banned: info.ban,
        is_muted: info.send_ban,
        erased_at: if erasure.done { datetime_html(erasure.finished * 1000) } else { String::new() },
        dialog,
    };
    ctx.render(&page, &[("all", &|| page.as_all().render())])
}

fn token_row(t: Lang, flag: u32, row: &cluster::DeviceRow) -> TokenRow {
    TokenRow { flag, device: device_name(t, flag), is_set: !row.token.is_empty(), at_ms: row.updated_at_ms }
}

fn heading(t: Lang, uid: &str, status: UserStatus) -> String {
    let name = inline_name(uid);
    match status {
        UserStatus::Erasing => t.erasure_running(name),
        UserStatus::Banned => t.profile_banned(name),
        UserStatus::Online => t.profile_online(name),
        UserStatus::LoginRefused => t.profile_refused(name),
        UserStatus::Offline => t.profile_offline(name),
        UserStatus::NotFound => t.profile_unknown(name),
        UserStatus::PresenceUnknown => t.profile_presence_unknown(name),
    }
}

/// Returns the reason why the server ended a session, in words.
fn describe_logout(t: Lang, cause: LogoutCause) -> &'static str {
    match cause {
        LogoutCause::OtherDevice => t.logout_other_device(),
        LogoutCause::NewToken => t.logout_new_token(),
        LogoutCause::NoToken => t.logout_no_token(),
        LogoutCause::ConnectionLimit => t.logout_connection_limit(),
        LogoutCause::Gateway => t.logout_gateway(),
        LogoutCause::Kicked | LogoutCause::Unspecified => t.logout_kicked(),
    }
}

/// Describes further properties of the user as sentences.
fn user_notes(t: Lang, stored: &StoredUser, info: &cluster::ChannelInfoRow, now_ms: i64) -> Vec<String> {
    let describe = |kind, restriction: &Option<cluster::RestrictionDetails>| {
        describe_restriction(t, kind, &restriction.clone().unwrap_or_default(), now_ms)
    };
    let mut notes = Vec::new();
    if info.ban {
        notes.push(t.profile_ban_details(describe(RestrictionKind::Ban, &info.banned)));
    }
    if info.send_ban {
        notes.push(t.profile_mute_details(describe(RestrictionKind::Mute, &info.muted)));
    }
    if stored.is_system {
        notes.push(t.profile_is_system().to_owned());
    }
    if stored.deny_list_len > 0 {
        notes.push(t.profile_deny_list(t.count(stored.deny_list_len)));
    }
    if stored.allow_list_len > 0 {
        notes.push(t.profile_allow_list(t.count(stored.allow_list_len)));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_follows_ban_presence_and_refusals() {
        let now_ms = 2 * RECENT_MS;
        let refused = |last_ms| vec![RefusedLogin { last_ms, ..RefusedLogin::default() }];
        let blank = || UserData {
            conns: Some(vec![]),
            stored: Some(StoredUser::default()),
            conversations: Some(vec![]),
            ..UserData::default()
        };
        assert_eq!(blank().status(now_ms), UserStatus::NotFound);
        assert_eq!(UserData { refused: refused(now_ms - 5), ..blank() }.status(now_ms), UserStatus::LoginRefused);
        let registered = || Some(StoredUser { has_row: true, ..StoredUser::default() });
        assert_eq!(
            UserData { refused: refused(1), stored: registered(), ..blank() }.status(now_ms),
            UserStatus::Offline
        );
        let online = || Some(vec![Connection::default()]);
        assert_eq!(
            UserData { refused: refused(now_ms), conns: online(), ..blank() }.status(now_ms),
            UserStatus::Online
        );
        let info = Some(cluster::ChannelInfoRow { ban: true, ..Default::default() });
        assert_eq!(
            UserData { stored: Some(StoredUser { info, ..StoredUser::default() }), conns: online(), ..blank() }
                .status(now_ms),
            UserStatus::Banned
        );
        assert_eq!(UserData { conns: None, ..blank() }.status(now_ms), UserStatus::PresenceUnknown);
        assert_eq!(
            UserData { stored: None, ..blank() }.status(now_ms),
            UserStatus::Offline,
            "a user is not reported as unknown while the cluster does not answer"
        );
        assert_eq!(heading(Lang::English, "ann", UserStatus::LoginRefused), "ann is offline, and a login was refused");
    }

    #[test]
    fn notes_describe_restrictions_and_lists() {
        let t = Lang::English;
        let stored = StoredUser { is_system: true, deny_list_len: 3, ..StoredUser::default() };
        let info = cluster::ChannelInfoRow { send_ban: true, ..Default::default() };
        let sentences = user_notes(t, &stored, &info, 0);
        assert_eq!(sentences.len(), 3, "{sentences:?}");
        assert_eq!(sentences[2], "3 users are on the deny list.", "{sentences:?}");
        assert!(user_notes(t, &StoredUser::default(), &cluster::ChannelInfoRow::default(), 0).is_empty());
    }
}
