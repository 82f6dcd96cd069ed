//! The page of one user: connections, reasons for refused logins, and unread messages.

use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use tokio::join;
use tokio::time::timeout;
use wk_business::bars::Kind;
use wk_business::channels::Target;
use wk_business::cluster::people::devices_of;
use wk_business::conversations::{self, answers};
use wk_business::erase::released;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::NodeError;
use wk_business::text::unix_ms;
use wk_proto::cluster::v1 as cluster;
use wk_proto::gateway::v1::Connection;
use wk_proto::worker::v1::{LoginsRequest, Logout, LogoutCause, OnlineConn, RefusedLogin};
use wk_types::channel::person_peer;
use wk_types::{ChannelType, InstanceName, SYSTEM_UID};

use super::orders::Question;
use super::refused::{self, RECENT_MS, newest_first, notes};
use super::{Lang, Pages, Part, Visit, address_of, connected, device, host, name, path, texts};
use crate::pages::bars::told;
use crate::pages::visit::moment;

/// Number of conversations that are shown, newest first.
const CHATS: usize = 20;
/// Number of refused logins that are shown.
const REFUSED: u32 = 5;

texts! {
    person_online(name) = "{name} is online", "{name} 在线";
    person_offline(name) = "{name} is offline", "{name} 离线";
    person_banned(name) = "{name} is banned", "{name} 已被封禁";
    person_refused(name) = "{name} is offline, and a login was refused", "{name} 离线，且有登录被拒绝";
    person_unknown(name) = "Nobody is known as {name}", "没有名为 {name} 的用户";
    person_was_erased = "Everything of this name was erased:", "此用户名的全部数据已清除：";
    person_see_proof = "see the proof", "查看证明";
    person_see_erasure = "See how far it is", "查看进度";
    person_unclear(name) = "Whether {name} is online is not known now", "暂时无法得知 {name} 是否在线";
    person_since_ban(how) = "No login is accepted: {how}. Messages are kept.", "无法登录：{how}。消息会保留。";
    person_muted(how) = "Every message of this user is refused: {how}.", "该用户的所有消息都会被拒绝：{how}。";
    person_is_system = "A system account: it may write to every channel.", "系统账号：可向所有频道发送消息。";
    person_denies(count) = "Does not take messages of {count} users (deny list).", "不接收 {count} 个用户的消息（黑名单）。";
    person_allows(count) = "{count} users are on the allow list.", "白名单中有 {count} 个用户。";
    person_no_conns = "Not connected.", "未连接。";
    person_main_device = "main device", "主设备";
    person_since = "since", "自";
    person_traffic(sent, received) = "{sent} sent, {received} received", "已发 {sent}，已收 {received}";
    person_slow(size) = "slow: {size} wait for this device", "较慢：{size} 等待此设备接收";
    person_last_refused = "Last refused logins", "最近被拒绝的登录";
    person_logged_out = "logged out", "已登出";
    logout_other_device = "logged in on another device of this type", "在另一台同类设备上登录";
    logout_new_token = "your backend set a new token", "业务后端设置了新令牌";
    logout_no_token = "its token was removed", "令牌已被移除";
    logout_gateway = "its gateway process has ended", "其 gateway 进程已结束";
    logout_kicked = "kicked by an operator or your backend", "被操作员或业务后端踢出";
    person_tokens = "Tokens", "令牌";
    person_token_set = "set", "设置于";
    person_token_gone = "signed out", "登出于";
    person_no_tokens = "None is set. Apps need one where tokenAuthOn is true.", "未设置。仅在 tokenAuthOn 为 true 时需要。";
    person_remove_token = "Remove…", "移除…";
    person_wrote = "Messages of this user", "此用户的消息";
    person_chats = "Conversations", "会话";
    person_no_chats = "None yet.", "暂无。";
    person_unread(count, all) = "{count} unread of {all}", "{all} 条中 {count} 条未读";
    person_all_read = "all read", "全部已读";
    person_denied = "may not write here: on the deny list", "不能在此发言：在黑名单中";
    person_newest(count) = "The {count} with the newest messages are shown.", "显示最新的 {count} 个会话。";
    person_cluster_is_silent = "The cluster does not answer: tokens, lists and conversations are missing here. This page goes on by itself.", "cluster 没有响应：此处缺少令牌、名单和会话。页面会自动恢复。";
    ban_ask = "Ban…", "封禁…";
    unban_ask = "Lift the ban…", "解除封禁…";
    mute_ask = "Mute…", "禁言…";
    unmute_ask = "Let speak again…", "解除禁言…";
    send_ask = "Send a message…", "发送消息…";
    erase_ask = "Erase…", "清除…";
}

