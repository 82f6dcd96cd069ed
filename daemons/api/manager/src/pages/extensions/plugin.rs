//! The page of one plugin: its calls, its log, the users bound to it, and the actions (*orders*) that operators can take.

use askama::Template;
use axum::extract::{Path, State};
use axum::response::Response;
use wk_business::actions::Action;
use wk_business::dto::{Json, UserPlugin};
use wk_business::limits::{PAGE_DEADLINE, SCAN_PAGE_MEMBERS};
use wk_business::plugins::{self as domain, bindings};
use wk_business::text::unix_ms;
use wk_proto::Binding;
use wk_proto::cluster::v1 as cluster;
use wk_proto::plugin::v1 as pb;

use super::settings_form::{self, Field};
use super::texts::{self, Shown};
use super::{Known, known, plugins};
use crate::limits::PAGE_ROWS;
use crate::pages::lang::{Lang, texts};
use crate::pages::visit::{Order, Visit, short};
use crate::pages::{Pages, names, nowhere, path};

texts! {
    plugin_configure = "Configure…", "配置…";
    plugin_configure_question(name) = "Configure {name}", "配置 {name}";
    plugin_configure_means = "The plugin gets the new settings at once. An empty field selects the plugin's own default.", "立即生效。留空则使用插件的默认值。";
    plugin_configure_do = "Save", "保存";
    plugin_default = "the plugin's default", "使用插件默认值";
    plugin_yes = "yes", "是";
    plugin_no = "no", "否";
    plugin_restart = "Restart…", "重启…";
    plugin_restart_question(name) = "Restart {name}?", "重启 {name}？";
    plugin_restart_means = "Its routes answer again after a moment. Messages wait for it until its calls time out.", "它的接口稍后恢复。消息会在调用时限内等待它。";
    plugin_restart_do = "Restart", "重启";
    plugin_start = "Start using", "启用";
    plugin_stop = "Stop using…", "停用…";
    plugin_stop_question(name) = "Stop using {name}?", "停用 {name}？";
    plugin_stop_means = "Its process ends, messages pass without it, and its routes answer 400 until you start it.", "进程将结束，消息不再经过它，其接口返回 400，直到重新启用。";
    plugin_stop_do = "Stop using", "停用";
    plugin_remove = "Remove…", "移除…";
    plugin_remove_question(name) = "Remove {name}?", "移除 {name}？";
    plugin_remove_means = "Its program and its configuration are deleted. Users for whom it answers get no answers.", "程序和配置将被删除。由它回复的用户不再收到回复。";
    plugin_remove_data = "Delete its data, too", "同时删除它的数据";
    plugin_remove_do = "Remove", "移除";
    plugin_version = "Version", "版本";
    plugin_file = "Program", "程序";
    plugin_up = "Runs for", "已运行";
    plugin_restarts = "Restarts", "重启次数";
    plugin_does = "Does", "功能";
    plugin_external = "Started by hand: it is neither restarted nor ended.", "手动启动：不会被重启或结束。";
    plugin_method = "Call", "调用";
    plugin_median = "Median", "中位耗时";
    plugin_waiting = "Waiting", "等待中";
    plugin_dropped = "Given up", "已放弃";
    plugin_log = "What it printed last", "最近的输出";
    plugin_log_empty = "It has printed nothing.", "没有输出。";
    plugin_users = "Answers for these users", "代为回复的用户";
    plugin_users_none = "It answers for no user.", "没有由它回复的用户。";
    plugin_users_away(why) = "Its users cannot be read now: {why}", "目前无法读取它的用户：{why}";
    plugin_users_more = "Search further", "继续查找";
    plugin_uid = "Uid", "用户 ID";
    plugin_bind = "Let it answer", "由它回复";
    plugin_unbind = "Take away", "取消";
    plugin_configured(name) = "{name} is configured.", "{name} 已配置。";
    plugin_configured_later(name) = "{name} is configured. It gets the new settings when it connects.", "{name} 已配置，连接后生效。";
    plugin_restarted(name) = "{name} has started.", "{name} 已启动。";
    plugin_disabled(name) = "{name} is stopped.", "{name} 已停用。";
    plugin_removed(name) = "{name} was removed.", "{name} 已移除。";
    plugin_bound(name, uid) = "{name} answers for {uid}.", "{name} 现在代 {uid} 回复。";
    plugin_unbound(name, uid) = "{name} no longer answers for {uid}.", "{name} 不再代 {uid} 回复。";
}

/// Orders that need a confirmation.
const ASKS: [&str; 4] = ["configure", "restart", "disable", "remove"];
/// Number of log lines on the page.
const LOG_LINES: u32 = 100;

/// Statistics of one method.
struct Calls {
    of: pb::Calls,
    median: String,
    slowest: String,
}

/// A page of users. `next`: position at which the search continues; empty: it is complete.
struct Users {
    uids: Vec<(String, String)>,
    next: String,
}

#[derive(Template)]
#[template(path = "extensions-plugin.html", blocks = ["all"])]
struct PluginPage<'a> {
    v: &'a Visit,
    here: String,
    name: String,
    head: Shown,
    up: String,
    calls: Vec<Calls>,
    log: Known<Vec<String>>,
    users: Known<Users>,
    fields: Vec<Field>,
    /// Name of the order to confirm. Empty: there is none.
    ask: String,
    of: pb::Plugin,
}

