//! The page of one plugin: its calls, its log, the users bound to it, and the actions that operators can take.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use wk_business::audit_actions::Action;
use wk_business::dto::{ConfigureResult, Json, PluginBindingRequest};
use wk_business::limits::{MANAGER_PAGE_DEADLINE, SCAN_PAGE_MEMBERS};
use wk_business::plugins::{self, bindings};
use wk_os::clock::unix_ms;
use wk_proto::Binding;
use wk_proto::Reason;
use wk_proto::cluster::v1 as cluster;
use wk_proto::plugin::v1 as pb;

use super::settings_form::{self, Field};
use super::texts::{self, Badge};
use super::{FetchResult, fetch, list_plugins};
use crate::lang::{Lang, texts};
use crate::limits::PAGE_ROWS;
use crate::names;
use crate::names::path;
use crate::pages::context::{PageContext, PostedForm, shorten};
use crate::pages::{Pages, not_found};

texts! {
    plugin_configure = "Configure…", "配置…";
    plugin_configure_title(name) = "Configure {name}", "配置 {name}";
    plugin_configure_help =
        "The plugin gets the new settings at once. An empty field selects the plugin's own default.",
        "立即生效。留空则使用插件的默认值。";
    plugin_configure_submit = "Save", "保存";
    plugin_default = "the plugin's default", "使用插件默认值";
    plugin_option_yes = "yes", "是";
    plugin_option_no = "no", "否";
    plugin_restart = "Restart…", "重启…";
    plugin_restart_title(name) = "Restart {name}?", "重启 {name}？";
    plugin_restart_help = "Its routes are briefly unavailable. Messages wait for the plugin until its calls time out.",
        "它的接口稍后恢复。消息会在调用时限内等待它。";
    plugin_restart_submit = "Restart", "重启";
    plugin_enable = "Enable", "启用";
    plugin_disable = "Disable…", "停用…";
    plugin_disable_title(name) = "Disable {name}?", "停用 {name}？";
    plugin_disable_help = "Its process stops, messages bypass it, and its routes return 400 until you enable it.",
        "进程将结束，消息不再经过它，其接口返回 400，直到重新启用。";
    plugin_disable_submit = "Disable", "停用";
    plugin_remove = "Remove…", "移除…";
    plugin_remove_title(name) = "Remove {name}?", "移除 {name}？";
    plugin_remove_help =
        "Its program and its configuration are deleted. Users bound to it no longer reply to messages.",
        "程序和配置将被删除。由它回复的用户不再收到回复。";
    plugin_remove_data = "Delete its data, too", "同时删除它的数据";
    plugin_remove_submit = "Remove", "移除";
    plugin_version = "Version", "版本";
    plugin_file = "Program", "程序";
    plugin_uptime = "Uptime", "已运行";
    plugin_restarts = "Restarts", "重启次数";
    plugin_methods = "Methods", "功能";
    plugin_external = "Started externally: the server neither restarts nor stops it.", "手动启动：不会被重启或结束。";
    plugin_method = "Call", "调用";
    plugin_median = "Median", "中位耗时";
    plugin_waiting = "Queued", "等待中";
    plugin_dropped = "Dropped", "已放弃";
    plugin_log = "Recent output", "最近的输出";
    plugin_log_empty = "No output.", "没有输出。";
    plugin_users = "Bound users", "代为回复的用户";
    plugin_users_none = "No users are bound to this plugin.", "没有由它回复的用户。";
    plugin_users_error(reason) = "Bound users are unavailable: {reason}", "目前无法读取它的用户：{reason}";
    plugin_users_more = "Continue searching", "继续查找";
    plugin_uid = "Uid", "用户 ID";
    plugin_bind = "Bind", "由它回复";
    plugin_unbind = "Unbind", "取消";
    plugin_configured(name) = "{name} is configured.", "{name} 已配置。";
    plugin_configured_offline(name) = "{name} is configured. It gets the new settings when it connects.",
        "{name} 已配置，连接后生效。";
    plugin_restarted(name) = "{name} has started.", "{name} 已启动。";
    plugin_disabled(name) = "{name} is disabled.", "{name} 已停用。";
    plugin_removed(name) = "{name} was removed.", "{name} 已移除。";
    plugin_bound(name, uid) = "{name} is bound to {uid}.", "{name} 现在代 {uid} 回复。";
    plugin_unbound(name, uid) = "{name} is no longer bound to {uid}.", "{name} 不再代 {uid} 回复。";
}

