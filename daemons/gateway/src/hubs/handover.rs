//! Serializes all hubs for a handover, in which a new gateway program replaces this one in the same process. The new program may have another number
//! of reactors. So the state is not grouped by hub: each entry has a connection id, and is restored in the hub that gets this connection.

use std::sync::atomic::Ordering;

use wk_proto::gateway::v1 as pb;
use wk_types::ConnId;

use super::Hubs;
use crate::exchange::{CloseReason, Command, Event};
use crate::hub;
use crate::reactor::Moved;
use crate::session::Places;

/// State of all hubs, as read from the previous gateway program.
#[derive(Debug)]
pub struct Left {
    hubs: Vec<hub::Left>,
    last_sub: u64,
    last_item_ms: u64,
}

impl Left {
    /// Parses the state that [`Hubs::pack`] wrote, and distributes it over `reactors` hubs. `places` has the new location of each connection. `None`:
    /// the state is invalid.
    #[must_use]
    pub fn read(state: pb::HubState, places: &Places, reactors: usize) -> Option<Self> {
        let pb::HubState { sessions, sends, subs, last_sub, last_item_ms, answers } = state;
        let mut parts = vec![pb::HubState::default(); reactors.max(1)];
        // Entries of connections that have ended go to the first hub.
        let home = |conn: u64| places.get(&ConnId(conn)).map_or(0, |at| usize::from(at.reactor));
        for session in sessions {
            parts.get_mut(home(session.conn))?.sessions.push(session);
        }
        for send in sends {
            parts.get_mut(home(send.conn))?.sends.push(send);
        }
        for sub in subs {
            parts.get_mut(home(sub.conn))?.subs.push(sub);
        }
        for answer in answers {
            parts.get_mut(home(answer.conn))?.answers.push(answer);
        }
        let hubs = parts.into_iter().map(|part| hub::Left::read(part, places)).collect::<Option<_>>()?;
        Some(Self { hubs, last_sub, last_item_ms })
    }
}

impl Hubs {
    /// Serializes the sessions, and the unanswered SENDs and SUBs, of all hubs. The reactors must have stopped.
    #[must_use]
    pub fn pack(&self) -> pb::HubState {
        let last_item_ms = self.last_item_ms.load(Ordering::Relaxed);
        let mut all = pb::HubState { last_sub: self.shared.last_sub(), last_item_ms, ..pb::HubState::default() };
        for hub in &self.hubs {
            let pb::HubState { sessions, sends, subs, last_sub: _, last_item_ms: _, answers } = hub.lock().pack();
            all.sessions.extend(sessions);
            all.sends.extend(sends);
            all.subs.extend(subs);
            all.answers.extend(answers);
        }
        all
    }

    /// Installs the state from the previous program: first in each hub, then the connections in its reactor. The links must already be attached, or
    /// the first messages of clients would be lost.
    pub fn take_over(&self, left: Left, clients: Vec<Moved>) {
        debug_assert!(self.uplink.get().is_some(), "the links are attached");
        self.shared.go_on_behind(left.last_sub);
        self.last_item_ms.store(left.last_item_ms, Ordering::Relaxed);
        let reactors = self.hubs.iter().zip(self.mailboxes()).enumerate();
        for ((index, (hub, reactor)), (left, clients)) in reactors.zip(left.hubs.into_iter().zip(clients)) {
            left.sends().for_each(|id| self.finder.note_send(id, index));
            let mut commands = Vec::new();
            {
                let mut hub = hub.lock();
                for lost in hub.take_over(left) {
                    hub.on_event(Event::Closed(lost, CloseReason::Peer));
                }
                hub.finish(&mut commands);
            }
            reactor.post_one(Command::Take(clients));
            reactor.post_all(commands);
        }
        self.flush();
    }
}
