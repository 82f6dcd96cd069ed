//! Erases a user's data, shows the progress, and offers a report of the erasure for download.

use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use wk_business::audit_actions::Action;
use wk_business::dto::ErasureReport;
use wk_business::infra::text::format_minute;
use wk_business::operators::rights::RESOURCE_USERS;

use super::{Lang, PageContext, Pages, PathSegment, inline_name, texts, user_url};
use crate::names::display_name;
use crate::pages::context::PostedForm;
use crate::pages::not_found;

texts! {
    erasure_done(name) = "{name} is erased", "{name} 已清除";
    erasure_running(name) = "{name} is being erased", "正在清除 {name}";
    erasure_continues = "You may leave this page: the erasure continues, even after a restart.",
        "可离开此页面；即使重启也会继续。";
    erasure_not_requested(name) = "No erasure was requested for {name}", "没有 {name} 的清除记录";
    erasure_started(name) = "{name} is being erased.", "正在清除 {name}。";
    erasure_name_mismatch = "Nothing was erased: the name does not match.", "未清除：名称不一致。";
    erasure_failed(reason) = "Nothing was erased: {reason}.", "未清除：{reason}。";
    erased_heading = "Erased data", "已删除";
    retained_heading = "Retained data", "保留内容";
    erasure_save_report = "Save the report", "保存证明";
    erasure_back_to_user = "Back to the user", "返回用户页面";
    erased_messages(count, channels) = "Messages: {count}, in channels: {channels}",
        "消息：{count} 条，涉及 {channels} 个频道";
    erased_lists(count) = "Entries in member lists and allow lists: {count}", "成员、白名单中的记录：{count} 处";
    erased_devices(count) = "Devices with their tokens: {count}", "设备及其令牌：{count} 个";
    erased_positions(count) = "Conversations with their read positions: {count}", "会话及其已读位置：{count} 个";
    erasure_interrupted = "The node was restarted meanwhile: data erased just before the restart is not counted.",
        "期间节点曾重启：重启前最后删除的内容未计入。";
    retained_others = "Messages that others wrote to this user stay available to their senders.",
        "其他人发给该用户的消息，供他们查看。";
    retained_restriction = "The ban or mute, with the name.", "封禁或禁言记录及用户名。";
    retained_deny_lists = "The name on deny lists, so that an erasure does not lift a block.",
        "黑名单中的用户名，以免借此解除屏蔽。";
    retained_audit_log =
        "The name in this report, in logs and in the audit log, which also keeps the words that operators searched for.",
        "本证明、日志和“操作记录”中的用户名，以及“操作记录”中操作员搜索过的词。";
    retained_backups(time) = "Every backup from before {time} UTC.", "{time} UTC 之前的所有备份。";
    retained_last_backup(time) =
        "The newest known backup is from {time} UTC. If you restore a backup, erase this user again.",
        "已知最新的备份时间为 {time} UTC。恢复该备份后请重新清除此用户。";
    retained_elsewhere = "Data that clients, webhooks and plugins have stored themselves.",
        "客户端、Webhook 和插件自行保存的内容。";
    erasure_report_title(name, node) = "Erased: {name}, node {node}", "已清除：{name}，节点 {node}";
    erasure_report_times(requested, finished) = "Requested {requested} UTC, finished {finished} UTC",
        "请求时间 {requested} UTC，完成时间 {finished} UTC";
}

/// Lists the deleted data as sentences.
fn erased_items(t: Lang, report: &ErasureReport) -> Vec<String> {
    let mut lines = vec![
        t.erased_messages(t.count(report.messages), t.count(report.channels)),
        t.erased_lists(t.count(report.lists)),
        t.erased_devices(t.count(report.devices)),
        t.erased_positions(t.count(report.conversations)),
    ];
    if report.interrupted {
        lines.push(t.erasure_interrupted().to_owned());
    }
    lines
}

/// Lists the remaining data, and where it is.
fn retained_items(t: Lang, report: &ErasureReport) -> Vec<String> {
    let mut lines = vec![t.retained_others().to_owned()];
    lines.push(t.retained_deny_lists().to_owned());
    if report.barred {
        lines.push(t.retained_restriction().to_owned());
    }
    lines.push(t.retained_backups(format_minute(report.finished * 1000)));
    if report.last_backup > 0 {
        lines.push(t.retained_last_backup(format_minute(report.last_backup * 1000)));
    }
    lines.extend([t.retained_audit_log().to_owned(), t.retained_elsewhere().to_owned()]);
    lines
}

