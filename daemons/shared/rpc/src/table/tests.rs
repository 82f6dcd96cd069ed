use super::*;
use wk_proto::cluster::v1::PoolHomes;
use wk_types::Pool;

const USER: Daemon = Daemon::Worker(Pool::User);

/// Table of a node with this number of user workers, now and after a move.
fn node(id: u32, epoch: u64, [slots, next]: [u32; 2]) -> pb::Table {
    let pool = pb::PoolSlots {
        daemon: USER.to_string(),
        slots: (0..slots).collect(),
        next: (0..next).collect(),
        draining: false,
    };
    let row =
        |slot| pb::Instance { name: format!("{USER}@{slot}"), incarnation: u64::from(id), ..pb::Instance::default() };
    pb::Table {
        epoch,
        node_id: id,
        instances: (0..slots).map(row).collect(),
        pools: vec![pool],
        ..pb::Table::default()
    }
}

/// Cluster of nodes 1 to 3, as node 1 sees it. User workers work on `serving_node`.
fn cluster(epoch: u64, serving_node: u32, up_nodes: &[u32]) -> ClusterTable {
    let pool_nodes = PoolHomes { daemon: USER.to_string(), nodes: vec![serving_node], ..PoolHomes::default() };
    ClusterTable {
        stopped_shards: Vec::new(),
        epoch,
        pools: vec![pool_nodes],
        nodes: up_nodes.iter().map(|id| node(*id, 5, [1, 0])).collect(),
        applied_epoch: u64::MAX,
        distributed: false,
    }
}

#[test]
fn buckets_belong_to_workers_of_the_serving_node() {
    let single_node = Table::from(node(1, 4, [2, 0]));
    let serving_locally = Table::merged(node(1, 4, [2, 0]), cluster(3, 1, &[2, 3]), &Table::default());
    assert!(serving_locally.owners(USER).eq(single_node.owners(USER)));
    let table = Table::merged(node(1, 4, [2, 0]), cluster(3, 2, &[2, 3]), &Table::default());
    let [two, three] = [2, 3].map(|node| ProcessAddr::new(NodeId(node), 0));
    for bucket in Bucket::all() {
        assert_eq!(
            (table.owner(USER, bucket), table.next_owner(USER, bucket), table.is_bucket_moving(USER, bucket)),
            (Some(two), Some(two), false)
        );
    }
    assert_eq!(table.row(USER, two).unwrap().incarnation, 2);
    assert!(table.addrs(USER).into_iter().eq([ProcessAddr::local(0), ProcessAddr::local(1), two, three]));
    assert_eq!((table.rows_on_all_nodes(USER).count(), table.local_instances(USER).count()), (4, 2));
    assert_eq!(
        (table.epoch, table.owner_epoch(), table.cluster_node_id(), single_node.cluster_node_id()),
        (7, 7, NodeId(1), NodeId(0))
    );
}

#[test]
fn buckets_have_no_owner_while_serving_node_is_down() {
    let before = Table::merged(node(1, 4, [1, 0]), cluster(3, 3, &[2, 3]), &Table::default());
    let table = Table::merged(node(1, 4, [1, 0]), cluster(3, 3, &[2]), &before);
    assert!(table.owners(USER).all(|owners| owners == [None, None]));
    assert!(!table.is_moving(USER));
    let addr = ProcessAddr::new(NodeId(3), 0);
    assert!(before.is_expected(USER, addr));
    assert!(!table.is_expected(USER, addr));
    assert!(table.row(USER, addr).is_none());
}

#[test]
fn only_a_move_from_a_node_that_is_down_is_a_failover() {
    let is_failing_over = |up_nodes: &[u32], next: &[u32]| {
        let mut cluster = cluster(3, 3, up_nodes);
        cluster.pools[0].next = next.to_vec();
        Table::merged(node(1, 4, [1, 2]), cluster, &Table::default()).is_failing_over()
    };
    assert!(is_failing_over(&[2], &[2]));
    assert!(!is_failing_over(&[2, 3], &[2]), "a planned move");
    assert!(!is_failing_over(&[2], &[]), "there is no successor");
}

#[test]
fn owners_matches_per_bucket_lookups() {
    for (serving_node, slots) in [(1, [2, 0]), (1, [2, 3]), (2, [2, 3]), (3, [1, 0])] {
        let table = Table::merged(node(1, 4, slots), cluster(3, serving_node, &[2]), &Table::default());
        assert!(
            Bucket::all()
                .map(|bucket| [table.owner(USER, bucket), table.next_owner(USER, bucket)])
                .eq(table.owners(USER)),
            "{serving_node} {slots:?}"
        );
    }
}

