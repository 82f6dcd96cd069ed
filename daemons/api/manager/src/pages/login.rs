//! Sign-in, sign-out, and cookies for language and colours.

use std::time::Duration;

use askama::Template;
use axum::extract::{Request, State};
use axum::http::header::{self, HeaderValue};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use axum::routing::{get, post};
use wk_business::limits::{KNOWN_BROWSER_TTL, SESSION_TTL};
use wk_business::operators::{ADMIN, Authenticator, Operator, SignInError, SignInOrigin};
use wk_os::clock::millis;

use super::Pages;
use super::context::{
    PageContext, PostedForm, RequestInfo, cookie, html_response, is_cross_site, read_form_fields, redirect,
};
use super::route::{FormRetry, Route};
use crate::lang::{Lang, texts};
use crate::limits::SIGN_IN_BYTES_MAX;

texts! {
    login_heading = "Sign in to manage this node", "登录以管理此节点";
    name = "Name", "用户名";
    password = "Password", "密码";
    wrong_credentials = "Wrong name or password.", "用户名或密码不正确。";
    too_many_attempts(time) = "Too many attempts. Try again in {time}.", "尝试次数过多，请在 {time}后重试。";
    password_hint = "The password was shown at the first start of this node. To reset it: ",
        "密码在节点首次启动时显示过一次。重新设置：";
    no_password_yet = "No password is set yet. To create one: ", "还没有密码。请先创建：";
}

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::form("/web/login", get(show).post(sign_in), FormRetry::Never),
        Route::form("/web/sign-out", post(sign_out), FormRetry::Never),
        Route::view("/web/look", get(set_preference)),
        Route::view("/web/session", get(csrf_token)),
    ]
}

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage<'a> {
    request: &'a RequestInfo,
    t: Lang,
    name: &'a str,
    error: &'a str,
    no_password: bool,
}

/// Shows the sign-in page at the requested URL.
pub(super) fn login_page(pages: &Pages, request_info: &RequestInfo) -> Response {
    login_page_with_error(pages, request_info, ADMIN, "")
}

/// Shows the sign-in page after a failed attempt, with the name from that attempt.
fn login_page_with_error(pages: &Pages, request_info: &RequestInfo, name: &str, error: &str) -> Response {
    html_response(
        LoginPage {
            request: request_info,
            t: request_info.t,
            name,
            error,
            no_password: pages.authenticator.has_no_operators(),
        }
        .render(),
    )
}

async fn show(State(pages): State<Pages>, request: Request) -> Response {
    let request_info = RequestInfo {
        url: "/web/".to_owned(),
        ..RequestInfo::from_parts(&request.into_parts().0, &pages.config.proxies)
    };
    login_page(&pages, &request_info)
}

async fn sign_in(State(pages): State<Pages>, request: Request) -> Result<Response, Response> {
    let (parts, body) = request.into_parts();
    let fields = read_form_fields(body, SIGN_IN_BYTES_MAX).await?;
    let field = |name: &str| fields.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value);
    let request_info =
        RequestInfo { url: field("to").to_owned(), ..RequestInfo::from_parts(&parts, &pages.config.proxies) };
    // Otherwise any website could use up the attempts of its visitors.
    if is_cross_site(&parts.headers) {
        return Err(login_page_with_error(&pages, &request_info, ADMIN, request_info.t.form_expired()));
    }
    let name = field("name").trim();
    let browser_cookie_name = browser_cookie_name(&pages.authenticator.cookie_name_suffix());
    let browser =
        cookie(&parts.headers, &browser_cookie_name).and_then(|cookie| pages.authenticator.browser_id(&cookie, name));
    match pages
        .authenticator
        .sign_in(SignInOrigin { address: request_info.client_ip, browser }, name, field("password"))
        .await
    {
        Ok(operator) => {
            let mut response = redirect_with_cookie(
                &request_info.url,
                &new_session_cookie(&request_info, &pages.authenticator, &operator),
            );
            add_cookie(
                &mut response,
                &auth_cookie(
                    &request_info,
                    &browser_cookie_name,
                    &pages.authenticator.issue_browser_cookie(&operator),
                    KNOWN_BROWSER_TTL.as_secs(),
                ),
            );
            Ok(response)
        }
        Err(SignInError::InvalidCredentials) => {
            Err(login_page_with_error(&pages, &request_info, name, request_info.t.wrong_credentials()))
        }
        Err(SignInError::RateLimited(retry_after)) => {
            let mut response =
                login_page_with_error(&pages, &request_info, name, &describe_rate_limit(request_info.t, retry_after));
            *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
            Err(response)
        }
    }
}

pub(super) fn browser_cookie_name(suffix: &str) -> String {
    format!("wk_known_{suffix}")
}

pub(super) fn describe_rate_limit(t: Lang, retry_after: Duration) -> String {
    t.too_many_attempts(t.duration(millis(retry_after).max(10_000)))
}

async fn sign_out(form: PostedForm) -> Response {
    let mut response = redirect("/web/login");
    let request_info = &form.ctx.request;
    add_cookie(
        &mut response,
        &auth_cookie(request_info, &request_info.session_cookie_name(&form.ctx.cookie_suffix), "", 0),
    );
    response
}

/// Creates the cookie for a new session of an operator.
pub(super) fn new_session_cookie(
    request_info: &RequestInfo,
    authenticator: &Authenticator,
    operator: &Operator,
) -> String {
    auth_cookie(
        request_info,
        &request_info.session_cookie_name(&authenticator.cookie_name_suffix()),
        &authenticator.issue_session(operator),
        SESSION_TTL.as_secs(),
    )
}

/// Creates the cookie for a session or a known browser. With `SameSite=Lax` it is sent when somebody follows a link
/// from another site, but not with a form of another site. This is safe, because GET requests change no data.
pub(super) fn auth_cookie(request_info: &RequestInfo, name: &str, value: &str, max_age_s: u64) -> String {
    let secure_attr = if request_info.is_https { "; Secure" } else { "" };
    format!("{name}={value}; Path=/; Max-Age={max_age_s}; HttpOnly; SameSite=Lax{secure_attr}")
}

/// Returns the token that forms of this session must carry. The script fetches it before it sends a form. So a form
/// that was opened in an earlier session can still be sent, and the typed text is not lost.
async fn csrf_token(ctx: PageContext) -> String {
    ctx.csrf_token
}

/// Saves the language or the colours in a cookie.
pub(super) async fn set_preference(uri: Uri) -> Response {
    let pairs: Vec<_> = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
    let value = |name: &str| pairs.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_str());
    let to = value("to");
    let preferences = [("lang", "wk_lang", ["en", "zh-CN"]), ("theme", "wk_theme", ["light", "dark"])];
    let chosen = preferences
        .into_iter()
        .find_map(|(key, name, allowed)| Some((name, allowed.into_iter().find(|option| *option == value(key))?)));
    chosen.map_or_else(
        || redirect(to),
        |(name, value)| redirect_with_cookie(to, &format!("{name}={value}; Path=/; Max-Age=31536000; SameSite=Lax")),
    )
}

pub(super) fn redirect_with_cookie(to: &str, cookie: &str) -> Response {
    let mut response = redirect(to);
    add_cookie(&mut response, cookie);
    response
}

pub(super) fn add_cookie(response: &mut Response, cookie: &str) {
    if let Ok(value) = HeaderValue::try_from(cookie) {
        response.headers_mut().append(header::SET_COOKIE, value);
    }
}
