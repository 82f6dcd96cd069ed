//! The list of users: those who are online, or those whose names begin with the search text.

use askama::Template;
use axum::response::Response;
use futures_util::future::OptionFuture;
use tokio::join;
use wk_business::cluster::Services;
use wk_os::clock::unix_ms;
use wk_proto::worker::v1::LoginsRequest;

use super::connected::{self, ConnectedUser};
use super::search::{FoundUsers, find_by_prefix};
use super::{Lang, PageContext, Pages, device_name, inline_name, peer_host, texts, user_url};

/// Number of users on a page.
const PAGE_ROWS: usize = 20;

texts! {
    users_online(count) = "{count} users are online", "{count} 个用户在线";
    one_user_online = "1 user is online", "1 个用户在线";
    nobody_online = "Nobody is online", "没有用户在线";
    online_users_title = "Online users", "在线用户";
    users_with_prefix(text) = "Users whose uid begins with “{text}”", "以 “{text}” 开头的用户";
    no_user_with_prefix(text) = "No user begins with “{text}”", "没有以 “{text}” 开头的用户";
    uid_placeholder = "Uid begins with …", "uid 开头……";
    users_find = "Find", "查找";
    users_show_online = "Online users", "查看在线用户";
    users_show_all = "All users", "全部用户";
    all_users_title = "All users who are online or have a token", "在线或有令牌的全部用户";
    users_empty = "No users", "没有结果";
    user_search_help = "Search by the beginning of a uid (case-sensitive). This finds users who are connected, or for \
        whom your backend has set a token. Other users have a page too: /web/users/UID.",
        "按 uid 开头查找，区分大小写；仅限在线用户和业务后端设置过令牌的用户。其他用户也有页面：/web/users/UID。";
    users_empty_help = "A user appears here as soon as its app connects.", "客户端连接后，用户会出现在这里。";
}

#[derive(Template)]
#[template(path = "users.html", blocks = ["top", "list"])]
struct UserListPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    view: &'static str,
    search: &'a str,
    heading: String,
    warnings: Vec<String>,
    rows: Vec<UserRow>,
    /// The list includes users who are offline.
    include_offline: bool,
    /// It is unknown which users are offline.
    presence_unknown: bool,
    is_first_page: bool,
    /// URL of the next page. Empty: there is none.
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
    fn new(t: Lang, user: ConnectedUser, now_ms: i64) -> Self {
        let mut flags: Vec<u32> = user.conns.iter().map(|conn| conn.device_flag).collect();
        flags.sort_unstable();
        flags.dedup();
        let up_ms = user.conns.iter().map(|conn| conn.up_ms).max().unwrap_or_default();
        Self {
            href: user_url(&user.uid),
            devices: flags.into_iter().map(|flag| device_name(t, flag)).collect(),
            since_ms: now_ms.saturating_sub_unsigned(up_ms),
            address: user.conns.first().map(|conn| peer_host(&conn.peer).to_owned()).unwrap_or_default(),
            uid: user.uid,
        }
    }
}

