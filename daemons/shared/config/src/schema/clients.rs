//! Tokens of clients, and their port.

use std::time::Duration;

use super::{TIME_MAX, secs};
use crate::reload::{API, CLUSTER, USER, restart};
use crate::value::{ListenAddr, Secret};

section! {
    /// The client HTTP API, on which users read their own conversation lists and message histories with their login
    /// token.
    Clients {
        /// Address of the client HTTP API; not set: it is off. It needs `tokenAuthOn`.
        addr: Option<ListenAddr> = None, "addr" => restart(API | USER);
        /// True: the port uses TLS, with the certificate of the section `tls`. False: a proxy in front of the port
        /// handles TLS.
        tls: bool = false, "tls" => restart(API | USER);
        /// Paths that clients cannot use, such as `/channel/readers`.
        deny: Vec<String> = Vec::new(), "deny" => restart(CLUSTER | API | USER);
        /// Time for which users can edit their own messages; not set: they cannot.
        edit_for: Option<Duration> = None, "editFor", secs(1)..=TIME_MAX => restart(API | USER);
        /// Time after which an idle connection is closed. Behind a proxy that keeps connections open, make it longer
        /// than the idle timeout of the proxy.
        idle_timeout: Duration = secs(75), "idleTimeout", secs(1)..=secs(3600) => restart(API | USER);
        /// Secrets with which a backend signs tokens of users, each of 32 characters or more. Two are possible while
        /// the secret is being changed.
        secret: Vec<Secret> = Vec::new(), "secret" => restart(API | USER);
    }
}

impl Clients {
    /// Whether `deny` closes a path. `/channel/messageupdates` also closes the other route that returns edited texts.
    pub fn denies(&self, path: &str) -> bool {
        self.deny
            .iter()
            .any(|denied| denied == path || denied == "/channel/messageupdates" && path == "/message/extra/sync")
    }
}

/// Paths of the port for clients that need a token.
pub const CLIENT_PATHS: [&str; 16] = [
    "/channel/messagesync",
    "/channel/messageupdates",
    "/channel/reactions",
    "/channel/readers",
    "/conversation/sync",
    "/conversations/clearUnread",
    "/conversations/delete",
    "/conversations/setUnread",
    "/conversations/settings",
    "/conversations/settings/list",
    "/message/extra/sync",
    "/message/react",
    "/message/readers",
    "/message/search",
    "/message/sync",
    "/message/syncack",
];
