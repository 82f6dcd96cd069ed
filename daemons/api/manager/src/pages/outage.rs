//! The page that a node shows in place of all others while it reaches no serving node. It needs only the daemons of
//! this node. Everybody sees the kind of the outage, but only operators see nodes, addresses and events.

mod view;

use std::path::Path;
use std::time::{Duration, Instant};

use askama::Template as _;
use axum::body::Bytes;
use axum::extract::Request;
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use wk_business::client_info::TrustedProxies;
use wk_business::limits::{MANAGER_PAGE_DEADLINE, SESSION_TTL};
use wk_business::node::owners::Owners;
use wk_business::operators::outage_access::OutageAccess;
use wk_business::operators::{Authenticator, SignInError, SignInOrigin};
use wk_proto::cluster::v1::NodesReply;
use wk_proto::supervisor::v1::StatusRequest;

use super::assets::{asset_url, find_asset};
use super::context::{RequestInfo, cookie, html_response, is_cross_site, read_body};
use super::{action_text, add_security_headers, login};
use crate::lang::Lang;
use crate::limits::SIGN_IN_BYTES_MAX;
use crate::supervisor_client::{SupervisorConnection, call_with_timeout};
use view::{Cause, Details, OutagePage};

/// Interval at which a waiting request checks whether a serving node can still be expected.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const EVENTS_MAX: u32 = 20;
/// Marks the page for `assets/live.js`.
const OUTAGE_HEADER: &str = "wk-outage";
const LOGIN_PATH: &str = "/web/login";

/// Extension of an error that this node has created, because no serving node has answered.
#[derive(Debug, Clone, Copy)]
pub struct Unanswered;

/// Answers the requests for pages that the serving node does not answer.
pub struct OutageFallback {
    owners: Owners,
    supervisor: SupervisorConnection,
    authenticator: Authenticator,
    proxies: TrustedProxies,
    /// Shared by all requests, so that strangers cannot load the cluster daemon.
    last_cause: Mutex<Option<(Instant, Cause)>>,
}

impl std::fmt::Debug for OutageFallback {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutageFallback").finish_non_exhaustive()
    }
}

impl OutageFallback {
    pub fn new(config: &wk_config::Config, runtime_dir: &Path, owners: Owners) -> Self {
        Self {
            owners,
            supervisor: SupervisorConnection::new(runtime_dir),
            authenticator: Authenticator::new(config, action_text::in_english),
            proxies: TrustedProxies::parse(&config.proxy_protocol.trusted),
            last_cause: Mutex::default(),
        }
    }

    /// Returns the response of `forward`, or the page if it is [`Unanswered`] or cannot be expected.
    pub async fn serve<F>(&self, request: Request, forward: impl FnOnce(Request) -> F) -> Response
    where
        F: Future<Output = Response>,
    {
        if !is_page_request(&request) {
            return forward(request).await;
        }
        let (head, mut body) = request.into_parts();
        // The serving node may run another release, so a file is served here only if its version matches.
        let asset = head.uri.path().strip_prefix("/web/assets/").and_then(find_asset);
        if let Some(asset) =
            asset.filter(|asset| head.uri.path_and_query().is_some_and(|url| *url == asset_url(asset.name)))
        {
            return asset.to_response();
        }
        let mut credentials = None;
        if head.method == Method::POST && head.uri.path() == LOGIN_PATH {
            match read_body(body, SIGN_IN_BYTES_MAX).await {
                Ok(form) => body = credentials.insert(form).clone().into(),
                Err(refusal) => return refusal,
            }
        }
        let forwarded = forward(Request::from_parts(head.clone(), body));
        // Cancel-safe: a request that changes something is not cancelled.
        tokio::select! {
            response = forwarded => if response.extensions().get::<Unanswered>().is_none() {
                return response;
            },
            () = self.wait_for_outage(), if head.method.is_safe() || credentials.is_some() => {}
        }
        add_security_headers(Box::pin(self.respond(&head, credentials)).await).await
    }

