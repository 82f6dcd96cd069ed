//! Tests links to processes on other nodes.

use wk_link::ring::{Batch, Ring, Then};
use wk_proto::cluster::v1::{ClusterTable, Homes};
use wk_proto::link::v1 as link;
use wk_rpc::clock::monotonic_ms;
use wk_types::NodeId;

use super::wire::Wire;
use super::*;

/// Creates the table of node `me` in a cluster. The receivers work on node `home`; 0: on every node.
/// `rows` lists the receivers on the nodes that are up.
fn table(me: u32, epoch: u64, home: u32, rows: &[(u32, &Life)]) -> Table {
    let pool = pb::PoolSlots { daemon: RECEIVER.to_string(), slots: vec![0], ..pb::PoolSlots::default() };
    let node = |id: u32| {
        let instances = rows.iter().filter(|(node, _)| *node == id).map(|(_, life)| life.row.clone()).collect();
        pb::Table { epoch: 1, node_id: id, instances, pools: vec![pool.clone()], ..pb::Table::default() }
    };
    let homes = Homes { daemon: RECEIVER.to_string(), nodes: vec![home] };
    let pools = if home == 0 { Vec::new() } else { vec![homes] };
    let others = rows.iter().filter(|(id, _)| *id != me).map(|(id, _)| node(*id)).collect();
    Table::merged(node(me), ClusterTable { epoch, pools, nodes: others, met: u64::MAX }, &Table::default())
}

/// Creates the table of node 1, with this run of the gateway on node 2.
fn up(epoch: u64, incarnation: u64) -> Arc<Table> {
    let gateway = pb::Instance { name: "gateway@0".into(), incarnation, ..pb::Instance::default() };
    let nodes = vec![pb::Table { epoch: 1, node_id: 2, instances: vec![gateway], ..pb::Table::default() }];
    let own = pb::Table { epoch: 1, node_id: 1, ..pb::Table::default() };
    Arc::new(Table::merged(own, ClusterTable { epoch, nodes, ..ClusterTable::default() }, &Table::default()))
}

/// Connects as the gateway on node 2, and sends the first message.
async fn greet(life: &Life) -> Wire {
    let hello = link::Hello {
        sender: "gateway@0".into(),
        sender_incarnation: 99,
        receiver: life.row.name.clone(),
        receiver_incarnation: life.row.incarnation,
        node: 2,
        ..link::Hello::default()
    };
    let mut wire = Wire(tokio::net::UnixStream::connect(&life.row.link_socket).await.expect("it listens"));
    wire.write_preface().await;
    wire.write(&link::Up { message: Some(link::up::Message::Hello(hello)) }).await;
    wire
}

#[tokio::test]
async fn moments_of_another_node_come_on_our_clock_however_its_own_goes() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let life = Life::start(dir.path(), 1);
    let mut ring = Ring::default();
    // Each item was accepted 10 ms before it was sent. The sender's clock jumps back between the two, which must not matter.
    let batches = [7_000_u64, 900].map(|accepted_ms| {
        let body = Bytes::from([0, 0, accepted_ms].map(u64::to_le_bytes).concat());
        ring.push(wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body, keep: Keep::UntilReceived }, Then::Silence);
        let Batch { first, count, items, ask } = ring.next_batch().expect("an item");
        link::Up { message: Some(link::up::Message::Batch(link::Batch { first, count, items, ask, clock_ms: accepted_ms + 10 })) }
    });
    let began = monotonic_ms();
    let mut gateway = greet(&life).await;
    for batch in batches {
        gateway.write(&batch).await;
    }
    life.seen.wait(2).await;
    for (_, item) in &*life.seen.items.lock() {
        let moment = u64::from_le_bytes(item.body[16..24].try_into().expect("eight bytes"));
        assert!((began..=monotonic_ms()).contains(&(moment + 10)), "{moment} after {began}");
    }
}

