//! Selects the requests that a follower answers itself, because they need no state of the serving node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::{Body, HttpBody as _, to_bytes};
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;
use tower::ServiceExt as _;
use wk_business::dto::ConversationSync;
use wk_business::error::ApiError;
use wk_business::limits::REQUEST_DEADLINE;
use wk_config::Secret;

use super::parse_body;
use super::policy::Node;
use super::registry::policy_for;
use crate::http::auth::has_manager_token;
use crate::limits::SMALL_BODY_BYTES_MAX;
use crate::proxy::{BODY_INCOMPLETE, Port};

/// The routes of this node's own api, and the switch that turns them on. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct LocalRoutes(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    routers: OnceLock<Routers>,
    is_enabled: AtomicBool,
    requests: TaskTracker,
}

#[derive(Debug)]
struct Routers {
    business: Router,
    clients: Option<Router>,
    manager_token: Secret,
}

impl LocalRoutes {
    /// Sets the routers of the business API and of the port for clients. Only the first call has an effect.
    pub fn init(&self, business: Router, clients: Option<Router>, manager_token: Secret) {
        self.0.routers.get_or_init(|| Routers { business, clients, manager_token });
    }

    /// Turns the local routes on or off. While they are off, all requests are forwarded.
    pub fn set_enabled(&self, is_enabled: bool) {
        self.0.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    /// Turns the local routes off, and waits for their requests in flight.
    pub async fn drain(&self) {
        self.set_enabled(false);
        self.0.requests.close();
        self.0.requests.wait().await;
    }

    /// Puts the local routes in front of the router that forwards the requests of `port`.
    pub fn wrap(&self, port: Port, forwarding: Router) -> Router {
        forwarding.layer(from_fn_with_state((self.clone(), port), dispatch))
    }
}

async fn dispatch(State((local, port)): State<(LocalRoutes, Port)>, mut request: Request, forward: Next) -> Response {
    let shared = &local.0;
    let is_enabled = || shared.is_enabled.load(Ordering::Relaxed);
    let node = policy_for(&request).node;
    let Some(routers) = shared.routers.get() else { return forward.run(request).await };
    if !is_enabled() || !matches!(node, Node::Any | Node::Unpaged) {
        return forward.run(request).await;
    }
    let is_sync = node == Node::Unpaged;
    let router = match port {
        Port::Http | Port::Https => Some(&routers.business),
        // The body that tells whether a client wants pages is not read before the client is authenticated.
        Port::Clients if !is_sync => routers.clients.as_ref(),
        Port::Clients | Port::Manager | Port::Demo => None,
    };
    let Some(router) = router else { return forward.run(request).await };
    if is_sync {
        // No limit counts the memory of the body yet, so read only a small one, and only for a caller with the token.
        let token = &routers.manager_token;
        let may_read = (token.is_empty() || has_manager_token(request.headers(), token))
            && request.body().size_hint().exact().is_some_and(|bytes| bytes <= SMALL_BODY_BYTES_MAX as u64);
        if !may_read {
            return forward.run(request).await;
        }
        let (head, body) = request.into_parts();
        let Ok(Ok(body)) = timeout(REQUEST_DEADLINE, to_bytes(body, SMALL_BODY_BYTES_MAX)).await else {
            return ApiError::bad_request(BODY_INCOMPLETE).into_response();
        };
        let is_unpaged = parse_body::<ConversationSync>(&body).await.is_ok_and(|sync| sync.page <= 0);
        request = Request::from_parts(head, Body::from(body));
        if !is_unpaged || !is_enabled() {
            return forward.run(request).await;
        }
    }
    shared.requests.track_future(router.clone().oneshot(request)).await.into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_PATH: &str = "/conversation/sync";

    /// Returns the name of the router that answers, followed by the body that it has received.
    async fn answer(local: &LocalRoutes, port: Port, path: &str, body: &'static str) -> String {
        let request = Request::post(path).header("token", "secret").body(Body::from(body)).unwrap();
        let response = local.wrap(port, echo("forwarded")).oneshot(request).await.unwrap();
        String::from_utf8(to_bytes(response.into_body(), 1 << 10).await.unwrap().to_vec()).unwrap()
    }

    fn echo(name: &'static str) -> Router {
        Router::new().fallback(move |body: String| async move { format!("{name}{body}") })
    }

    fn enabled_routes() -> LocalRoutes {
        let local = LocalRoutes::default();
        local.init(echo("business"), Some(echo("clients")), Secret::new("secret"));
        local.set_enabled(true);
        local
    }

    #[tokio::test]
    async fn routes_that_need_the_serving_node_are_forwarded() {
        let local = enabled_routes();
        for path in ["/message/send", "/messages", "/conversations/clearUnread", "/user/token"] {
            assert_eq!(answer(&local, Port::Http, path, "").await, "business", "{path}");
        }
        for path in
            ["/message/update", "/messages/delete", "/conversations/delete", "/channel/info", "/user/ban", "/route"]
        {
            assert_eq!(answer(&local, Port::Http, path, "").await, "forwarded", "{path}");
        }
        assert_eq!(answer(&local, Port::Clients, "/message/sync", "").await, "clients");
        assert_eq!(answer(&local, Port::Manager, "/message/send", "").await, "forwarded");
        local.set_enabled(false);
        assert_eq!(answer(&local, Port::Http, "/message/send", "").await, "forwarded");
    }

    #[tokio::test]
    async fn pages_of_conversations_are_forwarded() {
        let local = enabled_routes();
        assert_eq!(answer(&local, Port::Http, SYNC_PATH, r#"{"uid":"u"}"#).await, r#"business{"uid":"u"}"#);
        assert_eq!(answer(&local, Port::Http, SYNC_PATH, r#"{"page":1}"#).await, r#"forwarded{"page":1}"#);
        assert_eq!(answer(&local, Port::Clients, SYNC_PATH, "{}").await, "forwarded{}");
    }
}
