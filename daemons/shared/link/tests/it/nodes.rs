//! Tests links to processes on other nodes.

use wk_link::outbox::{Batch, Completion, Outbox};
use wk_os::clock::monotonic_ms;
use wk_proto::cluster::v1::{ClusterTable, PoolHomes};
use wk_proto::link::v1 as link;
use wk_types::NodeId;

use super::raw_link::RawLink;
use super::*;

/// Creates the table of node `local_node` in a cluster. Node `shard_owner` has all shards; 0: the receivers work on
/// every node. `rows` lists the receivers on the nodes that are up.
fn table(local_node: u32, epoch: u64, shard_owner: u32, rows: &[(u32, &FakeReceiver)]) -> Table {
    table_with_shard_owners(local_node, epoch, (shard_owner != 0).then(|| shard_owners(shard_owner, &[], false)), rows)
}

/// Creates the owners of one shard, which moves to `next` unless that is empty.
fn shard_owners(shard_owner: u32, next: &[u32], is_draining: bool) -> PoolHomes {
    PoolHomes { daemon: RECEIVER.to_string(), nodes: vec![shard_owner], next: next.to_vec(), draining: is_draining }
}

fn table_with_shard_owners(
    local_node: u32,
    epoch: u64,
    shard_owners: Option<PoolHomes>,
    rows: &[(u32, &FakeReceiver)],
) -> Table {
    let pool = pb::PoolSlots { daemon: RECEIVER.to_string(), slots: vec![0], ..pb::PoolSlots::default() };
    let node = |id: u32| {
        let instances = rows.iter().filter(|(node, _)| *node == id).map(|(_, receiver)| receiver.row.clone()).collect();
        pb::Table { epoch: 1, node_id: id, instances, pools: vec![pool.clone()], ..pb::Table::default() }
    };
    let nodes = rows.iter().filter(|(id, _)| *id != local_node).map(|(id, _)| node(*id)).collect();
    let cluster = ClusterTable {
        epoch,
        pools: Vec::from_iter(shard_owners),
        nodes,
        applied_epoch: u64::MAX,
        distributed: true,
        stopped_shards: Vec::new(),
    };
    Table::merged(node(local_node), cluster, &Table::default())
}

/// Creates the table of node 1, with this run of the gateway on node 2.
fn table_with_remote_gateway(epoch: u64, incarnation: u64) -> Arc<Table> {
    let gateway = pb::Instance { name: "gateway@0".into(), incarnation, ..pb::Instance::default() };
    let nodes = vec![pb::Table { epoch: 1, node_id: 2, instances: vec![gateway], ..pb::Table::default() }];
    let local_table = pb::Table { epoch: 1, node_id: 1, ..pb::Table::default() };
    Arc::new(Table::merged(local_table, ClusterTable { epoch, nodes, ..ClusterTable::default() }, &Table::default()))
}

/// Connects as the gateway on node 2, and sends the first message.
async fn send_hello(receiver: &FakeReceiver) -> RawLink {
    let hello = link::Hello {
        sender: "gateway@0".into(),
        sender_incarnation: 99,
        receiver: receiver.row.name.clone(),
        receiver_incarnation: receiver.row.incarnation,
        node: 2,
        ..link::Hello::default()
    };
    let mut raw_link = RawLink(tokio::net::UnixStream::connect(&receiver.row.link_socket).await.expect("it listens"));
    raw_link.write_preface().await;
    raw_link.write(&link::Up { message: Some(link::up::Message::Hello(hello)) }).await;
    raw_link
}

#[tokio::test]
async fn remote_times_are_converted_to_the_local_clock() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let receiver = FakeReceiver::start(dir.path(), 1);
    let mut outbox = Outbox::default();
    // Each item was accepted 10 ms before it was sent. The sender's clock jumps back between the two, which must not
    // matter.
    let batches = [7_000_u64, 900].map(|accepted_ms| {
        let body = Bytes::from([0, 0, accepted_ms].map(u64::to_le_bytes).concat());
        outbox.push(
            wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body, retain_until: RetainUntil::Received },
            Completion::Ignore,
        );
        let Batch { first, count, items, wants_ack } = outbox.next_batch().expect("an item");
        link::Up {
            message: Some(link::up::Message::Batch(link::Batch {
                first,
                count,
                items,
                report_now: wants_ack,
                clock_ms: accepted_ms + 10,
            })),
        }
    });
    let started_ms = monotonic_ms();
    let mut gateway = send_hello(&receiver).await;
    for batch in batches {
        gateway.write(&batch).await;
    }
    receiver.handler.wait_for_items(2).await;
    for (_, item) in &*receiver.handler.items.lock() {
        let local_ms = u64::from_le_bytes(item.body[16..24].try_into().expect("eight bytes"));
        assert!((started_ms..=monotonic_ms()).contains(&(local_ms + 10)), "{local_ms} after {started_ms}");
    }
}