/// Stored data of a user.
#[derive(Debug, Default)]
struct Stored {
    info: Option<cluster::ChannelInfoRow>,
    has_row: bool,
    is_system: bool,
    denied: u64,
    allowed: u64,
    tokens: Vec<(u32, cluster::DeviceRow)>,
}

/// All data of a user. `None`: the process with the data does not answer.
#[derive(Debug, Default)]
struct Known {
    conns: Option<Vec<Connection>>,
    stored: Option<Stored>,
    /// The list is left empty when the browser polls for updates, because the updated part does not show conversations.
    chats: Option<Vec<Chat>>,
    has_chats: bool,
    refused: Vec<RefusedLogin>,
    logouts: Vec<Logout>,
    silent: Vec<InstanceName>,
    /// No gateway has described the connections. The list comes from the worker, without addresses.
    no_gateway: bool,
}

/// A row of the conversations.
#[derive(Debug, Clone, PartialEq)]
struct Chat {
    title: String,
    href: String,
    unread: u32,
    last: u32,
    /// The user is on the deny list of the conversation.
    denied: bool,
}

impl Chat {
    /// Describes the unread messages. The argument is a reference because templates pass references.
    fn state(&self, t: &Lang) -> String {
        t.person_unread(t.count(self.unread.into()), t.count(self.last.into()))
    }
}

/// State of a user, the most important first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mood {
    /// All data of the user is being deleted.
    Erasing,
    Banned,
    Online,
    /// Offline, and a login was refused recently.
    Refused,
    Offline,
    /// The node has no data about this user.
    Unknown,
    /// The gateway does not answer.
    Unclear,
}

impl Known {
    fn mood(&self, now_ms: i64) -> Mood {
        let recent = |refused: &RefusedLogin| refused.last_ms > now_ms - RECENT_MS;
        let is_new = |stored: &Stored| stored.info.is_none() && !stored.has_row && stored.tokens.is_empty() && !stored.is_system;
        match &self.conns {
            _ if self.stored.as_ref().and_then(|stored| stored.info.as_ref()).is_some_and(|info| info.ban) => Mood::Banned,
            None => Mood::Unclear,
            Some(conns) if !conns.is_empty() => Mood::Online,
            Some(_) if self.refused.first().is_some_and(recent) => Mood::Refused,
            Some(_) if self.stored.as_ref().is_some_and(is_new) && self.chats.is_some() && !self.has_chats => Mood::Unknown,
            Some(_) => Mood::Offline,
        }
    }
}

/// Waits for an answer, at most for [`PAGE_DEADLINE`].
async fn in_time<T>(asked: impl Future<Output = Result<T, NodeError>>) -> Option<T> {
    timeout(PAGE_DEADLINE, asked).await.ok()?.inspect_err(|err| tracing::debug!(%err, "a part of a page is missing")).ok()
}

/// Returns the connections of a user, and whether they come from a gateway. A gateway of an earlier release cannot list them. In that case they come
/// from the user's worker, without details.
async fn connections(pages: &Pages, uid: &str) -> (Option<Vec<Connection>>, bool) {
    let described = connected::of(&*pages.monitor, uid).await;
    if described.is_some() {
        return (described, true);
    }
    let plain = |conn: OnlineConn| Connection {
        conn: conn.conn,
        device_flag: conn.device_flag,
        device_level: conn.device_level,
        ..Connection::default()
    };
    let online = pages.node.online(vec![uid.to_owned()]).await.ok();
    (online.map(|conns| conns.into_iter().filter(|conn| conn.uid == uid).map(plain).collect()), false)
}

