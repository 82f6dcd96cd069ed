//! Serializes all hubs for a reexec, in which a new gateway program replaces this one in the same process. The new
//! program may have another number of reactors. So the state is not grouped by hub: each entry has a connection id, and
//! is restored in the hub that gets this connection.

use std::sync::atomic::Ordering;

use wk_proto::gateway::v1 as pb;
use wk_types::ConnId;

use super::Hubs;
use crate::hub;
use crate::messages::{CloseReason, Event};
use crate::reactor::{Command, RestoredConns};
use crate::session::ConnLocations;
use crate::tokens::SubId;

/// State of all hubs, as read from the previous gateway program.
#[derive(Debug)]
pub struct HubsHandover {
    hubs: Vec<hub::HubHandover>,
    last_sub: SubId,
    last_item_ms: u64,
}

impl HubsHandover {
    /// Parses the state that [`Hubs::pack`] wrote, and distributes it over `reactor_count` hubs. `locations` has the
    /// new location of each connection. `None`: the state is invalid.
    #[must_use]
    pub fn unpack(state: pb::HubState, locations: &ConnLocations, reactor_count: usize) -> Option<Self> {
        let pb::HubState { sessions, sends, subs, last_sub, last_item_ms, answers: ready_subacks } = state;
        let mut states = vec![pb::HubState::default(); reactor_count.max(1)];
        // Entries of connections that have ended go to the first hub.
        let hub_index = |conn: u64| locations.get(&ConnId(conn)).map_or(0, |location| usize::from(location.reactor));
        for session in sessions {
            states.get_mut(hub_index(session.conn))?.sessions.push(session);
        }
        for send in sends {
            states.get_mut(hub_index(send.conn))?.sends.push(send);
        }
        for sub in subs {
            states.get_mut(hub_index(sub.conn))?.subs.push(sub);
        }
        for suback in ready_subacks {
            states.get_mut(hub_index(suback.conn))?.answers.push(suback);
        }
        let hubs = states
            .into_iter()
            .map(|hub_state| hub::HubHandover::unpack(hub_state, locations))
            .collect::<Option<_>>()?;
        Some(Self { hubs, last_sub: SubId(last_sub), last_item_ms })
    }
}

impl Hubs {
    /// Serializes the sessions, and the unanswered SENDs and SUBs, of all hubs. The reactors must have stopped.
    #[must_use]
    pub fn pack(&self) -> pb::HubState {
        let last_item_ms = self.last_item_ms.load(Ordering::Relaxed);
        let mut merged =
            pb::HubState { last_sub: self.shared.last_sub_id().0, last_item_ms, ..pb::HubState::default() };
        for hub in &self.hubs {
            let pb::HubState { sessions, sends, subs, last_sub: _, last_item_ms: _, answers: ready_subacks } =
                hub.lock().pack();
            merged.sessions.extend(sessions);
            merged.sends.extend(sends);
            merged.subs.extend(subs);
            merged.answers.extend(ready_subacks);
        }
        merged
    }

    /// Installs the state from the previous program: first in each hub, then the connections in its reactor. The links
    /// must already be attached, or the first messages of clients would be lost.
    pub fn restore(&self, handover: HubsHandover, clients: Vec<RestoredConns>) {
        debug_assert!(self.uplink.get().is_some(), "the links are attached");
        self.shared.restore_sub_id(handover.last_sub);
        self.last_item_ms.store(handover.last_item_ms, Ordering::Relaxed);
        let hubs = self.hubs.iter().zip(self.mailboxes()).enumerate();
        for ((index, (hub, mailbox)), (handover, clients)) in hubs.zip(handover.hubs.into_iter().zip(clients)) {
            for id in handover.send_ids() {
                self.router.record_send(id, index);
            }
            let mut commands = Vec::new();
            {
                let mut hub = hub.lock();
                for lost in hub.restore(handover) {
                    hub.on_event(Event::Closed(lost, CloseReason::PeerClosed));
                }
                hub.finish_round(&mut commands);
            }
            mailbox.post_one(Command::Restore(clients));
            mailbox.post_all(commands);
        }
        self.flush();
    }
}
