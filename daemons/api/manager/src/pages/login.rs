//! Sign-in, sign-out, and cookies for language and colours.

use askama::Template;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderValue};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use wk_business::limits::{BROWSER_KNOWN, SESSION_TIME};
use wk_business::operators::{ADMIN, Operator, Origin, Refused, SignIn};

use super::Pages;
use super::lang::{Lang, texts};
use super::visit::{Look, Order, Visit, cookie, fields, go, html, is_foreign};
use crate::limits::SIGN_IN_BYTES_MAX;

texts! {
    who_are_you = "Sign in to look after this node", "登录以管理此节点";
    name = "Name", "用户名";
    password = "Password", "密码";
    wrong = "This name and password do not belong together.", "用户名或密码不正确。";
    wait(time) = "Too many attempts. Try again in {time}.", "尝试次数过多，请在 {time}后重试。";
    where_is_it = "The password was shown when this node was started for the first time. A new one: ", "密码在节点首次启动时显示过一次。重新设置：";
    none_yet = "Nobody has a password yet. Make one: ", "还没有密码。请先创建：";
}

#[derive(Template)]
#[template(path = "login.html")]
struct Login<'a> {
    v: &'a Look,
    t: Lang,
    name: &'a str,
    why: &'a str,
    closed: bool,
}

/// Shows the sign-in page at the requested address.
pub(super) fn page(pages: &Pages, look: &Look) -> Response {
    again(pages, look, ADMIN, "")
}

/// Shows the sign-in page after a failed attempt, with the name from that attempt.
fn again(pages: &Pages, look: &Look, name: &str, why: &str) -> Response {
    html(Login { v: look, t: look.t, name, why, closed: pages.sign_in.is_closed() }.render())
}

pub(super) async fn show(State(pages): State<Pages>, request: Request) -> Response {
    let look = Look { here: "/web/".to_owned(), ..Look::of(&request.into_parts().0, &pages.config.proxies) };
    page(&pages, &look)
}

pub(super) async fn sign_in(State(pages): State<Pages>, request: Request) -> Result<Response, Response> {
    let (parts, body) = request.into_parts();
    let fields = fields(body, SIGN_IN_BYTES_MAX).await?;
    let field = |name: &str| fields.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value);
    let look = Look { here: field("to").to_owned(), ..Look::of(&parts, &pages.config.proxies) };
    // Otherwise any website could use up the attempts of its visitors.
    if is_foreign(&parts.headers) {
        return Err(again(&pages, &look, ADMIN, look.t.form_is_old()));
    }
    let name = field("name").trim();
    let known = format!("wk_known_{}", pages.sign_in.mark_of_cookies());
    let browser = cookie(&parts.headers, &known).and_then(|cookie| pages.sign_in.browser(&cookie, name));
    match pages.sign_in.check(Origin { address: look.from, browser }, name, field("password")).await {
        Ok(operator) => {
            let mut response = with_cookie(&look.here, &own_session(&look, &pages.sign_in, &operator));
            add_cookie(&mut response, &session_cookie(&look, &known, &pages.sign_in.known_browser(&operator), BROWSER_KNOWN.as_secs()));
            Ok(response)
        }
        Err(Refused::Wrong) => Err(again(&pages, &look, name, look.t.wrong())),
        Err(Refused::Wait(time)) => {
            let ms = u64::try_from(time.as_millis()).unwrap_or(0).max(10_000);
            let mut response = again(&pages, &look, name, &look.t.wait(look.t.span(ms)));
            *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            Err(response)
        }
    }
}

pub(super) async fn sign_out(order: Order) -> Response {
    let (mut response, look) = (go("/web/login"), &order.visit.look);
    add_cookie(&mut response, &session_cookie(look, &look.session_cookie(&order.visit.mark), "", 0));
    response
}

/// Creates the cookie for a new session of an operator.
pub(super) fn own_session(look: &Look, sign_in: &SignIn, operator: &Operator) -> String {
    session_cookie(look, &look.session_cookie(&sign_in.mark_of_cookies()), &sign_in.session(operator), SESSION_TIME.as_secs())
}

/// Creates a session cookie. With `SameSite=Lax` it is sent when somebody follows a link from another site, but not with a form of another site. This
/// is safe, because GET requests change no data.
fn session_cookie(look: &Look, name: &str, session: &str, time_s: u64) -> String {
    let secure = if look.secure { "; Secure" } else { "" };
    format!("{name}={session}; Path=/; Max-Age={time_s}; HttpOnly; SameSite=Lax{secure}")
}

/// Returns the token that forms of this session must carry. The script fetches it before it sends a form. So a form that was opened in an earlier
/// session can still be sent, and the typed text is not lost.
pub(super) async fn session(visit: Visit) -> String {
    visit.form
}

/// Saves the language or the colours in a cookie.
pub(super) async fn look(uri: Uri) -> Response {
    let pairs: Vec<_> = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let value = |name: &str| pairs.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_str());
    let to = value("to");
    let wanted = [("lang", "wk_lang", ["en", "zh-CN"]), ("theme", "wk_theme", ["light", "dark"])];
    let chosen =
        wanted.into_iter().find_map(|(key, name, allowed)| Some((name, allowed.into_iter().find(|allowed| *allowed == value(key))?)));
    chosen.map_or_else(|| go(to), |(name, value)| with_cookie(to, &format!("{name}={value}; Path=/; Max-Age=31536000; SameSite=Lax")))
}

fn with_cookie(to: &str, cookie: &str) -> Response {
    let mut response = go(to);
    add_cookie(&mut response, cookie);
    response
}

pub(super) fn add_cookie(response: &mut Response, cookie: &str) {
    if let Ok(value) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, value);
    }
}
