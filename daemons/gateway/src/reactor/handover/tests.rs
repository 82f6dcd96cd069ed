//! Saves and loads generated sessions, because few machines allow a million sockets.

use prost::Message as _;

use super::*;
use crate::session::{Session, SessionMap};

fn generate(count: u64) -> pb::Handover {
    let client = |conn| pb::ClientState {
        conn,
        stage: 5,
        standing: 2,
        client: true,
        version: 5,
        uid: format!("{conn:032}"),
        peer: "192.0.2.100:54321".into(),
        accepted_ms: 1 << 32,
        active_ms: 1 << 32,
        ..pb::ClientState::default()
    };
    let session = |conn| pb::SessionState {
        conn,
        state: 2,
        version: 5,
        uid: format!("{conn:032}"),
        device_id: format!("{conn:036}"),
        encrypted: true,
        aes_key: vec![1; 16].into(),
        aes_iv: vec![2; 16].into(),
        ..pb::SessionState::default()
    };
    let hub = pb::HubState { sessions: (1..=count).map(session).collect(), ..pb::HubState::default() };
    pb::Handover { clients: (1..=count).map(client).collect(), hub: Some(hub), ..pb::Handover::default() }
}

fn load(bytes: &[u8]) -> (ConnsHandover, SessionMap) {
    let state = pb::Handover::decode(bytes).unwrap();
    let conns = ConnsHandover::unpack(state.clients, 0, 1).unwrap();
    let locations = conns.locations();
    let unpack = |session: pb::SessionState| {
        let location = locations[&ConnId(session.conn)];
        (location.conn, Session::unpack(session, location).unwrap())
    };
    (conns, state.hub.unwrap().sessions.into_iter().map(unpack).collect())
}

fn save(conns: &ConnsHandover, sessions: &SessionMap) -> Vec<u8> {
    let clients = conns.by_reactor.iter().flatten().map(|detached| detached.conn.pack()).collect();
    let hub = pb::HubState { sessions: sessions.values().map(Session::pack).collect(), ..pb::HubState::default() };
    pb::Handover { clients, hub: Some(hub), ..pb::Handover::default() }.encode_to_vec()
}

#[test]
#[ignore = "measures; docs/reference/performance.md names the command"]
fn measure_million_sessions() {
    let (conns, sessions) = load(&generate(1_000_000).encode_to_vec());
    let start = Instant::now();
    let bytes = save(&conns, &sessions);
    let saved = start.elapsed();
    let (conns, sessions) = load(&bytes);
    eprintln!("{} MB, saved in {saved:.2?}, loaded in {:.2?}", bytes.len() / 1_000_000, start.elapsed() - saved);
    assert_eq!((conns.socket_fds().count(), sessions.len()), (1_000_000, 1_000_000));
}