async fn known(pages: &Pages, uid: &str, whole: bool) -> Known {
    let refused = pages.monitor.logins(LoginsRequest { uid: uid.to_owned(), limit: REFUSED });
    let conns = timeout(PAGE_DEADLINE, connections(pages, uid));
    let chats = async {
        if whole {
            return chats(pages, uid).await.map(|chats| (!chats.is_empty(), chats));
        }
        Ok((!pages.node.conversations(uid, None, 1).await?.conversations.is_empty(), Vec::new()))
    };
    let (conns, stored, chats, (replies, silent)) = join!(conns, in_time(stored(pages, uid)), in_time(chats), refused);
    let mut logouts: Vec<Logout> = replies.iter().flat_map(|reply| reply.logouts.clone()).collect();
    logouts.sort_by_key(|one| std::cmp::Reverse(one.at_ms));
    let mut refused = newest_first(replies.into_iter().flat_map(|reply| reply.refused).collect());
    refused.truncate(REFUSED as usize);
    let (conns, described) = conns.unwrap_or_default();
    let (has_chats, chats) = chats.unzip();
    Known { conns, stored, chats, has_chats: has_chats == Some(true), refused, logouts, silent, no_gateway: !described }
}

async fn stored(pages: &Pages, uid: &str) -> Result<Stored, NodeError> {
    use cluster::query::Of;
    let person = Target::of_channel(uid, ChannelType::PERSON.0);
    let count = |list| Of::Count(person.list(list));
    let row = cluster::RowKey { table: cluster::Table::User.into(), id: uid.to_owned(), sub: 0 };
    let system = cluster::MemberKey { list: Some(Target::GLOBAL.list(cluster::List::SystemUids)), member: uid.to_owned() };
    let of = [Of::Row(row), Of::Contains(system), count(cluster::List::Deny), count(cluster::List::Allow)];
    let queries = of.into_iter().map(|of| cluster::Query { of: Some(of) }).collect();
    let (found, info, tokens) = join!(answers(&*pages.node, queries), person.info(&*pages.node), devices_of(pages.sources(), uid));
    let found = found?;
    let number = |at: usize| found.get(at).map_or(0, |answer| answer.number);
    Ok(Stored {
        info: info?,
        has_row: found.first().is_some_and(|answer| answer.value.is_some()),
        is_system: number(1) > 0,
        denied: number(2),
        allowed: number(3),
        tokens: tokens?,
    })
}

/// Returns the conversations with the newest messages.
async fn chats(pages: &Pages, uid: &str) -> Result<Vec<Chat>, NodeError> {
    let mut lines = {
        let _turn = pages.turns.take(uid).await;
        conversations::newest_first(&*pages.node, &pages.turns, uid).await?
    };
    lines.truncate(CHATS);
    // In a person channel, the deny list belongs to the other user.
    let place = |line: &conversations::ConversationEntry| match person_peer(&line.channel.id, uid) {
        Some(peer) if line.channel.kind == ChannelType::PERSON => (peer.to_owned(), peer.to_owned()),
        _ => (line.channel.id.to_string(), line.channel.id.to_string()),
    };
    let denied = |line: &conversations::ConversationEntry| {
        let list = Target::of_channel(&place(line).0, line.channel.kind.0).list(cluster::List::Deny);
        cluster::Query { of: Some(cluster::query::Of::Contains(cluster::MemberKey { list: Some(list), member: uid.to_owned() })) }
    };
    let denied = answers(&*pages.node, lines.iter().map(denied).collect()).await?;
    let chat = |(line, denied): (&conversations::ConversationEntry, cluster::Answer)| Chat {
        title: place(line).1,
        href: path(&["channels", &line.channel.kind.0.to_string(), &line.channel.id]),
        unread: line.position().unread(&line.head),
        last: line.head.last,
        denied: denied.number > 0,
    };
    Ok(lines.iter().zip(denied).map(chat).collect())
}