/// Actions that need a confirmation.
const DIALOGS: [&str; 4] = ["configure", "restart", "disable", "remove"];
/// Number of log lines on the page.
const LOG_LINES: u32 = 100;

/// Statistics of one method.
struct MethodRow {
    stats: pb::Calls,
    median: String,
    p99: String,
}

/// A page of users. `next`: position at which the search continues; empty: it is complete.
struct BoundUsers {
    uids: Vec<(String, String)>,
    next: String,
}

#[derive(Template)]
#[template(path = "plugin.html", blocks = ["all"])]
struct PluginPage<'a> {
    ctx: &'a PageContext,
    href: String,
    name: String,
    heading: Badge,
    uptime: String,
    calls: Vec<MethodRow>,
    log: FetchResult<Vec<String>>,
    users: FetchResult<BoundUsers>,
    fields: Vec<Field>,
    /// Name of the action to confirm. Empty: there is none.
    dialog: String,
    plugin: pb::Plugin,
}

pub(super) async fn show(State(pages): State<Pages>, Path(name): Path<String>, ctx: PageContext) -> Response {
    let log_request = pb::LogRequest { no: name.clone(), lines: LOG_LINES };
    let log =
        fetch(async { Ok(pages.plugins.call(|mut host| async move { host.log(log_request).await }).await?.lines) });
    let after = ctx.query_param("after");
    // The part that the page's script reloads does not include the users, so skip them for such a request.
    let users = async {
        if ctx.is_part_requested("all") { Err(String::new()) } else { bound_users(&pages, &name, &after).await }
    };
    let (found, log, users) = tokio::join!(list_plugins(&pages, &name), log, users);
    let t = ctx.t;
    let entry = match found.map(|mut found| found.pop()) {
        Ok(Some(plugin)) => plugin,
        Ok(None) => return not_found(ctx).await,
        Err(last_error) => pb::Plugin {
            no: name.clone(),
            last_error,
            status: pb::Status::Offline.into(),
            enabled: true,
            ..pb::Plugin::default()
        },
    };
    let page = PluginPage {
        href: path(&["extensions", "plugins", &name]),
        heading: texts::plugin_heading(t, &entry),
        uptime: if entry.pid == 0 {
            String::new()
        } else {
            t.duration(u64::try_from(unix_ms() - entry.started_at_ms).unwrap_or(0))
        },
        calls: entry.calls.iter().map(|calls| method_row(t, calls)).collect(),
        log,
        users,
        fields: settings_form::fields(&entry),
        dialog: Some(ctx.query_param("ask"))
            .filter(|dialog| DIALOGS.contains(&dialog.as_str()) && ctx.can_change(required_right(dialog)))
            .unwrap_or_default(),
        name,
        plugin: entry,
        ctx: &ctx,
    };
    ctx.render(&page, &[("all", &|| page.as_all().render())])
}

fn method_row(t: Lang, entry: &pb::Calls) -> MethodRow {
    MethodRow {
        stats: entry.clone(),
        median: texts::format_us(t, entry.median_us),
        p99: texts::format_us(t, entry.p99_us),
    }
}

/// Finds the users of a plugin in one page of all bindings, which are sorted by user.
async fn bound_users(pages: &Pages, plugin_no: &str, after: &str) -> FetchResult<BoundUsers> {
    let request = cluster::ScanRequest {
        list: Some(Binding::list_key()),
        after: after.to_owned(),
        limit: SCAN_PAGE_MEMBERS,
        changes_after: None,
    };
    let scan = tokio::time::timeout(MANAGER_PAGE_DEADLINE, pages.node.call(request));
    let page = scan.await.map_err(|_| "cluster".to_owned())?.map_err(|err| err.to_string())?;
    let mut bound = page
        .members
        .iter()
        .filter_map(|member| Some((member, Binding::parse(&member.uid)?)))
        .filter(|(_, binding)| binding.plugin_no == plugin_no);
    let visible: Vec<_> = bound.by_ref().take(PAGE_ROWS).collect();
    let last = if bound.next().is_some() {
        visible.last().map(|(member, _)| *member)
    } else if page.more {
        page.members.last()
    } else {
        None
    };
    let next = last.map_or("", |member| &member.uid);
    Ok(BoundUsers {
        next: form_urlencoded::byte_serialize(next.as_bytes()).collect(),
        uids: visible.into_iter().map(|(_, binding)| (path(&["users", &binding.uid]), binding.uid)).collect(),
    })
}

