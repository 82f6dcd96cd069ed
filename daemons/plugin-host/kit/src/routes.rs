//! HTTP routes of a plugin.

use crate::messages::{Request, Response};
use crate::{Handler, Host, Result};

/// Methods and path patterns with their handlers.
#[derive(Clone, Default)]
pub(crate) struct Routes(Vec<(String, String, Handler<Request, Response>)>);

impl Routes {
    pub(crate) fn add(&mut self, method: &str, path: &str, handler: Handler<Request, Response>) {
        self.0.push((method.to_ascii_uppercase(), path.to_owned(), handler));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) async fn dispatch(&self, host: Host, mut request: Request) -> Result<Response> {
        let matching: Vec<_> = self
            .0
            .iter()
            .filter_map(|(method, path, handler)| Some((method, match_pattern(path, &request.path)?, handler)))
            .collect();
        match matching.iter().find(|(method, ..)| **method == request.method) {
            Some((_, params, handler)) => {
                request.query.extend(params.iter().cloned());
                handler(host, request).await
            }
            None if matching.is_empty() => Ok(text_response("404 page not found").with_status(404)),
            None => Ok(text_response("method not allowed").with_status(405)),
        }
    }
}

fn text_response(text: &str) -> Response {
    Response::new("text/plain; charset=utf-8", text)
}

/// Matches a path against a pattern. Returns the name and the matched text for each `:name` segment. `None`: the path
/// does not match.
fn match_pattern(pattern: &str, path: &str) -> Option<Vec<(String, String)>> {
    let mut expected = pattern.split('/');
    let mut actual = path.split('/');
    let mut params = Vec::new();
    loop {
        match (expected.next(), actual.next()) {
            (None, None) => return Some(params),
            (Some(expected), Some(actual)) => match expected.strip_prefix(':') {
                Some(name) if !actual.is_empty() => params.push((name.to_owned(), actual.to_owned())),
                None if expected == actual => {}
                _ => return None,
            },
            _ => return None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_pattern_captures_named_segments() {
        assert_eq!(match_pattern("/users/:uid/x", "/users/ann/x"), Some(vec![("uid".into(), "ann".into())]));
        assert_eq!(match_pattern("/", "/"), Some(vec![]));
        for path in ["/users//x", "/users/ann", "/users/ann/x/", "/"] {
            assert_eq!(match_pattern("/users/:uid/x", path), None, "{path}");
        }
    }
}
