//! Tests of the recorder, with one sample a second.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use wk_cluster_state::cluster::event_log::EventLog;
use wk_proto::cluster::v1::{ClusterRoles, NodeProblem, NodeState, NodesReply, TroubleKind};
use wk_topology::planner::Cause;
use wk_types::NodeId;

use super::recorder::{EventRecorder, Sample};

/// Three nodes that share one log. Each has its own status.
struct Cluster {
    now: Instant,
    log: EventLog,
    read_count: usize,
    causes: BTreeMap<u32, Cause>,
    roles: ClusterRoles,
    repair_requesters: Vec<NodeId>,
    recorders: [EventRecorder; 3],
}

impl Cluster {
    fn new() -> Self {
        let roles = ClusterRoles {
            members: vec![1, 2, 3],
            serving_node: 1,
            voters: vec![1, 2, 3],
            homes: vec![1, 1, 2, 3],
            replica_counts: vec![4; 3],
        };
        let mut cluster = Self {
            now: Instant::now(),
            log: EventLog::default(),
            read_count: 0,
            causes: BTreeMap::new(),
            roles,
            repair_requesters: Vec::new(),
            recorders: Default::default(),
        };
        assert_eq!(cluster.run(10, &healthy()), ["The history begins. Nodes: 1, 2, 3"]);
        cluster
    }

    /// Runs the nodes that have a status, and returns the events that were stored meanwhile.
    fn run(&mut self, seconds: u32, statuses: &[NodesReply]) -> Vec<String> {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            let replica = self.log.clone();
            for status in statuses {
                let sample = Sample {
                    now: self.now,
                    unix_ms: 0,
                    is_leader: status.node == self.roles.serving_node,
                    status,
                    causes: self.causes.clone(),
                    roles: self.roles.clone(),
                    repair_requesters: self.repair_requesters.clone(),
                };
                if let Some(update) = self.recorders[status.node as usize - 1].step(&replica, sample) {
                    self.log.append(update);
                }
            }
        }
        let events = &self.log.content().events;
        let new = &events[std::mem::replace(&mut self.read_count, events.len())..];
        new.iter().map(|event| event.description.clone().unwrap().text).collect()
    }
}

fn status(node: u32, unreachable: &[u32]) -> NodesReply {
    let state = |id| NodeState {
        id,
        has_all_replicas: true,
        silent_ms: (!unreachable.contains(&id)).then_some(0),
        ..NodeState::default()
    };
    let no_majority = unreachable.len() > 1;
    let write_blocker = if no_majority { "two are unreachable" } else { "" }.to_owned();
    NodesReply { node, nodes: [1, 2, 3].map(state).into(), no_majority, write_blocker, ..NodesReply::default() }
}

fn healthy() -> [NodesReply; 3] {
    [1, 2, 3].map(|node| status(node, &[]))
}

#[test]
fn new_leader_records_the_loss_of_its_predecessor_once() {
    let mut cluster = Cluster::new();
    let survivors = [status(2, &[1]), status(3, &[1])];
    assert!(cluster.run(5, &survivors).is_empty());
    cluster.roles.serving_node = 2;
    cluster.roles.homes = vec![2, 3, 2, 3];
    let expected = [
        "Node 1 was lost",
        "Failover: the serving role has moved from node 1 to node 2",
        "2 shards have moved from node 1 to nodes 2 and 3",
    ];
    assert_eq!(cluster.run(60, &survivors), expected);
    cluster.recorders = Default::default();
    assert!(cluster.run(60, &survivors).is_empty(), "a restart repeats nothing");
    assert_eq!(cluster.run(60, &healthy()), ["Node 1 is back"]);
}

#[test]
fn events_name_the_cause_that_the_planner_has_found() {
    let mut cluster = Cluster::new();
    let mut statuses = healthy();
    for status in &mut statuses {
        status.nodes[2].down = true;
    }
    cluster.causes = [(2, Cause::SlowDisk), (3, Cause::Unresponsive)].into();
    cluster.roles.homes = vec![1, 1, 1, 3];
    let expected = [
        "Node 3 was lost: it kept the processes of other nodes waiting",
        "1 shard has moved from node 2 to node 1, because node 2 has a much slower disk than the others",
    ];
    assert_eq!(cluster.run(5, &statuses), expected);
}