/// A connection in readable form.
struct Conn {
    id: u64,
    device: String,
    is_main: bool,
    address: String,
    since_ms: i64,
    protocol: String,
    traffic: String,
    /// Data that waits for the device. Empty: none.
    waiting: String,
}

impl Conn {
    fn of(t: Lang, conn: &Connection, now_ms: i64) -> Self {
        Self {
            id: conn.conn,
            device: device(t, conn.device_flag),
            is_main: conn.device_level == 1,
            address: host(&conn.peer).to_owned(),
            since_ms: now_ms.saturating_sub_unsigned(conn.up_ms),
            protocol: if conn.json { "JSON-RPC".to_owned() } else { format!("v{}", conn.version) },
            traffic: t.person_traffic(t.count(conn.in_msgs.into()), t.count(conn.out_msgs.into())),
            waiting: if conn.pending_bytes > 0 { t.person_slow(t.bytes(conn.pending_bytes)) } else { String::new() },
        }
    }
}

/// Token of a device type. The page never shows its value.
struct Token {
    flag: u32,
    device: String,
    is_set: bool,
    at_ms: i64,
}

#[derive(Template)]
#[template(path = "user.html", blocks = ["all"])]
struct UserPage<'a> {
    v: &'a Visit,
    t: Lang,
    uid: &'a str,
    href: String,
    mood: Mood,
    heading: String,
    notes: Vec<String>,
    conns: Vec<Conn>,
    refused: Vec<refused::RefusedRow>,
    /// Sessions that the server ended: time, device and reason.
    logouts: Vec<(i64, String, &'static str)>,
    facts: Vec<String>,
    tokens: Vec<Token>,
    chats: Vec<Chat>,
    is_banned: bool,
    is_muted: bool,
    /// Time when an erasure ended. Empty: there was none, or it is still running.
    erased: String,
    question: Option<Question>,
}

pub(super) async fn show(State(pages): State<Pages>, visit: Visit, Path(Part(uid)): Path<Part>) -> Response {
    let (t, now_ms) = (visit.t, unix_ms());
    let (known, proof) = join!(known(&pages, &uid, !visit.is_part("all")), pages.erasures.proof(&uid, Duration::ZERO));
    let is_erasing = proof.asked > 0 && !proof.done;
    let mood = if is_erasing { Mood::Erasing } else { known.mood(now_ms) };
    let mut notes = notes(t, &known.silent);
    notes.extend(known.no_gateway.then(|| t.gateway_is_silent().to_owned()));
    notes.extend((known.stored.is_none() || known.chats.is_none()).then(|| t.person_cluster_is_silent().to_owned()));
    let conns = known.conns.unwrap_or_default();
    let stored = known.stored.unwrap_or_default();
    let info = stored.info.clone().unwrap_or_default();
    // During an erasure the user is banned. Do not show this ban.
    let info = if is_erasing { released(info, now_ms) } else { info };
    let question = Question::of(&visit, &uid, &conns);
    let token = |(flag, row): &(u32, cluster::DeviceRow)| Token {
        flag: *flag,
        device: device(t, *flag),
        is_set: !row.token.is_empty(),
        at_ms: row.updated_at_ms,
    };
    let page = UserPage {
        v: &visit,
        t,
        uid: &uid,
        href: address_of(&uid),
        mood,
        heading: heading(t, &uid, mood),
        notes,
        facts: facts(t, &stored, &info, now_ms),
        tokens: stored.tokens.iter().map(token).collect(),
        conns: conns.iter().map(|conn| Conn::of(t, conn, now_ms)).collect(),
        logouts: known
            .logouts
            .iter()
            .take(REFUSED as usize)
            .map(|one| (one.at_ms, device(t, one.device_flag), cause(t, one.cause())))
            .collect(),
        refused: known.refused.into_iter().map(|refused| refused::RefusedRow::here(t, refused)).collect(),
        chats: known.chats.unwrap_or_default(),
        is_banned: info.ban,
        is_muted: info.send_ban,
        erased: if proof.done { moment(proof.finished * 1000) } else { String::new() },
        question,
    };
    visit.show(&page, &[("all", &|| page.as_all().render())])
}

