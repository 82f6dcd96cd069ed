//! The current configuration, and the source of each value: file, environment, flag or default. All data comes from the
//! supervisor.
//!
//! [`state`] describes the state of the configuration, [`bundle`] creates the support bundle.

mod bundle;
mod state;

use askama::Template;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use tonic::Status;
use wk_business::audit_actions::Action;
use wk_business::operators::rights::RESOURCE_NODE;
use wk_proto::supervisor::v1 as pb;

use super::Pages;
use super::context::{PageContext, PostedForm, shorten};
use super::route::{FormRetry, Route};
use crate::lang::{Lang, texts};
use crate::supervisor_client::{call_with_timeout, call_with_trial, describe_error};
use state::{Change, Heading, SupervisorReplies, daemons_to_restart};

texts! {
    settings_search = "Search keys and values", "搜索键和值";
    settings_search_submit = "Search", "搜索";
    settings_all(count) = "All {count}", "全部 {count} 项";
    settings_only_set = "Only configured keys", "仅显示已设置的";
    settings_none_set = "No key is set: all defaults apply.", "没有设置任何项，全部使用默认值。";
    settings_no_match(text) = "No setting has “{text}” in its key or value.", "没有键或值包含“{text}”的设置。";
    settings_key = "Key", "键";
    settings_value = "Value", "值";
    settings_default = "Default", "默认值";
    settings_source = "Source", "来源";
    settings_source_default = "default", "默认值";
    settings_derived = "derived", "由其他设置得出";
    settings_empty = "empty", "空";
    settings_value_pending = "a new value takes effect at the next start of the supervisor",
        "新值在 supervisor 下次启动后生效";
    settings_reload = "Reload…", "重新读取…";
    settings_reload_title = "Reload the configuration?", "重新读取配置？";
    settings_reload_nothing = "No key differs from the active settings.", "没有变化的键。";
    settings_reload_live = "immediately", "立即生效";
    settings_reload_restart(names) = "after a restart of {names}", "{names} 重启后生效";
    settings_reload_supervisor = "at the next start of the supervisor", "supervisor 下次启动后生效";
    settings_reload_submit = "Reload", "读取";
    settings_reload_apply = "Reload and restart", "读取并重启";
    settings_reload_restarts(names) = "“Reload and restart” restarts {names}, one after the other.",
        "“读取并重启”会依次重启 {names}。";
    settings_reload_clients =
        "Clients of the gateway pause briefly. They have to reconnect only if its addresses or limits change.",
        "gateway 的客户端会短暂等待。只有其地址或限制改变时才需要重新连接。";
    settings_reloaded = "The configuration was reloaded.", "配置已读取。";
    settings_log = "Log level…", "日志级别…";
    settings_log_title = "Raise the log level for 10 minutes?", "在 10 分钟内记录更多日志？";
    settings_log_help = "After that, each process returns to its normal level. “debug” names users and channels; \
        “trace” slows a busy node.", "之后各进程会自动恢复。“debug”会记录用户和频道的名称；“trace”会使繁忙的节点变慢。";
    settings_log_process = "Process", "进程";
    settings_log_all = "all", "全部";
    settings_log_level = "Level", "级别";
    settings_log_submit = "Apply", "记录";
    settings_log_done(details) = "For 10 minutes: {details}", "10 分钟内有效：{details}";
    settings_bundle = "Support bundle", "支持信息包";
    settings_bundle_purpose = "Diagnostics in one file, to attach to a support request.",
        "提供给协助您的人的一个文件。";
    settings_bundle_contents =
        "It contains versions, states, events, the last 500 lines of each log, metrics and these settings, but no \
         message texts, tokens or secrets. Names of users and channels in logs are replaced by pseudonyms. Review it \
         before you share it.",
        "包含版本、状态、事件、各日志的最后 500 行、\
            指标和这些设置。不包含消息内容、令牌和密钥。日志中的用户和频道名称会被替换为代号；提供给他人之前请先查看。";
    settings_bundle_submit = "Download", "下载";
    settings_failed(reason) = "Nothing was changed: {reason}", "未做任何更改：{reason}";
}

/// Time until a changed log level is reset. Unit: ms.
const LOG_LEVEL_DURATION_MS: u64 = 600_000;
const LOG_LEVELS: [&str; 5] = ["debug", "trace", "info", "warn", "error"];

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view("/web/settings", get(show)),
        Route::form("/web/settings/read", post(reload), FormRetry::Never),
        Route::form("/web/settings/log", post(set_log_level), FormRetry::Never),
        Route::view("/web/settings/bundle", get(download_bundle)),
    ]
}

