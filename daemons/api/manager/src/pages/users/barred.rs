//! Lists banned and muted users and channels, with the end time, the reason, and who set each ban or mute.

use askama::Template;
use axum::response::Response;
use tokio::time::timeout;
use wk_business::bars::{self, Barred, Kind};
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::NodeError;
use wk_business::text::unix_ms;
use wk_types::ChannelType;

use super::{Lang, Pages, Visit, address_of, path, texts};
use crate::pages::bars::until;
use crate::pages::visit::moment;

/// Maximum number of rows on a page.
const ROWS: u32 = 50;

texts! {
    barred_none = "Nobody is banned or muted", "没有封禁或禁言";
    barred_one = "1 user or channel is banned or muted", "有 1 个用户或频道被封禁或禁言";
    barred_many(count) = "{count} users and channels are banned or muted", "有 {count} 个用户或频道被封禁或禁言";
    barred_some = "Bans and mutes", "封禁与禁言";
    barred_how = "Ban or mute a user on the page of that user, and ban a channel on its page.", "可在用户页面封禁或禁言用户，在频道页面封禁频道。";
    barred_unknown = "The cluster does not answer. Try again.", "cluster 没有响应，请重试。";
    barred_old = "This list comes when the cluster daemon has been upgraded.", "cluster 进程升级后可查看此列表。";
    barred_since = "since", "自";
    barred_lift = "Lift…", "解除…";
}

struct BarredRow {
    title: String,
    href: String,
    /// Kind and end: `banned until 2026-12-22 17:30 UTC, 23 h left`.
    what: String,
    reason: String,
    since: String,
    by: String,
    /// Address of the dialog that lifts the ban or mute.
    lift: String,
}

impl BarredRow {
    fn of(t: Lang, one: Barred, now_ms: i64) -> Self {
        let is_user = one.channel_type == u32::from(ChannelType::PERSON.0) && !one.id.contains('@');
        let href = if is_user { address_of(&one.id) } else { path(&["channels", &one.channel_type.to_string(), &one.id]) };
        let ask = match one.kind {
            _ if !is_user => "allow",
            Kind::Ban => "unban",
            Kind::Mute => "unmute",
        };
        Self {
            lift: format!("{href}?ask={ask}"),
            href,
            what: until(t, one.kind, &one.bar, now_ms),
            since: moment(one.bar.since_ms),
            title: one.id,
            reason: one.bar.reason,
            by: one.bar.by,
        }
    }
}

#[derive(Template)]
#[template(path = "barred.html")]
struct BarredPage<'a> {
    v: &'a Visit,
    t: Lang,
    view: &'static str,
    heading: String,
    lines: Vec<BarredRow>,
    failed: Option<&'static str>,
    from: i64,
    next: Option<i64>,
}

pub(super) async fn show(pages: &Pages, visit: &Visit) -> Response {
    let (t, from) = (visit.t, visit.asked("from").parse().unwrap_or(0));
    let (found, failed) = match timeout(PAGE_DEADLINE, bars::list(&*pages.monitor, from, ROWS, None)).await {
        Ok(Ok(found)) => (found, None),
        Ok(Err(NodeError::OlderCluster)) => (Default::default(), Some(t.barred_old())),
        _ => (Default::default(), Some(t.barred_unknown())),
    };
    let now_ms = unix_ms();
    let heading = match found.total {
        _ if failed.is_some() => t.barred_some().to_owned(),
        0 => t.barred_none().to_owned(),
        1 => t.barred_one().to_owned(),
        count => t.barred_many(t.count(count)),
    };
    let lines = found.bars.into_iter().map(|one| BarredRow::of(t, one, now_ms)).collect();
    let page = BarredPage { v: visit, t, view: "barred", heading, lines, failed, from, next: found.next };
    visit.show(&page, &[])
}