#[tokio::test]
async fn what_a_node_that_is_down_owes_goes_to_the_next_owner_before_anything_newer() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let (own, other) = (Life::start(dir.path(), 1), Life::start(dir2.path(), 2));
    let sender = Sender::start(Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 2, &[(1, &own), (2, &other)])));
    sender.push(1, Keep::UntilSettled);
    sender.push(2, Keep::UntilSettled);
    other.seen.wait(4).await;
    let alone = wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body: Bytes::from_static(&[9]), keep: Keep::UntilSettled };
    sender.links.push_to(Place::new(NodeId(2), 0), alone, 9);
    other.seen.wait(5).await;
    assert_eq!(other.seen.bodies(), [b'<', b'>', 1, 2, 9]);
    assert_eq!(other.seen.items.lock()[2].0.place(), Place::new(NodeId(1), 0));

    // Node 2 is unreachable, and no other node has become the home node yet.
    sender.table.send_replace(Arc::new(table(1, 2, 2, &[(1, &own)])));
    sender.wait(|s| *s.done.lock() == [9]).await;
    sender.push(3, Keep::UntilSettled);
    assert_eq!(sender.links.unsettled(), 3);
    sender.table.send_replace(Arc::new(table(1, 3, 1, &[(1, &own)])));
    own.seen.wait(5).await;
    assert_eq!(own.seen.bodies(), [b'<', b'>', 1, 2, 3]);
    let replays: Vec<bool> = own.seen.items.lock().iter().skip(2).map(|(_, item)| item.replay).collect();
    assert_eq!(replays, [true, true, false]);
}

#[tokio::test]
async fn another_program_goes_on_with_links_to_other_nodes_and_sends_nothing_twice() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let other = Life::start(dir.path(), 2);
    let around = || Arc::new(table(1, 1, 2, &[(2, &other)]));
    let before = Sender::start(Window::default());
    before.table.send_replace(around());
    before.push(1, Keep::UntilSettled);
    other.seen.wait(3).await;
    let left = loop {
        let state = before.links.pack().expect("nothing moves");
        if state.slots.iter().all(|link| link.greeted) {
            break Left::read(state, Window::default()).expect("a state");
        }
        tokio::task::yield_now().await;
    };
    drop(before);
    // The table with other nodes arrives a moment later.
    let after = Sender::go_on(left, Window::default());
    assert_eq!((after.links.unsettled(), after.done.lock().len()), (1, 0));
    after.table.send_replace(around());
    after.push(2, Keep::UntilSettled);
    other.seen.wait(4).await;
    assert_eq!(other.seen.bodies(), [b'<', b'>', 1, 2]);
}

#[tokio::test]
async fn a_sender_of_another_node_replaces_none_of_the_same_name_and_ends_with_its_node() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let life = Life::start(dir.path(), 1);
    let (own, other) = (Sender::start(Window::default()), Sender::start(Window::default()));
    own.publish(&life.row);
    life.seen.wait(2).await;
    other.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &life)])));
    life.seen.wait(4).await;
    own.push(1, Keep::UntilReceived);
    other.push(2, Keep::UntilReceived);
    life.seen.wait(6).await;
    assert!(!life.seen.events.lock().contains(&PeerEvent::Gone));

    let (tables, watch) = watch::channel(Arc::new(Table::default()));
    life.server.follow(TableWatch::from_channel(watch));
    tables.send_replace(Arc::new(table(1, 2, 1, &[(1, &life)])));
    life.seen.gone().await;
    own.push(3, Keep::UntilReceived);
    life.seen.wait(7).await;
    assert_eq!(life.seen.events.lock().iter().filter(|event| **event == PeerEvent::Gone).count(), 1);
}

