//! Dispatches the items that workers send to the api over their links.

use wk_backends::datasource::pull::Pulls;
use wk_backends::hooks::Hooks;
use wk_backends::webhook::notices::Notices;
use wk_business::node::answers::Answers;
use wk_business::node::waiting_events::Outcomes;
use wk_link::item::{ApiSendack, Body as _, EventDone};
use wk_link::{Delivery, Handler, Kind, Peer, PeerEvent};

/// Receiver of the items of all workers.
#[derive(Debug)]
pub struct Incoming {
    /// Requests that wait for an answer of the channel workers.
    pub answers: Answers,
    /// Notices for the backend.
    pub notices: Notices,
    /// Requests that wait for the outcome of an event.
    pub outcomes: Outcomes,
    /// The hook that is asked before a message is sent.
    pub hooks: Hooks,
    /// Reads rows of channels from the datasource.
    pub pulls: Pulls,
}

impl Handler for Incoming {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        for item in items {
            if matches!(item.kind, Kind::Offline | Kind::Online) {
                self.notices.take(peer, item);
                continue;
            }
            if item.kind == Kind::Ask {
                self.hooks.take(peer, &item);
                continue;
            }
            if item.kind == Kind::Pull {
                self.pulls.take(peer, &item);
                continue;
            }
            let taken = match item.kind {
                Kind::Sendack => ApiSendack::decode(&item.body).map(|answer| self.answers.came(answer)).is_ok(),
                Kind::EventDone => EventDone::decode(&item.body).map(|done| self.outcomes.done(&done)).is_ok(),
                _ => false,
            };
            if !taken {
                tracing::error!(sender = peer.name(), kind = ?item.kind, "item is not for an api");
            }
            peer.settle(item.position);
        }
    }

    fn peer(&self, peer: &Peer, event: PeerEvent) {
        tracing::debug!(peer = peer.name(), incarnation = peer.incarnation(), ?event, "worker link");
    }
}
