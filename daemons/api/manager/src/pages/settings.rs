//! The current configuration, and the source of each value: file, environment, flag or default. All data comes from the supervisor.
//!
//! [`state`] describes the state of the configuration, [`bundle`] creates the support bundle.

mod bundle;
mod state;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use tonic::Status;
use wk_business::actions::Action;
use wk_business::operators::rights::NODE;
use wk_proto::supervisor::v1 as pb;

use super::Pages;
use super::control::{answer, why_not};
use super::lang::{Lang, texts};
use super::visit::{Order, Visit, short};
use state::{Change, Said, SettingsAnswers, restarts};

texts! {
    settings_search = "Search keys and values", "搜索键和值";
    settings_search_do = "Search", "搜索";
    settings_all(count) = "All {count}", "全部 {count} 项";
    settings_changed = "Only what was set", "仅显示已设置的";
    settings_none = "Nothing was set: every default holds.", "没有设置任何项，全部使用默认值。";
    settings_nothing(text) = "No setting has “{text}” in its key or value.", "没有键或值包含“{text}”的设置。";
    settings_key = "Key", "键";
    settings_value = "Value", "值";
    settings_default = "Default", "默认值";
    settings_from = "From", "来源";
    settings_default_holds = "default", "默认值";
    settings_derived = "follows from others", "由其他设置得出";
    settings_empty = "empty", "空";
    settings_waits = "another value waits for the next start of the supervisor", "新值在 supervisor 下次启动后生效";
    settings_read = "Read again…", "重新读取…";
    settings_read_question = "Read the configuration again?", "重新读取配置？";
    settings_read_nothing = "No key differs from the settings in force.", "没有变化的键。";
    settings_read_live = "at once", "立即生效";
    settings_read_restart(names) = "after a restart of {names}", "{names} 重启后生效";
    settings_read_supervisor = "with the next start of the supervisor", "supervisor 下次启动后生效";
    settings_read_do = "Read", "读取";
    settings_read_apply = "Read and restart", "读取并重启";
    settings_read_restarts(names) = "“Read and restart” restarts {names}, one after the other.", "“读取并重启”会依次重启 {names}。";
    settings_read_clients = "Clients of the gateway wait for a moment. They have to connect again only where its addresses or limits change.", "gateway 的客户端会短暂等待。只有其地址或限制改变时才需要重新连接。";
    settings_was_read = "The configuration was read.", "配置已读取。";
    settings_log = "Log level…", "日志级别…";
    settings_log_question = "Log more for 10 minutes?", "在 10 分钟内记录更多日志？";
    settings_log_means = "After that, each process returns to its normal level. “debug” names users and channels; “trace” slows a busy node.", "之后各进程会自动恢复。“debug”会记录用户和频道的名称；“trace”会使繁忙的节点变慢。";
    settings_log_of = "Process", "进程";
    settings_log_all = "all", "全部";
    settings_log_level = "Level", "级别";
    settings_log_do = "Log", "记录";
    settings_log_done(what) = "For 10 minutes: {what}", "10 分钟内有效：{what}";
    settings_bundle = "Support bundle", "支持信息包";
    settings_bundle_for = "One file for somebody who helps you.", "提供给协助您的人的一个文件。";
    settings_bundle_has = "It has versions, states, events, the last 500 lines of each log, metrics and these settings. It has no message texts, no tokens and no secrets. Names of users and channels in logs are replaced by pseudonyms; look at it before you give it away.", "包含版本、状态、事件、各日志的最后 500 行、指标和这些设置。不包含消息内容、令牌和密钥。日志中的用户和频道名称会被替换为代号；提供给他人之前请先查看。";
    settings_bundle_do = "Download", "下载";
    settings_not_done(why) = "Nothing was changed: {why}", "未做任何更改：{why}";
}

/// Time until a changed log level is reset. Unit: ms.
const LEVEL_FOR_MS: u64 = 600_000;
const LEVELS: [&str; 5] = ["debug", "trace", "info", "warn", "error"];

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/settings", get(show))
        .route("/web/settings/read", post(read))
        .route("/web/settings/log", post(log))
        .route("/web/settings/bundle", get(download))
}

/// Returns the supervisor's answer, or an error text.
async fn known<T>(t: Lang, call: impl Future<Output = Result<tonic::Response<T>, Status>>) -> Result<T, String> {
    answer(call).await.map_err(|status| why_not(t, &status))
}

/// A row of the table.
struct Row {
    from: String,
    of: pb::Setting,
}