#[derive(Template)]
#[template(path = "erasure.html", blocks = ["all"])]
struct ErasurePage<'a> {
    ctx: &'a PageContext,
    t: Lang,
    uid: &'a str,
    href: String,
    heading: String,
    report: Option<ErasureReport>,
}

pub(super) async fn start(
    State(pages): State<Pages>,
    Path(PathSegment(uid)): Path<PathSegment>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_USERS) {
        return refusal;
    }
    let t = form.ctx.t;
    let user_href = user_url(&uid);
    // A name with characters that cannot be typed may be entered as it is shown.
    if ![uid.clone(), display_name(&uid)].iter().any(|name| name == form.field("word")) {
        return form.ctx.redirect_with_flash(&format!("{user_href}?ask=erase"), t.erasure_name_mismatch());
    }
    let action = Action::Erase { user: (&*uid).into() };
    match pages.erasures.start(&*pages.node, &uid, &form.ctx.operator.name).await {
        Ok(()) => {
            form.audit_and_redirect_to(&format!("{user_href}/erased"), &action, &t.erasure_started(inline_name(&uid)))
        }
        Err(err) => form.audit_and_redirect_to(&user_href, &action, &t.erasure_failed(err)),
    }
}

pub(super) async fn show(
    State(pages): State<Pages>,
    ctx: PageContext,
    Path(PathSegment(uid)): Path<PathSegment>,
) -> Response {
    let t = ctx.t;
    let report = match pages.erasures.wait_for_report(&uid, Duration::ZERO).await {
        Ok(report) => Some(report).filter(|report| report.asked > 0),
        Err(err) => return ctx.redirect_with_flash(&user_url(&uid), &err.to_string()),
    };
    let heading = match &report {
        None => t.erasure_not_requested(inline_name(&uid)),
        Some(report) if report.done => t.erasure_done(inline_name(&uid)),
        Some(_) => t.erasure_running(inline_name(&uid)),
    };
    let page = ErasurePage { ctx: &ctx, t, uid: &uid, href: user_url(&uid), heading, report };
    let response = ctx.render(&page, &[("all", &|| page.as_all().render())]);
    if page.report.is_none() { ctx.with_not_found(response) } else { response }
}

pub(super) async fn download_report(
    State(pages): State<Pages>,
    ctx: PageContext,
    Path(PathSegment(uid)): Path<PathSegment>,
) -> Response {
    let report = match pages.erasures.wait_for_report(&uid, Duration::ZERO).await {
        Ok(report) if report.done => report,
        Ok(_) => return not_found(ctx).await,
        Err(err) => return ctx.redirect_with_flash(&user_url(&uid), &err.to_string()),
    };
    let disposition = format!("attachment; filename=\"wukongim-{}-erased.txt\"", ctx.serving_node);
    let headers =
        [(header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()), (header::CONTENT_DISPOSITION, disposition)];
    (headers, report_text(ctx.t, ctx.serving_node, &report)).into_response()
}

/// Creates the report as a text. It begins with a byte order mark, because some programs guess the encoding without
/// one.
fn report_text(t: Lang, node: u16, report: &ErasureReport) -> String {
    let times = t.erasure_report_times(format_minute(report.asked * 1000), format_minute(report.finished * 1000));
    let header = format!("\u{feff}{}\r\n{times}\r\n", t.erasure_report_title(inline_name(&report.uid), node));
    header
        + &report_section(t.erased_heading(), erased_items(t, report))
        + &report_section(t.retained_heading(), retained_items(t, report))
}

fn report_section(title: &str, lines: Vec<String>) -> String {
    format!("\r\n{title}\r\n{}", lines.iter().map(|line| format!("- {line}\r\n")).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_erased_and_retained_data() {
        let report = ErasureReport {
            uid: "ann".into(),
            done: true,
            finished: 90_000,
            messages: 1_234,
            last_backup: 60,
            ..ErasureReport::default()
        };
        let text = report_text(Lang::English, 7, &report);
        assert!(text.starts_with("\u{feff}Erased: ann, node 7\r\n"), "{text}");
        assert!(text.contains("- Messages: 1,234, in channels: 0\r\n"), "{text}");
        assert!(text.contains("before 1970-01-02 01:00 UTC"), "{text}");
        assert!(text.contains("1970-01-01 00:01"), "{text}");
        assert!(!text.contains("The ban"), "{text}");
        assert!(retained_items(Lang::Chinese, &ErasureReport { barred: true, ..report }).len() == 7);
    }
}