#[test]
fn epoch_increases_with_owner_change_on_any_node() {
    let first = Table::merged(node(1, 9, [1, 0]), cluster(3, 2, &[2]), &Table::default());
    let same = Table::merged(node(1, 9, [1, 0]), cluster(3, 2, &[2]), &first);
    assert_eq!((first.epoch, same.epoch), (12, 12));
    let mut other = cluster(3, 2, &[]);
    other.nodes.push(node(2, 6, [1, 2]));
    let scaled = Table::merged(node(1, 9, [1, 0]), other, &same);
    assert_eq!((scaled.epoch, scaled.owner_epoch()), (13, 12));
    assert_eq!(scaled.source_epochs(), SourceEpochs { local: 9, cluster: 3, remote: BTreeMap::from([(NodeId(2), 6)]) });
    let moving = Bucket::all().filter(|bucket| scaled.is_bucket_moving(USER, *bucket)).count();
    assert!((1..1_024).contains(&moving), "{moving}");
    let down = Table::merged(node(1, 9, [1, 0]), cluster(4, 1, &[]), &scaled);
    assert_eq!(down.epoch, 14, "also when a node is left out");
}

#[test]
fn workers_are_active_on_serving_node_gateways_on_all() {
    let gateway =
        |id: u32| pb::Instance { name: "gateway@0".into(), incarnation: u64::from(id), ..pb::Instance::default() };
    let with_gateway = |id| {
        let mut table = node(id, 5, [1, 0]);
        table.instances.push(gateway(id));
        table
    };
    let mut cluster_table = cluster(3, 2, &[]);
    cluster_table.nodes = vec![with_gateway(2), with_gateway(3)];
    let table = Table::merged(with_gateway(1), cluster_table, &Table::default());
    let [serving_node, other] = [2, 3].map(|node| ProcessAddr::new(NodeId(node), 0));
    let expected_active =
        |daemon| [ProcessAddr::local(0), serving_node, other].map(|addr| table.is_expected_active(daemon, addr));
    assert_eq!((expected_active(USER), expected_active(Daemon::Gateway)), ([false, true, false], [true; 3]));
    assert!(table.is_expected(USER, other), "it may still have messages to send");
}

/// Nodes 1 to 3 with one user worker each, as node 1 sees them.
fn distributed(nodes: &[u32], next: &[u32], held: bool, up_nodes: &[u32]) -> Table {
    let user_pool = PoolHomes { daemon: USER.to_string(), nodes: nodes.to_vec(), next: next.to_vec(), draining: held };
    let api = PoolHomes { daemon: Daemon::Api.to_string(), nodes: vec![3], ..PoolHomes::default() };
    let cluster_table = ClusterTable { pools: vec![user_pool, api], distributed: true, ..cluster(3, 1, up_nodes) };
    Table::merged(node(1, 4, [1, 0]), cluster_table, &Table::default())
}

#[test]
fn only_buckets_of_a_moving_shard_move() {
    let [two, three] = [2, 3].map(|node| ProcessAddr::new(NodeId(node), 0));
    for held in [false, true] {
        let table = distributed(&[1, 2], &[1, 3], held, &[2, 3]);
        for (bucket, owners) in Bucket::all().zip(table.owners(USER)) {
            let moves = bucket.index() % 2 == 1;
            assert_eq!(owners, if moves { [Some(two), Some(three)] } else { [Some(ProcessAddr::local(0)); 2] });
            assert_eq!(table.is_bucket_draining(USER, bucket), moves && held);
        }
        assert_eq!((table.is_pool_draining(USER), table.next_owners(USER)), (held, BTreeSet::from([three])));
    }
}

#[test]
fn worker_without_shards_is_active_only_while_it_runs() {
    let mut table = distributed(&[1, 2], &[], false, &[2, 3]);
    let is_active = |table: &Table| [0, 2, 3].map(|node| table.is_active_on(USER, NodeId(node)));
    assert_eq!(is_active(&table), [true, true, false]);
    let rows = &mut table.cluster.as_mut().unwrap().other_nodes.get_mut(&NodeId(3)).unwrap().instances;
    rows.values_mut().for_each(|row| (row.state, row.link_socket) = (RowState::Ready, "socket".into()));
    assert_eq!(is_active(&table), [true; 3]);
    assert!(table.is_active_on(Daemon::Api, NodeId(2)));
    assert_eq!(table.serving_addr(), ProcessAddr::new(NodeId(3), 0));
}

#[test]
fn shard_owner_is_named_only_while_it_accepts_logins() {
    let is_named = |change: fn(&mut pb::Table)| {
        let mut cluster = cluster(3, 2, &[2]);
        let shard_owner = &mut cluster.nodes[0];
        (shard_owner.admitted, shard_owner.client_addrs) = (true, Some(pb::Addresses::default()));
        shard_owner.instances.push(pb::Instance { name: "gateway@0".into(), ..pb::Instance::default() });
        shard_owner.instances.iter_mut().for_each(|row| row.set_state(RowState::Ready));
        change(shard_owner);
        Table::merged(node(1, 4, [1, 0]), cluster, &Table::default())
            .shard_owner_client_addrs(Bucket::default())
            .is_some()
    };
    assert!(is_named(|_| {}));
    assert!(!is_named(|shard_owner| shard_owner.client_addrs = None), "an older release, or no lease");
    assert!(!is_named(|shard_owner| shard_owner.quiescing = true));
    assert!(!is_named(|shard_owner| shard_owner.instances[0].set_state(RowState::Suspect)), "the node is silent");
    assert!(!is_named(|shard_owner| shard_owner.instances[1].set_state(RowState::Backoff)), "its gateway has crashed");
}
