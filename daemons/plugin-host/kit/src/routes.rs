//! HTTP routes of a plugin.

use crate::messages::{Request, Response};
use crate::{Handler, Host, Result};

/// Methods and path patterns with their handlers.
#[derive(Clone, Default)]
pub(crate) struct Routes(Vec<(String, String, Handler<Request, Response>)>);

impl Routes {
    pub(crate) fn add(&mut self, method: &str, path: &str, handle: Handler<Request, Response>) {
        self.0.push((method.to_ascii_uppercase(), path.to_owned(), handle));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) async fn answer(&self, host: Host, mut request: Request) -> Result<Response> {
        let fitting: Vec<_> =
            self.0.iter().filter_map(|(method, path, handle)| Some((method, parts(path, &request.path)?, handle))).collect();
        let text = |text: &str| Response::new("text/plain; charset=utf-8", text);
        match fitting.iter().find(|(method, ..)| **method == request.method) {
            Some((_, parts, handle)) => {
                request.query.extend(parts.iter().cloned());
                handle(host, request).await
            }
            None if fitting.is_empty() => Ok(text("404 page not found").with_status(404)),
            None => Ok(text("method not allowed").with_status(405)),
        }
    }
}

/// Matches a path against a pattern. Returns the name and the matched text for each `:name` segment. `None`: the path does not match.
fn parts(pattern: &str, path: &str) -> Option<Vec<(String, String)>> {
    let mut wanted = pattern.split('/');
    let mut given = path.split('/');
    let mut found = Vec::new();
    loop {
        match (wanted.next(), given.next()) {
            (None, None) => return Some(found),
            (Some(wanted), Some(given)) => match wanted.strip_prefix(':') {
                Some(name) if !given.is_empty() => found.push((name.to_owned(), given.to_owned())),
                None if wanted == given => {}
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
    fn names_stand_for_parts_of_a_path() {
        assert_eq!(parts("/users/:uid/x", "/users/ann/x"), Some(vec![("uid".into(), "ann".into())]));
        assert_eq!(parts("/", "/"), Some(vec![]));
        for path in ["/users//x", "/users/ann", "/users/ann/x/", "/"] {
            assert_eq!(parts("/users/:uid/x", path), None, "{path}");
        }
    }
}
