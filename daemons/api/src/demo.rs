//! Chat demo (`demo.md`): a page with two users, who are ordinary clients, and a few routes that do the work of an
//! application's backend.
//!
//! Each visitor gets a session: two users, a group, and a key that authorizes requests for this session only. Requests
//! refer to the users by role (`ann`, `ben`), never by uid. The rules in [`wk_types::demo`] separate these users from
//! all others.

mod assistant;
mod daemons;
mod page;
pub(crate) mod port;
mod qr_code;
mod relay;
mod routes;
mod sessions;
mod users;
mod websocket;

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
use wk_business::infra::text::constant_time_eq;
use wk_manager::supervisor_client::SupervisorConnection;
use wk_os::clock::unix_ms;
use wk_types::demo::make_id;

use crate::http::routes::Api;
use crate::limits::{DEMO_ASSISTANT_REPLIES_MAX, DEMO_CLEANUP_INTERVAL, DEMO_STREAMS_MAX};
use sessions::Sessions;
use users::CLIENT_ROLES;

/// State that the routes share.
#[derive(Clone)]
pub(crate) struct Demo {
    api: Api,
    config: config::DemoConfig,
    supervisor: SupervisorConnection,
    sessions: Arc<Sessions>,
    /// Permits for WebSockets that report the daemons' states.
    stream_permits: Arc<Semaphore>,
    relay_permits: Arc<Semaphore>,
    assistant_permits: Arc<Semaphore>,
    /// Cancels the background tasks: state streams, relays and answers of the assistant.
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Demo {
    /// `data_dir` is the folder of the sessions, `runtime_dir` the folder with the supervisor's socket.
    pub(crate) fn new(api: Api, mut config: config::DemoConfig, data_dir: &Path, runtime_dir: &Path) -> Self {
        // Only a supervisor can kill workers for the demo.
        config.allow_kill &= runtime_dir.join("control.sock").exists();
        Self {
            api,
            config,
            supervisor: SupervisorConnection::new(runtime_dir),
            sessions: Arc::new(Sessions::open(&data_dir.join("api"))),
            stream_permits: Arc::new(Semaphore::new(DEMO_STREAMS_MAX)),
            relay_permits: Arc::new(Semaphore::new(DEMO_STREAMS_MAX)),
            assistant_permits: Arc::new(Semaphore::new(DEMO_ASSISTANT_REPLIES_MAX)),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        }
    }

    /// Starts to remove expired sessions, until [`Self::shutdown`].
    pub(crate) fn start(&self) {
        let demo = self.clone();
        let cleanup = async move {
            loop {
                demo.remove_expired(unix_ms() / 1000).await;
                tokio::time::sleep(DEMO_CLEANUP_INTERVAL).await;
            }
        };
        let stop = self.stop.clone();
        self.tasks.spawn(async move { stop.run_until_cancelled(cleanup).await });
    }

    /// Removes expired sessions. A session that cannot be removed now is tried again later.
    pub(crate) async fn remove_expired(&self, now_s: i64) {
        for session in self.sessions.expired(now_s) {
            if let Err(err) = users::remove(&*self.api.node, &session).await {
                tracing::warn!(session, %err, "cannot remove a demo session, will retry");
                continue;
            }
            let sessions = self.sessions.clone();
            let id = session.clone();
            let removed = tokio::task::spawn_blocking(move || sessions.remove(&id)).await;
            tracing::info!(session, ?removed, "a demo session was removed");
        }
    }

    /// Ends streams, relayed connections and answers of the assistant.
    pub(crate) async fn shutdown(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Returns the key that authorizes the requests of a session.
    fn session_key(&self, session_id: &str) -> String {
        format!("{session_id}.{}", self.api.authenticator.csrf_token(&format!("demo {session_id}")))
    }

    /// All routes on the demo's port.
    pub(crate) fn router(self) -> Router {
        Router::new()
            .route("/", get(page::redirect_root))
            .route("/chatdemo", get(page::redirect_add_slash))
            .route("/chatdemo/", get(page::index))
            .route("/chatdemo/assets/{version}/{name}", get(page::asset))
            .route("/chatdemo/session", post(routes::create_session))
            .route("/chatdemo/conversations", get(routes::conversations))
            .route("/chatdemo/settings", get(routes::list_settings).post(routes::change_settings))
            .route("/chatdemo/history", get(routes::history))
            .route("/chatdemo/read", post(routes::mark_read))
            .route("/chatdemo/message/update", post(routes::update_message))
            .route("/chatdemo/channel/messageupdates", post(routes::list_updates))
            .route("/chatdemo/message/react", post(routes::react))
            .route("/chatdemo/message/readers", post(routes::count_readers))
            .route("/chatdemo/message/search", post(routes::search_messages))
            .route("/chatdemo/ask", post(routes::ask_assistant))
            .route("/chatdemo/assistant/read", post(routes::mark_read_by_assistant))
            .route("/chatdemo/kill", post(daemons::kill))
            .route("/chatdemo/revive", post(daemons::revive))
            .route("/chatdemo/parts", get(daemons::watch_statuses))
            .route("/chatdemo/phone", get(qr_code::render))
            .route("/chatdemo/ws", get(relay::open))
            .fallback(page::not_found)
            .layer(DefaultBodyLimit::max(1024))
            .layer(middleware::from_fn(security_headers))
            .with_state(self)
    }
}

/// Adds security headers to every answer. The page sets its own content security policy.
async fn security_headers(request: axum::extract::Request, next: middleware::Next) -> Response {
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

/// One of the two users of a session, authenticated by the key. The key is in the header `Authorization`, or in the
/// query where browsers cannot send headers.
struct DemoUser {
    session_id: String,
    /// `ann` or `ben`.
    role: &'static str,
    query: Vec<(String, String)>,
}

impl DemoUser {
    fn uid(&self) -> String {
        make_id(self.role, &self.session_id)
    }

    fn param(&self, field: &str) -> &str {
        query_value(&self.query, field)
    }
}

fn query_value<'a>(query: &'a [(String, String)], field: &str) -> &'a str {
    query.iter().find(|(key, _)| key == field).map_or("", |(_, value)| value)
}

impl FromRequestParts<Demo> for DemoUser {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, demo: &Demo) -> Result<Self, Response> {
        let query: Vec<_> =
            form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes()).into_owned().collect();
        let header =
            parts.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
        let key = header.unwrap_or_else(|| query_value(&query, "key"));
        let session_id = key.split('.').next().unwrap_or_default().to_owned();
        if !constant_time_eq(demo.session_key(&session_id).as_bytes(), key.as_bytes()) {
            return Err(StatusCode::UNAUTHORIZED.into_response());
        }
        match demo.sessions.count_request(&session_id, Instant::now()) {
            None => return Err(StatusCode::UNAUTHORIZED.into_response()),
            Some(false) => return Err(StatusCode::TOO_MANY_REQUESTS.into_response()),
            Some(true) => {}
        }
        let role = CLIENT_ROLES.into_iter().find(|role| *role == query_value(&query, "who")).unwrap_or("ann");
        Ok(Self { session_id, role, query })
    }
}