#[tokio::test]
async fn items_of_a_down_node_reach_the_next_owner_first() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let local = FakeReceiver::start(dir.path(), 1);
    let remote = FakeReceiver::start(dir2.path(), 2);
    let sender = TestSender::start(Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 2, &[(1, &local), (2, &remote)])));
    sender.push(1, RetainUntil::Settled);
    sender.push(2, RetainUntil::Settled);
    remote.handler.wait_for_items(4).await;
    let unrouted = wk_link::Outgoing {
        bucket: bucket(),
        kind: Kind::Send,
        body: Bytes::from_static(&[9]),
        retain_until: RetainUntil::Settled,
    };
    sender.links.push_to(ProcessAddr::new(NodeId(2), 0), unrouted, 9);
    remote.handler.wait_for_items(5).await;
    assert_eq!(remote.handler.bodies(), [b'<', b'>', 1, 2, 9]);
    assert_eq!(remote.handler.items.lock()[2].0.addr(), ProcessAddr::new(NodeId(1), 0));

    // Node 2 is down, and its shard moves to node 1.
    sender.table.send_replace(Arc::new(table_with_shard_owners(
        1,
        2,
        Some(shard_owners(2, &[1], true)),
        &[(1, &local)],
    )));
    sender.wait_until(|s| *s.done.lock() == [9]).await;
    sender.push(3, RetainUntil::Settled);
    assert_eq!(sender.links.unsettled_count(), 3);
    local.handler.wait_for_items(2).await;
    assert_eq!(local.handler.bodies(), [b'<', b'>'], "the next owner has not begun");
    sender.table.send_replace(Arc::new(table(1, 3, 1, &[(1, &local)])));
    local.handler.wait_for_items(5).await;
    assert_eq!(local.handler.bodies(), [b'<', b'>', 1, 2, 3]);
    let replays: Vec<bool> =
        local.handler.items.lock().iter().skip(2).map(|(_, item)| item.attempt.is_replay()).collect();
    assert_eq!(replays, [true, true, false]);
}

#[tokio::test]
async fn planned_move_holds_new_items_for_the_next_shard_owner() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let local = FakeReceiver::start(dir.path(), 1);
    let remote = FakeReceiver::start(dir2.path(), 2);
    let sender = TestSender::start(Window::default());
    let publish = |epoch, shard_owners| {
        sender.table.send_replace(Arc::new(table_with_shard_owners(
            1,
            epoch,
            Some(shard_owners),
            &[(1, &local), (2, &remote)],
        )));
    };
    publish(1, shard_owners(1, &[2], false));
    // The preambles show that the sender has applied the table.
    local.handler.wait_for_items(2).await;
    remote.handler.wait_for_items(2).await;
    sender.push(1, RetainUntil::Settled);
    publish(2, shard_owners(1, &[2], true));
    sender.push(2, RetainUntil::Settled);
    publish(3, shard_owners(2, &[], false));
    sender.push(3, RetainUntil::Settled);
    remote.handler.wait_for_items(5).await;
    assert_eq!(remote.handler.bodies(), [b'<', b'>', 1, 2, 3]);
    assert_eq!(local.handler.bodies(), [b'<', b'>']);
}

#[tokio::test]
async fn reexec_resumes_remote_links_without_duplicates() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let remote = FakeReceiver::start(dir.path(), 2);
    let cluster_table = || Arc::new(table(1, 1, 2, &[(2, &remote)]));
    let old_sender = TestSender::start(Window::default());
    old_sender.table.send_replace(cluster_table());
    old_sender.push(1, RetainUntil::Settled);
    remote.handler.wait_for_items(3).await;
    let handover = loop {
        let state = old_sender.links.pack().expect("nothing moves");
        if state.slots.iter().all(|link| link.preamble_received) {
            break SenderHandover::unpack(state, Window::default()).expect("a state");
        }
        tokio::task::yield_now().await;
    };
    drop(old_sender);
    // The table with other nodes arrives a moment later.
    let new_sender = TestSender::resume(handover, Window::default());
    assert_eq!((new_sender.links.unsettled_count(), new_sender.done.lock().len()), (1, 0));
    new_sender.table.send_replace(cluster_table());
    new_sender.push(2, RetainUntil::Settled);
    remote.handler.wait_for_items(4).await;
    assert_eq!(remote.handler.bodies(), [b'<', b'>', 1, 2]);
}

#[tokio::test]
async fn remote_sender_coexists_with_local_one_of_same_name() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let receiver = FakeReceiver::start(dir.path(), 1);
    let local = TestSender::start(Window::default());
    let remote = TestSender::start(Window::default());
    local.publish(&receiver.row);
    receiver.handler.wait_for_items(2).await;
    remote.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &receiver)])));
    receiver.handler.wait_for_items(4).await;
    local.push(1, RetainUntil::Received);
    remote.push(2, RetainUntil::Received);
    receiver.handler.wait_for_items(6).await;
    assert!(!receiver.handler.events.lock().contains(&PeerEvent::Removed));

    let (tables, watch) = watch::channel(Arc::new(Table::default()));
    receiver.server.follow_table(NodeTableWatch::from_channel(watch));
    tables.send_replace(Arc::new(table(1, 2, 1, &[(1, &receiver)])));
    receiver.handler.wait_for_removal().await;
    local.push(3, RetainUntil::Received);
    receiver.handler.wait_for_items(7).await;
    assert_eq!(receiver.handler.events.lock().iter().filter(|event| **event == PeerEvent::Removed).count(), 1);
}

