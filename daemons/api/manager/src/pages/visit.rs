//! Request extractors of the pages. Every page handler takes a [`Visit`]: the signed-in operator with session, language and theme. Every handler that
//! changes something takes an [`Order`]: a submitted form.

use std::net::IpAddr;

use askama::Template;
use askama::filters::{Html as Markup, escape};
use axum::extract::{FromRef, FromRequest, FromRequestParts, Request};
use axum::http::header::{self, HeaderMap};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, Uri};
use axum::response::{Html, IntoResponse, Response};
use tokio::time::timeout;
use wk_business::actions::Action;
use wk_business::client::{Peer, Proxies, Through, trust};
use wk_business::ledger::Ledger;
use wk_business::limits::REQUEST_DEADLINE;
use wk_business::operators::Operator;
use wk_business::text::{fnv1a64, is_broken, minute, ms_of, rfc3339};

use super::lang::Lang;
use super::sentences::in_english;
use super::{Pages, assets, login, names};
use crate::limits::FORM_BYTES_MAX;

/// A part of a page that the browser script (`assets/live.js`) polls for updates: its name, and a function that renders it.
pub type Part<'a> = (&'static str, &'a dyn Fn() -> askama::Result<String>);

/// Maximum length of a message to an operator. Unit: characters.
const SAID_MAX: usize = 290;
/// Maximum length of a text that is quoted in such a message. Unit: characters.
const QUOTED_MAX: usize = 200;
/// Maximum length of the address of a suggested next step. A longer one is left out.
const NEXT_BYTES_MAX: usize = 100;

/// Request data that is available without sign-in.
#[derive(Debug, Clone)]
pub struct Look {
    /// Language of the reader: `{{ v.t.users() }}`.
    pub t: Lang,
    /// `light`, `dark`, or empty for the setting of the reader's system.
    pub theme: &'static str,
    /// Path and query, without the `parts` parameter that the polling script adds.
    pub here: String,
    /// The request came over HTTPS.
    pub secure: bool,
    pub from: IpAddr,
}

impl Look {
    pub fn of(parts: &Parts, proxies: &Proxies) -> Self {
        let cookie = |name| cookie(&parts.headers, name).unwrap_or_default();
        let text = |name: header::HeaderName| parts.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let theme = ["light", "dark"].into_iter().find(|theme| *theme == cookie("wk_theme")).unwrap_or_default();
        let t = Lang::parse(&cookie("wk_lang")).or_else(|| Lang::parse(text(header::ACCEPT_LANGUAGE))).unwrap_or(Lang::English);
        let peer = parts.extensions.get::<axum::extract::ConnectInfo<Peer>>().map_or(IpAddr::from([0, 0, 0, 0]), |info| info.0.0.ip());
        let secure = proxies.said(peer, &parts.headers, "x-forwarded-proto") == "https";
        Self { t, theme, here: here(&parts.uri), secure, from: proxies.client(peer, &parts.headers) }
    }

    /// Returns the address of a static file.
    pub fn asset(&self, name: &str) -> String {
        assets::address(name)
    }

    /// Returns an address that changes language or colours, and then leads back to this page.
    pub fn with(&self, key: &str, value: &str) -> String {
        let query = form_urlencoded::Serializer::new(String::new()).append_pair(key, value).append_pair("to", &self.here).finish();
        format!("/web/look?{query}")
    }

    /// Returns the theme that a click selects.
    pub(crate) fn other_theme(&self) -> &'static str {
        if self.theme == "dark" { "light" } else { "dark" }
    }

    /// Returns the name of the session cookie. Over HTTPS it has a prefix that browsers protect. `mark`: see `SignIn::mark_of_cookies`.
    pub(super) fn session_cookie(&self, mark: &str) -> String {
        format!("{}_{mark}", if self.secure { "__Host-wk_session" } else { "wk_session" })
    }
}

