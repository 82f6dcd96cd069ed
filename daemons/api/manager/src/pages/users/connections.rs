//! The list of connections. A click on a column sorts by it.

use askama::Template;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::connections::merge;
use wk_business::limits::{CONNECTIONS_DEPTH_MAX, PAGE_DEADLINE};
use wk_business::text::unix_ms;
use wk_proto::gateway::v1::{Connection, ConnectionsRequest, SortBy};

use super::{Lang, Pages, Visit, address_of, device, host, texts};

/// Number of connections on a page.
const CONNECTIONS: u32 = 20;

texts! {
    conns_none = "No connection is open", "没有打开的连接";
    conns_one = "1 connection is open", "1 个连接已打开";
    conns_open(count) = "{count} connections are open", "{count} 个连接已打开";
    conns_unknown = "The gateway does not answer", "网关没有响应";
    conns_sent = "Sent", "已发";
    conns_received = "Received", "已收";
    conns_quiet = "Quiet for", "静默";
    conns_waiting = "Waiting", "等待";
    conns_order = "Sort by this", "按此排序";
    conns_what_waits = "Sent and received: messages of the app since its login. Waiting: what the app has not taken yet. At 8 MB the connection is closed.", "已发、已收：客户端登录以来的消息。等待：客户端尚未接收的数据，达到 8 MB 时关闭连接。";
    conns_deep = "Only the first 10,000 can be listed: choose another order, or find the user by name.", "仅能列出前 10,000 个：请更换排序，或按名称查找用户。";
}

/// Columns for sorting, with their names in addresses. `true`: descending, so `since` begins with the latest login.
const ORDERS: [(&str, SortBy, bool); 5] = [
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
    v: &'a Visit,
    t: Lang,
    view: &'static str,
    heading: String,
    notes: Vec<String>,
    columns: Vec<Column>,
    order: &'static str,
    lines: Vec<ConnectionRow>,
    next: u32,
    is_first: bool,
}

/// A column for sorting.
struct Column {
    name: &'static str,
    text: &'static str,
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
    quiet: String,
    waiting: String,
    is_slow: bool,
    kick: String,
}

impl ConnectionRow {
    fn of(t: Lang, conn: Connection, now_ms: i64) -> Self {
        let href = address_of(&conn.uid);
        Self {
            device: device(t, conn.device_flag),
            address: host(&conn.peer).to_owned(),
            since_ms: now_ms.saturating_sub_unsigned(conn.up_ms),
            sent: t.count(conn.in_msgs.into()),
            received: t.count(conn.out_msgs.into()),
            quiet: t.span(conn.idle_ms),
            waiting: t.bytes(conn.pending_bytes),
            is_slow: conn.pending_bytes > 0,
            kick: format!("{href}?ask=kick&conn={}", conn.conn),
            uid: conn.uid,
            href,
        }
    }
}

pub(super) async fn show(pages: &Pages, visit: &Visit) -> Response {
    let t = visit.t;
    let wanted = visit.asked("sort");
    let (order, sort, descending) = ORDERS.into_iter().find(|(name, ..)| *name == wanted).unwrap_or(ORDERS[0]);
    let passed: u32 = visit.asked("from").parse().unwrap_or(0).min(CONNECTIONS_DEPTH_MAX - CONNECTIONS);
    let limit = if visit.wants("list") { passed + CONNECTIONS + 1 } else { 0 };
    let request = ConnectionsRequest { sort: sort.into(), descending, limit, ..ConnectionsRequest::default() };
    let replies = timeout(PAGE_DEADLINE, pages.monitor.connections(request)).await.ok().and_then(Result::ok);
    let total = replies.as_ref().map(|replies| replies.iter().map(|reply| u64::from(reply.total)).sum());
    let mut found = merge(replies.unwrap_or_default(), descending, passed, CONNECTIONS + 1);
    let (more, behind) = (found.len() > CONNECTIONS as usize, passed + CONNECTIONS);
    found.truncate(CONNECTIONS as usize);
    let is_last = behind + CONNECTIONS > CONNECTIONS_DEPTH_MAX;
    let mut notes = Vec::new();
    if total.is_none() {
        notes.push(t.gateway_is_silent().to_owned());
    } else if more && is_last {
        notes.push(t.conns_deep().to_owned());
    }
    let now_ms = unix_ms();
    let page = ConnectionsPage {
        v: visit,
        t,
        view: "connections",
        heading: heading(t, total),
        notes,
        columns: columns(t),
        order,
        lines: found.into_iter().map(|conn| ConnectionRow::of(t, conn, now_ms)).collect(),
        next: if more && !is_last { behind } else { 0 },
        is_first: passed == 0,
    };
    visit.show(&page, &[("top", &|| page.as_top().render()), ("list", &|| page.as_list().render())])
}

fn columns(t: Lang) -> Vec<Column> {
    let column = |name, text, class| Column { name, text, class };
    vec![
        column("since", t.user_since(), "mid-only"),
        column("sent", t.conns_sent(), "num mid-only"),
        column("received", t.conns_received(), "num mid-only"),
        column("quiet", t.conns_quiet(), "num mid-only"),
        column("waiting", t.conns_waiting(), "num"),
    ]
}

fn heading(t: Lang, total: Option<u64>) -> String {
    match total {
        None => t.conns_unknown().to_owned(),
        Some(0) => t.conns_none().to_owned(),
        Some(1) => t.conns_one().to_owned(),
        Some(count) => t.conns_open(t.count(count)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_column_has_an_order() {
        for column in columns(Lang::English) {
            assert!(ORDERS.iter().any(|(name, ..)| *name == column.name), "{}", column.name);
        }
        assert_eq!(heading(Lang::English, Some(12_480)), "12,480 connections are open");
    }
}
