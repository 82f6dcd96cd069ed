//! The list of users: those who are online, or those whose names begin with the search text.

use askama::Template;
use axum::response::Response;
use futures_util::future::OptionFuture;
use tokio::join;
use wk_business::node::monitor::Monitor;
use wk_business::text::unix_ms;
use wk_proto::worker::v1::LoginsRequest;

use super::connected::{self, Connected};
use super::found::{FoundUsers, beginning};
use super::{Lang, Pages, Visit, address_of, device, host, name, texts};

/// Number of users on a page.
const USERS: usize = 20;

texts! {
    users_online(count) = "{count} users are online", "{count} 个用户在线";
    one_user_online = "1 user is online", "1 个用户在线";
    nobody_online = "Nobody is online", "没有用户在线";
    users_by_name = "Users who are online", "在线用户";
    users_beginning(text) = "Users who begin with “{text}”", "以 “{text}” 开头的用户";
    no_user_begins(text) = "No user begins with “{text}”", "没有以 “{text}” 开头的用户";
    uid_begins = "Uid begins with …", "uid 开头……";
    users_find = "Find", "查找";
    users_all_online = "Who is online", "查看在线用户";
    users_everybody = "Everybody", "全部用户";
    users_of_node = "Everybody who is online or has a token", "在线或有令牌的全部用户";
    nobody_here = "Nobody here", "没有结果";
    how_users_begin = "Search by the beginning of a uid (case-sensitive). This finds users who are connected, or for whom your backend has set a token. Other users have a page too: /web/users/UID.", "按 uid 开头查找，区分大小写；仅限在线用户和业务后端设置过令牌的用户。其他用户也有页面：/web/users/UID。";
    how_to_come_online = "A user appears here as soon as its app connects.", "客户端连接后，用户会出现在这里。";
}

#[derive(Template)]
#[template(path = "users.html", blocks = ["top", "list"])]
struct UserListPage<'a> {
    v: &'a Visit,
    t: Lang,
    view: &'static str,
    asked: &'a str,
    heading: String,
    notes: Vec<String>,
    lines: Vec<UserRow>,
    /// The list includes users who are offline.
    all: bool,
    /// It is unknown which users are offline.
    is_blind: bool,
    is_first: bool,
    /// Address of the next page. Empty: there is none.
    next: String,
}

/// A row of the list.
#[derive(Debug, PartialEq)]
struct UserRow {
    uid: String,
    href: String,
    devices: Vec<String>,
    /// Start of the oldest connection. Unit: ms since 1970.
    since_ms: i64,
    address: String,
}

impl UserRow {
    fn of(t: Lang, user: Connected, now_ms: i64) -> Self {
        let mut flags: Vec<u32> = user.conns.iter().map(|conn| conn.device_flag).collect();
        flags.sort_unstable();
        flags.dedup();
        let up_ms = user.conns.iter().map(|conn| conn.up_ms).max().unwrap_or_default();
        Self {
            href: address_of(&user.uid),
            devices: flags.into_iter().map(|flag| device(t, flag)).collect(),
            since_ms: now_ms.saturating_sub_unsigned(up_ms),
            address: user.conns.first().map(|conn| host(&conn.peer).to_owned()).unwrap_or_default(),
            uid: user.uid,
        }
    }
}

