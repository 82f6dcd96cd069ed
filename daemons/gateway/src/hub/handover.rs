//! Serializes a hub for the program that replaces this one in the same process. Structs are taken apart field by field, so that a new field does
//! not compile until it is handed over or left out on purpose.

use std::collections::HashMap;

use wk_proto::gateway::v1 as pb;
use wk_types::{ConnId, MessageId};

use super::Hub;
use crate::exchange::{At, Command};
use crate::inflight::InFlight;
use crate::session::{Places, Registry, Session};

/// State that another program in this process has left for a hub.
#[derive(Debug)]
pub struct Left {
    sessions: Registry,
    in_flight: InFlight,
    subs: HashMap<u64, (At, bytes::Bytes)>,
    answers: Vec<(At, bytes::Bytes)>,
    /// Connections that are gone, although their sessions were handed over.
    lost: Vec<At>,
}

impl Left {
    /// Reads the state from [`Hub::pack`]. `places` says where each connection is now. `None`: the state is invalid.
    pub fn read(state: pb::HubState, places: &Places) -> Option<Self> {
        let pb::HubState { sessions, sends, subs, last_sub: _, last_item_ms: _, answers } = state;
        // Answers to a connection that is gone are dropped.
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
    /// Serializes everything that the hub knows of clients and their work. Its reactor must have stopped and carried out all commands. State
    /// that all hubs share is not included.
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

    /// Continues with the state of another program, before anything else happens. Returns connections whose end must still be reported.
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
