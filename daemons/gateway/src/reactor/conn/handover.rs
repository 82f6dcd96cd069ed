//! Serializes a connection for a reexec, in which a new gateway program replaces this one in the same process. The code
//! destructures each struct, so a new field causes a compile error until it is serialized or explicitly ignored.

use wk_link::item::ClientProtocol;
use wk_proto::gateway::v1 as pb;
use wk_types::{Bucket, JsonDialect};
use wk_wire::Version;
use wk_wire::jsonrpc::Splitter;
use wk_wire::limits::JSON_BYTES_MAX;

use super::{Conn, HubRegistration, ParkedFrames, Stage};
use crate::messages::{ConnLocation, Transport};
use crate::reactor::tls::Tls;
use crate::reactor::ws;
use crate::traffic::{FlowCounters, Traffic};

/// A stage is serialized as its index in this array. Other releases use the same indexes, so add new stages at the end.
const STAGES: [Stage; 8] = [
    Stage::ProxyHeader,
    Stage::WsUpgrade,
    Stage::DetectProtocol,
    Stage::AwaitingConnect,
    Stage::AwaitingConnack,
    Stage::Open,
    Stage::Kicked,
    Stage::Ended,
];
const REGISTRATIONS: [HubRegistration; 3] =
    [HubRegistration::Unregistered, HubRegistration::OverFdLimit, HubRegistration::Registered];
const TRANSPORTS: [Transport; 4] = [Transport::Tcp, Transport::Ws, Transport::Tls, Transport::Wss];

/// Index of a value in the list of all values.
fn index_of<T: PartialEq>(all: &[T], value: &T) -> u32 {
    all.iter().position(|other| other == value).and_then(|index| u32::try_from(index).ok()).unwrap_or(u32::MAX)
}

fn from_index<T: Copy>(all: &[T], index: u32) -> Option<T> {
    all.get(usize::try_from(index).ok()?).copied()
}

impl Conn {
    /// Serializes the connection, except its TLS session. A connection that has a TLS session is recorded as plain TCP
    /// or WebSocket, because its pending output is already encrypted. Restoring the session switches it back to TLS.
    pub(in crate::reactor) fn pack(&self) -> pb::ClientState {
        let Self {
            location,
            stage,
            transport,
            protocol,
            registration,
            awaits_resume: _,
            bucket: _,
            uid,
            peer,
            tls,
            handshake_deferred: _,
            is_ws,
            ws_decoder,
            json_splitter,
            input,
            parked,
            pending_sends,
            pending_send_bytes,
            refusal_bytes: _,
            unacked_recvs,
            pending_subs,
            traffic,
            accepted_ms,
            last_active_ms,
            last_ping_ms,
            awaits_pong,
            close_deadline_ms,
        } = self;
        let transport = match (transport, tls) {
            (Transport::Tls, Some(_)) => Transport::Tcp,
            (Transport::Wss, Some(_)) => Transport::Ws,
            (transport, _) => *transport,
        };
        let parked = parked.as_ref().and_then(|parked| parked.bytes.get(parked.offset..)).unwrap_or_default();
        pb::ClientState {
            conn: location.conn.0,
            stage: index_of(&STAGES, stage),
            listener: index_of(&TRANSPORTS, &transport),
            json: protocol.is_json(),
            standing: index_of(&REGISTRATIONS, registration),
            version: protocol.version().get().into(),
            both_spellings: protocol.dialect().has_snake_case(),
            v3_dialect: protocol.dialect() == JsonDialect::V3,
            uid: uid.to_string(),
            peer: peer.to_string(),
            is_ws: *is_ws,
            ws: ws_decoder.as_ref().map(|decoder| decoder.pack()),
            splits: json_splitter.is_some(),
            input: input.clone().into(),
            parked: parked.to_vec().into(),
            sends_open: *pending_sends,
            sends_open_bytes: *pending_send_bytes,
            recvs_open: (*unacked_recvs).into(),
            subs_open: (*pending_subs).into(),
            received: Some(pack_flow(traffic.received)),
            sent: Some(pack_flow(traffic.sent)),
            accepted_ms: *accepted_ms,
            active_ms: *last_active_ms,
            pinged_ms: *last_ping_ms,
            ping_open: *awaits_pong,
            close_ms: *close_deadline_ms,
            // `SocketEntry::pack` sets these fields.
            socket: 0,
            output: bytes::Bytes::new(),
            end: None,
            client: false,
            eof: false,
            tls: None,
        }
    }

