//! Serializes a hub for a reexec, in which a new gateway program replaces this one in the same process. The code
//! destructures each struct, so a new field causes a compile error until it is serialized or explicitly ignored.

use std::collections::HashMap;

use wk_proto::gateway::v1 as pb;
use wk_types::{ConnId, MessageId};

use super::Hub;
use crate::inflight::InFlightSends;
use crate::messages::ConnLocation;
use crate::reactor::Command;
use crate::session::{ConnLocations, Session, SessionMap};
use crate::tokens::SubId;

/// State of one hub, as read from the previous gateway program.
#[derive(Debug)]
pub struct HubHandover {
    sessions: SessionMap,
    in_flight: InFlightSends,
    pending_subacks: HashMap<SubId, (ConnLocation, bytes::Bytes)>,
    ready_subacks: Vec<(ConnLocation, bytes::Bytes)>,
    /// Connections whose session was handed over, but whose socket was not.
    lost_conns: Vec<ConnLocation>,
}

impl HubHandover {
    /// Parses the state that [`Hub::pack`] wrote. `locations` has the new location of each connection. `None`: the
    /// state is invalid.
    pub fn unpack(state: pb::HubState, locations: &ConnLocations) -> Option<Self> {
        let pb::HubState {
            sessions: session_states,
            sends,
            subs: pending_subacks,
            last_sub: _,
            last_item_ms: _,
            answers: ready_subacks,
        } = state;
        // A connection that is gone gets an index that does not exist, so the reactor drops responses to it.
        let locate = |conn| locations.get(&conn).copied().unwrap_or(ConnLocation { conn, index: u32::MAX, reactor: 0 });
        let unpack_sub = |pb::SubState { token, conn, answer: suback }| (SubId(token), (locate(ConnId(conn)), suback));
        let mut sessions = SessionMap::default();
        for state in session_states {
            let location = locate(ConnId(state.conn));
            sessions.insert(location.conn, Session::unpack(state, location)?);
        }
        Some(Self {
            lost_conns: sessions
                .values()
                .map(|session| session.location)
                .filter(|location| !locations.contains_key(&location.conn))
                .collect(),
            sessions,
            in_flight: InFlightSends::unpack(sends, locate)?,
            pending_subacks: pending_subacks.into_iter().map(unpack_sub).collect(),
            ready_subacks: ready_subacks.into_iter().map(|suback| unpack_sub(suback).1).collect(),
        })
    }
}

impl HubHandover {
    /// Ids of the SENDs in flight.
    pub fn send_ids(&self) -> impl Iterator<Item = MessageId> {
        self.in_flight.ids()
    }
}

impl Hub {
    /// Serializes the sessions, and the unanswered SENDs and SUBs. The hub's reactor must have stopped and carried out
    /// all commands. State that all hubs share is not included.
    pub fn pack(&self) -> pb::HubState {
        let Self {
            settings: _,
            shared: _,
            metrics: _,
            uplink: _,
            sessions,
            logins: _,
            in_flight,
            commands,
            encoder: _,
            frame_encoder: _,
            scratch: _,
            sealer: _,
            sealed_receivers: _,
            pending_recvacks,
            pending_subacks,
            needs_flush: _,
            has_urgent_send: _,
            shrink_timer: _,
            now_ms: _,
            in_flight_gauge: _,
            queued_logins_gauge: _,
        } = self;
        debug_assert!(commands.is_empty(), "a frozen reactor has no pending output");
        debug_assert!(pending_recvacks.is_empty(), "a frozen reactor has no pending output");
        pb::HubState {
            sessions: sessions.values().map(Session::pack).collect(),
            sends: in_flight.pack(),
            subs: pending_subacks
                .iter()
                .map(|(sub, (location, suback))| pack_sub(*sub, location.conn, suback))
                .collect(),
            last_sub: 0,
            last_item_ms: 0,
            answers: Vec::new(),
        }
    }

    /// Installs the state from the previous program. Must be called before the first event. Returns the connections
    /// that were lost in the handover: the caller must report them as closed.
    pub fn restore(&mut self, handover: HubHandover) -> Vec<ConnLocation> {
        let HubHandover { sessions, in_flight, pending_subacks, ready_subacks, lost_conns } = handover;
        let authenticated = sessions.values().filter(|session| session.is_authenticated()).count();
        self.metrics.sessions.add(i64::try_from(authenticated).unwrap_or(i64::MAX));
        self.sessions = sessions;
        self.in_flight = in_flight;
        self.pending_subacks = pending_subacks;
        self.commands.extend(ready_subacks.into_iter().map(|(location, suback)| Command::Suback(location, suback)));
        lost_conns
    }
}

fn pack_sub(sub: SubId, conn: ConnId, suback: &bytes::Bytes) -> pb::SubState {
    pb::SubState { token: sub.0, conn: conn.0, answer: suback.clone() }
}