/// Returns path and query without the `parts` parameter.
fn here(uri: &Uri) -> String {
    let own = |pair: &&str| !pair.is_empty() && !pair.starts_with("parts=");
    let rest = uri.query().unwrap_or_default().split('&').filter(own).collect::<Vec<_>>();
    if rest.is_empty() { uri.path().to_owned() } else { format!("{}?{}", uri.path(), rest.join("&")) }
}

/// Value of a cookie.
pub(super) fn cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    let all = headers.get_all(header::COOKIE).iter().filter_map(|value| value.to_str().ok()).flat_map(|text| text.split(';'));
    all.filter_map(|pair| pair.trim().split_once('=')).find(|(key, _)| *key == name).map(|(_, value)| value.to_owned())
}

/// A signed-in operator who opens a page. Without a session, the same address shows the sign-in page.
#[derive(Debug, Clone)]
pub struct Visit {
    pub look: Look,
    /// Language, as in [`Look`].
    pub t: Lang,
    pub operator: Operator,
    /// Token that each form must carry: `<input type="hidden" name="form" value="{{ v.form }}">`.
    pub form: String,
    /// Result of the operator's last order. It is shown once.
    pub said: String,
    /// Suggested next step, shown after the result: a text and its address.
    pub next: Option<(String, String)>,
    /// The serving node, which answers this request.
    pub node: u16,
    /// The node whose address the reader has opened.
    pub at: u16,
    /// Audit log in which orders are recorded.
    pub(super) ledger: Ledger,
    /// See `SignIn::mark_of_cookies`.
    pub(super) mark: String,
    /// Names of the parts that the script asks for. `None`: the whole page is requested.
    parts: Option<Vec<String>>,
    /// Tags of the parts that the browser already has.
    known: String,
}

/// Returns the names of the parts that the script asks for.
fn parts_of(uri: &Uri) -> Option<Vec<String>> {
    let mut query = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let (_, names) = query.find(|(key, _)| key == "parts")?;
    Some(names.split(',').filter(|name| !name.is_empty()).map(str::to_owned).collect())
}

impl<S> FromRequestParts<S> for Visit
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let pages = Pages::from_ref(state);
        let look = Look::of(parts, &pages.config.proxies);
        let asked = parts_of(&parts.uri);
        let sign_in = &pages.sign_in;
        let mark = sign_in.mark_of_cookies();
        let session = cookie(&parts.headers, &look.session_cookie(&mark));
        let Some((operator, session)) = session.and_then(|session| Some((sign_in.visitor(&session)?, session))) else {
            // If a form was submitted, go to the overview after sign-in, because the form's target cannot be opened as a page.
            let look = if parts.method == Method::GET { look } else { Look { here: "/web/".to_owned(), ..look } };
            // On this status, the script loads the whole page again.
            return Err(if asked.is_some() { StatusCode::UNAUTHORIZED.into_response() } else { login::page(&pages, &look) });
        };
        trust(&parts.extensions);
        let known = parts.headers.get(header::IF_NONE_MATCH).and_then(|tag| tag.to_str().ok()).unwrap_or_default().to_owned();
        let said = cookie(&parts.headers, &format!("wk_said_{mark}")).unwrap_or_default();
        let mut said = form_urlencoded::parse(said.as_bytes()).into_owned();
        let (said, next) =
            (said.next().map(|(text, _)| text).unwrap_or_default(), said.next().filter(|(_, href)| href.starts_with("/web/")));
        let t = look.t;
        let form = sign_in.form(&session);
        let node = pages.config.node.0;
        let at = parts.extensions.get().map_or(node, |Through(at)| at.0);
        Ok(Self { look, t, operator, form, said, next, node, at, ledger: sign_in.ledger.clone(), mark, parts: asked, known })
    }
}

impl Visit {
    /// Returns whether the operator may change this kind of thing (`Rights`). Operators without the right see no button. `*` covers everything that
    /// has no right of its own.
    pub(crate) fn may(&self, resource: &str) -> bool {
        self.operator.rights.change(resource)
    }

