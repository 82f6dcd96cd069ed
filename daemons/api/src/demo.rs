//! Chat demo (`docs/demo.md`): a page with two people, who are ordinary clients, and a few routes that do the work of an application's backend.
//!
//! Each visitor gets a session: two users, a group, and a key that authorizes requests for this session only. Requests refer to the users by role
//! (`ann`, `ben`), never by uid. The rules in [`wk_types::demo`] separate these users from all others.

mod assistant;
mod page;
mod parts;
mod people;
mod phone;
pub(crate) mod port;
mod relay;
mod routes;
mod sessions;
mod socket;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{DefaultBodyLimit, FromRequestParts};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Router, middleware};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wk_business::config;
use wk_business::text::{same, unix_ms};
use wk_manager::pages::control::Control;
use wk_types::demo::name;

use crate::http::routes::Api;
use crate::limits::{DEMO_ANSWERS_MAX, DEMO_REMOVE_EVERY, DEMO_STREAMS_MAX};
use people::CLIENTS;
use sessions::Sessions;

/// State that the routes share.
#[derive(Clone)]
pub(crate) struct Demo {
    api: Api,
    config: config::Demo,
    control: Control,
    sessions: Arc<Sessions>,
    /// Permits for WebSockets that report the daemons' states, and (`relays`) for connections that are relayed to the gateway.
    streams: Arc<Semaphore>,
    relays: Arc<Semaphore>,
    /// Permits for answers of the assistant.
    answers: Arc<Semaphore>,
    /// Cancels the background tasks: state streams, relays and answers of the assistant.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Demo {
    /// `data` is the folder of the sessions, `runtime` the folder with the supervisor's socket.
    pub(crate) fn new(api: Api, mut config: config::Demo, data: &Path, runtime: &Path) -> Self {
        // Only a supervisor can kill workers for the demo.
        config.kill &= runtime.join("control.sock").exists();
        Self {
            api,
            config,
            control: Control::new(runtime),
            sessions: Arc::new(Sessions::open(&data.join("api"))),
            streams: Arc::new(Semaphore::new(DEMO_STREAMS_MAX)),
            relays: Arc::new(Semaphore::new(DEMO_STREAMS_MAX)),
            answers: Arc::new(Semaphore::new(DEMO_ANSWERS_MAX)),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Starts to remove expired sessions, until [`Self::end`].
    pub(crate) fn start(&self) {
        let demo = self.clone();
        let remove = async move {
            loop {
                demo.remove_old(unix_ms() / 1000).await;
                tokio::time::sleep(DEMO_REMOVE_EVERY).await;
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(remove).await });
    }

    /// Removes expired sessions. A session that cannot be removed now is tried again later.
    pub(crate) async fn remove_old(&self, now_s: i64) {
        for session in self.sessions.over(now_s) {
            if let Err(err) = people::remove(&*self.api.node, &session).await {
                tracing::warn!(session, %err, "cannot remove a demo session, will retry");
                continue;
            }
            let (sessions, id) = (self.sessions.clone(), session.clone());
            let forgotten = tokio::task::spawn_blocking(move || sessions.remove(&id)).await;
            tracing::info!(session, ?forgotten, "a demo session was removed");
        }
    }

    /// Ends streams, relayed connections and answers of the assistant.
    pub(crate) async fn end(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns the key that authorizes the requests of a session.
    fn key(&self, session: &str) -> String {
        format!("{session}.{}", self.api.sign_in.form(&format!("demo {session}")))
    }

    /// All routes on the demo's port.
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/", get(page::front))
            .route("/chatdemo", get(page::moved))
            .route("/chatdemo/", get(page::show))
            .route("/chatdemo/assets/{version}/{name}", get(page::asset))
            .route("/chatdemo/session", post(routes::begin))
            .route("/chatdemo/conversations", get(routes::conversations))
            .route("/chatdemo/history", get(routes::history))
            .route("/chatdemo/read", post(routes::read))
            .route("/chatdemo/message/update", post(routes::update))
            .route("/chatdemo/channel/messageupdates", post(routes::updates))
            .route("/chatdemo/message/readers", post(routes::readers))
            .route("/chatdemo/ask", post(routes::ask))
            .route("/chatdemo/assistant/read", post(routes::assistant_reads))
            .route("/chatdemo/kill", post(parts::kill))
            .route("/chatdemo/revive", post(parts::revive))
            .route("/chatdemo/parts", get(parts::watch))
            .route("/chatdemo/phone", get(phone::code))
            .route("/chatdemo/ws", get(relay::open))
            .fallback(page::nothing)
            .layer(DefaultBodyLimit::max(1024))
            .layer(middleware::from_fn(guard))
            .with_state(self)
    }
}

/// Adds security headers to every answer. The page sets its own content security policy.
async fn guard(request: axum::extract::Request, next: middleware::Next) -> Response {
    let mut response = next.run(request).await;
    for (name, value) in [
        (header::CONTENT_SECURITY_POLICY, "default-src 'none'; frame-ancestors 'none'"),
        (header::CACHE_CONTROL, "no-store"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (header::REFERRER_POLICY, "same-origin"),
    ] {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// One of the two people of a session, authenticated by the key. The key is in the header `Authorization`, or in the query where browsers
/// cannot send headers.
struct Person {
    session: String,
    /// `ann` or `ben`.
    who: &'static str,
    query: Vec<(String, String)>,
}

impl Person {
    fn uid(&self) -> String {
        name(self.who, &self.session)
    }

    fn asked(&self, field: &str) -> &str {
        value(&self.query, field)
    }
}

fn value<'a>(query: &'a [(String, String)], field: &str) -> &'a str {
    query.iter().find(|(key, _)| key == field).map_or("", |(_, value)| value)
}

impl FromRequestParts<Demo> for Person {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, demo: &Demo) -> Result<Self, Response> {
        let query: Vec<_> = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        let header = parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let key = header.unwrap_or_else(|| value(&query, "key"));
        let session = key.split('.').next().unwrap_or_default().to_owned();
        if !same(demo.key(&session).as_bytes(), key.as_bytes()) {
            return Err(StatusCode::UNAUTHORIZED.into_response());
        }
        match demo.sessions.spend(&session, Instant::now()) {
            None => return Err(StatusCode::UNAUTHORIZED.into_response()),
            Some(false) => return Err(StatusCode::TOO_MANY_REQUESTS.into_response()),
            Some(true) => {}
        }
        let who = CLIENTS.into_iter().find(|who| *who == value(&query, "who")).unwrap_or("ann");
        Ok(Self { session, who, query })
    }
}