/// Returns the supervisor's answer, or an error text.
async fn call_supervisor<T>(
    t: Lang,
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, String> {
    call_with_timeout(call).await.map_err(|status| describe_error(t, &status))
}

/// A row of the table.
struct SettingRow {
    source: String,
    setting: pb::Setting,
}

#[derive(Template)]
#[template(path = "settings.html")]
struct SettingsPage<'a> {
    ctx: &'a PageContext,
    heading: Heading,
    file: String,
    rows: Vec<SettingRow>,
    total: u64,
    search: String,
    show_all: bool,
    changes: Vec<Change>,
    /// Names of the daemons that the changes would restart.
    restarts: String,
    has_gateway: bool,
    instances: Vec<String>,
    levels: [&'static str; 5],
    dialog: String,
    /// URL to return to from a dialog.
    back_href: String,
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let supervisor = || pages.supervisor.client_for(&ctx.operator);
    let mut settings_client = supervisor();
    let mut status_client = supervisor();
    let mut reload_client = supervisor();
    let t = ctx.t;
    let (settings, status, dry_run) = tokio::join!(
        call_supervisor(t, settings_client.settings(pb::SettingsRequest::default())),
        call_supervisor(t, status_client.status(pb::StatusRequest::default())),
        call_supervisor(t, reload_client.reload(pb::ReloadRequest { dry_run: true, apply: false })),
    );
    let responses =
        SupervisorReplies { settings: settings.as_ref(), status: status.as_ref().ok(), dry_run: dry_run.as_ref().ok() };
    let search = ctx.query_param("q");
    let show_all = !ctx.query_param("all").is_empty();
    let pb::SettingsReply { settings, file, .. } = settings.as_ref().cloned().unwrap_or_default();
    let total = u64::try_from(settings.len()).unwrap_or(0);
    let accepted = dry_run.as_ref().ok().filter(|reply| reply.code == 0);
    let restarts = accepted.map(|reply| daemons_to_restart(&reply.changes, status.as_ref().ok())).unwrap_or_default();
    let page = SettingsPage {
        ctx: &ctx,
        heading: responses.heading(t),
        file,
        rows: settings
            .into_iter()
            .filter(|setting| state::is_visible(setting, &search, show_all))
            .map(|setting| SettingRow { source: state::describe_source(t, &setting), setting })
            .collect(),
        total,
        search,
        show_all,
        changes: state::describe_changes(t, dry_run.as_ref().map_or(&[], |reply| &reply.changes)),
        has_gateway: restarts.contains("gateway"),
        restarts: restarts.into_iter().collect::<Vec<_>>().join(", "),
        instances: status
            .map(|status| status.instances.into_iter().map(|instance| instance.name).collect())
            .unwrap_or_default(),
        levels: LOG_LEVELS,
        dialog: Some(ctx.query_param("ask"))
            .filter(|dialog| ctx.can_change(RESOURCE_NODE) && ["read", "log"].contains(&dialog.as_str()))
            .unwrap_or_default(),
        back_href: Some(ctx.query_param("to"))
            .filter(|to| to.starts_with("/web/"))
            .unwrap_or_else(|| "/web/settings".to_owned()),
    };
    ctx.render(&page, &[])
}

async fn reload(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_NODE) {
        return refusal;
    }
    let t = form.ctx.t;
    let apply = form.field("apply") == "1";
    let reply = call_with_trial(
        pages.supervisor.client_for(&form.ctx.operator).reload(pb::ReloadRequest { apply, dry_run: false }),
    )
    .await;
    let message = match reply {
        Ok(reply) if reply.code == 0 => t.settings_reloaded().to_owned(),
        Ok(reply) => t.settings_failed(shorten(&reply.message)),
        Err(status) => t.settings_failed(describe_error(t, &status)),
    };
    form.audit_and_redirect(&Action::ReadConfiguration {}, &message)
}

async fn set_log_level(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_NODE) {
        return refusal;
    }
    let t = form.ctx.t;
    let level = form.field("level").to_owned();
    let name = form.field("name").to_owned();
    let action = Action::SetLogLevel { level: (&*level).into(), process: (&*name).into() };
    let names = if name.is_empty() { Vec::new() } else { vec![name] };
    let request = pb::LogLevelRequest { names, level, for_ms: LOG_LEVEL_DURATION_MS };
    let message = match call_supervisor(t, pages.supervisor.client_for(&form.ctx.operator).log_level(request)).await {
        Ok(reply) if reply.code == 0 => t.settings_log_done(shorten(&reply.message)),
        Ok(reply) => t.settings_failed(shorten(&reply.message)),
        Err(reason) => t.settings_failed(reason),
    };
    form.audit_and_redirect(&action, &message)
}

/// Downloads the support bundle.
async fn download_bundle(State(pages): State<Pages>, ctx: PageContext) -> Response {
    if !ctx.can_change(RESOURCE_NODE) {
        return super::not_found(ctx).await;
    }
    tracing::info!(operator = &*ctx.operator.name, "support bundle downloaded");
    ctx.audit_log.record(&ctx.operator.name, &Action::TakeBundle {}, "");
    let disposition = format!("attachment; filename=\"wukongim-node-{}.tar.gz\"", ctx.serving_node);
    match Box::pin(bundle::build_bundle(&pages, &ctx.operator)).await {
        Ok(bytes) => {
            ([(header::CONTENT_TYPE, "application/gzip".to_owned()), (header::CONTENT_DISPOSITION, disposition)], bytes)
                .into_response()
        }
        Err(err) => {
            tracing::error!(%err, "cannot create the support bundle");
            axum::http::StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