#[tokio::test]
async fn a_sender_comes_in_when_its_node_is_up_and_greets_again_when_that_was_away() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let (life, other) = (Life::start(dir.path(), 1), Sender::start(Window::default()));
    let (tables, watch) = watch::channel(Arc::new(table(1, 1, 1, &[(1, &life)])));
    life.server.follow(TableWatch::from_channel(watch));
    assert!(!greet(&life).await.read_preface().await, "an answer would not find the sender");
    other.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &life)])));
    other.push(1, Keep::UntilSettled);
    tables.send_replace(up(2, 99));
    life.seen.wait(3).await;
    assert_eq!(life.seen.bodies(), [b'<', b'>', 1]);

    tables.send_replace(Arc::new(table(1, 3, 1, &[(1, &life)])));
    life.seen.gone().await;
    tables.send_replace(up(4, 99));
    life.seen.wait(6).await;
    assert_eq!(life.seen.bodies()[3..], [b'<', b'>', 1], "what it had told was forgotten with its node");
}

#[tokio::test]
async fn a_sender_greets_again_when_another_machine_had_its_name_meanwhile() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let (life, other) = (Life::start(dir.path(), 1), Sender::start(Window::default()));
    let (tables, watch) = watch::channel(up(1, 99));
    life.server.follow(TableWatch::from_channel(watch));
    other.table.send_replace(Arc::new(table(2, 1, 1, &[(1, &life)])));
    life.seen.wait(2).await;
    tables.send_replace(up(2, 55));
    life.seen.gone().await;
    tables.send_replace(up(3, 99));
    life.seen.wait(4).await;
    assert_eq!(life.seen.bodies(), [b'<', b'>', b'<', b'>']);
}

#[tokio::test]
async fn a_node_that_takes_nothing_is_full_alone() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let (own, mut hangs) = (Life::start(dir.path(), 1), Life::start(dir2.path(), 2));
    hangs.stop.cancel();
    hangs.thread.take().map(JoinHandle::join).expect("a thread").expect("the life ends well");
    let sender = Sender::start(Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 0, &[(1, &own), (2, &hangs)])));
    let far = Place::new(NodeId(2), 0);
    let push = |to, n: usize, token| {
        let body = Bytes::copy_from_slice(&n.to_le_bytes());
        let item = wk_link::Outgoing { bucket: bucket(), kind: Kind::Send, body, keep: Keep::UntilReceived };
        sender.links.push_to(to, item, token);
    };
    let last = LinkSetConfig::new(RECEIVER, InstanceName { daemon: Daemon::Gateway, slot: 0 }, 1).ring_items - 1;
    for n in 0..last {
        push(far, n, 0);
    }
    assert_eq!(sender.links.full(), []);
    push(far, last, 7);
    assert_eq!((sender.links.full(), sender.links.congested()), (vec![far], true));
    push(Place::here(0), 1, 0);
    own.seen.wait(3).await;

    let next = Life::start(dir2.path(), 3);
    sender.table.send_replace(Arc::new(table(1, 2, 0, &[(1, &own), (2, &next)])));
    sender.wait(|s| *s.done.lock() == [7]).await;
    assert_eq!(sender.links.full(), []);
    assert!(next.seen.items.lock().iter().skip(2).map(|(_, item)| item.body.to_vec()).eq((0..=last).map(|n| n.to_le_bytes().to_vec())));
}

#[tokio::test]
async fn the_cluster_daemon_hears_of_a_node_that_is_behind_for_long() {
    let [dir, dir2] = [(); 2].map(|()| tempfile::tempdir().expect("temporary folder"));
    let (slow, mut cluster) = (Life::start(dir.path(), 1), Life::start(dir2.path(), 2));
    let socket = dir.path().join("cluster");
    let asked = tokio::net::UnixListener::bind(&socket).expect("bind");
    (cluster.row.name, cluster.row.link_socket) = ("cluster@0".into(), socket.display().to_string());
    let sender = Sender::start(Window::default());
    sender.table.send_replace(Arc::new(table(1, 1, 2, &[(1, &cluster), (2, &slow)])));
    sender.push(1, Keep::UntilSettled);
    slow.seen.wait(3).await;
    // From now on time advances as soon as there is nothing else to do.
    tokio::time::pause();
    let began = tokio::time::Instant::now();
    tokio::time::timeout(Duration::from_secs(60), asked.accept()).await.expect("in time").expect("a connection");
    assert!(began.elapsed() >= Duration::from_secs(9), "after {:?}", began.elapsed());
}
