//! Request extractors of the pages. Every page handler takes a [`PageContext`]: the signed-in operator with session,
//! language and theme. Every handler that changes something takes a [`PostedForm`]: a submitted form.

use std::net::IpAddr;

use askama::Template;
use askama::filters::{Html as HtmlEscaper, escape};
use axum::extract::{FromRef, FromRequest, FromRequestParts, Request};
use axum::http::header::{self, HeaderMap};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use tokio::time::timeout;
use wk_business::audit_actions::Action;
use wk_business::audit_log::AuditLog;
use wk_business::client_info::{ForwardedBy, PeerAddr, TrustedProxies, mark_authenticated};
use wk_business::infra::text::{fnv1a64, format_minute, has_invalid_utf8, parse_form_time, rfc3339};
use wk_business::limits::REQUEST_DEADLINE;
use wk_business::operators::Operator;
use wk_types::Daemon;

use super::action_text::in_english;
use super::{Pages, assets, login};
use crate::lang::{Lang, texts};
use crate::limits::FORM_BYTES_MAX;
use crate::names;

texts! {
    node_did_not_answer(node) = "Node {node} did not answer, so its data is missing or incomplete.",
        "节点 {node} 没有应答，其数据缺失或不完整。";
    nodes_did_not_answer(nodes) = "Nodes {nodes} did not answer, so their data is missing or incomplete.",
        "节点 {nodes} 没有应答，其数据缺失或不完整。";
}

/// A part of a page that the browser script (`assets/live.js`) polls for updates: its name, and a function that renders
/// it.
pub type LivePart<'a> = (&'static str, &'a dyn Fn() -> askama::Result<String>);

/// Maximum length of a message to an operator. Unit: characters.
const FLASH_CHARS_MAX: usize = 290;
/// Maximum length of a text that is quoted in such a message. Unit: characters.
const QUOTE_CHARS_MAX: usize = 200;
/// Maximum length of the URL of a suggested next step. A longer one is left out.
const NEXT_URL_BYTES_MAX: usize = 100;

/// Request data that is available without sign-in.
#[derive(Debug, Clone)]
pub struct RequestInfo {
    /// Language of the reader: `{{ ctx.t.users() }}`.
    pub t: Lang,
    /// `light`, `dark`, or empty for the setting of the reader's system.
    pub theme: &'static str,
    /// Path and query, without the `parts` parameter that the polling script adds.
    pub url: String,
    /// The request came over HTTPS.
    pub is_https: bool,
    pub client_ip: IpAddr,
}

impl RequestInfo {
    pub fn from_parts(parts: &Parts, trusted_proxies: &TrustedProxies) -> Self {
        let cookie = |name| cookie(&parts.headers, name).unwrap_or_default();
        let text = |name: header::HeaderName| {
            parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
        };
        let theme = ["light", "dark"].into_iter().find(|theme| *theme == cookie("wk_theme")).unwrap_or_default();
        let t = Lang::parse(&cookie("wk_lang"))
            .or_else(|| Lang::parse(text(header::ACCEPT_LANGUAGE)))
            .unwrap_or(Lang::English);
        let peer_addr = parts
            .extensions
            .get::<axum::extract::ConnectInfo<PeerAddr>>()
            .map_or(IpAddr::from([0, 0, 0, 0]), |info| info.0.0.ip());
        let is_https = trusted_proxies.trusted_header(peer_addr, &parts.headers, "x-forwarded-proto") == "https";
        Self {
            t,
            theme,
            url: strip_parts_param(&parts.uri),
            is_https,
            client_ip: trusted_proxies.client_ip(peer_addr, &parts.headers),
        }
    }

    /// Returns the URL of a static file.
    pub fn asset_url(&self, name: &str) -> String {
        assets::asset_url(name)
    }

    /// Returns a URL that changes language or colours, and then leads back to this page.
    pub fn preference_url(&self, key: &str, value: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair(key, value)
            .append_pair("to", &self.url)
            .finish();
        format!("/web/look?{query}")
    }

    /// Returns the theme that a click selects.
    pub(crate) fn other_theme(&self) -> &'static str {
        if self.theme == "dark" { "light" } else { "dark" }
    }

    /// Returns the name of the session cookie. Over HTTPS it has a prefix that browsers protect. `cookie_suffix`: see
    /// `Authenticator::cookie_name_suffix`.
    pub(super) fn session_cookie_name(&self, cookie_suffix: &str) -> String {
        format!("{}_{cookie_suffix}", if self.is_https { "__Host-wk_session" } else { "wk_session" })
    }
}

