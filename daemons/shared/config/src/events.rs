//! Events for backends (`docs/reference/webhook-protocol.md` §2).

use crate::{Endpoint, Webhook};

/// A message was stored.
pub const MSG_NOTIFY: &str = "msg.notify";
/// Some receivers of a message were offline.
pub const MSG_OFFLINE: &str = "msg.offline";
/// A connection of a user was opened or closed.
pub const USER_ONLINE_STATUS: &str = "user.onlinestatus";
/// A stored message was edited or deleted, or its stream has ended.
pub const MSG_UPDATED: &str = "msg.updated";
/// Names of all events.
pub const ALL_EVENTS: [&str; 4] = [MSG_NOTIFY, MSG_OFFLINE, USER_ONLINE_STATUS, MSG_UPDATED];
/// Events of an endpoint that names none.
pub const DEFAULT_EVENTS: [&str; 3] = [MSG_NOTIFY, MSG_OFFLINE, USER_ONLINE_STATUS];

/// Name of the endpoint for `webhook.httpAddr` and `webhook.grpcAddr`.
pub const DEFAULT_ENDPOINT: &str = "default";

impl Webhook {
    /// True when the endpoint `default` exists and wants this event.
    pub fn subscribes_to(&self, event: &str) -> bool {
        let has_backend = !self.http_addr.is_empty() || !self.grpc_addr.is_empty();
        has_backend && is_selected(&self.focus_events, event)
    }

    /// Returns the names of all endpoints that want this event.
    pub fn subscribers(&self, event: &str) -> Vec<&str> {
        let mut names = Vec::new();
        if self.subscribes_to(event) {
            names.push(DEFAULT_ENDPOINT);
        }
        for endpoint in &self.endpoints {
            if endpoint.subscribes_to(event) {
                names.push(endpoint.name.as_str());
            }
        }
        names
    }
}

impl Endpoint {
    /// True when the endpoint wants this event.
    pub fn subscribes_to(&self, event: &str) -> bool {
        is_selected(&self.events, event)
    }
}

fn is_selected(events: &[String], event: &str) -> bool {
    if events.is_empty() { DEFAULT_EVENTS.contains(&event) } else { events.iter().any(|name| name == event) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_subscribe_to_their_selected_events() {
        let webhook = |http: &str, grpc: &str, focus: &[&str]| Webhook {
            http_addr: http.into(),
            grpc_addr: grpc.into(),
            focus_events: focus.iter().map(|&event| event.into()).collect(),
            ..Webhook::default()
        };
        assert!(!webhook("", "", &[]).subscribes_to(MSG_NOTIFY));
        assert!(!webhook("", "", &[MSG_NOTIFY]).subscribes_to(MSG_NOTIFY));
        assert!(webhook("http://b", "", &[]).subscribes_to(MSG_OFFLINE));
        assert!(webhook("", "b:1", &[]).subscribes_to(MSG_OFFLINE));
        let filtered = webhook("http://b", "", &["msg.offline", "msg"]);
        assert!(filtered.subscribes_to(MSG_OFFLINE));
        assert!(!filtered.subscribes_to(MSG_NOTIFY));
        assert!(!filtered.subscribes_to(USER_ONLINE_STATUS));
        let endpoint = |name: &str, events: Vec<String>| Endpoint { name: name.into(), events, ..Endpoint::default() };
        let endpoints = vec![endpoint("a", Vec::new()), endpoint("b", vec![MSG_NOTIFY.into()])];
        let all = Webhook { endpoints, ..filtered };
        assert_eq!((all.subscribers(MSG_NOTIFY), all.subscribers(MSG_OFFLINE)), (vec!["a", "b"], vec!["default", "a"]));
    }
}
