//! Serializes a connection for a handover, in which a new gateway program replaces this one in the same process. The code destructures each struct,
//! so a new field causes a compile error until it is serialized or explicitly ignored.

use wk_proto::gateway::v1 as pb;
use wk_types::Bucket;
use wk_wire::Version;
use wk_wire::jsonrpc::{Dialect, Splitter};
use wk_wire::limits::JSON_BYTES_MAX;

use super::{Conn, Parked, Stage, Standing};
use crate::exchange::{At, Transport};
use crate::reactor::ws;
use crate::traffic::{Flow, Traffic};

/// A stage is serialized as its index in this array. Other releases use the same indexes, so add new stages at the end.
const STAGES: [Stage; 8] =
    [Stage::Start, Stage::Upgrade, Stage::Detect, Stage::Login, Stage::Waiting, Stage::Open, Stage::Kicked, Stage::Ended];
const STANDINGS: [Standing; 3] = [Standing::New, Standing::NoRoom, Standing::Known];
const LISTENERS: [Transport; 4] = [Transport::Tcp, Transport::Ws, Transport::Tls, Transport::Wss];

/// Index of a value in the list of all values.
fn number<T: PartialEq>(all: &[T], value: &T) -> u32 {
    all.iter().position(|other| other == value).and_then(|at| u32::try_from(at).ok()).unwrap_or(u32::MAX)
}

fn by_number<T: Copy>(all: &[T], number: u32) -> Option<T> {
    all.get(usize::try_from(number).ok()?).copied()
}

impl Conn {
    /// Serializes the connection, except its TLS session. A connection that has a TLS session is recorded as plain TCP or WebSocket, because its
    /// pending output is already encrypted. Restoring the session switches it back to TLS.
    pub(in crate::reactor) fn pack(&self) -> pb::ClientState {
        let Self {
            at,
            stage,
            listener,
            json,
            standing,
            starved: _,
            version,
            dialect,
            bucket: _,
            uid,
            peer,
            tls,
            put_off: _,
            is_ws,
            ws,
            splitter,
            input,
            parked,
            sends_open,
            sends_open_bytes,
            recvs_open,
            subs_open,
            traffic,
            accepted_ms,
            active_ms,
            pinged_ms,
            ping_open,
            close_ms,
        } = self;
        let listener = match (listener, tls) {
            (Transport::Tls, Some(_)) => Transport::Tcp,
            (Transport::Wss, Some(_)) => Transport::Ws,
            (listener, _) => *listener,
        };
        let parked = parked.as_ref().and_then(|parked| parked.bytes.get(parked.at..)).unwrap_or_default();
        pb::ClientState {
            conn: at.conn.0,
            stage: number(&STAGES, stage),
            listener: number(&LISTENERS, &listener),
            json: *json,
            standing: number(&STANDINGS, standing),
            version: version.get().into(),
            both_spellings: *dialect == Dialect::Both,
            uid: uid.to_string(),
            peer: peer.to_string(),
            is_ws: *is_ws,
            ws: ws.as_ref().map(|decoder| decoder.pack()),
            splits: splitter.is_some(),
            input: input.clone().into(),
            parked: parked.to_vec().into(),
            sends_open: *sends_open,
            sends_open_bytes: *sends_open_bytes,
            recvs_open: (*recvs_open).into(),
            subs_open: (*subs_open).into(),
            received: Some(pack_flow(traffic.received)),
            sent: Some(pack_flow(traffic.sent)),
            accepted_ms: *accepted_ms,
            active_ms: *active_ms,
            pinged_ms: *pinged_ms,
            ping_open: *ping_open,
            close_ms: *close_ms,
            // `Slot::pack` sets these fields.
            socket: 0,
            output: bytes::Bytes::new(),
            end: None,
            client: false,
            eof: false,
            tls: None,
        }
    }

    /// Restores a connection at its new location `at`. `None`: the state is invalid.
    pub(in crate::reactor) fn unpack(state: pb::ClientState, at: At) -> Option<Self> {
        let pb::ClientState {
            conn: _,
            stage,
            listener,
            json,
            standing,
            version,
            both_spellings,
            uid,
            peer,
            is_ws,
            ws,
            splits,
            input,
            parked,
            sends_open,
            sends_open_bytes,
            recvs_open,
            subs_open,
            received,
            sent,
            accepted_ms,
            active_ms,
            pinged_ms,
            ping_open,
            close_ms,
            socket: _,
            output: _,
            end: _,
            client: _,
            eof: _,
            tls: _,
        } = state;
        let ws = match ws {
            Some(decoder) => Some(Box::new(ws::Decoder::unpack(decoder)?)),
            None => None,
        };
        Some(Self {
            at,
            stage: by_number(&STAGES, stage)?,
            listener: by_number(&LISTENERS, listener)?,
            json,
            standing: by_number(&STANDINGS, standing)?,
            starved: false,
            version: Version::negotiate(u8::try_from(version).ok()?),
            dialect: if both_spellings { Dialect::Both } else { Dialect::Camel },
            bucket: Bucket::of(&uid),
            uid: uid.into(),
            peer: peer.parse().ok()?,
            tls: None,
            put_off: false,
            is_ws,
            ws,
            // The new splitter examines the input from the start again.
            splitter: splits.then(|| Box::new(Splitter::new(JSON_BYTES_MAX))),
            input: input.into(),
            parked: (!parked.is_empty()).then(|| Box::new(Parked { bytes: parked.into(), at: 0 })),
            sends_open,
            sends_open_bytes,
            recvs_open: u16::try_from(recvs_open).ok()?,
            subs_open: u16::try_from(subs_open).ok()?,
            traffic: Traffic { received: unpack_flow(received), sent: unpack_flow(sent) },
            accepted_ms,
            active_ms,
            pinged_ms,
            ping_open,
            close_ms,
        })
    }
}

fn pack_flow(flow: Flow) -> pb::FlowState {
    let Flow { msgs, packets, msg_bytes, packet_bytes } = flow;
    pb::FlowState { msgs, packets, msg_bytes, packet_bytes }
}

fn unpack_flow(state: Option<pb::FlowState>) -> Flow {
    let pb::FlowState { msgs, packets, msg_bytes, packet_bytes } = state.unwrap_or_default();
    Flow { msgs, packets, msg_bytes, packet_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If an enum gets a new variant, this test does not compile until the variant has a number.
    #[test]
    fn numbers_name_all_values() {
        let stage = |stage: Stage| match stage {
            Stage::Start => 0,
            Stage::Upgrade => 1,
            Stage::Detect => 2,
            Stage::Login => 3,
            Stage::Waiting => 4,
            Stage::Open => 5,
            Stage::Kicked => 6,
            Stage::Ended => 7,
        };
        assert!(STAGES.into_iter().enumerate().all(|(at, s)| stage(s) == at && number(&STAGES, &s) as usize == at));
        let standing = |standing: Standing| match standing {
            Standing::New => 0,
            Standing::NoRoom => 1,
            Standing::Known => 2,
        };
        assert!(STANDINGS.into_iter().enumerate().all(|(at, s)| standing(s) == at));
        let listener = |listener: Transport| match listener {
            Transport::Tcp => 0,
            Transport::Ws => 1,
            Transport::Tls => 2,
            Transport::Wss => 3,
        };
        assert!(LISTENERS.into_iter().enumerate().all(|(at, l)| listener(l) == at));
        assert_eq!(by_number(&STAGES, 8), None);
    }
}
