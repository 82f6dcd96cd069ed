//! Routes of pages. Each form declares whether its request may be repeated.

use axum::routing::MethodRouter;

use super::Pages;

/// Whether a follower repeats a posted form after it has lost the serving node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FormRetry {
    /// The operator is told that the outcome is unknown.
    Never,
    /// The form has the same result when it is repeated.
    Idempotent,
}

pub(super) struct Route {
    pub(super) path: &'static str,
    pub(super) handler: MethodRouter<Pages>,
    pub(super) retry: FormRetry,
}

impl Route {
    /// A path without a form. Requests that only read are always repeated.
    pub(super) fn view(path: &'static str, handler: MethodRouter<Pages>) -> Self {
        Self { path, handler, retry: FormRetry::Never }
    }

    /// A path to which a form is posted.
    pub(super) fn form(path: &'static str, handler: MethodRouter<Pages>, retry: FormRetry) -> Self {
        Self { path, handler, retry }
    }
}