/// Returns path and query without the `parts` parameter.
fn strip_parts_param(uri: &Uri) -> String {
    let rest = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.starts_with("parts="))
        .collect::<Vec<_>>();
    if rest.is_empty() { uri.path().to_owned() } else { format!("{}?{}", uri.path(), rest.join("&")) }
}

/// Value of a cookie.
pub(super) fn cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    let all =
        headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok()).flat_map(|text| text.split(';'));
    all.filter_map(|pair| pair.trim().split_once('=')).find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
}

/// A signed-in operator who opens a page. Without a session, the same URL shows the sign-in page.
#[derive(Debug, Clone)]
pub struct PageContext {
    pub request: RequestInfo,
    /// Language, as in [`RequestInfo`].
    pub t: Lang,
    pub operator: Operator,
    /// Token that each form must carry: `<input type="hidden" name="form" value="{{ ctx.csrf_token }}">`.
    pub csrf_token: String,
    /// Result of the operator's last action. It is shown once.
    pub flash: String,
    /// Suggested next step, shown after the result: a text and its URL.
    pub next_step: Option<(String, String)>,
    /// The serving node, which answers this request.
    pub serving_node: u16,
    /// The node whose URL the reader has opened.
    pub entry_node: u16,
    /// Other nodes have workers too.
    pub is_distributed: bool,
    /// Audit log in which actions are recorded.
    pub(super) audit_log: AuditLog,
    /// See `Authenticator::cookie_name_suffix`.
    pub(super) cookie_suffix: String,
    /// Names of the parts that the script asks for. `None`: the whole page is requested.
    requested_parts: Option<Vec<String>>,
    /// Entity tags of the parts that the browser already has.
    cached_etags: String,
}

/// Returns the names of the parts that the script asks for.
fn parse_requested_parts(uri: &Uri) -> Option<Vec<String>> {
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let (_, names) = query.find(|(key, _)| key == "parts")?;
    Some(names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

impl<S> FromRequestParts<S> for PageContext
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let pages = Pages::from_ref(state);
        let request = RequestInfo::from_parts(parts, &pages.config.proxies);
        let requested = parse_requested_parts(&parts.uri);
        let authenticator = &pages.authenticator;
        let cookie_suffix = authenticator.cookie_name_suffix();
        let session = cookie(&parts.headers, &request.session_cookie_name(&cookie_suffix));
        let Some((operator, session)) =
            session.and_then(|session| Some((authenticator.verify_session(&session)?, session)))
        else {
            // If a form was submitted, go to the overview after sign-in, because the form's target cannot be opened as
            // a page.
            let request =
                if parts.method == Method::GET { request } else { RequestInfo { url: "/web/".to_owned(), ..request } };
            // On this status, the script loads the whole page again.
            return Err(if requested.is_some() {
                StatusCode::UNAUTHORIZED.into_response()
            } else {
                login::login_page(&pages, &request)
            });
        };
        mark_authenticated(&parts.extensions);
        let cached_etags =
            parts.headers.get(header::IF_NONE_MATCH).and_then(|tag| tag.to_str().ok()).unwrap_or_default().to_owned();
        let flash = cookie(&parts.headers, &format!("wk_said_{cookie_suffix}")).unwrap_or_default();
        let mut pairs = form_urlencoded::parse(flash.as_bytes()).into_owned();
        let flash = pairs.next().map(|(text, _)| text).unwrap_or_default();
        let next_step = pairs.next().filter(|(_, href)| href.starts_with("/web/"));
        let t = request.t;
        let csrf_token = authenticator.csrf_token(&session);
        let serving_node = pages.config.node.0;
        let entry_node = parts.extensions.get().map_or(serving_node, |ForwardedBy(entry_node)| entry_node.0);
        // The serving node sees the api of another node only in a distributed cluster.
        let is_distributed = pages.node_table.get().rows_on_all_nodes(Daemon::Api).any(|(addr, _)| !addr.is_local());
        Ok(Self {
            request,
            t,
            operator,
            csrf_token,
            flash,
            next_step,
            serving_node,
            entry_node,
            is_distributed,
            audit_log: authenticator.audit_log.clone(),
            cookie_suffix,
            requested_parts: requested,
            cached_etags,
        })
    }
}

impl PageContext {
    /// Returns whether the operator may change this kind of thing (`Rights`). Operators without the right see no
    /// button. `*` covers everything that has no right of its own.
    pub(crate) fn can_change(&self, resource: &str) -> bool {
        self.operator.rights.can_write(resource)
    }

