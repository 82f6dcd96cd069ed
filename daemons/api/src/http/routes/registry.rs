//! Builds routers from the [`super::table`], and finds the policy of a request.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::extract::Request;
use axum::http::Method;
use utoipa_axum::router::OpenApiRouter;
use wk_manager::pages;
use wk_manager::pages::route::FormRetry;

use super::policy::{Audit, Callers, Node, RoutePolicy, Thread};
use super::table::{Handler, ROUTES};
use super::{Api, docs};
use crate::proxy::Retry;

/// Policy of paths that do not exist. Pages have it too, except that each declares its own retry.
const PAGE_POLICY: RoutePolicy = RoutePolicy {
    node: Node::Serving,
    thread: Thread::Pool,
    retry: Retry::Never,
    audit: Audit::No,
    callers: Callers::Operators,
};

pub(super) static ENDPOINTS: LazyLock<Vec<Endpoint>> = LazyLock::new(|| ROUTES.iter().map(Endpoint::new).collect());

/// Uses the same library as axum, so both find the same route for a path.
static BY_PATH: LazyLock<matchit::Router<Vec<&Endpoint>>> = LazyLock::new(|| {
    let mut paths: BTreeMap<&str, Vec<&Endpoint>> = BTreeMap::new();
    for endpoint in ENDPOINTS.iter() {
        paths.entry(&endpoint.path).or_default().push(endpoint);
    }
    let mut router = matchit::Router::new();
    for (path, endpoints) in paths {
        router.insert(path, endpoints).expect("the paths of the table do not conflict");
    }
    router
});

static PAGES: LazyLock<matchit::Router<RoutePolicy>> = LazyLock::new(|| {
    let mut router = matchit::Router::new();
    for (path, form_retry) in pages::retry_policies() {
        let retry = match form_retry {
            FormRetry::Never => Retry::Never,
            FormRetry::Idempotent => Retry::Idempotent,
        };
        router.insert(path, RoutePolicy { retry, ..PAGE_POLICY }).expect("the paths of the pages do not conflict");
    }
    router
});

/// A row of the table, with the method and the path of its handler.
#[derive(Debug)]
pub(super) struct Endpoint {
    /// `None`: all methods.
    pub(super) method: Option<Method>,
    pub(super) path: String,
    pub(super) policy: RoutePolicy,
}

impl Endpoint {
    fn new((handler, policy): &(Handler, RoutePolicy)) -> Self {
        match handler {
            Handler::AnyMethod(path, _) => Self { method: None, path: (*path).to_owned(), policy: *policy },
            Handler::Documented(describe) => {
                let (path, item) = describe().1.paths.pop_first().expect("a documented handler has a path");
                assert!(item.get.is_some() != item.post.is_some(), "a handler of {path} is for either GET or POST");
                let method = if item.get.is_some() { Method::GET } else { Method::POST };
                Self { method: Some(method), path, policy: *policy }
            }
        }
    }
}

/// Creates a router with the selected routes of the table.
pub(super) fn router(is_selected: fn(&RoutePolicy) -> bool) -> OpenApiRouter<Api> {
    let selected = ROUTES.iter().filter(|(_, policy)| is_selected(policy));
    selected.fold(OpenApiRouter::with_openapi(docs::base_document()), |router, (handler, _)| match handler {
        Handler::Documented(describe) => router.routes(describe()),
        Handler::AnyMethod(path, route) => router.route(path, route()),
    })
}

pub(crate) fn policy_for(request: &Request) -> RoutePolicy {
    let endpoints = BY_PATH.at(request.uri().path()).map_or(&[][..], |found| found.value);
    let exact = endpoints.iter().find(|route| route.method.as_ref().is_none_or(|method| method == request.method()));
    match (exact, endpoints.first()) {
        (Some(endpoint), _) => endpoint.policy,
        // HEAD, OPTIONS and wrong methods change nothing. They are answered where the route is.
        (None, Some(endpoint)) => RoutePolicy { retry: Retry::Never, audit: Audit::No, ..endpoint.policy },
        (None, None) => PAGES.at(request.uri().path()).map_or(PAGE_POLICY, |found| *found.value),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use axum::body::Body;
    use wk_business::operators::rights::written_resource;

    use super::*;

    #[test]
    fn policy_depends_on_method_and_path() {
        for (method, path, expected) in [
            ("POST", "/message/send?a=1", (Node::Any, Retry::WithMsgNo, Audit::No)),
            ("OPTIONS", "/message/send", (Node::Any, Retry::Never, Audit::No)),
            ("POST", "/user/token", (Node::Any, Retry::Idempotent, Audit::No)),
            ("POST", "/channel/info", (Node::Serving, Retry::Idempotent, Audit::Yes)),
            ("POST", "/channel/retention", (Node::Serving, Retry::Idempotent, Audit::Yes)),
            ("GET", "/channel/retention", (Node::Serving, Retry::Idempotent, Audit::No)),
            ("POST", "/plugin/bind", (Node::Serving, Retry::Never, Audit::Yes)),
            ("POST", "/cluster/channels/a%2Fb/2/stop", (Node::Serving, Retry::Never, Audit::Yes)),
            ("POST", "/web/cluster", (Node::Serving, Retry::Idempotent, Audit::No)),
            ("POST", "/web/users/u1/erase", (Node::Serving, Retry::Never, Audit::No)),
            ("POST", "/message/unknown", (Node::Serving, Retry::Never, Audit::No)),
        ] {
            let policy = policy_for(&Request::builder().method(method).uri(path).body(Body::empty()).unwrap());
            assert_eq!((policy.node, policy.retry, policy.audit), expected, "{method} {path}");
        }
    }

    #[test]
    fn changes_that_need_a_right_are_audited_on_the_serving_node() {
        for Endpoint { method, path, policy } in ENDPOINTS.iter() {
            if written_resource(method.as_ref().unwrap_or(&Method::POST), path).is_some() {
                assert_eq!(policy.audit, Audit::Yes, "{path}");
            }
            if policy.audit == Audit::Yes {
                assert_eq!(policy.node, Node::Serving, "{path}");
            }
        }
    }

    /// The supervisor checks `clients.deny`, and does not link the api.
    #[test]
    fn configuration_knows_the_routes_for_clients() {
        let can_be_denied = |route: &&Endpoint| {
            matches!(route.policy.callers, Callers::Clients(_) | Callers::ClientList(_) | Callers::ClientWrite(_))
        };
        let paths: BTreeSet<&str> = ENDPOINTS.iter().filter(can_be_denied).map(|route| route.path.as_str()).collect();
        assert_eq!(paths, wk_config::CLIENT_PATHS.into());
    }
}