#[test]
fn follower_records_an_outage_that_the_leader_has_missed() {
    let mut cluster = Cluster::new();
    assert!(cluster.run(600, &[status(3, &[1, 2])]).is_empty());
    assert_eq!(cluster.recorders[2].unreplicated(&cluster.log).len(), 3);
    cluster.roles.homes = vec![1, 1, 1, 3];
    let expected = [
        "Node 1 was lost",
        "Node 2 was lost",
        "Node 3 has no quorum: two are unreachable",
        "1 shard has moved from node 2 to node 1",
        "Node 1 is back",
        "The cluster has a quorum again",
    ];
    assert_eq!(cluster.run(60, &[status(1, &[2]), status(3, &[2])]), expected);
}

#[test]
fn late_commit_of_an_earlier_event_does_not_hide_an_outage() {
    let mut cluster = Cluster::new();
    let committed = cluster.log.clone();
    assert_eq!(cluster.run(4, &[status(1, &[2])]), ["Node 2 was lost"]);
    let proposed = std::mem::replace(&mut cluster.log, committed);
    cluster.read_count -= 1;
    cluster.run(60, &[status(1, &[2, 3])]);
    cluster.log = proposed;
    let expected = ["Node 2 was lost", "Node 3 was lost", "Node 1 has no quorum: two are unreachable"];
    assert_eq!(cluster.run(1, &[status(1, &[2])]), expected);
}

#[test]
fn isolated_node_does_not_record_the_others_as_lost() {
    for seconds in 1..40 {
        let mut cluster = Cluster::new();
        let mut events = cluster.run(seconds, &[status(1, &[3]), status(2, &[3]), status(3, &[1, 2])]);
        events.extend(cluster.run(60, &healthy()));
        assert_eq!(events, if seconds > 3 { &["Node 3 was lost", "Node 3 is back"][..] } else { &[] }, "{seconds} s");
    }
}

#[test]
fn follower_drops_events_that_the_leader_has_not_seen() {
    let mut cluster = Cluster::new();
    cluster.run(10, &[status(1, &[]), status(2, &[3])]);
    cluster.run(60, &healthy());
    cluster.roles.serving_node = 2;
    assert_eq!(cluster.run(10, &healthy()), ["Failover: the serving role has moved from node 1 to node 2"]);
}

#[test]
fn problems_of_a_silent_node_do_not_end() {
    let mut cluster = Cluster::new();
    let text = "x".repeat(10_000);
    let problem = NodeProblem { node: 3, kind: TroubleKind::Process.into(), text, ..NodeProblem::default() };
    cluster.repair_requesters = vec![NodeId(3)];
    let events = cluster.run(10, &[NodesReply { problems: vec![problem], ..status(1, &[]) }]);
    assert_eq!(events, ["Node 3 needs a repair: a database is damaged", &format!("Node 3: {}", "x".repeat(392))]);
    cluster.repair_requesters.clear();
    assert_eq!(cluster.run(60, &[status(1, &[3])]), ["Node 3 was lost"]);
    let expected =
        ["The processes of node 3 work again", "Node 3 is repaired: its replicas are intact again", "Node 3 is back"];
    assert_eq!(cluster.run(10, &healthy()), expected);
}

#[test]
fn replicas_have_moved_only_when_the_status_says_so() {
    let mut cluster = Cluster::new();
    cluster.roles.replica_counts = vec![4, 4, 0];
    let moving = NodesReply { shards_moving: 4, ..status(1, &[]) };
    assert_eq!(cluster.run(60, &[moving]), ["Replicas begin to move away from node 3"]);
    assert_eq!(cluster.run(10, &healthy()), ["All replicas are on their planned nodes"]);
    cluster.roles.members.pop();
    cluster.roles.voters = vec![1];
    assert_eq!(cluster.run(10, &[status(1, &[3])]), ["Node 3 was removed", "The voting nodes have changed to 1"]);
}