    /// Returns whether the operator may read the messages of users.
    pub(crate) fn can_read_messages(&self) -> bool {
        self.operator.rights.can_read_messages()
    }

    /// Returns the name of a cookie that only this node sets.
    pub(crate) fn cookie_name(&self, name: &str) -> String {
        format!("{name}_{}", self.cookie_suffix)
    }

    /// Returns whether the whole page is requested, not only parts of it.
    pub(crate) fn is_full_page(&self) -> bool {
        self.requested_parts.is_none()
    }

    /// Returns whether the script asks for this part.
    pub(crate) fn is_part_requested(&self, name: &str) -> bool {
        self.requested_parts.as_ref().is_some_and(|parts| parts.iter().any(|requested_name| requested_name == name))
    }

    /// Returns whether the reader is on this page, or on one below it.
    pub(crate) fn is_under_path(&self, path: &str) -> bool {
        let current = self.request.url.split('?').next().unwrap_or_default();
        current == path || path != "/web/" && current.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns a parameter of the URL, trimmed. Empty: it is missing.
    pub(crate) fn query_param(&self, name: &str) -> String {
        let query = self.request.url.split_once('?').map_or("", |(_, query)| query);
        let value = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value);
        value.map_or_else(String::new, |value| value.trim().to_owned())
    }

    /// Returns whether this part must be rendered, by itself or with the whole page.
    pub(crate) fn should_render(&self, part: &str) -> bool {
        self.is_full_page() || self.is_part_requested(part)
    }

    /// Says which node answers, and whose URL the reader has opened.
    pub(crate) fn node_label(&self) -> String {
        if self.entry_node == self.serving_node {
            self.t.node(self.serving_node)
        } else {
            self.t.entry_and_serving_node(self.entry_node, self.serving_node)
        }
    }

    /// Names the nodes whose data is missing on a page. `None`: all have answered.
    pub(crate) fn missing_nodes_note(&self, nodes: &[u16]) -> Option<String> {
        let ids: Vec<_> = nodes.iter().map(u16::to_string).collect();
        match ids.len() {
            0 => None,
            1 => Some(self.t.node_did_not_answer(ids.concat())),
            _ => Some(self.t.nodes_did_not_answer(ids.join(", "))),
        }
    }

