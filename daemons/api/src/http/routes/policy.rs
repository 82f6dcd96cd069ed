//! Properties that each route declares in [`super::table`].

use axum::routing::{MethodFilter, MethodRouter};

use super::Api;
use crate::proxy::Retry;

/// How the middleware treats the requests of a route.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RoutePolicy {
    pub(crate) node: Node,
    pub(crate) thread: Thread,
    pub(crate) retry: Retry,
    pub(crate) audit: Audit,
    pub(crate) callers: Callers,
}

/// The node that answers a request which has arrived at a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Node {
    /// The serving node. It has the audit log, the operators, plugins and erasures, and the locks for channel rows and
    /// bans. It also numbers the events of streams, and sends them again after a crash.
    Serving,
    /// The follower, while its replicas are in sync.
    Any,
    /// Like `Any`, unless the request asks for a page of conversations, whose order one process keeps.
    Unpaged,
    /// Always the follower, with a handler of [`super::follower`], because the answer is about that node.
    Own,
}

/// The thread that runs the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Thread {
    /// The current one, for frequent, cheap routes: moving them would cost as much as the request. It also keeps
    /// messages in the order in which they arrived.
    Inline,
    /// The current one until the answer becomes large, for routes that apps use when they are opened.
    InlineFirst,
    /// One of the pool, so that a long request does not block the sockets and links.
    Pool,
}

/// Whether requests are written to the audit log ([`super::audit`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audit {
    No,
    Yes,
}

/// Who may use a route. All routes are on the port for backends.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Callers {
    Backends,
    /// Also web pages of other machines, because the answer has no secrets.
    WebPages,
    /// Also operators, on the manager port.
    Operators,
    /// Also users, on the port for clients, unless `clients.deny` names the route.
    Clients(ClientHandler),
    /// Like `Clients`, with a lower limit for the requests that one user has in flight.
    ClientList(ClientHandler),
    /// Like `Clients`, with the rate limit of messages.
    ClientWrite(ClientHandler),
    /// Also users, if `clients.editFor` is set. The limits are those of messages.
    ClientEdit(ClientHandler),
}

/// Creates the route for a handler of [`super::clients`], which checks the rights of the user.
type ClientHandler = fn(MethodFilter) -> MethodRouter<Api>;
