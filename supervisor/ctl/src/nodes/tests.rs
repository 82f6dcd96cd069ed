use serde_json::json;
use wk_proto::cluster::v1::{NodeProblem, NodeState};
use wk_types::features::LEVEL_DISTRIBUTED;

use super::moves::{drained_message, movable_shards, replicas_to_move};
use super::*;

fn node(id: u32) -> NodeState {
    let address = format!("10.0.0.{id}:11110");
    NodeState {
        id,
        address,
        has_all_replicas: true,
        silent_ms: Some(40),
        version: "0.4.0".into(),
        groups: 33,
        ..NodeState::default()
    }
}

/// A distributed cluster that node 1 serves.
fn distributed(nodes: Vec<NodeState>) -> NodesReply {
    NodesReply {
        node: 1,
        serving_node: 1,
        features: LEVEL_DISTRIBUTED,
        features_supported: LEVEL_DISTRIBUTED,
        shards: 16,
        distributed: true,
        nodes,
        ..NodesReply::default()
    }
}

fn with_shards(id: u32, shard_count: u32) -> NodeState {
    NodeState { home_shards: shard_count, replica_shards: 16, ..node(id) }
}

#[test]
fn table_shows_shards_and_nodes_that_are_down() {
    let down = NodeState { down: true, ..with_shards(3, 0) };
    let reply = distributed(vec![with_shards(1, 7), with_shards(2, 9), down]);
    let text = render_table(&reply, None).split_whitespace().collect::<Vec<_>>().join(" ");
    for expected in
        ["SHARDS REPLICAS SYNC", "up serving 7 16 in sync", "up active 9 16 in sync", "marked down active 0 16"]
    {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!text.contains("upgrade"), "{text}");
    assert!(!text.contains("Copies:"), "{text}");
    let value = nodes_json(&reply);
    assert_eq!(value["nodes"][1]["homes"], 9);
    assert_eq!(value["nodes"][1]["copies"], 16);
    assert_eq!(value["nodes"][2]["state"], "up");
    assert_eq!(value["nodes"][2]["down"], true);
}

#[test]
fn table_shows_limited_replicas() {
    let nodes = (1..=5).map(|id| NodeState { replica_shards: 10, ..node(id) }).collect();
    let reply = NodesReply { replication_factor: 3, shards_moving: 2, ..distributed(nodes) };
    let text = render_table(&reply, None);
    assert_eq!(text.matches(" 10 ").count(), 5, "{text}");
    assert!(text.contains("2 shards are moving"), "{text}");
    let value = nodes_json(&reply);
    assert_eq!(value["copies"], 3);
    assert_eq!(value["shards_moving"], 2);
}

#[test]
fn removal_waits_only_for_limited_replicas_on_a_reachable_node() {
    let count = |replication_factor, silent_ms| {
        let leaving = NodeState { silent_ms, ..with_shards(2, 0) };
        let reply = NodesReply { replication_factor, ..distributed(vec![node(1), leaving]) };
        replicas_to_move(&reply, &reply.nodes[1])
    };
    assert_eq!([count(3, Some(40)), count(0, Some(40)), count(3, Some(9_000))], [16, 0, 0]);
    assert!(removed_message(5, 4, true).ends_with("Stop no other node until `wkctl nodes` says \"One node may fail\""));
}

#[test]
fn cluster_without_a_shard_map_gets_the_upgrade_hint() {
    let reply = NodesReply { serving_node: 1, features: 7, nodes: vec![node(1), node(2)], ..NodesReply::default() };
    let text = render_table(&reply, None).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(text.contains("distributes the shards"), "{text}");
}

#[test]
fn drain_waits_only_for_shards_that_can_move() {
    let reply = |other: NodeState| distributed(vec![other, NodeState { drained: true, ..with_shards(2, 5) }]);
    assert_eq!(movable_shards(&reply(node(1)), 2), 5);
    for unfit in [
        NodeState { drained: true, ..node(1) },
        NodeState { down: true, ..node(1) },
        NodeState { has_all_replicas: false, ..node(1) },
        NodeState { cannot_store: "the disk is full".into(), ..node(1) },
    ] {
        let reply = reply(unfit);
        assert_eq!(movable_shards(&reply, 2), 0);
        assert!(drained_message(&reply, 2).contains("keeps its shards"));
    }
}

#[test]
fn removing_third_node_warns_about_failover() {
    assert!(removed_message(3, 2, false).ends_with("no failover if the serving node fails"));
    assert!(!removed_message(4, 3, false).contains("left:"));
    assert!(!removed_message(2, 0, false).contains("left:"));
}