    /// Restores a connection at its new `location`. `None`: the state is invalid.
    pub(in crate::reactor) fn unpack(state: pb::ClientState, location: ConnLocation) -> Option<Self> {
        let pb::ClientState {
            conn: _,
            stage,
            listener: transport,
            json,
            standing: registration,
            version,
            both_spellings,
            v3_dialect,
            uid,
            peer,
            is_ws,
            ws,
            splits: has_splitter,
            input,
            parked,
            sends_open: pending_sends,
            sends_open_bytes: pending_send_bytes,
            recvs_open: unacked_recvs,
            subs_open: pending_subs,
            received,
            sent,
            accepted_ms,
            active_ms: last_active_ms,
            pinged_ms: last_ping_ms,
            ping_open: awaits_pong,
            close_ms: close_deadline_ms,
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
        let version = Version::negotiate(u8::try_from(version).ok()?);
        let protocol = if json { ClientProtocol::json_rpc(version) } else { ClientProtocol::binary(version) };
        Some(Self {
            location,
            stage: from_index(&STAGES, stage)?,
            transport: from_index(&TRANSPORTS, transport)?,
            protocol: protocol.with_dialect(JsonDialect::new(both_spellings, v3_dialect)),
            registration: from_index(&REGISTRATIONS, registration)?,
            awaits_resume: false,
            bucket: Bucket::for_key(&uid),
            uid: uid.into(),
            peer: peer.parse().ok()?,
            tls: None,
            handshake_deferred: false,
            is_ws,
            ws_decoder: ws,
            // The new splitter examines the input from the start again.
            json_splitter: has_splitter.then(|| Box::new(Splitter::new(JSON_BYTES_MAX))),
            input: input.into(),
            parked: if parked.is_empty() { None } else { Some(Box::new(ParkedFrames::new(parked.into()))) },
            pending_sends,
            pending_send_bytes,
            refusal_bytes: 0,
            unacked_recvs: u16::try_from(unacked_recvs).ok()?,
            pending_subs: u16::try_from(pending_subs).ok()?,
            traffic: Traffic { received: unpack_flow(received), sent: unpack_flow(sent) },
            accepted_ms,
            last_active_ms,
            last_ping_ms,
            awaits_pong,
            close_deadline_ms,
        })
    }

    /// Restores the TLS session and moves `output` into it. Returns false if there is no session, or if this program
    /// does not support its cipher.
    pub(in crate::reactor) fn restore_tls(&mut self, session: Option<&pb::TlsState>, output: &mut Vec<u8>) -> bool {
        let Some(tls) = session.and_then(|session| Tls::unpack(session, output)) else { return false };
        self.transport = if self.transport.is_ws() { Transport::Wss } else { Transport::Tls };
        self.tls = Some(Box::new(tls));
        true
    }
}

fn pack_flow(counters: FlowCounters) -> pb::FlowState {
    let FlowCounters { msgs, packets, msg_bytes, packet_bytes } = counters;
    pb::FlowState { msgs, packets, msg_bytes, packet_bytes }
}

fn unpack_flow(state: Option<pb::FlowState>) -> FlowCounters {
    let pb::FlowState { msgs, packets, msg_bytes, packet_bytes } = state.unwrap_or_default();
    FlowCounters { msgs, packets, msg_bytes, packet_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// If an enum gets a new variant, this test does not compile until the variant has a number.
    #[test]
    fn serialized_indexes_cover_all_variants() {
        let stage_index = |stage: Stage| match stage {
            Stage::ProxyHeader => 0,
            Stage::WsUpgrade => 1,
            Stage::DetectProtocol => 2,
            Stage::AwaitingConnect => 3,
            Stage::AwaitingConnack => 4,
            Stage::Open => 5,
            Stage::Kicked => 6,
            Stage::Ended => 7,
        };
        assert!(
            STAGES
                .into_iter()
                .enumerate()
                .all(|(index, s)| stage_index(s) == index && index_of(&STAGES, &s) as usize == index)
        );
        let registration_index = |registration: HubRegistration| match registration {
            HubRegistration::Unregistered => 0,
            HubRegistration::OverFdLimit => 1,
            HubRegistration::Registered => 2,
        };
        assert!(REGISTRATIONS.into_iter().enumerate().all(|(index, s)| registration_index(s) == index));
        let transport_index = |transport: Transport| match transport {
            Transport::Tcp => 0,
            Transport::Ws => 1,
            Transport::Tls => 2,
            Transport::Wss => 3,
        };
        assert!(TRANSPORTS.into_iter().enumerate().all(|(index, t)| transport_index(t) == index));
        assert_eq!(from_index(&STAGES, 8), None);
    }
}
