use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::yield_now;
use wk_link::{Kind, item};
use wk_types::{Bucket, ConnId, DeviceFlag, DeviceLevel, ProcessAddr, Reason};
use wk_wire::{Connect, Version};

use super::*;
use crate::hub::HubDeps;
use crate::messages::{CloseReason, ConnLocation, Event, Login};
use crate::metrics::Metrics;
use crate::traffic::{StatsBatch, Traffic};

/// Creates a gateway with one reactor and a connection for each of these users. Connection ids count from 1, in the
/// order of `uids`.
fn service_with_users(uids: &[String]) -> ConnectionsService {
    let shared = Arc::<SharedState>::default();
    let metrics = Metrics::new(&wk_telemetry::Metrics::new());
    let hubs = Hubs::new(
        &HubDeps { settings: Arc::default(), shared: Arc::clone(&shared), metrics: metrics.clone() },
        1,
        || {},
    );
    for (index, uid) in (0..).zip(uids) {
        let location = ConnLocation { conn: ConnId(u64::from(index) + 1), index, reactor: 0 };
        shared.inc_pre_login_conns();
        hubs.hub_for_conn(location.conn).on_event(Event::Login(Box::new(login(location, uid))));
        let connack = item::Connack {
            conn: location.conn,
            reason: Reason::SUCCESS,
            device_level: DeviceLevel::MASTER,
            encrypted: false,
            time_diff_ms: 0,
            aes_key: [0; 16],
            aes_iv: [0; 16],
            server_key: "",
            salt: "",
            has_valid_token: true,
        };
        hubs.hub_for_conn(location.conn).on_item(
            ProcessAddr::local(0),
            Kind::Connack,
            &item::Encoder::default().encode(&connack),
        );
    }
    ConnectionsService {
        hubs: Arc::new(hubs),
        shared,
        reactors: vec![Arc::new(Mailbox::new(|| {}))],
        metrics,
        incarnation: 9,
    }
}

fn login(location: ConnLocation, uid: &str) -> Login {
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
        location,
        connect,
        protocol: item::ClientProtocol::binary(Version::V5),
        id: None,
        peer: "p".into(),
        accepted_ms: 1,
        bucket: Bucket::for_key(uid),
    }
}

/// Simulated state of connection n: it has sent n % 3 messages, and sent its last byte at time n.
fn conn_stats(conn: u64) -> ConnStats {
    let mut traffic = Traffic::default();
    traffic.received.msgs = u32::try_from(conn % 3).unwrap();
    ConnStats {
        conn: ConnId(conn),
        peer: SocketAddr::from(([127, 0, 0, 1], 80)),
        traffic,
        pending_bytes: 0,
        last_active_ms: conn,
    }
}

/// Simulates a reactor with `count` connections.
async fn run_fake_reactor(mailbox: Arc<Mailbox<MailboxMessage>>, count: usize) {
    let mut messages = Vec::new();
    loop {
        mailbox.take_all(&mut messages);
        for message in messages.drain(..) {
            let MailboxMessage::Command(Command::CollectStats(from, tx)) = message else { continue };
            let next_index = from + STATS_BATCH_ENTRIES;
            let stats = (from..next_index.min(count)).map(|index| conn_stats(index as u64 + 1)).collect();
            drop(tx.send(StatsBatch { stats, next_index: Some(next_index).filter(|next_index| *next_index < count) }));
        }
        yield_now().await;
    }
}

async fn list_conn_ids(service: &ConnectionsService, request: ConnectionsRequest) -> Vec<u64> {
    let reply = service.connections(Request::new(request)).await.unwrap().into_inner();
    reply.connections.iter().map(|connection| connection.conn).collect()
}

#[tokio::test]
async fn lists_top_connections_for_each_sort_order() {
    let uids: Vec<String> = (1..=2_500).map(|n| format!("u{n:04}")).collect();
    let service = service_with_users(&uids);
    let reactor = tokio::spawn(run_fake_reactor(Arc::clone(&service.reactors[0]), uids.len()));
    for (sort, descending, expected) in [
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
        assert_eq!(list_conn_ids(&service, request).await, expected, "{sort:?}, descending: {descending}");
    }
    let by_substring = ConnectionsRequest { uid: "99".into(), limit: 4, ..Default::default() };
    assert_eq!(list_conn_ids(&service, by_substring).await, [99, 199, 299, 399]);
    let after_cursor = ConnectionsRequest {
        sort: SortBy::Uid.into(),
        prefix: "u2".into(),
        after: "u2498".into(),
        limit: 9,
        ..Default::default()
    };
    assert_eq!(list_conn_ids(&service, after_cursor).await, [2_499, 2_500]);
    assert_eq!(
        list_conn_ids(&service, ConnectionsRequest { limit: u32::MAX, ..Default::default() }).await.len(),
        2_500
    );
    reactor.abort();
}

#[tokio::test]
async fn closed_connections_do_not_count_against_the_limit() {
    let uids: Vec<String> = (1..=9).map(|n| format!("u{n}")).collect();
    let service = service_with_users(&uids);
    let candidates: Vec<_> = (1..=9).map(|conn| (0, conn_stats(conn))).collect();
    for conn in [1, 3] {
        let location = ConnLocation { conn: ConnId(conn), index: 0, reactor: 0 };
        service.hubs.hub_for_conn(location.conn).on_event(Event::Closed(location, CloseReason::Refused));
    }
    let rows = service.build_rows(candidates, 3).await;
    assert_eq!(rows.iter().map(|row| row.conn).collect::<Vec<_>>(), [2, 4, 5]);
}

/// Returns the CPU time that this thread has used.
fn thread_cpu_time() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    Duration::from_nanos(stat.split(' ').next().unwrap().parse().unwrap())
}

/// Measures how long a list request blocks the main thread:
/// `cargo test -p wk-gateway --lib connections -- --ignored --nocapture`.
#[tokio::test]
#[ignore = "a measurement"]
async fn measure_main_thread_stall_during_listing() {
    let uids: Vec<String> = (0..100_000).map(|n| format!("user{n}")).collect();
    let service = service_with_users(&uids);
    let reactor = tokio::spawn(run_fake_reactor(Arc::clone(&service.reactors[0]), uids.len()));
    for sort in [SortBy::Id, SortBy::Uid, SortBy::Idle] {
        let cpu_start = thread_cpu_time();
        let request = ConnectionsRequest { sort: sort.into(), limit: 20, ..Default::default() };
        let service_clone = service.clone();
        let list = tokio::spawn(async move { list_conn_ids(&service_clone, request).await.len() });
        let mut last_poll = thread_cpu_time();
        let mut longest = Duration::ZERO;
        while !list.is_finished() {
            yield_now().await;
            longest = longest.max(thread_cpu_time() - last_poll);
            last_poll = thread_cpu_time();
        }
        println!(
            "{sort:?}: {} connections in {:?}, messages wait for up to {longest:?}",
            list.await.unwrap(),
            thread_cpu_time() - cpu_start
        );
    }
    reactor.abort();
}