    /// Returns the whole page, or the requested parts that the browser does not have yet. Each part is in a
    /// `<template>` with its tag.
    pub(crate) fn render(&self, page: &impl Template, parts: &[LivePart<'_>]) -> Response {
        let Some(requested) = &self.requested_parts else {
            let mut response = html_response(page.render());
            if !self.flash.is_empty() {
                login::add_cookie(&mut response, &format!("{}=; Path=/web; Max-Age=0", self.cookie_name("wk_said")));
            }
            return response;
        };
        let mut changed = String::new();
        for requested_name in requested {
            // Every page has this part.
            let node_part: LivePart<'_> = ("where", &|| Ok(self.node_label()));
            let found = parts.iter().chain([&node_part]).find(|(part, _)| part == requested_name);
            let Some((name, render)) = found else { return StatusCode::NOT_FOUND.into_response() };
            let text = match render() {
                Ok(text) => text,
                Err(err) => return render_error(&err),
            };
            let tag = format!("{name}.{:x}", fnv1a64(text.as_bytes()));
            if self.cached_etags.split([',', ' ']).any(|cached| cached.trim_matches('"') == tag) {
                continue;
            }
            changed.push_str(&format!("<template data-part=\"{name}\" data-tag=\"{tag}\">{text}</template>"));
        }
        if changed.is_empty() { StatusCode::NOT_MODIFIED.into_response() } else { Html(changed).into_response() }
    }

    /// Sets the status 404 for a page about something that does not exist. Requests for parts keep their status, so
    /// that the script keeps polling: the object may appear later.
    pub(crate) fn with_not_found(&self, mut response: Response) -> Response {
        if self.is_full_page() && response.status() == StatusCode::OK {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        response
    }

    /// Redirects to a page, which shows `flash`.
    pub(crate) fn redirect_with_flash(&self, to: &str, flash: &str) -> Response {
        self.redirect_with_next_step(to, flash, None)
    }

    /// Redirects to a page, which shows `flash` and a suggested next step: a text and its URL.
    fn redirect_with_next_step(&self, to: &str, flash: &str, next_step: Option<(&str, &str)>) -> Response {
        // Browsers drop cookies over 4 KB. A character takes up to 12 bytes there, and a URL up to three times its
        // length.
        let text: String = flash.chars().take(FLASH_CHARS_MAX).collect();
        let mut text: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        if let Some((label, href)) = next_step.filter(|(_, href)| href.len() <= NEXT_URL_BYTES_MAX) {
            text = form_urlencoded::Serializer::for_suffix(text, 0).append_pair(label, href).finish();
        }
        let mut response = redirect(to);
        let name = self.cookie_name("wk_said");
        login::add_cookie(&mut response, &format!("{name}={text}; Path=/web; Max-Age=60; HttpOnly; SameSite=Strict"));
        response
    }

    /// Returns a name for display, with invisible characters marked, so that it cannot be confused with another name.
    #[expect(clippy::unused_self, reason = "templates reach it through the page context")]
    pub(crate) fn display_name(&self, name: &str) -> String {
        names::display_name(name)
    }

    /// Returns a sentence as HTML in which the script converts each time to the reader's time zone.
    #[expect(clippy::unused_self, reason = "templates reach it through the page context")]
    pub(crate) fn markup_times(&self, text: &str) -> String {
        markup_times(text)
    }

    /// Returns a time as markup: in UTC, until the script converts it to the reader's time zone. Unit: ms since 1970.
    #[expect(clippy::unused_self, reason = "templates reach it through the page context")]
    pub(crate) fn time_html(&self, ms: &i64) -> String {
        let timestamp = rfc3339(ms - ms.rem_euclid(1000));
        let clock = timestamp.get(11..16).unwrap_or_default();
        format!("<time datetime=\"{timestamp}\" title=\"{timestamp}\">{clock} UTC</time>")
    }
}

/// Returns a time with its day, like [`PageContext::time_html`].
pub(crate) fn datetime_html(ms: i64) -> String {
    let timestamp = rfc3339(ms - ms.rem_euclid(1000));
    format!("<time datetime=\"{timestamp}\" title=\"{timestamp}\">{} UTC</time>", format_minute(ms))
}

/// Escapes a sentence for a page. Each timestamp in the format of [`format_minute`] that is followed by ` UTC` becomes
/// a [`datetime_html`].
fn markup_times(text: &str) -> String {
    let mut html = String::new();
    let mut parts = text.split(" UTC").peekable();
    while let Some(part) = parts.next() {
        let is_last = parts.peek().is_none();
        let (before, end) = if is_last {
            (part, String::new())
        } else {
            split_trailing_time(part).unwrap_or_else(|| (part, " UTC".to_owned()))
        };
        let Ok(before) = escape(before, HtmlEscaper);
        html.push_str(&format!("{}{end}", before.0));
    }
    html
}

/// Splits off the time at the end of `text`. Returns the text before it, and the time as HTML.
fn split_trailing_time(text: &str) -> Option<(&str, String)> {
    let start = text.len().checked_sub("2026-11-23 08:39".len())?;
    let (before, time) = text.split_at_checked(start)?;
    Some((before, datetime_html(parse_form_time(&time.replace(' ', "T"))?)))
}

/// Shortens a text so that a message to an operator can quote it. The message is sent in a cookie.
pub(crate) fn shorten(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.chars().count() <= QUOTE_CHARS_MAX {
        text
    } else {
        text.chars().take(QUOTE_CHARS_MAX - 1).chain(['…']).collect()
    }
}

/// Redirects to another page of the manager.
pub(super) fn redirect(to: &str) -> Response {
    // A URL like `//host` would lead to another site.
    let to = if to.starts_with("/web") { to } else { "/web/" };
    (StatusCode::SEE_OTHER, [(header::LOCATION, to)]).into_response()
}

/// Creates the response for a rendered page.
pub fn html_response(rendered: askama::Result<String>) -> Response {
    rendered.map_or_else(|err| render_error(&err), |text| Html(text).into_response())
}

fn render_error(err: &askama::Error) -> Response {
    tracing::error!(%err, "a page could not be rendered");
    StatusCode::INTERNAL_SERVER_ERROR.into_response()
}

/// Fields of a form that was sent from a page of this session.
#[derive(Debug)]
pub(crate) struct PostedForm {
    pub ctx: PageContext,
    fields: Vec<(String, String)>,
}

impl<S> FromRequest<S> for PostedForm
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let ctx = PageContext::from_request_parts(&mut parts, state).await?;
        let fields = read_form_fields(body, FORM_BYTES_MAX).await?;
        let form = Self { ctx, fields };
        if is_cross_site(&parts.headers) || form.field("form") != form.ctx.csrf_token {
            return Err(form.redirect_back(form.ctx.t.form_expired()));
        }
        Ok(form)
    }
}

