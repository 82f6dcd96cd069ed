//! Erases a user's data, shows the progress, and offers a proof of the erasure for download.

use std::time::Duration;

use askama::Template;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use wk_business::actions::Action;
use wk_business::dto::Erased;
use wk_business::operators::rights::PEOPLE;
use wk_business::text::minute;

use super::{Lang, Pages, Part, Visit, address_of, name, texts};
use crate::pages::names::shown;
use crate::pages::nowhere;
use crate::pages::visit::Order;

texts! {
    erased_done(name) = "{name} is erased", "{name} 已清除";
    erased_runs(name) = "{name} is being erased", "正在清除 {name}";
    erased_goes_on = "You may leave this page: the erasure continues, even after a restart.", "可离开此页面；即使重启也会继续。";
    erased_never(name) = "Nobody has asked to erase {name}", "没有 {name} 的清除记录";
    erased_begun(name) = "{name} is being erased.", "正在清除 {name}。";
    erased_other_name = "Nothing was erased: this is not the name.", "未清除：名称不一致。";
    erased_not(why) = "Nothing was erased: {why}.", "未清除：{why}。";
    erased_what = "What went", "已删除";
    erased_stays = "What stays", "保留内容";
    erased_save = "Save the proof", "保存证明";
    erased_to_user = "To the page of the user", "返回用户页面";
    erased_messages(count, channels) = "Messages: {count}, in channels: {channels}", "消息：{count} 条，涉及 {channels} 个频道";
    erased_lists(count) = "Entries in member lists and allow lists: {count}", "成员、白名单中的记录：{count} 处";
    erased_devices(count) = "Devices with their tokens: {count}", "设备及其令牌：{count} 个";
    erased_positions(count) = "Conversations, with what was read in them: {count}", "会话及其已读位置：{count} 个";
    erased_restart = "The node was restarted meanwhile: data erased just before the restart is not counted.", "期间节点曾重启：重启前最后删除的内容未计入。";
    stays_others = "Messages that others wrote to this person stay available to their senders.", "其他人发给该用户的消息，供他们查看。";
    stays_barred = "The ban or mute, with the name.", "封禁或禁言记录及用户名。";
    stays_denied = "The name on deny lists, so that an erasure does not lift a block.", "黑名单中的用户名，以免借此解除屏蔽。";
    stays_ledger = "This proof, logs, and “Who did what”, with the name.", "本证明、日志和“操作记录”中的用户名。";
    stays_backups(time) = "Every backup from before {time} UTC.", "{time} UTC 之前的所有备份。";
    stays_last_backup(time) = "The newest known backup is from {time} UTC. If you restore a backup, erase this person again.", "已知最新的备份时间为 {time} UTC。恢复该备份后请重新清除此用户。";
    stays_elsewhere = "What clients, webhooks and plugins have kept themselves.", "客户端、Webhook 和插件自行保存的内容。";
    proof_title(name, node) = "Erased: {name}, node {node}", "已清除：{name}，节点 {node}";
    proof_times(asked, done) = "Asked for {asked} UTC, done {done} UTC", "请求时间 {asked} UTC，完成时间 {done} UTC";
}

/// Lists the deleted data as sentences.
fn gone(t: Lang, proof: &Erased) -> Vec<String> {
    let mut lines = vec![
        t.erased_messages(t.count(proof.messages), t.count(proof.channels)),
        t.erased_lists(t.count(proof.lists)),
        t.erased_devices(t.count(proof.devices)),
        t.erased_positions(t.count(proof.conversations)),
    ];
    lines.extend(proof.interrupted.then(|| t.erased_restart().to_owned()));
    lines
}

/// Lists the remaining data, and where it is.
fn stays(t: Lang, proof: &Erased) -> Vec<String> {
    let mut lines = vec![t.stays_others().to_owned()];
    lines.push(t.stays_denied().to_owned());
    lines.extend(proof.barred.then(|| t.stays_barred().to_owned()));
    lines.push(t.stays_backups(minute(proof.finished * 1000)));
    lines.extend((proof.last_backup > 0).then(|| t.stays_last_backup(minute(proof.last_backup * 1000))));
    lines.extend([t.stays_ledger().to_owned(), t.stays_elsewhere().to_owned()]);
    lines
}

