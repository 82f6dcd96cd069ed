//! Refused logins: user, reason, and what to do.

use std::collections::HashSet;

use askama::Template;
use axum::response::Response;
use tokio::time::{Instant, timeout_at};
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::Node;
use wk_os::clock::unix_ms;
use wk_proto::worker::v1::{Cause, LoginsRequest, RefusedLogin};
use wk_types::{InstanceName, Reason};

use super::{Lang, PageContext, Pages, device_name, peer_host, texts, user_url};

/// Number of rows on a page.
const PAGE_ROWS: usize = 20;
/// Headings mention the refused logins that are newer than this. Unit: ms.
pub(super) const RECENT_MS: i64 = 3_600_000;

texts! {
    refused_none = "No login was refused in the last hour", "过去一小时没有登录被拒绝";
    refused_unknown = "Refused logins are unavailable", "暂时无法得知被拒绝的登录";
    refused_one = "1 user could not log in during the last hour", "过去一小时有 1 个用户无法登录";
    refused_users(count) = "{count} users could not log in during the last hour", "过去一小时有 {count} 个用户无法登录";
    refused_retention = "The last 1,024 are kept until the worker is restarted. Repetitions are counted.",
        "保留最近 1,024 条，直到 worker 重启。重复的会计数。";
    refused_empty = "Every login was accepted", "所有登录均已接受";
    refused_times(count) = "{count} times", "{count} 次";
    refused_once = "once", "1 次";
    refused_resolved = "has since logged in", "现已登录";
    login_error_no_token = "No token was sent", "未发送令牌";
    login_error_token_unset(device) = "No token is set for {device}", "未为 {device} 设置令牌";
    login_error_wrong_token = "Wrong token", "令牌错误";
    login_error_signed_token = "The signed token is not valid", "签名令牌无效";
    login_error_manager_token = "The manager account did not send its token", "管理账号未使用其令牌";
    login_error_bad_key = "The app's key cannot be used", "客户端密钥不可用";
    login_error_banned = "Banned", "已封禁";
    login_error_no_key = "The app sent no key, but messages are encrypted here", "客户端未发送密钥，但此处启用了加密";
    login_error_not_checked = "The login could not be checked", "登录无法验证";
    login_error_other(code) = "Refused with reason {code}", "被拒绝，原因 {code}";
    login_fix_no_token(flag) =
        "The app must send the token that your backend has set with POST /user/token, device_flag {flag}.",
        "客户端须发送业务后端通过 POST /user/token 设置的令牌，device_flag 为 {flag}。";
    login_fix_token_unset(flag) = "Set one with POST /user/token, device_flag {flag}. Each type of device has its own; \
        signing a device out removes it.",
        "请用 POST /user/token 设置，device_flag 为 {flag}。每种设备类型有各自的令牌；登出设备会移除令牌。";
    login_fix_wrong_token(flag) = "The app has an old token, or the token of another type of device. Give it the \
        newest, or set one with POST /user/token, device_flag {flag}.",
        "客户端使用了旧令牌或其他设备类型的令牌。请提供最新令牌，或用 POST /user/token 重新设置，device_flag 为 \
             {flag}。";
    login_fix_signed_token_because(cause) = "Cause: {cause}.", "原因：{cause}。";
    login_fix_manager_token = "It must send the value of managerToken.", "须发送 managerToken 的值。";
    login_fix_bad_key = "The app is an unknown or outdated client: use a current SDK.",
        "不是已知客户端或版本过旧：请使用最新的 SDK。";
    login_fix_banned = "Lift the ban on the page of the user, if it is no longer wanted.",
        "如不再需要封禁，请在用户页面解除。";
    login_fix_banned_here = "Lift the ban above, if it is no longer wanted.", "如不再需要封禁，请在上方解除。";
    login_fix_no_key = "Use an SDK that encrypts, or set disableEncryption: true.",
        "请使用支持加密的 SDK，或设置 disableEncryption: true。";
    login_fix_not_checked =
        "The fault was on this node, not in the app, which retries. If it persists, check Processes.",
        "故障在本节点而非客户端，客户端会重试。如持续出现，请查看“进程”。";
}