    async fn wait_for_outage(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            if matches!(self.cause().await, Cause::NoQuorum | Cause::Removed) {
                return;
            }
        }
    }

    async fn cause(&self) -> Cause {
        let mut last = self.last_cause.lock().await;
        if let Some((_, cause)) = last.filter(|(read_at, _)| read_at.elapsed() < CHECK_INTERVAL) {
            return cause;
        }
        let cause = Cause::from_status(self.status().await.as_ref());
        *last = Some((Instant::now(), cause));
        cause
    }

    async fn status(&self) -> Option<NodesReply> {
        timeout(MANAGER_PAGE_DEADLINE, self.owners.nodes()).await.ok()?.ok()
    }

    /// `credentials`: the form of a sign-in.
    async fn respond(&self, head: &Parts, credentials: Option<Bytes>) -> Response {
        if head.uri.path() == "/web/look" {
            return login::set_preference(head.uri.clone()).await;
        }
        let mut request = RequestInfo::from_parts(head, &self.proxies);
        if !head.method.is_safe() {
            request.url = "/web/".to_owned();
        }
        let t = request.t;
        let access = OutageAccess::open(&self.authenticator);
        let error = match access.zip(credentials) {
            Some((access, form)) => match sign_in(access, head, &request, &form).await {
                Ok(redirect) => return redirect,
                Err(error) => error,
            },
            None if head.method.is_safe() => String::new(),
            None => t.outage_form_unconfirmed().to_owned(),
        };
        let is_operator = access.is_some_and(|access| {
            let session = cookie(&head.headers, &request.session_cookie_name(&access.cookie_name_suffix()));
            session.is_some_and(|session| access.admits(&session))
        });
        let cause = self.cause().await;
        let details = if is_operator { Some(self.details(t, cause).await) } else { None };
        let (title, explanation) = cause.describe(t);
        let has_sign_in = access.is_some() && !is_operator;
        let page = OutagePage { request: &request, t, title, explanation, error, details, has_sign_in };
        let headers = [(OUTAGE_HEADER, "1"), ("retry-after", "5")];
        // A new connection lets a load balancer choose another node.
        let close = [(header::CONNECTION, "close")];
        (StatusCode::SERVICE_UNAVAILABLE, headers, close, html_response(page.render())).into_response()
    }

    async fn details(&self, t: Lang, cause: Cause) -> Details {
        if cause == Cause::NotReady {
            let processes =
                call_with_timeout(self.supervisor.anonymous_client().status(StatusRequest::default())).await;
            return Details::from_processes(t, &processes.unwrap_or_default());
        }
        let (status, history) =
            tokio::join!(self.status(), timeout(MANAGER_PAGE_DEADLINE, self.owners.cluster_events(EVENTS_MAX)));
        let history = history.ok().and_then(Result::ok).unwrap_or_default();
        Details::from_status(t, &status.unwrap_or_default(), &history.events)
    }
}

/// Whether a request is for a page or one of its files. Programs use `/` too, and keep their JSON.
pub fn is_page_request(request: &Request) -> bool {
    match request.uri().path() {
        "/" => request.headers().get(header::ACCEPT).is_some_and(|types| types.as_bytes().starts_with(b"text/html")),
        path => path == "/web" || path.starts_with("/web/"),
    }
}

/// Returns the redirect that sets the cookie, or the text of the refusal.
async fn sign_in(
    access: OutageAccess<'_>,
    head: &Parts,
    request: &RequestInfo,
    form: &[u8],
) -> Result<Response, String> {
    let t = request.t;
    if is_cross_site(&head.headers) {
        return Err(t.form_expired().to_owned());
    }
    let field = |name: &str| form_urlencoded::parse(form).find(|(key, _)| key == name).unwrap_or_default().1;
    let name = field("name").trim().to_owned();
    let suffix = access.cookie_name_suffix();
    let browser = cookie(&head.headers, &login::browser_cookie_name(&suffix));
    let origin =
        SignInOrigin { address: request.client_ip, browser: browser.and_then(|id| access.browser_id(&id, &name)) };
    let pass = access.sign_in(origin, &name, &field("password")).await.map_err(|error| match error {
        SignInError::InvalidCredentials => t.wrong_credentials().to_owned(),
        SignInError::RateLimited(retry_after) => login::describe_rate_limit(t, retry_after),
    })?;
    let cookie = login::auth_cookie(request, &request.session_cookie_name(&suffix), &pass, SESSION_TTL.as_secs());
    Ok(login::redirect_with_cookie(&field("to"), &cookie))
}
