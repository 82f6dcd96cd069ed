//! The list of connections. A click on a column sorts by it.

use askama::Template;
use axum::response::Response;
use wk_business::connections::merge_page;
use wk_business::limits::{CONNECTIONS_OFFSET_MAX, MANAGER_PAGE_DEADLINE};
use wk_os::clock::unix_ms;
use wk_proto::gateway::v1::{Connection, ConnectionsRequest, SortBy};

use super::{Lang, PageContext, Pages, device_name, peer_host, texts, user_url};

/// Number of connections on a page.
const PAGE_ROWS: u32 = 20;

texts! {
    conns_none = "No connection is open", "没有打开的连接";
    conns_one = "1 connection is open", "1 个连接已打开";
    conns_open(count) = "{count} connections are open", "{count} 个连接已打开";
    conns_unavailable = "The gateway is not responding", "网关没有响应";
    conns_sent = "Sent", "已发";
    conns_received = "Received", "已收";
    conns_idle = "Idle", "静默";
    conns_pending = "Pending", "等待";
    conns_sort = "Sort by this column", "按此排序";
    conns_legend =
        "Sent and received: messages of the app since its login. Pending: data that the app has not received yet. At 8 \
         MB the connection is closed.",
        "已发、已收：客户端登录以来的消息。等待：客户端尚未接收的数据，达到 8 MB 时关闭连接。";
    conns_offset_limit = "Only the first 10,000 can be listed: choose another order, or find the user by name.",
        "仅能列出前 10,000 个：请更换排序，或按名称查找用户。";
}

/// Columns for sorting, with their names in URLs. `true`: descending, so `since` begins with the latest login.
const SORT_COLUMNS: [(&str, SortBy, bool); 5] = [
    ("waiting", SortBy::PendingBytes, true),
    ("since", SortBy::Uptime, true),
    ("sent", SortBy::InMsgs, true),
    ("received", SortBy::OutMsgs, true),
    // Sorted by the time of the last activity, so the longest idle connection comes first.
    ("quiet", SortBy::Idle, false),
];

#[derive(Template)]
#[template(path = "connections.html", blocks = ["top", "list"])]
struct ConnectionsPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    view: &'static str,
    heading: String,
    warnings: Vec<String>,
    columns: Vec<Column>,
    sort_name: &'static str,
    rows: Vec<ConnectionRow>,
    next_offset: u32,
    is_first_page: bool,
}

/// A column for sorting.
struct Column {
    name: &'static str,
    label: &'static str,
    class: &'static str,
}

/// A row of the list.
struct ConnectionRow {
    uid: String,
    href: String,
    device: String,
    address: String,
    since_ms: i64,
    sent: String,
    received: String,
    idle: String,
    pending: String,
    is_slow: bool,
    kick_href: String,
}

impl ConnectionRow {
    fn new(t: Lang, conn: Connection, now_ms: i64) -> Self {
        let href = user_url(&conn.uid);
        Self {
            device: device_name(t, conn.device_flag),
            address: peer_host(&conn.peer).to_owned(),
            since_ms: now_ms.saturating_sub_unsigned(conn.up_ms),
            sent: t.count(conn.in_msgs.into()),
            received: t.count(conn.out_msgs.into()),
            idle: t.duration(conn.idle_ms),
            pending: t.bytes(conn.pending_bytes),
            is_slow: conn.pending_bytes > 0,
            kick_href: format!("{href}?ask=kick&conn={}", conn.conn),
            uid: conn.uid,
            href,
        }
    }
}

pub(super) async fn show(pages: &Pages, ctx: &PageContext) -> Response {
    let t = ctx.t;
    let requested = ctx.query_param("sort");
    let (sort_name, sort, descending) =
        SORT_COLUMNS.into_iter().find(|(name, ..)| *name == requested).unwrap_or(SORT_COLUMNS[0]);
    let offset: u32 = ctx.query_param("from").parse().unwrap_or(0).min(CONNECTIONS_OFFSET_MAX - PAGE_ROWS);
    let limit = if ctx.should_render("list") { offset + PAGE_ROWS + 1 } else { 0 };
    let request = ConnectionsRequest { sort: sort.into(), descending, limit, ..ConnectionsRequest::default() };
    let replies = pages.admin.connections(request, MANAGER_PAGE_DEADLINE).await;
    let missing = replies.missing();
    let replies = replies.into_values();
    let total = if missing.is_empty() || !replies.is_empty() {
        Some(replies.iter().map(|reply| u64::from(reply.total)).sum())
    } else {
        None
    };
    let mut found = merge_page(replies, descending, offset, PAGE_ROWS + 1);
    let has_more = found.len() > PAGE_ROWS as usize;
    let next_offset = offset + PAGE_ROWS;
    found.truncate(PAGE_ROWS as usize);
    let at_offset_limit = next_offset + PAGE_ROWS > CONNECTIONS_OFFSET_MAX;
    let mut warnings = Vec::from_iter(total.and(ctx.missing_nodes_note(&missing)));
    if total.is_none() {
        warnings.push(t.gateway_unresponsive().to_owned());
    } else if has_more && at_offset_limit {
        warnings.push(t.conns_offset_limit().to_owned());
    }
    let now_ms = unix_ms();
    let page = ConnectionsPage {
        ctx,
        t,
        view: "connections",
        heading: heading(t, total),
        warnings,
        columns: columns(t),
        sort_name,
        rows: found.into_iter().map(|conn| ConnectionRow::new(t, conn, now_ms)).collect(),
        next_offset: if has_more && !at_offset_limit { next_offset } else { 0 },
        is_first_page: offset == 0,
    };
    ctx.render(&page, &[("top", &|| page.as_top().render()), ("list", &|| page.as_list().render())])
}

fn columns(t: Lang) -> Vec<Column> {
    let column = |name, label, class| Column { name, label, class };
    vec![
        column("since", t.user_since(), "mid-only"),
        column("sent", t.conns_sent(), "num mid-only"),
        column("received", t.conns_received(), "num mid-only"),
        column("quiet", t.conns_idle(), "num mid-only"),
        column("waiting", t.conns_pending(), "num"),
    ]
}

fn heading(t: Lang, total: Option<u64>) -> String {
    match total {
        None => t.conns_unavailable().to_owned(),
        Some(0) => t.conns_none().to_owned(),
        Some(1) => t.conns_one().to_owned(),
        Some(count) => t.conns_open(t.count(count)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_column_is_sortable() {
        for column in columns(Lang::English) {
            assert!(SORT_COLUMNS.iter().any(|(name, ..)| *name == column.name), "{}", column.name);
        }
        assert_eq!(heading(Lang::English, Some(12_480)), "12,480 connections are open");
    }
}