#[tokio::test]
async fn remote_sender_needs_table_entry_and_resends_preamble() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let receiver = FakeReceiver::start(dir.path(), 1);
    let remote = TestSender::start(Window::default());
    let (tables, watch) = watch::channel(Arc::new(table(1, 1, 1, &[(1, &receiver)])));
    receiver.server.follow_table(NodeTableWatch::from_channel(watch));
    assert!(!send_hello(&receiver).await.read_preface().await, "an answer would not find the sender");
    remote.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &receiver)])));
    remote.push(1, RetainUntil::Settled);
    tables.send_replace(table_with_remote_gateway(2, 99));
    receiver.handler.wait_for_items(3).await;
    assert_eq!(receiver.handler.bodies(), [b'<', b'>', 1]);

    tables.send_replace(Arc::new(table(1, 3, 1, &[(1, &receiver)])));
    receiver.handler.wait_for_removal().await;
    tables.send_replace(table_with_remote_gateway(4, 99));
    receiver.handler.wait_for_items(6).await;
    assert_eq!(receiver.handler.bodies()[3..], [b'<', b'>', 1], "its preamble was dropped with its node");
}

#[tokio::test]
async fn preamble_is_resent_after_another_incarnation_had_the_name() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let receiver = FakeReceiver::start(dir.path(), 1);
    let remote = TestSender::start(Window::default());
    let (tables, watch) = watch::channel(table_with_remote_gateway(1, 99));
    receiver.server.follow_table(NodeTableWatch::from_channel(watch));
    remote.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &receiver)])));
    receiver.handler.wait_for_items(2).await;
    tables.send_replace(table_with_remote_gateway(2, 55));
    receiver.handler.wait_for_removal().await;
    tables.send_replace(table_with_remote_gateway(3, 99));
    receiver.handler.wait_for_items(4).await;
    assert_eq!(receiver.handler.bodies(), [b'<', b'>', b'<', b'>']);
}

#[tokio::test]
async fn hung_node_congests_only_its_own_link() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let local = FakeReceiver::start(dir.path(), 1);
    let mut hung = FakeReceiver::start(dir2.path(), 2);
    hung.stop.cancel();
    hung.thread.take().map(JoinHandle::join).expect("a thread").expect("the receiver exits cleanly");
    let sender = TestSender::start(Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 0, &[(1, &local), (2, &hung)])));
    let remote_addr = ProcessAddr::new(NodeId(2), 0);
    let push = |to, n: usize, token| {
        let body = Bytes::copy_from_slice(&n.to_le_bytes());
        let item = wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body, retain_until: RetainUntil::Received };
        sender.links.push_to(to, item, token);
    };
    let last_index =
        LinkSetConfig::new(RECEIVER, InstanceName { daemon: Daemon::Gateway, slot: 0 }, 1).outbox_items_max - 1;
    for n in 0..last_index {
        push(remote_addr, n, 0);
    }
    assert_eq!(sender.links.congested_addrs(), []);
    push(remote_addr, last_index, 7);
    assert_eq!((sender.links.congested_addrs(), sender.links.is_congested()), (vec![remote_addr], true));
    push(ProcessAddr::local(0), 1, 0);
    local.handler.wait_for_items(3).await;

    let next = FakeReceiver::start(dir2.path(), 3);
    sender.table.send_replace(Arc::new(table(1, 2, 0, &[(1, &local), (2, &next)])));
    sender.wait_until(|s| *s.done.lock() == [7]).await;
    assert_eq!(sender.links.congested_addrs(), []);
    assert!(
        next.handler
            .items
            .lock()
            .iter()
            .skip(2)
            .map(|(_, item)| item.body.to_vec())
            .eq((0..=last_index).map(|n| n.to_le_bytes().to_vec()))
    );
}

#[tokio::test]
async fn lagging_node_is_reported_to_the_cluster_daemon() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let slow = FakeReceiver::start_as(Daemon::Gateway, dir.path(), 1);
    let mut cluster = FakeReceiver::start(dir2.path(), 2);
    let socket = dir.path().join("cluster");
    let listener = tokio::net::UnixListener::bind(&socket).expect("bind");
    (cluster.row.name, cluster.row.link_socket) = ("cluster@0".into(), socket.display().to_string());
    let sender = TestSender::connect_to(Daemon::Gateway, SenderHandover::default(), Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 2, &[(1, &cluster), (2, &slow)])));
    let body = Bytes::from_static(&[1]);
    let retain_until = RetainUntil::Settled;
    let item = wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body, retain_until };
    sender.links.push_to(ProcessAddr::new(NodeId(2), 0), item, 1);
    slow.handler.wait_for_items(3).await;
    // From now on time advances as soon as there is nothing else to do.
    tokio::time::pause();
    let started = tokio::time::Instant::now();
    tokio::time::timeout(Duration::from_secs(60), listener.accept()).await.expect("in time").expect("a connection");
    assert!(started.elapsed() >= Duration::from_secs(9), "after {:?}", started.elapsed());
}