fn heading(t: Lang, uid: &str, mood: Mood) -> String {
    let name = name(uid);
    match mood {
        Mood::Erasing => t.erased_runs(name),
        Mood::Banned => t.person_banned(name),
        Mood::Online => t.person_online(name),
        Mood::Refused => t.person_refused(name),
        Mood::Offline => t.person_offline(name),
        Mood::Unknown => t.person_unknown(name),
        Mood::Unclear => t.person_unclear(name),
    }
}

/// Returns the reason why the server ended a session, in words.
fn cause(t: Lang, cause: LogoutCause) -> &'static str {
    match cause {
        LogoutCause::OtherDevice => t.logout_other_device(),
        LogoutCause::NewToken => t.logout_new_token(),
        LogoutCause::NoToken => t.logout_no_token(),
        LogoutCause::Gateway => t.logout_gateway(),
        LogoutCause::Kicked | LogoutCause::Unspecified => t.logout_kicked(),
    }
}

/// Describes further properties of the user as sentences.
fn facts(t: Lang, stored: &Stored, info: &cluster::ChannelInfoRow, now_ms: i64) -> Vec<String> {
    let told = |kind, bar: &Option<cluster::Bar>| told(t, kind, &bar.clone().unwrap_or_default(), now_ms);
    let mut facts = Vec::new();
    facts.extend(info.ban.then(|| t.person_since_ban(told(Kind::Ban, &info.banned))));
    facts.extend(info.send_ban.then(|| t.person_muted(told(Kind::Mute, &info.muted))));
    facts.extend(stored.is_system.then(|| t.person_is_system().to_owned()));
    facts.extend((stored.denied > 0).then(|| t.person_denies(t.count(stored.denied))));
    facts.extend((stored.allowed > 0).then(|| t.person_allows(t.count(stored.allowed))));
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heading_says_how_a_user_is() {
        let now_ms = 2 * RECENT_MS;
        let refused = |last_ms| vec![RefusedLogin { last_ms, ..RefusedLogin::default() }];
        let none = || Known { conns: Some(vec![]), stored: Some(Stored::default()), chats: Some(vec![]), ..Known::default() };
        assert_eq!(none().mood(now_ms), Mood::Unknown);
        assert_eq!(Known { refused: refused(now_ms - 5), ..none() }.mood(now_ms), Mood::Refused);
        let seen = || Some(Stored { has_row: true, ..Stored::default() });
        assert_eq!(Known { refused: refused(1), stored: seen(), ..none() }.mood(now_ms), Mood::Offline);
        let online = || Some(vec![Connection::default()]);
        assert_eq!(Known { refused: refused(now_ms), conns: online(), ..none() }.mood(now_ms), Mood::Online);
        let info = Some(cluster::ChannelInfoRow { ban: true, ..Default::default() });
        assert_eq!(Known { stored: Some(Stored { info, ..Stored::default() }), conns: online(), ..none() }.mood(now_ms), Mood::Banned);
        assert_eq!(Known { conns: None, ..none() }.mood(now_ms), Mood::Unclear);
        assert_eq!(Known { stored: None, ..none() }.mood(now_ms), Mood::Offline, "nobody is called unknown while the cluster is silent");
        assert_eq!(heading(Lang::English, "ann", Mood::Refused), "ann is offline, and a login was refused");
    }

    #[test]
    fn rules_are_told_as_sentences() {
        let t = Lang::English;
        let stored = Stored { is_system: true, denied: 3, ..Stored::default() };
        let info = cluster::ChannelInfoRow { send_ban: true, ..Default::default() };
        let told = facts(t, &stored, &info, 0);
        assert!(told.len() == 3 && told[2] == "Does not take messages of 3 users (deny list).", "{told:?}");
        assert!(facts(t, &Stored::default(), &cluster::ChannelInfoRow::default(), 0).is_empty());
    }
}
