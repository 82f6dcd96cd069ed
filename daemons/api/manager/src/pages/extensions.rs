//! Shows the state of webhooks and plugins: an overview page, and a page for each webhook and plugin.
//!
//! [`texts`] describes their states, [`webhook`] and [`plugin`] are the detail pages, [`settings_form`] creates a form
//! from the fields that a plugin defines.

mod plugin;
mod settings_form;
mod texts;
mod webhook;

use askama::Template;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use tokio::time::timeout;
use tonic::{Request, Status};
use wk_business::audit_actions::Action;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::metrics::LastResponse;
use wk_business::operators::rights::RESOURCE_INSTALL;
use wk_business::plugins;
use wk_config::{OnTimeout, SecretUrl};
use wk_os::clock::unix_ms;
use wk_proto::api::v1 as api;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::plugin::v1 as plugin_pb;

use super::Pages;
use super::context::{PageContext, PostedForm, shorten};
use super::route::{FormRetry, Route};
use super::severity::Severity;
use crate::lang::Lang;
use crate::names::path;
use texts::{Badge, ExtensionsHealth};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::view("/web/extensions", get(show)),
        Route::form("/web/extensions/install", post(install), FormRetry::Never),
        Route::view("/web/extensions/webhooks/{name}", get(webhook::show)),
        Route::form("/web/extensions/webhooks/{name}/{order}", post(webhook::handle_action), FormRetry::Never),
        Route::view("/web/extensions/plugins/{no}", get(plugin::show)),
        Route::form("/web/extensions/plugins/{no}/{order}", post(plugin::handle_action), FormRetry::Never),
    ]
}

/// Answer of a part of the node, or the error text.
pub(super) type FetchResult<T> = Result<T, String>;

/// Waits for an answer, at most for [`MANAGER_PAGE_DEADLINE`].
async fn fetch<T>(call: impl Future<Output = Result<T, Status>>) -> FetchResult<T> {
    match timeout(MANAGER_PAGE_DEADLINE, call).await {
        Ok(result) => result.map_err(|status| status.message().to_owned()),
        Err(_) => Err(format!("no answer within {} s", MANAGER_PAGE_DEADLINE.as_secs())),
    }
}

/// Lists all webhook endpoints.
pub(super) async fn list_webhooks(pages: &Pages) -> FetchResult<Vec<api::Endpoint>> {
    fetch(async { Ok(pages.webhooks.list(Request::new(api::ListRequest {})).await?.into_inner().endpoints) }).await
}

/// Lists the plugins with the id `plugin_no`, or all plugins if `plugin_no` is empty.
async fn list_plugins(pages: &Pages, plugin_no: &str) -> FetchResult<Vec<plugin_pb::Plugin>> {
    let request = plugin_pb::ListRequest { no: plugin_no.to_owned() };
    fetch(async { Ok(pages.plugins.call(|mut host| async move { host.list(request).await }).await?.plugins) }).await
}

/// A row of the webhook table.
struct WebhookRow {
    href: String,
    state: Badge,
    backlog: String,
    endpoint: api::Endpoint,
}

/// A row of the plugin table.
struct PluginRow {
    href: String,
    state: Badge,
    calls: u64,
    failed: u64,
    p99: String,
    plugin: plugin_pb::Plugin,
}

/// A kind of request to the backend: the `beforeSend` hook, or the datasource.
struct BackendHook {
    purpose: &'static str,
    url: String,
    state: Badge,
    stats: String,
}

#[derive(Template)]
#[template(path = "extensions.html", blocks = ["all"])]
struct ExtensionsPage<'a> {
    ctx: &'a PageContext,
    heading: Badge,
    advice: String,
    webhooks: FetchResult<Vec<WebhookRow>>,
    hooks: Vec<BackendHook>,
    plugins: FetchResult<Vec<PluginRow>>,
    /// Folder with the programs of plugins.
    plugins_dir: &'a str,
    show_install_dialog: bool,
}