#[derive(Template)]
#[template(path = "settings.html")]
struct SettingsPage<'a> {
    v: &'a Visit,
    said: Said,
    file: String,
    rows: Vec<Row>,
    total: u64,
    search: String,
    all: bool,
    changes: Vec<Change>,
    /// Names of the daemons that the changes would restart.
    restarts: String,
    has_gateway: bool,
    instances: Vec<String>,
    levels: [&'static str; 5],
    ask: String,
    /// Address to return to from a dialog.
    back: String,
}

async fn show(State(pages): State<Pages>, v: Visit) -> Response {
    let supervisor = || pages.control.of(&v.operator);
    let mut one = supervisor();
    let mut two = supervisor();
    let mut three = supervisor();
    let t = v.t;
    let (settings, status, dry_run) = tokio::join!(
        known(t, one.settings(pb::SettingsRequest {})),
        known(t, two.status(pb::StatusRequest::default())),
        known(t, three.reload(pb::ReloadRequest { dry_run: true, apply: false })),
    );
    let found = SettingsAnswers { settings: settings.as_ref(), status: status.as_ref().ok(), dry_run: dry_run.as_ref().ok() };
    let (search, all) = (v.asked("q"), !v.asked("all").is_empty());
    let pb::SettingsReply { settings, file } = settings.as_ref().cloned().unwrap_or_default();
    let total = u64::try_from(settings.len()).unwrap_or(0);
    let row = |of: pb::Setting| Row { from: state::from(t, &of), of };
    let accepted = dry_run.as_ref().ok().filter(|reply| reply.code == 0);
    let restarts = accepted.map(|reply| restarts(&reply.changes, status.as_ref().ok())).unwrap_or_default();
    let page = SettingsPage {
        v: &v,
        said: found.sentence(t),
        file,
        rows: settings.into_iter().filter(|one| state::is_shown(one, &search, all)).map(row).collect(),
        total,
        search,
        all,
        changes: state::changes(t, dry_run.as_ref().map_or(&[], |reply| &reply.changes)),
        has_gateway: restarts.contains("gateway"),
        restarts: restarts.into_iter().collect::<Vec<_>>().join(", "),
        instances: status.map(|status| status.instances.into_iter().map(|one| one.name).collect()).unwrap_or_default(),
        levels: LEVELS,
        ask: Some(v.asked("ask")).filter(|ask| v.may(NODE) && ["read", "log"].contains(&ask.as_str())).unwrap_or_default(),
        back: Some(v.asked("to")).filter(|to| to.starts_with("/web/")).unwrap_or_else(|| "/web/settings".to_owned()),
    };
    v.show(&page, &[])
}

async fn read(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(NODE) {
        return no;
    }
    let (t, apply) = (order.visit.t, order.field("apply") == "1");
    let reply = known(t, pages.control.of(&order.visit.operator).reload(pb::ReloadRequest { apply, dry_run: false })).await;
    let said = match reply {
        Ok(reply) if reply.code == 0 => t.settings_was_read().to_owned(),
        Ok(reply) => t.settings_not_done(short(&reply.message)),
        Err(why) => t.settings_not_done(why),
    };
    order.done(&Action::ReadConfiguration {}, &said)
}

async fn log(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(NODE) {
        return no;
    }
    let t = order.visit.t;
    let level = order.field("level").to_owned();
    let name = order.field("name").to_owned();
    let action = Action::SetLogLevel { level: (&*level).into(), process: (&*name).into() };
    let names = if name.is_empty() { Vec::new() } else { vec![name] };
    let request = pb::LogLevelRequest { names, level, for_ms: LEVEL_FOR_MS };
    let said = match known(t, pages.control.of(&order.visit.operator).log_level(request)).await {
        Ok(reply) if reply.code == 0 => t.settings_log_done(short(&reply.message)),
        Ok(reply) => t.settings_not_done(short(&reply.message)),
        Err(why) => t.settings_not_done(why),
    };
    order.done(&action, &said)
}

/// Downloads the support bundle.
async fn download(State(pages): State<Pages>, v: Visit) -> Response {
    if !v.may(NODE) {
        return super::nowhere(v).await;
    }
    tracing::info!(operator = &*v.operator.name, "support bundle downloaded");
    v.ledger.note(&v.operator.name, &Action::TakeBundle {}, "");
    let name = format!("attachment; filename=\"wukongim-node-{}.tar.gz\"", v.node);
    match Box::pin(bundle::gathered(&pages, &v.operator)).await {
        Ok(bytes) => ([(header::CONTENT_TYPE, "application/gzip".to_owned()), (header::CONTENT_DISPOSITION, name)], bytes).into_response(),
        Err(err) => {
            tracing::error!(%err, "support bundle could not be made");
            axum::http::StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