/// A row of the list.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RefusedRow {
    pub(super) uid: String,
    pub(super) href: String,
    device_flag: u32,
    pub(super) device: String,
    pub(super) reason: String,
    pub(super) advice: String,
    pub(super) address: String,
    pub(super) at_ms: i64,
    pub(super) attempts: String,
    /// The user is now connected with a device of this type.
    is_resolved: bool,
}

impl RefusedRow {
    pub(super) fn new(t: Lang, refused: RefusedLogin) -> Self {
        let device = device_name(t, refused.device_flag);
        let (reason, advice) = explain(t, &refused, &device);
        Self {
            href: user_url(&refused.uid),
            device_flag: refused.device_flag,
            device,
            reason,
            advice,
            address: peer_host(&refused.peer).to_owned(),
            at_ms: refused.last_ms,
            attempts: if refused.count == 1 {
                t.refused_once().to_owned()
            } else {
                t.refused_times(t.count(refused.count.into()))
            },
            is_resolved: false,
            uid: refused.uid,
        }
    }

    /// Creates the row for the page of the user, where a ban can be lifted.
    pub(super) fn for_user_page(t: Lang, refused: RefusedLogin) -> Self {
        let row = Self::new(t, refused);
        if row.advice == t.login_fix_banned() {
            Self { advice: t.login_fix_banned_here().to_owned(), ..row }
        } else {
            row
        }
    }
}

/// Marks users who have logged in since, if the answer arrives in time.
async fn mark_resolved(node: &dyn Node, rows: &mut [RefusedRow], deadline: Instant) {
    let uids: HashSet<String> = rows.iter().map(|row| row.uid.clone()).collect();
    let Ok(Ok(online)) = timeout_at(deadline, node.online_conns(uids.into_iter().collect())).await else { return };
    for row in rows {
        row.is_resolved = online.iter().any(|conn| conn.uid == row.uid && conn.device_flag == row.device_flag);
    }
}

/// Returns the reason of a refusal, and what to do.
fn explain(t: Lang, refused: &RefusedLogin, device: &str) -> (String, String) {
    let device_flag = refused.device_flag;
    let plain = |reason: &str, advice: &str| (reason.to_owned(), advice.to_owned());
    match refused.cause() {
        Cause::NoToken => (t.login_error_no_token().to_owned(), t.login_fix_no_token(device_flag)),
        Cause::TokenNotSet => (t.login_error_token_unset(device), t.login_fix_token_unset(device_flag)),
        Cause::WrongToken => (t.login_error_wrong_token().to_owned(), t.login_fix_wrong_token(device_flag)),
        Cause::SignedToken => {
            (t.login_error_signed_token().to_owned(), t.login_fix_signed_token_because(&refused.detail))
        }
        Cause::ManagerToken => plain(t.login_error_manager_token(), t.login_fix_manager_token()),
        Cause::BadKey => plain(t.login_error_bad_key(), t.login_fix_bad_key()),
        Cause::Unspecified => match u8::try_from(refused.reason).map(Reason) {
            Ok(Reason::BAN) => plain(t.login_error_banned(), t.login_fix_banned()),
            Ok(Reason::CLIENT_KEY_IS_EMPTY) => plain(t.login_error_no_key(), t.login_fix_no_key()),
            Ok(Reason::SYSTEM_ERROR) => plain(t.login_error_not_checked(), t.login_fix_not_checked()),
            _ => (t.login_error_other(refused.reason), String::new()),
        },
    }
}

#[derive(Template)]
#[template(path = "refused_logins.html", blocks = ["top", "list"])]
struct RefusedPage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    view: &'static str,
    heading: String,
    warnings: Vec<String>,
    rows: Vec<RefusedRow>,
    /// Number of rows that the next page skips. 0: there is no next page.
    next_offset: usize,
    is_first_page: bool,
}

