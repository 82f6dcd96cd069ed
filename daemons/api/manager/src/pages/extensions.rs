//! Shows the state of webhooks and plugins: an overview page, and a page for each webhook and plugin.
//!
//! [`texts`] describes their states, [`webhook`] and [`plugin`] are the detail pages, [`settings_form`] creates a form from the fields that a plugin
//! defines.

mod plugin;
mod settings_form;
mod texts;
mod webhook;

use askama::Template;
use axum::Router;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{get, post};
use tokio::time::timeout;
use tonic::{Request, Status};
use wk_business::actions::Action;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::metrics::LastAnswer;
use wk_business::operators::rights::INSTALL;
use wk_business::plugins;
use wk_business::text::{unix_ms, without_secrets};
use wk_config::OnTimeout;
use wk_proto::api::v1 as api;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::plugin::v1 as host;

use super::visit::{Order, Visit, short};
use super::{Pages, path};
use texts::{Mood, Shown};

pub(super) fn routes() -> Router<Pages> {
    Router::new()
        .route("/web/extensions", get(show))
        .route("/web/extensions/install", post(install))
        .route("/web/extensions/webhooks/{name}", get(webhook::show))
        .route("/web/extensions/webhooks/{name}/{order}", post(webhook::order))
        .route("/web/extensions/plugins/{no}", get(plugin::show))
        .route("/web/extensions/plugins/{no}/{order}", post(plugin::order))
}

/// Answer of a part of the node, or the error text.
pub(super) type Known<T> = Result<T, String>;

/// Waits for an answer, at most for [`PAGE_DEADLINE`].
async fn known<T>(call: impl Future<Output = Result<T, Status>>) -> Known<T> {
    match timeout(PAGE_DEADLINE, call).await {
        Ok(answer) => answer.map_err(|status| status.message().to_owned()),
        Err(_) => Err(format!("no answer within {} s", PAGE_DEADLINE.as_secs())),
    }
}

/// Lists all webhook endpoints.
pub(super) async fn webhooks(pages: &Pages) -> Known<Vec<api::Endpoint>> {
    known(async { Ok(pages.webhooks.list(Request::new(api::ListRequest {})).await?.into_inner().endpoints) }).await
}

/// Lists the plugins with the id `no`, or all plugins if `no` is empty.
async fn plugins(pages: &Pages, no: &str) -> Known<Vec<host::Plugin>> {
    let request = host::ListRequest { no: no.to_owned() };
    known(async { Ok(pages.plugins.call(|mut host| async move { host.list(request).await }).await?.plugins) }).await
}

/// A row of the webhook table.
struct WebhookRow {
    href: String,
    state: Shown,
    waits: String,
    of: api::Endpoint,
}

/// A row of the plugin table.
struct PluginRow {
    href: String,
    state: Shown,
    calls: u64,
    failed: u64,
    slowest: String,
    of: host::Plugin,
}

/// A kind of request to the backend: the `beforeSend` hook, or the datasource.
struct Question {
    what: &'static str,
    url: String,
    state: Shown,
    facts: String,
}

#[derive(Template)]
#[template(path = "extensions.html", blocks = ["all"])]
struct ExtensionsPage<'a> {
    v: &'a Visit,
    head: Shown,
    advice: &'static str,
    webhooks: Known<Vec<WebhookRow>>,
    questions: Vec<Question>,
    plugins: Known<Vec<PluginRow>>,
    /// Folder with the programs of plugins.
    plugins_dir: &'a str,
    asks: bool,
}