/// Returns whether a page of another site sent this request. Browsers send this header only over HTTPS, and old ones
/// never do.
pub fn is_cross_site(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

pub(super) async fn read_body(body: axum::body::Body, bytes_max: usize) -> Result<axum::body::Bytes, Response> {
    let body = timeout(REQUEST_DEADLINE, axum::body::to_bytes(body, bytes_max))
        .await
        .map_err(|_| StatusCode::REQUEST_TIMEOUT.into_response())?;
    body.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE.into_response())
}

/// Reads the fields of a form of at most `bytes_max` bytes.
pub(super) async fn read_form_fields(
    body: axum::body::Body,
    bytes_max: usize,
) -> Result<Vec<(String, String)>, Response> {
    let body = read_body(body, bytes_max).await?;
    let fields: Vec<(String, String)> = form_urlencoded::parse(&body).into_owned().collect();
    let is_utf8 = std::str::from_utf8(&body)
        .is_ok_and(|raw| !fields.iter().any(|(name, value)| has_invalid_utf8(raw, &[name, value])));
    if is_utf8 {
        Ok(fields)
    } else {
        Err((StatusCode::BAD_REQUEST, "表单不是UTF-8编码！ The form is not UTF-8").into_response())
    }
}

impl PostedForm {
    /// Returns a field. Empty: it is missing.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns a refusal if the operator may not change this kind of thing ([`PageContext::can_change`]).
    pub(crate) fn check_right(&self, resource: &'static str) -> Option<Response> {
        if self.ctx.can_change(resource) {
            return None;
        }
        Some(self.redirect_back(&self.ctx.t.not_allowed(resource)))
    }

    /// Records an action with its result, and redirects to the page with the form, which shows the result.
    pub(crate) fn audit_and_redirect(&self, action: &Action, result: &str) -> Response {
        self.audit_and_redirect_to(self.field("to"), action, result)
    }

    /// Does the same as [`PostedForm::audit_and_redirect`], but redirects to another page.
    pub(crate) fn audit_and_redirect_to(&self, to: &str, action: &Action, result: &str) -> Response {
        self.audit_with_next_step(to, action, result, None)
    }

    /// Does the same as [`PostedForm::audit_and_redirect_to`], with a suggested next step: a text and its URL.
    pub(crate) fn audit_with_next_step(
        &self,
        to: &str,
        action: &Action,
        result: &str,
        next_step: Option<(&str, &str)>,
    ) -> Response {
        self.audit(action, result);
        self.ctx.redirect_with_next_step(to, result, next_step)
    }

    /// Records an action with its result in the audit log.
    pub(crate) fn audit(&self, action: &Action, result: &str) {
        tracing::info!(operator = &*self.ctx.operator.name, what = in_english(action), result, "operator action");
        self.ctx.audit_log.record(&self.ctx.operator.name, action, result);
    }

    /// Redirects to the page with the form, without a record.
    pub(crate) fn redirect_back(&self, flash: &str) -> Response {
        self.ctx.redirect_with_flash(self.field("to"), flash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_marked_up_and_text_is_escaped() {
        let at = "2026-12-22T17:30:00Z";
        let time = format!("<time datetime=\"{at}\" title=\"{at}\">2026-12-22 17:30 UTC</time>");
        assert_eq!(
            markup_times("until 2026-12-22 17:30 UTC, because: <b> UTC"),
            format!("until {time}, because: &#60;b&#62; UTC")
        );
        for other in ["", "UTC", "群组群组群组群组 UTC", "2026-13-22 17:30 UTC", "2026-12-22 17:30"] {
            assert_eq!(markup_times(other), other);
        }
    }

    #[test]
    fn long_quote_is_shortened() {
        assert_eq!((shorten("no\n  way"), shorten(&"字".repeat(300)).chars().count()), ("no way".to_owned(), 200));
    }

    #[test]
    fn parts_parameter_is_split_from_the_url() {
        let split = |uri: &str| {
            let uri: Uri = uri.parse().unwrap();
            (strip_parts_param(&uri), parse_requested_parts(&uri).map(|parts| parts.join(" ")))
        };
        assert_eq!(split("/web/?span=6h&parts=now%2Cpast"), ("/web/?span=6h".into(), Some("now past".into())));
        assert_eq!(split("/web/?q=parts"), ("/web/?q=parts".into(), None));
    }
}