pub(super) async fn show(pages: &Pages, ctx: &PageContext) -> Response {
    let t = ctx.t;
    let deadline = Instant::now() + MANAGER_PAGE_DEADLINE;
    let (replies, unresponsive) =
        pages.admin.login_reports(LoginsRequest { uid: String::new(), limit: u32::MAX }).await;
    let refusals = newest_first(replies.into_iter().flat_map(|reply| reply.refused).collect());
    let offset: usize = ctx.query_param("from").parse().unwrap_or(0);
    let end = offset.saturating_add(PAGE_ROWS);
    let is_unknown = refusals.is_empty() && !unresponsive.is_empty();
    let heading = if is_unknown { t.refused_unknown().to_owned() } else { heading(t, &refusals, unix_ms()) };
    let next_offset = if refusals.len() > end { end } else { 0 };
    let mut rows: Vec<RefusedRow> =
        refusals.into_iter().skip(offset).take(PAGE_ROWS).map(|refused| RefusedRow::new(t, refused)).collect();
    if ctx.should_render("list") && !rows.is_empty() {
        mark_resolved(&*pages.node, &mut rows, deadline).await;
    }
    let page = RefusedPage {
        ctx,
        t,
        view: "refused",
        heading,
        warnings: worker_warnings(t, &unresponsive),
        next_offset,
        is_first_page: offset == 0,
        rows,
    };
    ctx.render(&page, &[("top", &|| page.as_top().render()), ("list", &|| page.as_list().render())])
}

/// Returns a line for each worker that does not answer.
pub(super) fn worker_warnings(t: Lang, unresponsive: &[InstanceName]) -> Vec<String> {
    unresponsive.iter().map(|name| t.worker_unresponsive(name)).collect()
}

/// Sorts the refused logins of several workers.
pub(super) fn newest_first(mut refused: Vec<RefusedLogin>) -> Vec<RefusedLogin> {
    refused.sort_by_key(|refused| std::cmp::Reverse(refused.last_ms));
    refused
}

fn heading(t: Lang, refusals: &[RefusedLogin], now_ms: i64) -> String {
    let recent = refusals.iter().filter(|refused| refused.last_ms > now_ms - RECENT_MS).map(|refused| &refused.uid);
    match recent.collect::<HashSet<_>>().len() {
        0 => t.refused_none().to_owned(),
        1 => t.refused_one().to_owned(),
        count => t.refused_users(t.count(count as u64)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(uid: &str, cause: Cause, reason: Reason, last_ms: i64) -> RefusedLogin {
        RefusedLogin {
            uid: uid.into(),
            device_flag: 2,
            reason: reason.0.into(),
            cause: cause.into(),
            last_ms,
            count: 1,
            ..Default::default()
        }
    }

    #[test]
    fn heading_counts_distinct_recent_users() {
        let wrong = |uid, at_ms| refused(uid, Cause::WrongToken, Reason::AUTH_FAIL, at_ms);
        let heading_for = |refusals: &[RefusedLogin]| heading(Lang::English, refusals, RECENT_MS + 100);
        assert_eq!(heading_for(&[wrong("ann", 50)]), "No login was refused in the last hour");
        assert_eq!(
            heading_for(&[wrong("ann", 500), wrong("ann", 300), wrong("ben", 50)]),
            "1 user could not log in during the last hour"
        );
        assert_eq!(
            heading_for(&[wrong("ann", 500), wrong("ben", 300)]),
            "2 users could not log in during the last hour"
        );
    }

    #[test]
    fn every_refusal_cause_has_advice() {
        let row = |cause, reason| RefusedRow::new(Lang::English, refused("ann", cause, reason, 0));
        let wrong = row(Cause::WrongToken, Reason::AUTH_FAIL);
        assert_eq!(wrong.reason, "Wrong token", "{wrong:?}");
        assert!(wrong.advice.contains("device_flag 2"), "{wrong:?}");
        assert_eq!(row(Cause::TokenNotSet, Reason::AUTH_FAIL).reason, "No token is set for PC");
        assert_eq!(row(Cause::Unspecified, Reason::BAN).reason, "Banned");
        assert_eq!(row(Cause::Unspecified, Reason(77)).reason, "Refused with reason 77");
        for cause in [Cause::NoToken, Cause::SignedToken, Cause::ManagerToken, Cause::BadKey] {
            assert!(!row(cause, Reason::AUTH_FAIL).advice.is_empty(), "{cause:?}");
        }
    }
}