pub(super) async fn show(State(pages): State<Pages>, Path(name): Path<String>, v: Visit) -> Response {
    let log = pb::LogRequest { no: name.clone(), lines: LOG_LINES };
    let log = known(async { Ok(pages.plugins.call(|mut host| async move { host.log(log).await }).await?.lines) });
    let after = v.asked("after");
    // The part that the page's script reloads does not include the users, so skip them for such a request.
    let users = async { if v.is_part("all") { Err(String::new()) } else { users(&pages, &name, &after).await } };
    let (found, log, users) = tokio::join!(plugins(&pages, &name), log, users);
    let t = v.t;
    let of = match found.map(|mut found| found.pop()) {
        Ok(Some(plugin)) => plugin,
        Ok(None) => return nowhere(v).await,
        Err(last_error) => {
            pb::Plugin { no: name.clone(), last_error, status: pb::Status::Offline.into(), enabled: true, ..pb::Plugin::default() }
        }
    };
    let calls = |of: &pb::Calls| Calls { of: of.clone(), median: texts::time(t, of.median_us), slowest: texts::time(t, of.p99_us) };
    let page = PluginPage {
        here: path(&["extensions", "plugins", &name]),
        head: texts::plugin_sentence(t, &of),
        up: if of.pid == 0 { String::new() } else { t.span(u64::try_from(unix_ms() - of.started_at_ms).unwrap_or(0)) },
        calls: of.calls.iter().map(calls).collect(),
        log,
        users,
        fields: settings_form::fields(&of),
        ask: Some(v.asked("ask")).filter(|ask| ASKS.contains(&ask.as_str()) && v.may(right(ask))).unwrap_or_default(),
        name,
        of,
        v: &v,
    };
    v.show(&page, &[("all", &|| page.as_all().render())])
}

/// Finds the users of a plugin in one page of all bindings, which are sorted by user.
async fn users(pages: &Pages, no: &str, after: &str) -> Known<Users> {
    let request = cluster::ScanRequest { list: Some(Binding::list()), after: after.to_owned(), limit: SCAN_PAGE_MEMBERS };
    let scan = tokio::time::timeout(PAGE_DEADLINE, pages.node.scan(request));
    let page = scan.await.map_err(|_| "cluster".to_owned())?.map_err(|err| err.to_string())?;
    let mut bound = page.members.iter().filter_map(|member| Some((member, Binding::parse(&member.uid)?))).filter(|(_, of)| of.no == no);
    let shown: Vec<_> = bound.by_ref().take(PAGE_ROWS).collect();
    let last = if bound.next().is_some() { shown.last().map(|(member, _)| *member) } else { page.members.last().filter(|_| page.more) };
    let next = last.map_or("", |member| &member.uid);
    Ok(Users {
        next: form_urlencoded::byte_serialize(next.as_bytes()).collect(),
        uids: shown.into_iter().map(|(_, of)| (path(&["users", &of.uid]), of.uid)).collect(),
    })
}

/// Returns the right that an order needs (`operators/rights.rs`).
fn right(what: &str) -> &'static str {
    match what {
        "configure" => "pluginConfigUpdate",
        "bind" => "pluginUserAdd",
        "unbind" => "pluginUserDelete",
        _ => "pluginUninstall",
    }
}

/// Carries out the orders of the page.
pub(super) async fn order(State(pages): State<Pages>, Path((no, what)): Path<(String, String)>, order: Order) -> Response {
    if let Some(refusal) = order.refuse(right(&what)) {
        return refusal;
    }
    let t = order.visit.t;
    let host = &pages.plugins;
    let plugin = (&*no).into();
    let uid = order.field("uid").trim();
    let (action, result) = match what.as_str() {
        "configure" => (Action::ConfigurePlugin { plugin }, configure(&pages, t, &no, &order).await),
        "restart" => {
            let done = domain::restart(host, no.clone()).await.map(|_| t.plugin_restarted(&no));
            (Action::RestartPlugin { plugin }, done.map_err(|err| err.to_string()))
        }
        "enable" => {
            let done = domain::enable(host, no.clone(), true).await.map(|_| t.plugin_restarted(&no));
            (Action::EnablePlugin { plugin }, done.map_err(|err| err.to_string()))
        }
        "disable" => {
            let done = domain::enable(host, no.clone(), false).await.map(|_| t.plugin_disabled(&no));
            (Action::DisablePlugin { plugin }, done.map_err(|err| err.to_string()))
        }
        "remove" => {
            let done = domain::uninstall(host, no.clone(), order.field("purge") == "1").await.map(|_| t.plugin_removed(&no));
            (Action::RemovePlugin { plugin }, done.map_err(|err| err.to_string()))
        }
        "bind" => (Action::BindPlugin { plugin, user: uid.into() }, bind(&pages, t, &no, uid, true).await),
        "unbind" => (Action::UnbindPlugin { plugin, user: uid.into() }, bind(&pages, t, &no, uid, false).await),
        _ => return nowhere(order.visit).await,
    };
    let said = result.unwrap_or_else(|why| t.not_done(short(&t.quoted(&why))));
    order.done(&action, &said)
}

async fn configure(pages: &Pages, t: Lang, no: &str, order: &Order) -> Result<String, String> {
    let plugin = plugins(pages, no).await?.pop().ok_or_else(|| "plugin not found".to_owned())?;
    let config = Json(settings_form::filled(&plugin, |name| order.field(name)));
    let configured = domain::configure(&pages.plugins, no, config).await.map_err(|err| err.to_string())?;
    Ok(if configured.pushed { t.plugin_configured(no) } else { t.plugin_configured_later(no) })
}

async fn bind(pages: &Pages, t: Lang, no: &str, uid: &str, add: bool) -> Result<String, String> {
    let request = UserPlugin { plugin_no: no.to_owned(), uid: uid.to_owned() };
    bindings::change(&*pages.node, request, add).await.map_err(|err| err.to_string())?;
    domain::rebound(&pages.plugins, "").await;
    let uid = short(&names::shown(uid));
    Ok(if add { t.plugin_bound(no, uid) } else { t.plugin_unbound(no, uid) })
}