    /// Returns whether the operator may read the messages of users.
    pub(crate) fn may_read_texts(&self) -> bool {
        self.operator.rights.read_texts()
    }

    /// Returns the name of a cookie that only this node sets.
    pub(crate) fn own_cookie(&self, name: &str) -> String {
        format!("{name}_{}", self.mark)
    }

    /// Returns whether the whole page is requested, not only parts of it.
    pub(crate) fn is_whole(&self) -> bool {
        self.parts.is_none()
    }

    /// Returns whether the script asks for this part.
    pub(crate) fn is_part(&self, name: &str) -> bool {
        self.parts.as_ref().is_some_and(|parts| parts.iter().any(|wanted| wanted == name))
    }

    /// Returns whether the reader is on this page, or on one below it.
    pub(crate) fn is_at(&self, path: &str) -> bool {
        let here = self.look.here.split('?').next().unwrap_or_default();
        here == path || path != "/web/" && here.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'))
    }

    /// Returns a parameter of the address, trimmed. Empty: it is missing.
    pub(crate) fn asked(&self, name: &str) -> String {
        let query = self.look.here.split_once('?').map_or("", |(_, query)| query);
        let value = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name).map(|(_, value)| value);
        value.map_or_else(String::new, |value| value.trim().to_owned())
    }

    /// Returns whether this part must be rendered, by itself or with the whole page.
    pub(crate) fn wants(&self, part: &str) -> bool {
        self.is_whole() || self.is_part(part)
    }

    /// Says which node answers, and whose address the reader has opened.
    pub(crate) fn place(&self) -> String {
        if self.at == self.node { self.t.node(self.node) } else { self.t.at_node(self.at, self.node) }
    }

    /// Returns the whole page, or the requested parts that the browser does not have yet. Each part is in a `<template>` with its tag.
    pub(crate) fn show(&self, page: &impl Template, parts: &[Part<'_>]) -> Response {
        let Some(asked) = &self.parts else {
            let mut response = html(page.render());
            if !self.said.is_empty() {
                login::add_cookie(&mut response, &format!("{}=; Path=/web; Max-Age=0", self.own_cookie("wk_said")));
            }
            return response;
        };
        let mut changed = String::new();
        for wanted in asked {
            // Every page has this part.
            let place: Part<'_> = ("where", &|| Ok(self.place()));
            let found = parts.iter().chain([&place]).find(|(part, _)| part == wanted);
            let Some((name, render)) = found else { return StatusCode::NOT_FOUND.into_response() };
            let text = match render() {
                Ok(text) => text,
                Err(err) => return failed(&err),
            };
            let tag = format!("{name}.{:x}", fnv1a64(text.as_bytes()));
            if self.known.split([',', ' ']).any(|known| known.trim_matches('"') == tag) {
                continue;
            }
            changed.push_str(&format!("<template data-part=\"{name}\" data-tag=\"{tag}\">{text}</template>"));
        }
        if changed.is_empty() { StatusCode::NOT_MODIFIED.into_response() } else { Html(changed).into_response() }
    }

    /// Sets the status 404 for a page about something that does not exist. Requests for parts keep their status, so that the script keeps polling:
    /// the object may appear later.
    pub(crate) fn missing(&self, mut response: Response) -> Response {
        if self.is_whole() && response.status() == StatusCode::OK {
            *response.status_mut() = StatusCode::NOT_FOUND;
        }
        response
    }

    /// Redirects to a page, which shows `said`.
    pub(crate) fn back(&self, to: &str, said: &str) -> Response {
        self.back_with(to, said, None)
    }

    /// Redirects to a page, which shows `said` and a suggested next step: a text and its address.
    fn back_with(&self, to: &str, said: &str, next: Option<(&str, &str)>) -> Response {
        // Browsers drop cookies over 4 KB. A character takes up to 12 bytes there, and an address up to three times its length.
        let text: String = said.chars().take(SAID_MAX).collect();
        let mut text: String = form_urlencoded::byte_serialize(text.as_bytes()).collect();
        if let Some((next, href)) = next.filter(|(_, href)| href.len() <= NEXT_BYTES_MAX) {
            text = form_urlencoded::Serializer::for_suffix(text, 0).append_pair(next, href).finish();
        }
        let mut response = go(to);
        let name = self.own_cookie("wk_said");
        login::add_cookie(&mut response, &format!("{name}={text}; Path=/web; Max-Age=60; HttpOnly; SameSite=Strict"));
        response
    }

    /// Returns a name for display, with invisible characters marked, so that it cannot be confused with another name.
    #[expect(clippy::unused_self, reason = "templates reach it through the visit")]
    pub(crate) fn name(&self, name: &str) -> String {
        names::shown(name)
    }

    /// Returns a sentence as HTML in which the script converts each time to the reader's time zone.
    #[expect(clippy::unused_self, reason = "templates reach it through the visit")]
    pub(crate) fn timed(&self, text: &str) -> String {
        timed(text)
    }

    /// Returns a time as markup: in UTC, until the script converts it to the reader's time zone. Unit: ms since 1970.
    #[expect(clippy::unused_self, reason = "templates reach it through the visit")]
    pub(crate) fn time(&self, ms: &i64) -> String {
        let full = rfc3339(ms - ms.rem_euclid(1000));
        let clock = full.get(11..16).unwrap_or_default();
        format!("<time datetime=\"{full}\" title=\"{full}\">{clock} UTC</time>")
    }
}