#[derive(Template)]
#[template(path = "erased.html", blocks = ["all"])]
struct ErasurePage<'a> {
    v: &'a Visit,
    t: Lang,
    uid: &'a str,
    href: String,
    heading: String,
    proof: Option<Erased>,
}

pub(super) async fn begin(State(pages): State<Pages>, Path(Part(uid)): Path<Part>, order: Order) -> Response {
    if let Some(no) = order.refuse(PEOPLE) {
        return no;
    }
    let (t, here) = (order.visit.t, address_of(&uid));
    // A name with characters that cannot be typed may be entered as it is shown.
    if ![uid.clone(), shown(&uid)].iter().any(|name| name == order.field("word")) {
        return order.visit.back(&format!("{here}?ask=erase"), t.erased_other_name());
    }
    let action = Action::Erase { user: (&*uid).into() };
    match pages.erasures.begin(&*pages.node, &uid, &order.visit.operator.name).await {
        Ok(()) => order.done_at(&format!("{here}/erased"), &action, &t.erased_begun(name(&uid))),
        Err(err) => order.done_at(&here, &action, &t.erased_not(err)),
    }
}

pub(super) async fn show(State(pages): State<Pages>, v: Visit, Path(Part(uid)): Path<Part>) -> Response {
    let (t, proof) = (v.t, Some(pages.erasures.proof(&uid, Duration::ZERO).await).filter(|proof| proof.asked > 0));
    let heading = match &proof {
        None => t.erased_never(name(&uid)),
        Some(proof) if proof.done => t.erased_done(name(&uid)),
        Some(_) => t.erased_runs(name(&uid)),
    };
    let page = ErasurePage { v: &v, t, uid: &uid, href: address_of(&uid), heading, proof };
    let response = v.show(&page, &[("all", &|| page.as_all().render())]);
    if page.proof.is_none() { v.missing(response) } else { response }
}

pub(super) async fn save(State(pages): State<Pages>, v: Visit, Path(Part(uid)): Path<Part>) -> Response {
    let proof = pages.erasures.proof(&uid, Duration::ZERO).await;
    if !proof.done {
        return nowhere(v).await;
    }
    let name = format!("attachment; filename=\"wukongim-{}-erased.txt\"", v.node);
    let headers = [(header::CONTENT_TYPE, "text/plain; charset=utf-8".to_owned()), (header::CONTENT_DISPOSITION, name)];
    (headers, text(v.t, v.node, &proof)).into_response()
}

/// Creates the proof as a text. It begins with a byte order mark, because some programs guess the encoding without one.
fn text(t: Lang, node: u16, proof: &Erased) -> String {
    let part = |title: &str, lines: Vec<String>| {
        format!("\r\n{title}\r\n{}", lines.iter().map(|line| format!("- {line}\r\n")).collect::<String>())
    };
    let times = t.proof_times(minute(proof.asked * 1000), minute(proof.finished * 1000));
    let head = format!("\u{feff}{}\r\n{times}\r\n", t.proof_title(name(&proof.uid), node));
    head + &part(t.erased_what(), gone(t, proof)) + &part(t.erased_stays(), stays(t, proof))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proof_says_what_went_and_what_did_not() {
        let proof = Erased { uid: "ann".into(), done: true, finished: 90_000, messages: 1_234, last_backup: 60, ..Erased::default() };
        let text = text(Lang::English, 7, &proof);
        assert!(text.starts_with("\u{feff}Erased: ann, node 7\r\n") && text.contains("- Messages: 1,234, in channels: 0\r\n"), "{text}");
        assert!(text.contains("before 1970-01-02 01:00 UTC") && text.contains("1970-01-01 00:01") && !text.contains("The ban"), "{text}");
        assert!(stays(Lang::Chinese, &Erased { barred: true, ..proof }).len() == 7);
    }
}