#[test]
fn table_shows_node_states_and_problems() {
    let unreachable =
        NodeState { silent_ms: Some(75_000), clock_ms: -4_200, waits_for: vec!["does not answer".into()], ..node(2) };
    let differing_settings = vec!["tokenAuthOn".into(), "webhook.httpAddr".into()];
    let joining = NodeState {
        has_all_replicas: false,
        groups_missing: 3,
        drained: true,
        differing_keys: differing_settings,
        ..node(3)
    };
    let reply = NodesReply {
        node: 1,
        serving_node: 1,
        features: 5,
        features_supported: 6,
        nodes: vec![node(1), unreachable, joining, NodeState { silent_ms: None, ..node(4) }],
        voters: vec![1, 2, 3],
        problems: vec![NodeProblem {
            node: 2,
            text: "is unreachable: it does not answer".into(),
            ..NodeProblem::default()
        }],
        summary: "Messages are stored, but no other node may fail now.".into(),
        ..NodesReply::default()
    };
    let text = render_table(&reply, None);
    for expected in [
        "up",
        "serving",
        "in sync",
        "ok",
        "unreachable 1m15s",
        "-4 s",
        "joining",
        "drained",
        "has 30 of 33 groups",
        "never seen",
        "unknown",
        "node 2: is unreachable: it does not answer\n",
        "node 3: its settings differ from those of node 1, the serving node, and would apply after a failover: \
             tokenAuthOn, webhook.httpAddr. Use the same values",
        "\n\nMessages are stored, but no other node may fail now.",
        "wkctl nodes upgrade",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let single_node = NodesReply {
        node: 1,
        serving_node: 1,
        features: 4,
        features_supported: 4,
        nodes: vec![node(1)],
        ..NodesReply::default()
    };
    assert!(render_table(&single_node, None).contains("alone"));
    assert!(render_table(&NodesReply { removed: true, ..single_node }, None).starts_with("Node 1 was removed"));
    assert_eq!(text.matches("does not answer").count(), 1, "{text}");
    assert_eq!(nodes_json(&reply)["nodes"][1]["state"], "away");
    assert_eq!(nodes_json(&reply)["troubles"][0]["text"], "is unreachable: it does not answer");
    assert_eq!(nodes_json(&reply)["nodes"][2]["settings_unlike"], json!(["tokenAuthOn", "webhook.httpAddr"]));
}

#[test]
fn narrow_table_keeps_the_columns_that_differ() {
    let unreachable = NodeState { silent_ms: Some(75_000), version: "0.3.0".into(), ..with_shards(1002, 0) };
    let text = render_table(&distributed(vec![with_shards(1, 16), unreachable]), Some(80));
    assert!(text.lines().all(|line| line.len() <= 80), "{text}");
    assert_eq!(text.lines().count(), 3, "{text}");
    assert!(text.contains("0.3.0"), "{text}");
    assert!(!text.contains("CLOCK"), "{text}");
}

#[test]
fn removal_question_names_the_node_and_the_lost_failover() {
    let ask = |count, target| confirmation::removal_question(&distributed((1..=count).map(node).collect()), &target);
    let question = ask(3, NodeRef::Id(3)).unwrap();
    assert!(question.contains("no failover"), "{question}");
    assert!(question.ends_with("Remove node 3 at 10.0.0.3:11110?"), "{question}");
    let serving = NodeRef::Address(wk_config::HostPort::parse_cluster_addr("10.0.0.1:11110").unwrap());
    assert!(!ask(4, serving.clone()).unwrap().contains("failover"));
    assert_eq!([ask(3, NodeRef::Id(9)), ask(3, NodeRef::Id(1)), ask(1, serving)], [None, None, None]);
}

#[test]
fn table_mentions_lost_leases_for_an_hour() {
    let reply = |ago_ms: i64| {
        let expiries = wk_proto::cluster::v1::LeaseExpiries {
            count: 21,
            last_at_ms: wk_os::clock::unix_ms() - ago_ms,
            last_cause: Some(wk_proto::reasons::lease_no_majority()),
        };
        distributed(vec![node(1), NodeState { lease_expiries: Some(expiries.into()), ..node(2) }])
    };
    let text = render_table(&reply(0), None);
    assert!(text.contains("node 2: lost its lease 21 times"), "{text}");
    assert!(text.contains("reached no majority"), "{text}");
    assert!(!render_table(&reply(4_000_000), None).contains("lease"));
    assert_eq!(nodes_json(&reply(4_000_000))["nodes"][1]["lease_expiries"]["count"], 21);
}
