//! Lists banned and muted users and channels, with the end time, the reason, and who set each ban or mute.

use askama::Template;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::restrictions::{self, ActiveRestriction, RestrictionKind};
use wk_os::clock::unix_ms;
use wk_types::ChannelType;

use super::{Lang, PageContext, Pages, path, texts, user_url};
use crate::pages::context::datetime_html;
use crate::pages::restrictions::describe_expiry;

/// Maximum number of rows on a page.
const PAGE_ROWS: u32 = 50;

texts! {
    restricted_none = "Nobody is banned or muted", "没有封禁或禁言";
    restricted_one = "1 user or channel is banned or muted", "有 1 个用户或频道被封禁或禁言";
    restricted_many(count) = "{count} users and channels are banned or muted", "有 {count} 个用户或频道被封禁或禁言";
    restricted_title = "Bans and mutes", "封禁与禁言";
    restricted_help = "Ban or mute a user on the page of that user, and ban a channel on its page.",
        "可在用户页面封禁或禁言用户，在频道页面封禁频道。";
    restricted_unavailable = "The cluster is not responding. Try again.", "cluster 没有响应，请重试。";
    restricted_since = "since", "自";
    restricted_lift = "Lift…", "解除…";
}

struct RestrictionRow {
    title: String,
    href: String,
    /// Kind and end: `banned until 2026-12-22 17:30 UTC, 23 h left`.
    expiry: String,
    reason: String,
    since: String,
    author: String,
    /// URL of the dialog that lifts the ban or mute.
    lift_href: String,
}

impl RestrictionRow {
    fn new(t: Lang, entry: ActiveRestriction, now_ms: i64) -> Self {
        let is_user = entry.channel_type == u32::from(ChannelType::PERSON.0) && !entry.id.contains('@');
        let href =
            if is_user { user_url(&entry.id) } else { path(&["channels", &entry.channel_type.to_string(), &entry.id]) };
        let dialog = match entry.kind {
            _ if !is_user => "allow",
            RestrictionKind::Ban => "unban",
            RestrictionKind::Mute => "unmute",
        };
        Self {
            lift_href: format!("{href}?ask={dialog}"),
            href,
            expiry: describe_expiry(t, entry.kind, &entry.restriction, now_ms),
            since: datetime_html(entry.restriction.since_ms),
            title: entry.id,
            reason: entry.restriction.reason,
            author: entry.restriction.by,
        }
    }
}

#[derive(Template)]
#[template(path = "restrictions.html")]
struct RestrictionsPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    view: &'static str,
    heading: String,
    rows: Vec<RestrictionRow>,
    error: Option<&'static str>,
    cursor: i64,
    next: Option<i64>,
}

pub(super) async fn show(pages: &Pages, ctx: &PageContext) -> Response {
    let t = ctx.t;
    let cursor = ctx.query_param("from").parse().unwrap_or(0);
    let (found, error) =
        match timeout(MANAGER_PAGE_DEADLINE, restrictions::list(&*pages.node, cursor, PAGE_ROWS, None)).await {
            Ok(Ok(found)) => (found, None),
            _ => (Default::default(), Some(t.restricted_unavailable())),
        };
    let now_ms = unix_ms();
    let heading = match found.total {
        _ if error.is_some() => t.restricted_title().to_owned(),
        0 => t.restricted_none().to_owned(),
        1 => t.restricted_one().to_owned(),
        count => t.restricted_many(t.count(count)),
    };
    let rows = found.entries.into_iter().map(|entry| RestrictionRow::new(t, entry, now_ms)).collect();
    let page = RestrictionsPage { ctx, t, view: "barred", heading, rows, error, cursor, next: found.next };
    ctx.render(&page, &[])
}