async fn show(State(pages): State<Pages>, ctx: PageContext) -> Response {
    let (webhooks, plugins) = tokio::join!(list_webhooks(&pages), list_plugins(&pages, ""));
    let t = ctx.t;
    let now_ms = unix_ms();
    let hook_down = pages.metrics.is_hook_unresponsive();
    let no_hooks = pages.config.before_send.url.is_empty() && pages.config.datasource.is_none();
    let health = ExtensionsHealth {
        webhooks: webhooks.as_ref().ok().map(Vec::as_slice),
        plugins: plugins.as_ref().ok().map(Vec::as_slice),
        hook_down,
        no_hooks,
    };
    let (heading, advice) = match health.heading(t, now_ms) {
        (heading, _) if heading.severity == Severity::Normal && pages.metrics.is_datasource_unresponsive() => {
            (Badge { severity: Severity::Warning, text: t.datasource_down().to_owned() }, String::new())
        }
        (heading, _)
            if heading.severity == Severity::Normal
                && [&pages.metrics.hook_last_response, &pages.metrics.datasource_last_response]
                    .iter()
                    .any(|last| last.parse_error().is_some()) =>
        {
            (Badge { severity: Severity::Warning, text: t.extensions_bad_response().to_owned() }, String::new())
        }
        other => other,
    };
    let page = ExtensionsPage {
        ctx: &ctx,
        heading,
        advice,
        webhooks: webhooks.map(|entries| entries.into_iter().map(|entry| webhook_row(t, entry, now_ms)).collect()),
        hooks: backend_hooks(&pages, &ctx),
        plugins: plugins.map(|entries| entries.into_iter().map(|entry| plugin_row(t, entry)).collect()),
        plugins_dir: &pages.config.monitoring.plugins_dir,
        show_install_dialog: ctx.query_param("ask") == "install" && ctx.can_change(RESOURCE_INSTALL),
    };
    ctx.render(&page, &[("all", &|| page.as_all().render())])
}

fn webhook_row(t: Lang, entry: api::Endpoint, now_ms: i64) -> WebhookRow {
    WebhookRow {
        href: path(&["extensions", "webhooks", &entry.name]),
        state: texts::webhook_badge(t, &entry, now_ms),
        backlog: texts::describe_backlog(t, entry.waiting, entry.notices),
        endpoint: entry,
    }
}

fn plugin_row(t: Lang, entry: plugin_pb::Plugin) -> PluginRow {
    PluginRow {
        href: path(&["extensions", "plugins", texts::plugin_name(&entry)]),
        state: texts::plugin_badge(t, &entry),
        calls: entry.calls.iter().map(|calls| calls.calls).sum(),
        failed: entry.calls.iter().map(|calls| calls.failed).sum(),
        p99: entry
            .calls
            .iter()
            .map(|calls| calls.p99_us)
            .max()
            .filter(|us| *us > 0)
            .map_or_else(String::new, |us| texts::format_us(t, us)),
        plugin: entry,
    }
}

/// Describes the `beforeSend` hook and the datasource, if they are configured.
fn backend_hooks(pages: &Pages, ctx: &PageContext) -> Vec<BackendHook> {
    let config = &pages.config;
    let metrics = &pages.metrics;
    let t = ctx.t;
    let before_send = &config.before_send;
    let mut hooks = Vec::new();
    if !before_send.url.is_empty() {
        let timeout_text = if before_send.on_timeout == OnTimeout::Allow {
            t.hook_state_down_allowing()
        } else {
            t.hook_state_down_refusing()
        };
        let [allowed, refused, changed, timeouts] = metrics.verdict_counts().map(|count| t.count(count));
        hooks.push(BackendHook {
            purpose: t.hook_purpose_send(),
            url: before_send.url.to_string(),
            state: if metrics.is_hook_unresponsive() {
                Badge { severity: Severity::Critical, text: timeout_text.to_owned() }
            } else {
                last_response_badge(t, &metrics.hook_last_response)
            },
            stats: t.hook_verdicts(allowed, refused, changed, timeouts),
        });
    }
    if let Some(url) = &config.datasource {
        let down = Badge { severity: Severity::Warning, text: t.hook_state_down().to_owned() };
        hooks.push(BackendHook {
            purpose: if config.datasource_pulls.is_empty() {
                t.hook_purpose_accounts()
            } else {
                t.hook_purpose_members()
            },
            url: url.to_string(),
            state: if metrics.is_datasource_unresponsive() {
                down
            } else {
                last_response_badge(t, &metrics.datasource_last_response)
            },
            stats: String::new(),
        });
    }
    hooks
}

fn last_response_badge(t: Lang, last: &LastResponse) -> Badge {
    match last.parse_error() {
        Some(reason) => Badge { severity: Severity::Warning, text: t.hook_state_bad_response(reason) },
        None if last.has_requested() => Badge { severity: Severity::Normal, text: t.hook_state_ok().to_owned() },
        None => Badge { severity: Severity::Info, text: t.hook_state_unused().to_owned() },
    }
}

async fn install(State(pages): State<Pages>, form: PostedForm) -> Response {
    if let Some(refusal) = form.check_right(RESOURCE_INSTALL) {
        return refusal;
    }
    let t = form.ctx.t;
    let url = form.field("url").trim().to_owned();
    let action = Action::InstallPlugin { address: SecretUrl::from(url.as_str()).to_string().into() };
    let result = match plugins::install(&pages.plugins, url).await {
        Ok(installed) => t.plugin_installed(installed.name),
        Err(err) => t.plugin_not_installed(shorten(&err.to_string())),
    };
    form.audit_and_redirect(&action, &result)
}
