//! Answers requests without a route (`docs/reference/http.md` §2.1): `404 page not found`, or a redirect if only a
//! trailing slash is wrong.

use std::sync::Arc;

use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use utoipa::openapi::OpenApi;

/// Methods and paths of all routes. `{name}` matches any text without a slash.
#[derive(Debug, Clone)]
pub(super) struct RouteTable(Arc<[(Method, String)]>);

impl RouteTable {
    /// Reads the routes of a document.
    pub(super) fn from_openapi(document: &OpenApi) -> Self {
        let mut routes = Vec::new();
        for (path, item) in &document.paths.paths {
            if item.get.is_some() {
                routes.push((Method::GET, path.clone()));
            }
            if item.post.is_some() {
                routes.push((Method::POST, path.clone()));
            }
        }
        Self(routes.into())
    }

    fn contains(&self, method: &Method, path: &str) -> bool {
        self.0.iter().any(|(route_method, template)| route_method == method && matches_template(path, template))
    }

    /// Answers a request that matches no route.
    pub(super) fn redirect_or_404(&self, method: &Method, uri: &Uri) -> Response {
        // A route with GET also has HEAD.
        let method = if method == Method::HEAD { &Method::GET } else { method };
        let trimmed = uri.path().strip_suffix('/').filter(|path| self.contains(method, path));
        let Some(path) = trimmed else { return not_found() };
        let location = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let Ok(location) = HeaderValue::try_from(location) else { return not_found() };
        if method == Method::GET {
            let content_type = HeaderValue::from_static("text/html; charset=utf-8");
            return (
                StatusCode::MOVED_PERMANENTLY,
                [(header::LOCATION, location), (header::CONTENT_TYPE, content_type)],
                "Moved Permanently",
            )
                .into_response();
        }
        // With this status the client repeats its body.
        (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)]).into_response()
    }
}

fn matches_template(path: &str, template: &str) -> bool {
    let mut segments = path.split('/');
    let is_prefix_match = template.split('/').all(|pattern| {
        segments.next().is_some_and(|segment| segment == pattern || pattern.starts_with('{') && !segment.is_empty())
    });
    is_prefix_match && segments.next().is_none()
}

/// COMPAT: an unknown route and a wrong method get the same answer.
pub(super) fn not_found() -> Response {
    (StatusCode::NOT_FOUND, [(header::CONTENT_TYPE, "text/plain")], "404 page not found").into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_slash_is_redirected() {
        let route_table = RouteTable(Arc::new([
            (Method::GET, "/health".into()),
            (Method::POST, "/user/token".into()),
            (Method::GET, "/c/{id}/list".into()),
        ]));
        let probe = |method: Method, uri: &str| {
            let response = route_table.redirect_or_404(&method, &uri.parse().unwrap());
            (
                response.status().as_u16(),
                response.headers().get(header::LOCATION).map(|value| value.to_str().unwrap().to_owned()),
            )
        };
        assert_eq!(probe(Method::GET, "/health/?a=1"), (301, Some("/health?a=1".into())));
        assert_eq!(probe(Method::HEAD, "/health/"), (301, Some("/health".into())));
        assert_eq!(probe(Method::POST, "/user/token/"), (307, Some("/user/token".into())));
        assert_eq!(probe(Method::GET, "/c/a%20b/list/"), (301, Some("/c/a%20b/list".into())));
        for (method, uri) in [
            (Method::POST, "/health/"),
            (Method::GET, "/health//"),
            (Method::GET, "//health/"),
            (Method::GET, "/"),
            (Method::GET, "/c//list/"),
            (Method::GET, "/c/a/b/list/"),
        ] {
            assert_eq!(probe(method, uri), (404, None), "{uri}");
        }
    }
}