pub(super) async fn show(pages: &Pages, ctx: &PageContext) -> Response {
    let services = pages.services();
    let t = ctx.t;
    let search = ctx.query_param("q");
    let after = ctx.query_param("after");
    // A search includes users who are offline.
    let include_offline = !search.is_empty() || !ctx.query_param("all").is_empty();
    let found =
        OptionFuture::from(ctx.should_render("list").then(|| read_users(services, include_offline, &search, &after)));
    // Only needed for the number of online users.
    let needs_login_stats = !include_offline && ctx.should_render("top");
    let login_stats =
        OptionFuture::from(needs_login_stats.then(|| services.admin.login_reports(LoginsRequest::default())));
    let (found, login_stats) = join!(found, login_stats);
    let FoundUsers { users, has_more, gateway_down, cluster_down } = found.unwrap_or_default();
    let mut warnings = Vec::new();
    if gateway_down {
        warnings.push(t.gateway_unresponsive().to_owned());
    }
    if cluster_down {
        warnings.push(t.cluster_unresponsive().to_owned());
    }
    let next = match users.last() {
        Some(user) if has_more => next_page_url(&search, include_offline, &user.uid),
        _ => String::new(),
    };
    let online = login_stats.filter(|(_, unresponsive)| unresponsive.is_empty()).map(|(replies, _)| replies);
    let online = online
        .filter(|replies| !replies.is_empty())
        .map(|replies| replies.iter().map(|reply| u64::from(reply.online)).sum());
    let now_ms = unix_ms();
    let page = UserListPage {
        ctx,
        t,
        view: "",
        heading: if include_offline && search.is_empty() {
            t.all_users_title().to_owned()
        } else {
            heading(t, &search, online, users.is_empty() && warnings.is_empty())
        },
        search: &search,
        warnings,
        rows: users.into_iter().map(|user| UserRow::new(t, user, now_ms)).collect(),
        include_offline,
        presence_unknown: gateway_down,
        is_first_page: after.is_empty(),
        next,
    };
    ctx.render(&page, &[("top", &|| page.as_top().render()), ("list", &|| page.as_list().render())])
}

/// Reads a page of users. `include_offline`: includes those who are offline.
async fn read_users(services: Services<'_>, include_offline: bool, search: &str, after: &str) -> FoundUsers {
    if include_offline {
        return find_by_prefix(services, search, after, PAGE_ROWS).await;
    }
    let found = connected::list_users(services.admin, search, after, PAGE_ROWS).await;
    let gateway_down = found.is_none();
    let (users, has_more) = found.unwrap_or_default();
    FoundUsers { users, has_more, gateway_down, cluster_down: false }
}

/// Returns the URL of the page after a user.
fn next_page_url(search: &str, include_offline: bool, last_uid: &str) -> String {
    let path = "/web/users?";
    let mut query = form_urlencoded::Serializer::for_suffix(path.to_owned(), path.len());
    if !search.is_empty() {
        query.append_pair("q", search);
    } else if include_offline {
        query.append_pair("all", "1");
    }
    query.append_pair("after", last_uid).finish()
}

/// Describes the list in a sentence.
fn heading(t: Lang, search: &str, online: Option<u64>, is_empty: bool) -> String {
    match (search, online) {
        ("", Some(0)) => t.nobody_online().to_owned(),
        ("", Some(1)) => t.one_user_online().to_owned(),
        ("", Some(count)) => t.users_online(t.count(count)),
        ("", None) => t.online_users_title().to_owned(),
        _ if is_empty => t.no_user_with_prefix(inline_name(search)),
        _ => t.users_with_prefix(inline_name(search)),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::gateway::v1::Connection;

    use super::*;

    #[test]
    fn heading_shows_online_count_or_search_prefix() {
        let heading_for = |search, online, is_empty| heading(Lang::English, search, online, is_empty);
        assert_eq!(heading_for("", Some(2310), false), "2,310 users are online");
        assert_eq!(
            (heading_for("", Some(0), true), heading_for("", None, true)),
            ("Nobody is online".to_owned(), "Online users".to_owned())
        );
        assert_eq!(
            (heading_for("z", None, true), heading_for("z", None, false)),
            ("No user begins with “z”".into(), "Users whose uid begins with “z”".into())
        );
        assert_eq!(next_page_url("a&b", true, "a&b c"), "/web/users?q=a%26b&after=a%26b+c");
        assert_eq!(next_page_url("", true, "x"), "/web/users?all=1&after=x");
    }

    #[test]
    fn user_row_merges_all_connections() {
        let conn =
            |device_flag, up_ms| Connection { device_flag, up_ms, peer: "192.0.2.1:5".into(), ..Connection::default() };
        let user = ConnectedUser { uid: "a/b".into(), conns: vec![conn(2, 10), conn(0, 500), conn(2, 20)] };
        let row = UserRow::new(Lang::English, user, 1_500);
        assert_eq!((row.href.as_str(), row.since_ms, row.address.as_str()), ("/web/users/a%2Fb", 1_000, "192.0.2.1"));
        assert_eq!(row.devices, ["App", "PC"]);
    }
}