/// Returns the right that an action needs (`operators/rights.rs`).
fn required_right(action_name: &str) -> &'static str {
    match action_name {
        "configure" => "pluginConfigUpdate",
        "bind" => "pluginUserAdd",
        "unbind" => "pluginUserDelete",
        _ => "pluginUninstall",
    }
}

/// Carries out the actions of the page.
pub(super) async fn handle_action(
    State(pages): State<Pages>,
    Path((plugin_no, action_name)): Path<(String, String)>,
    form: PostedForm,
) -> Response {
    if let Some(refusal) = form.check_right(required_right(&action_name)) {
        return refusal;
    }
    let t = form.ctx.t;
    let host = &pages.plugins;
    let plugin = (&*plugin_no).into();
    let uid = form.field("uid").trim();
    let (action, result) = match action_name.as_str() {
        "configure" => {
            let outcome = configure(&pages, &plugin_no, &form).await;
            let with = outcome.as_ref().map(|result| result.changed.join(", ")).unwrap_or_default().into();
            let describe = |result: ConfigureResult| {
                if result.pushed { t.plugin_configured(&plugin_no) } else { t.plugin_configured_offline(&plugin_no) }
            };
            (Action::ConfigurePlugin { plugin, with }, outcome.map(describe))
        }
        "restart" => {
            let outcome = plugins::restart(host, plugin_no.clone()).await.map(|_| t.plugin_restarted(&plugin_no));
            (Action::RestartPlugin { plugin }, outcome.map_err(|err| err.to_string()))
        }
        "enable" => {
            let outcome = plugins::enable(host, plugin_no.clone(), true).await.map(|_| t.plugin_restarted(&plugin_no));
            (Action::EnablePlugin { plugin }, outcome.map_err(|err| err.to_string()))
        }
        "disable" => {
            let outcome = plugins::enable(host, plugin_no.clone(), false).await.map(|_| t.plugin_disabled(&plugin_no));
            (Action::DisablePlugin { plugin }, outcome.map_err(|err| err.to_string()))
        }
        "remove" => {
            let outcome = plugins::uninstall(host, plugin_no.clone(), form.field("purge") == "1")
                .await
                .map(|_| t.plugin_removed(&plugin_no));
            (Action::RemovePlugin { plugin }, outcome.map_err(|err| err.to_string()))
        }
        "bind" => (Action::BindPlugin { plugin, user: uid.into() }, bind(&pages, t, &plugin_no, uid, true).await),
        "unbind" => (Action::UnbindPlugin { plugin, user: uid.into() }, bind(&pages, t, &plugin_no, uid, false).await),
        _ => return not_found(form.ctx).await,
    };
    let message = result.unwrap_or_else(|reason| t.nothing_changed(shorten(&reason)));
    form.audit_and_redirect(&action, &message)
}

async fn configure(pages: &Pages, plugin_no: &str, form: &PostedForm) -> Result<ConfigureResult, String> {
    let plugin = list_plugins(pages, plugin_no).await?.pop().ok_or_else(|| "plugin not found".to_owned())?;
    let config = Json(settings_form::config_from_form(&plugin, |name| form.field(name)));
    plugins::send_config(&pages.plugins, plugin_no, config, form.ctx.can_read_messages())
        .await
        .map_err(|status| form.ctx.t.reason(&Reason::from_status(&status)))
}

async fn bind(pages: &Pages, t: Lang, plugin_no: &str, uid: &str, should_bind: bool) -> Result<String, String> {
    let request = PluginBindingRequest { plugin_no: plugin_no.to_owned(), uid: uid.to_owned() };
    bindings::set_binding(&*pages.node, request, should_bind).await.map_err(|err| err.to_string())?;
    plugins::notify_bindings_changed(&pages.plugins, "").await;
    let uid = shorten(&names::display_name(uid));
    Ok(if should_bind { t.plugin_bound(plugin_no, uid) } else { t.plugin_unbound(plugin_no, uid) })
}