async fn show(State(pages): State<Pages>, v: Visit) -> Response {
    let (webhooks, plugins) = tokio::join!(webhooks(&pages), plugins(&pages, ""));
    let (t, now_ms) = (v.t, unix_ms());
    let away = pages.metrics.hook_is_silent();
    let none = pages.config.before_send.url.is_empty() && pages.config.datasource.is_none();
    let mood = Mood { webhooks: webhooks.as_ref().ok().map(Vec::as_slice), plugins: plugins.as_ref().ok().map(Vec::as_slice), away, none };
    let (head, advice) = match mood.sentence(t, now_ms) {
        (head, _) if head.class.is_empty() && pages.metrics.datasource_is_silent() => {
            (Shown { class: "warn", text: t.extensions_source_away().to_owned() }, "")
        }
        (head, _)
            if head.class.is_empty()
                && [&pages.metrics.hook_last, &pages.metrics.datasource_last].iter().any(|one| one.why().is_some()) =>
        {
            (Shown { class: "warn", text: t.extensions_misread().to_owned() }, "")
        }
        said => said,
    };
    let webhook = |of: api::Endpoint| WebhookRow {
        href: path(&["extensions", "webhooks", &of.name]),
        state: texts::webhook(t, &of, now_ms),
        waits: texts::waiting(t, of.waiting, of.notices),
        of,
    };
    let plugin = |of: host::Plugin| PluginRow {
        href: path(&["extensions", "plugins", texts::name(&of)]),
        state: texts::plugin(t, &of),
        calls: of.calls.iter().map(|calls| calls.calls).sum(),
        failed: of.calls.iter().map(|calls| calls.failed).sum(),
        slowest: of.calls.iter().map(|calls| calls.p99_us).max().filter(|us| *us > 0).map_or_else(String::new, |us| texts::time(t, us)),
        of,
    };
    let page = ExtensionsPage {
        v: &v,
        head,
        advice,
        webhooks: webhooks.map(|all| all.into_iter().map(webhook).collect()),
        questions: questions(&pages, &v),
        plugins: plugins.map(|all| all.into_iter().map(plugin).collect()),
        plugins_dir: &pages.config.shown.plugins_dir,
        asks: v.asked("ask") == "install" && v.may(INSTALL),
    };
    v.show(&page, &[("all", &|| page.as_all().render())])
}

/// Describes the `beforeSend` hook and the datasource, if they are configured.
fn questions(pages: &Pages, v: &Visit) -> Vec<Question> {
    let config = &pages.config;
    let metrics = &pages.metrics;
    let t = v.t;
    let hook = &config.before_send;
    let works = |last: &LastAnswer| match last.why() {
        Some(why) => Shown { class: "warn", text: t.question_misread(why) },
        None if last.was_asked() => Shown { class: "", text: t.question_answered().to_owned() },
        None => Shown { class: "", text: t.question_unknown().to_owned() },
    };
    let mut questions = Vec::new();
    if !hook.url.is_empty() {
        let silent = if hook.on_timeout == OnTimeout::Allow { t.question_passed() } else { t.question_refused() };
        let [allowed, refused, changed, silence] = metrics.verdicts().map(|count| t.count(count));
        questions.push(Question {
            what: t.question_send(),
            url: without_secrets(&hook.url),
            state: if metrics.hook_is_silent() { Shown { class: "bad", text: silent.to_owned() } } else { works(&metrics.hook_last) },
            facts: t.question_verdicts(allowed, refused, changed, silence),
        });
    }
    if let Some(url) = &config.datasource {
        let away = Shown { class: "warn", text: t.question_away().to_owned() };
        questions.push(Question {
            what: if config.pulls.is_empty() { t.question_accounts() } else { t.question_members() },
            url: without_secrets(url),
            state: if metrics.datasource_is_silent() { away } else { works(&metrics.datasource_last) },
            facts: String::new(),
        });
    }
    questions
}

async fn install(State(pages): State<Pages>, order: Order) -> Response {
    if let Some(no) = order.refuse(INSTALL) {
        return no;
    }
    let (t, url) = (order.visit.t, order.field("url").trim().to_owned());
    let action = Action::InstallPlugin { address: without_secrets(&url).into() };
    let result = match plugins::install(&pages.plugins, url).await {
        Ok(installed) => t.plugin_installed(installed.name),
        Err(err) => t.plugin_not_installed(short(&err.to_string())),
    };
    order.done(&action, &result)
}