/// Returns a time with its day, like [`Visit::time`].
pub(crate) fn moment(ms: i64) -> String {
    let full = rfc3339(ms - ms.rem_euclid(1000));
    format!("<time datetime=\"{full}\" title=\"{full}\">{} UTC</time>", minute(ms))
}

/// Escapes a sentence for a page. Each timestamp in the format of [`minute`] that is followed by ` UTC` becomes a [`moment`].
fn timed(text: &str) -> String {
    let (mut html, mut parts) = (String::new(), text.split(" UTC").peekable());
    while let Some(part) = parts.next() {
        let is_last = parts.peek().is_none();
        let found = part.len().checked_sub("2026-11-23 08:39".len()).filter(|_| !is_last).and_then(|at| part.split_at_checked(at));
        let found = found.and_then(|(before, at)| Some((before, moment(ms_of(&at.replace(' ', "T"))?))));
        let (before, end) = found.unwrap_or_else(|| (part, if is_last { "" } else { " UTC" }.to_owned()));
        let Ok(before) = escape(before, Markup);
        html.push_str(&format!("{}{end}", before.0));
    }
    html
}

/// Shortens a text so that a message to an operator can quote it. The message is sent in a cookie.
pub(crate) fn short(text: &str) -> String {
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    if text.chars().count() <= QUOTED_MAX { text } else { text.chars().take(QUOTED_MAX - 1).chain(['…']).collect() }
}

/// Redirects to another page of the manager.
pub(super) fn go(to: &str) -> Response {
    // An address like `//host` would lead to another site.
    let to = if to.starts_with("/web") { to } else { "/web/" };
    (StatusCode::SEE_OTHER, [(header::LOCATION, to)]).into_response()
}

/// Creates the response for a rendered page.
pub fn html(rendered: askama::Result<String>) -> Response {
    rendered.map_or_else(|err| failed(&err), |text| Html(text).into_response())
}

fn failed(err: &askama::Error) -> Response {
    tracing::error!(%err, "a page could not be rendered");
    StatusCode::INTERNAL_SERVER_ERROR.into_response()
}

/// Fields of a form that was sent from a page of this session.
#[derive(Debug)]
pub(crate) struct Order {
    pub visit: Visit,
    fields: Vec<(String, String)>,
}

impl<S> FromRequest<S> for Order
where
    Pages: FromRef<S>,
    S: Send + Sync,
{
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let visit = Visit::from_request_parts(&mut parts, state).await?;
        let fields = fields(body, FORM_BYTES_MAX).await?;
        let order = Self { visit, fields };
        if is_foreign(&parts.headers) || order.field("form") != order.visit.form {
            return Err(order.back(order.visit.t.form_is_old()));
        }
        Ok(order)
    }
}