pub(super) async fn show(pages: &Pages, visit: &Visit) -> Response {
    let (monitor, t) = (&*pages.monitor, visit.t);
    let (asked, after) = (visit.asked("q"), visit.asked("after"));
    // A search includes users who are offline.
    let all = !asked.is_empty() || !visit.asked("all").is_empty();
    let found = OptionFuture::from(visit.wants("list").then(|| users(monitor, all, &asked, &after)));
    // Only needed for the number of online users.
    let numbers = OptionFuture::from((!all && visit.wants("top")).then(|| monitor.logins(LoginsRequest::default())));
    let (found, numbers) = join!(found, numbers);
    let FoundUsers { users, more, no_gateway, no_cluster } = found.unwrap_or_default();
    let mut notes = Vec::new();
    notes.extend(no_gateway.then(|| t.gateway_is_silent().to_owned()));
    notes.extend(no_cluster.then(|| t.cluster_is_silent().to_owned()));
    let next = users.last().filter(|_| more).map(|user| next(&asked, all, &user.uid)).unwrap_or_default();
    let online = numbers.filter(|(_, silent)| silent.is_empty()).map(|(replies, _)| replies);
    let online = online.filter(|replies| !replies.is_empty()).map(|replies| replies.iter().map(|reply| u64::from(reply.online)).sum());
    let now_ms = unix_ms();
    let page = UserListPage {
        v: visit,
        t,
        view: "",
        heading: if all && asked.is_empty() {
            t.users_of_node().to_owned()
        } else {
            heading(t, &asked, online, users.is_empty() && notes.is_empty())
        },
        asked: &asked,
        notes,
        lines: users.into_iter().map(|user| UserRow::of(t, user, now_ms)).collect(),
        all,
        is_blind: no_gateway,
        is_first: after.is_empty(),
        next,
    };
    visit.show(&page, &[("top", &|| page.as_top().render()), ("list", &|| page.as_list().render())])
}

/// Reads a page of users. `all`: includes those who are offline.
async fn users(monitor: &dyn Monitor, all: bool, asked: &str, after: &str) -> FoundUsers {
    if all {
        return beginning(monitor, asked, after, USERS).await;
    }
    let found = connected::users(monitor, asked, after, USERS).await;
    let no_gateway = found.is_none();
    let (users, more) = found.unwrap_or_default();
    FoundUsers { users, more, no_gateway, no_cluster: false }
}

/// Returns the address of the page after a user.
fn next(asked: &str, all: bool, last: &str) -> String {
    let path = "/web/users?";
    let mut query = form_urlencoded::Serializer::for_suffix(path.to_owned(), path.len());
    if !asked.is_empty() {
        query.append_pair("q", asked);
    } else if all {
        query.append_pair("all", "1");
    }
    query.append_pair("after", last).finish()
}

/// Describes the list in a sentence.
fn heading(t: Lang, asked: &str, online: Option<u64>, is_empty: bool) -> String {
    match (asked, online) {
        ("", Some(0)) => t.nobody_online().to_owned(),
        ("", Some(1)) => t.one_user_online().to_owned(),
        ("", Some(count)) => t.users_online(t.count(count)),
        ("", None) => t.users_by_name().to_owned(),
        _ if is_empty => t.no_user_begins(name(asked)),
        _ => t.users_beginning(name(asked)),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::gateway::v1::Connection;

    use super::*;

    #[test]
    fn the_heading_says_who_is_there() {
        let say = |asked, online, is_empty| heading(Lang::English, asked, online, is_empty);
        assert_eq!(say("", Some(2310), false), "2,310 users are online");
        assert_eq!((say("", Some(0), true), say("", None, true)), ("Nobody is online".to_owned(), "Users who are online".to_owned()));
        assert_eq!((say("z", None, true), say("z", None, false)), ("No user begins with “z”".into(), "Users who begin with “z”".into()));
        assert_eq!(next("a&b", true, "a&b c"), "/web/users?q=a%26b&after=a%26b+c");
        assert_eq!(next("", true, "x"), "/web/users?all=1&after=x");
    }

    #[test]
    fn a_user_is_one_line() {
        let conn = |device_flag, up_ms| Connection { device_flag, up_ms, peer: "192.0.2.1:5".into(), ..Connection::default() };
        let user = Connected { uid: "a/b".into(), conns: vec![conn(2, 10), conn(0, 500), conn(2, 20)] };
        let line = UserRow::of(Lang::English, user, 1_500);
        assert_eq!((line.href.as_str(), line.since_ms, line.address.as_str()), ("/web/users/a%2Fb", 1_000, "192.0.2.1"));
        assert_eq!(line.devices, ["App", "PC"]);
    }
}
