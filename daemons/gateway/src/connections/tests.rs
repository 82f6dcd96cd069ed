use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::yield_now;
use wk_link::{Kind, item};
use wk_types::{Bucket, ConnId, DeviceFlag, DeviceLevel, Place, Reason};
use wk_wire::jsonrpc::Dialect;
use wk_wire::{Connect, Version};

use super::*;
use crate::exchange::{At, CloseReason, Event, Login};
use crate::hub::Parts;
use crate::metrics::Metrics;
use crate::traffic::{Part, Traffic};

/// Creates a gateway with one reactor and a connection for each of these users. Connection ids count from 1, in the order of `uids`.
fn gateway(uids: &[String]) -> Connections {
    let (shared, metrics) = (Arc::<Shared>::default(), Metrics::new(&wk_telemetry::Metrics::new()));
    let hubs = Hubs::new(&Parts { settings: Arc::default(), shared: Arc::clone(&shared), metrics: metrics.clone() }, 1, || {});
    for (slot, uid) in (0..).zip(uids) {
        let at = At { conn: ConnId(u64::from(slot) + 1), slot, reactor: 0 };
        shared.newcomer_came();
        hubs.of(at.conn).on_event(Event::Login(Box::new(login(at, uid))));
        let connack = item::Connack {
            conn: at.conn,
            reason: Reason::SUCCESS,
            device_level: DeviceLevel::MASTER,
            encrypted: false,
            time_diff_ms: 0,
            aes_key: [0; 16],
            aes_iv: [0; 16],
            server_key: "",
            salt: "",
            proven: true,
        };
        hubs.of(at.conn).on_item(Place::here(0), Kind::Connack, &item::Encoder::default().encode(&connack));
    }
    Connections { hubs: Arc::new(hubs), shared, reactors: vec![Arc::new(Mailbox::new(|| {}))], metrics, incarnation: 9 }
}

fn login(at: At, uid: &str) -> Login {
    let connect = Connect {
        version: 5,
        device_flag: DeviceFlag(1),
        device_id: "d".into(),
        uid: uid.into(),
        token: String::new(),
        client_timestamp: 5,
        client_key: String::new(),
    };
    Login {
        at,
        connect,
        version: Version::V5,
        json: false,
        dialect: Dialect::Camel,
        id: None,
        peer: "p".into(),
        accepted_ms: 1,
        bucket: Bucket::of(uid),
    }
}

/// Simulated state of connection n: it has sent n % 3 messages, and sent its last byte at time n.
fn seen(conn: u64) -> Seen {
    let mut traffic = Traffic::default();
    traffic.received.msgs = u32::try_from(conn % 3).unwrap();
    Seen { conn: ConnId(conn), peer: SocketAddr::from(([127, 0, 0, 1], 80)), traffic, pending_bytes: 0, active_ms: conn }
}

/// Simulates a reactor with `count` connections.
async fn react(mailbox: Arc<Mailbox<Posted>>, count: usize) {
    let mut posted = Vec::new();
    loop {
        mailbox.take(&mut posted);
        for posted in posted.drain(..) {
            let Posted::Command(Command::Inspect(from, tell)) = posted else { continue };
            let next = from + INSPECT_MAX;
            let seen = (from..next.min(count)).map(|slot| seen(slot as u64 + 1)).collect();
            drop(tell.send(Part { seen, next: Some(next).filter(|next| *next < count) }));
        }
        yield_now().await;
    }
}

async fn ask(connections: &Connections, request: ConnectionsRequest) -> Vec<u64> {
    let reply = connections.connections(Request::new(request)).await.unwrap().into_inner();
    reply.connections.iter().map(|connection| connection.conn).collect()
}

#[tokio::test]
async fn the_first_of_every_order_are_found_among_many() {
    let uids: Vec<String> = (1..=2_500).map(|n| format!("u{n:04}")).collect();
    let connections = gateway(&uids);
    let reactor = tokio::spawn(react(Arc::clone(&connections.reactors[0]), uids.len()));
    for (sort, descending, first) in [
        (SortBy::Id, false, [1, 2, 3]),
        (SortBy::Id, true, [2_500, 2_499, 2_498]),
        (SortBy::Idle, true, [2_500, 2_499, 2_498]),
        // If values are equal, the older connection comes first. In descending order it comes last.
        (SortBy::InMsgs, false, [3, 6, 9]),
        (SortBy::InMsgs, true, [2_498, 2_495, 2_492]),
        // Sorting by user is never descending.
        (SortBy::Uid, true, [1, 2, 3]),
    ] {
        let request = ConnectionsRequest { sort: sort.into(), descending, limit: 3, ..Default::default() };
        assert_eq!(ask(&connections, request).await, first, "{sort:?}, descending: {descending}");
    }
    let part = ConnectionsRequest { uid: "99".into(), limit: 4, ..Default::default() };
    assert_eq!(ask(&connections, part).await, [99, 199, 299, 399]);
    let behind =
        ConnectionsRequest { sort: SortBy::Uid.into(), prefix: "u2".into(), after: "u2498".into(), limit: 9, ..Default::default() };
    assert_eq!(ask(&connections, behind).await, [2_499, 2_500]);
    assert_eq!(ask(&connections, ConnectionsRequest { limit: u32::MAX, ..Default::default() }).await.len(), 2_500);
    reactor.abort();
}

#[tokio::test]
async fn those_that_have_gone_meanwhile_leave_room() {
    let uids: Vec<String> = (1..=9).map(|n| format!("u{n}")).collect();
    let connections = gateway(&uids);
    let found: Vec<_> = (1..=9).map(|conn| (0, seen(conn))).collect();
    for conn in [1, 3] {
        let at = At { conn: ConnId(conn), slot: 0, reactor: 0 };
        connections.hubs.of(at.conn).on_event(Event::Closed(at, CloseReason::Refused));
    }
    let rows = connections.rows(found, 3).await;
    assert_eq!(rows.iter().map(|row| row.conn).collect::<Vec<_>>(), [2, 4, 5]);
}

/// Returns the CPU time that this thread has used.
fn worked() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap())
}

/// Measures how long a list request blocks the main thread: `cargo test -p wk-gateway --lib connections -- --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn messages_beside_a_list() {
    let uids: Vec<String> = (0..100_000).map(|n| format!("user{n}")).collect();
    let connections = gateway(&uids);
    let reactor = tokio::spawn(react(Arc::clone(&connections.reactors[0]), uids.len()));
    for sort in [SortBy::Id, SortBy::Uid, SortBy::Idle] {
        let begun = worked();
        let request = ConnectionsRequest { sort: sort.into(), limit: 20, ..Default::default() };
        let asked = connections.clone();
        let list = tokio::spawn(async move { ask(&asked, request).await.len() });
        let (mut turn, mut longest) = (worked(), Duration::ZERO);
        while !list.is_finished() {
            yield_now().await;
            longest = longest.max(worked() - turn);
            turn = worked();
        }
        println!("{sort:?}: {} connections in {:?}, messages wait for up to {longest:?}", list.await.unwrap(), worked() - begun);
    }
    reactor.abort();
}