/// Returns whether a page of another site sent this request. Browsers send this header only over HTTPS, and old ones never do.
pub fn is_foreign(headers: &HeaderMap) -> bool {
    headers.get("sec-fetch-site").is_some_and(|site| site != "same-origin" && site != "none")
}

/// Reads the fields of a form of at most `max` bytes.
pub(super) async fn fields(body: axum::body::Body, max: usize) -> Result<Vec<(String, String)>, Response> {
    let body = timeout(REQUEST_DEADLINE, axum::body::to_bytes(body, max)).await.map_err(|_| StatusCode::REQUEST_TIMEOUT.into_response())?;
    let body = body.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE.into_response())?;
    let fields: Vec<(String, String)> = form_urlencoded::parse(&body).into_owned().collect();
    let is_text = std::str::from_utf8(&body).is_ok_and(|sent| !fields.iter().any(|(name, value)| is_broken(sent, &[name, value])));
    if is_text { Ok(fields) } else { Err((StatusCode::BAD_REQUEST, "表单不是UTF-8编码！ The form is not UTF-8").into_response()) }
}

impl Order {
    /// Returns a field. Empty: it is missing.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns a refusal if the operator may not change this kind of thing ([`Visit::may`]).
    pub(crate) fn refuse(&self, resource: &'static str) -> Option<Response> {
        (!self.visit.may(resource)).then(|| self.back(&self.visit.t.not_allowed(resource)))
    }

    /// Records an action with its result, and redirects to the page with the form, which shows the result.
    pub(crate) fn done(&self, action: &Action, result: &str) -> Response {
        self.done_at(self.field("to"), action, result)
    }

    /// Does the same as [`Order::done`], but redirects to another page.
    pub(crate) fn done_at(&self, to: &str, action: &Action, result: &str) -> Response {
        self.done_with(to, action, result, None)
    }

    /// Does the same as [`Order::done_at`], with a suggested next step: a text and its address.
    pub(crate) fn done_with(&self, to: &str, action: &Action, result: &str, next: Option<(&str, &str)>) -> Response {
        tracing::info!(operator = &*self.visit.operator.name, what = in_english(action), result, "order of an operator");
        self.visit.ledger.note(&self.visit.operator.name, action, result);
        self.visit.back_with(to, result, next)
    }

    /// Redirects to the page with the form, without a record: nothing was done.
    pub(crate) fn back(&self, said: &str) -> Response {
        self.visit.back(self.field("to"), said)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_in_a_sentence_are_marked_and_the_rest_is_text() {
        let at = "2026-12-22T17:30:00Z";
        let time = format!("<time datetime=\"{at}\" title=\"{at}\">2026-12-22 17:30 UTC</time>");
        assert_eq!(timed("until 2026-12-22 17:30 UTC, because: <b> UTC"), format!("until {time}, because: &#60;b&#62; UTC"));
        for other in ["", "UTC", "群组群组群组群组 UTC", "2026-13-22 17:30 UTC", "2026-12-22 17:30"] {
            assert_eq!(timed(other), other);
        }
    }

    #[test]
    fn a_long_text_is_quoted_in_part() {
        assert_eq!((short("no\n  way"), short(&"字".repeat(300)).chars().count()), ("no way".to_owned(), 200));
    }

    #[test]
    fn a_page_asks_for_its_parts_at_once() {
        let of = |uri: &str| {
            let uri: Uri = uri.parse().unwrap();
            (here(&uri), parts_of(&uri).map(|parts| parts.join(" ")))
        };
        assert_eq!(of("/web/?span=6h&parts=now%2Cpast"), ("/web/?span=6h".into(), Some("now past".into())));
        assert_eq!(of("/web/?q=parts"), ("/web/?q=parts".into(), None));
    }
}
