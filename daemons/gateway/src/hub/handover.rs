//! Serializes a hub for a handover, in which a new gateway program replaces this one in the same process. The code destructures each struct, so a new
//! field causes a compile error until it is serialized or explicitly ignored.

use std::collections::HashMap;

use wk_proto::gateway::v1 as pb;
use wk_types::{ConnId, MessageId};

use super::Hub;
use crate::exchange::{At, Command};
use crate::inflight::InFlight;
use crate::session::{Places, Registry, Session};

/// State of one hub, as read from the previous gateway program.
#[derive(Debug)]
pub struct Left {
    sessions: Registry,
    in_flight: InFlight,
    subs: HashMap<u64, (At, bytes::Bytes)>,
    answers: Vec<(At, bytes::Bytes)>,
    /// Connections whose session was handed over, but whose socket was not.
    lost: Vec<At>,
}

impl Left {
    /// Parses the state that [`Hub::pack`] wrote. `places` has the new location of each connection. `None`: the state is invalid.
    pub fn read(state: pb::HubState, places: &Places) -> Option<Self> {
        let pb::HubState { sessions, sends, subs, last_sub: _, last_item_ms: _, answers } = state;
        // A connection that is gone gets a slot that does not exist, so the reactor drops answers to it.
        let place = |conn| places.get(&conn).copied().unwrap_or(At { conn, slot: u32::MAX, reactor: 0 });
        let sub = |pb::SubState { token, conn, answer }| (token, (place(ConnId(conn)), answer));
        let session = |session: pb::SessionState| {
            let at = place(ConnId(session.conn));
            Some((at.conn, Session::unpack(session, at)?))
        };
        let sessions: Registry = sessions.into_iter().map(session).collect::<Option<_>>()?;
        Some(Self {
            lost: sessions.values().map(|session| session.at).filter(|at| !places.contains_key(&at.conn)).collect(),
            sessions,
            in_flight: InFlight::unpack(sends, place)?,
            subs: subs.into_iter().map(sub).collect(),
            answers: answers.into_iter().map(|answer| sub(answer).1).collect(),
        })
    }
}

impl Left {
    /// Ids of the SENDs in flight.
    pub fn sends(&self) -> impl Iterator<Item = MessageId> {
        self.in_flight.ids()
    }
}

impl Hub {
    /// Serializes the sessions, and the unanswered SENDs and SUBs. The hub's reactor must have stopped and carried out all commands. State that all
    /// hubs share is not included.
    pub fn pack(&self) -> pb::HubState {
        let Self {
            settings: _,
            shared: _,
            metrics: _,
            uplink: _,
            sessions,
            in_flight,
            commands,
            encoder: _,
            frames: _,
            scratch: _,
            receipts,
            subs,
            pushed: _,
            counted: _,
        } = self;
        debug_assert!(commands.is_empty() && receipts.is_empty(), "a reactor that stands still has nothing to do");
        let sub =
            |(token, (at, answer)): (&u64, &(At, bytes::Bytes))| pb::SubState { token: *token, conn: at.conn.0, answer: answer.clone() };
        pb::HubState {
            sessions: sessions.values().map(Session::pack).collect(),
            sends: in_flight.pack(),
            subs: subs.iter().map(sub).collect(),
            last_sub: 0,
            last_item_ms: 0,
            answers: Vec::new(),
        }
    }

    /// Installs the state from the previous program. Must be called before the first event. Returns the connections that were lost in the handover:
    /// the caller must report them as closed.
    pub fn take_over(&mut self, left: Left) -> Vec<At> {
        let Left { sessions, in_flight, subs, answers, lost } = left;
        let authenticated = sessions.values().filter(|session| session.is_authenticated()).count();
        self.metrics.sessions.add(i64::try_from(authenticated).unwrap_or(i64::MAX));
        self.sessions = sessions;
        self.in_flight = in_flight;
        self.subs = subs;
        self.commands.extend(answers.into_iter().map(|(at, answer)| Command::Suback(at, answer)));
        lost
    }
}
