//! Dispatches the items that workers send to the api over their links.

use wk_backends::datasource::pull::PullHandler;
use wk_backends::hooks::HookHandler;
use wk_backends::webhook::notices::NoticeRouter;
use wk_business::node::pending_events::PendingEvents;
use wk_business::node::pending_sends::PendingSends;
use wk_link::item::{ApiSendack, Body as _, EventDone};
use wk_link::{Delivery, Handler, Kind, Peer, PeerEvent};
use wk_telemetry::{Damaged, OkOrReport as _};

/// Receiver of the items of all workers.
#[derive(Debug)]
pub struct ItemDispatcher {
    /// Requests that wait for an answer of the channel workers.
    pub pending_sends: PendingSends,
    /// Notices for the backend.
    pub notices: NoticeRouter,
    /// Requests that wait for the outcome of an event.
    pub pending_events: PendingEvents,
    /// The hook that is asked before a message is sent.
    pub hooks: HookHandler,
    /// Reads rows of channels from the datasource.
    pub datasource: PullHandler,
}

impl Handler for ItemDispatcher {
    fn deliver(&self, peer: &Peer, items: Vec<Delivery>) {
        for item in items {
            if matches!(item.kind, Kind::Offline | Kind::Online) {
                self.notices.accept(peer, item);
                continue;
            }
            if item.kind == Kind::Ask {
                self.hooks.accept(peer, &item);
                continue;
            }
            if item.kind == Kind::Pull {
                self.datasource.accept(peer, &item);
                continue;
            }
            let is_handled = match item.kind {
                Kind::Sendack => ApiSendack::decode(&item.body)
                    .map(|ack| self.pending_sends.complete(ack))
                    .ok_or_report(Damaged::LinkItem, "SENDACK")
                    .is_some(),
                Kind::EventDone => EventDone::decode(&item.body)
                    .map(|done| self.pending_events.complete(&done))
                    .ok_or_report(Damaged::LinkItem, "result of an event")
                    .is_some(),
                _ => false,
            };
            if !is_handled {
                tracing::error!(sender = peer.name(), kind = ?item.kind, "received an item of an unexpected kind");
            }
            peer.settle(item.position);
        }
    }

    fn on_peer_event(&self, peer: &Peer, event: PeerEvent) {
        tracing::debug!(peer = peer.name(), incarnation = peer.incarnation(), ?event, "worker link");
    }
}
