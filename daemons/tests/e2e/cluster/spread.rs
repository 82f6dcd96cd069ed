//! Every node works: it answers reads, and its workers handle a share of the shards. Planned moves of shards are not
//! noticed by clients.

mod lost_quorum;
mod replication_factor;
mod route;
mod tunnels;
mod zones;

use wk_testkit::load::endpoint::{Endpoint, EndpointResolver};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::shards::wait_shard_counts;
use wk_testkit::wait_until;
use wk_testkit::webhook_sink::WebhookSink;

use super::*;

/// Number of groups or users with which each shard has some.
const KEY_COUNT: u64 = 32;
/// Number of acknowledgements that show that messages flow.
const FLOW_ACKS: u64 = 200;

/// One cluster serves all checks, because its start takes longer than most of them.
#[tokio::test]
async fn all_nodes_work_and_shards_move_unnoticed() -> anyhow::Result<()> {
    let sink = WebhookSink::start().await?;
    let extra_yaml =
        format!("webhook: {{httpAddr: '{}', focusEvents: [msg.offline, user.onlinestatus]}}\n", sink.url());
    let mut nodes = start_three_nodes_with_env(&extra_yaml, route::ENV).await?;
    let run = async {
        check_follower_reads_itself(&nodes[0], &nodes[1]).await.context("reads")?;
        check_rebuild_covers_all_groups(&nodes[2]).await.context("rebuild")?;
        route::check_users_are_routed_to_shard_owners(&nodes).await.context("routes")?;
        check_notices_of_all_nodes(&nodes, &sink).await.context("notices")?;
        tunnels::check_new_worker_reaches_other_nodes(&nodes).await.context("tunnels")?;
        check_planned_moves(&mut nodes, &extra_yaml).await.context("moves")
    };
    let result = Box::pin(run).await;
    result.with_context(|| nodes.iter().map(Node::log_tail).collect::<String>())
}

/// Returns the sum of a node's own series of this name whose labels contain `label`.
async fn counter(node: &Node, name: &str, label: &str) -> anyhow::Result<u64> {
    let (code, page) = node.manager_api().await?.get("/metrics").await?;
    ensure!(code == 200, "/metrics answers {code}: {page}");
    let series = page.lines().filter_map(|line| line.strip_prefix(name));
    let series = series.filter(|rest| rest.starts_with(['{', ' ']) && rest.contains(label));
    let values = series.map(|rest| rest.rsplit(' ').next().unwrap_or_default().parse::<u64>());
    Ok(values.sum::<Result<u64, _>>()?)
}

/// Creates [`KEY_COUNT`] groups with one message each, and reads each message at once through the follower.
async fn check_follower_reads_itself(serving: &Node, follower: &Node) -> anyhow::Result<()> {
    let count_reads = async || counter(follower, "wk_cluster_requests_total", "kind=\"read\"").await;
    let count_barriers = async || counter(follower, "wk_cluster_barrier_requests_total", "").await;
    let reads_before = count_reads().await?;
    let barriers_before = count_barriers().await?;
    let serving_api = serving.api().await?;
    let follower_api = follower.api().await?;
    for n in 0..KEY_COUNT {
        let group = format!("g{n}");
        serving_api.create_group(&group, &["ann", "bob"]).await?;
        let message = json!({ "channel_id": group, "channel_type": 2, "from_uid": "ann", "payload": "b25l" });
        serving_api.post_ok("/message/send", &message).await?;
        let history = follower_api.history("bob", &group, 2).await?;
        ensure!(history.len() == 1, "{group} has {history:?}");
    }
    wait_until("reads and barriers in the metrics of the follower", async || {
        let has_risen = count_reads().await? >= reads_before + KEY_COUNT && count_barriers().await? > barriers_before;
        Ok(has_risen.then_some(()))
    })
    .await
}

/// The workers of one node own only some of the groups.
async fn check_rebuild_covers_all_groups(node: &Node) -> anyhow::Result<()> {
    let output = node.wkctl_ok(&["conversations", "rebuild", "-o", "json"]).await?;
    let progress: Value = serde_json::from_str(output.lines().last().context("no output")?)?;
    ensure!(progress["buckets_left"] == 0 && progress["channels"].as_u64() >= Some(KEY_COUNT), "{output}");
    Ok(())
}

/// Returns how many logins the user workers of each node have handled, and how many receivers its push workers.
async fn worker_counters(nodes: &[Node]) -> anyhow::Result<Vec<u64>> {
    let mut counters = Vec::new();
    for node in nodes {
        for name in ["wk_worker_user_logins_total", "wk_worker_push_receivers_total"] {
            counters.push(counter(node, name, "").await?);
        }
    }
    Ok(counters)
}

/// Users log in, write to somebody who is offline, and leave, until the workers of all nodes have taken part. The
/// backend must get the events of all these users.
async fn check_notices_of_all_nodes(nodes: &[Node; 3], sink: &WebhookSink) -> anyhow::Result<()> {
    let before = worker_counters(nodes).await?;
    let mut user_count = 0_u64;
    wait_until("work on all nodes", async || {
        for (n, node) in (user_count..user_count + KEY_COUNT).zip(nodes.iter().cycle()) {
            let mut client = Client::connect(node.tcp_addr().await?, &Login::new(&format!("u{n}"))).await?;
            let client_seq = client.send(&format!("away{n}"), 1, "no1", b"hi").await?;
            ensure!(client.wait_ack(client_seq).await?.reason.is_success(), "u{n}");
        }
        user_count += KEY_COUNT;
        let after = worker_counters(nodes).await?;
        Ok(after.iter().zip(&before).all(|(after, before)| after > before).then_some(()))
    })
    .await?;
    sink.wait_events("msg.offline", |events| {
        (0..user_count).map(|n| json!([format!("away{n}")])).all(|uids| events.iter().any(|e| e["to_uids"] == uids))
    })
    .await?;
    // An event begins with uid, device flag and status.
    let has_status = |events: &[Value], uid: &str, status: &str| {
        let mut events = events.iter().filter_map(Value::as_str).map(|event| event.split('-'));
        events.any(|mut parts| parts.next() == Some(uid) && parts.nth(1) == Some(status))
    };
    sink.wait_events("user.onlinestatus", |events| {
        (0..user_count)
            .map(|n| format!("u{n}"))
            .all(|uid| has_status(events, &uid, "1") && has_status(events, &uid, "0"))
    })
    .await
    .map(drop)
}

/// Clients of the first two nodes chat during a drain, a join, a removal and a stop. None of them is disconnected, and
/// each gets every message exactly once.
async fn check_planned_moves(nodes: &mut [Node; 3], extra_yaml: &str) -> anyhow::Result<()> {
    let [first, second, third] = nodes;
    let endpoints = vec![Endpoint::tcp(0, first.tcp_addr().await?), Endpoint::tcp(1, second.tcp_addr().await?)];
    let load = Load::start(LoadPlan::chat(), first.api().await?, EndpointResolver::Fixed(endpoints)).await?;
    load.wait_more_acks(FLOW_ACKS).await?;

    first.wkctl_ok(&["nodes", "drain", "1001"]).await?;
    wait_spread(first, &[1002, 1003], SHARD_COUNT).await?;
    load.wait_more_acks(FLOW_ACKS).await.context("after the drain")?;
    let serving = wait_serving_node([(&*second, 1002), (&*third, 1003)]).await?;
    serving.wkctl_ok(&["nodes", "resume", "1001"]).await?;

    let config = std::fs::read_to_string(second.dir().join("wukongim.yaml"))?;
    let seed = config.lines().find(|line| line.starts_with("  seed: ")).context("a seed")?;
    let port = free_ports().next().context("a free port")?;
    let mut fourth = Node::start(&node_options(1004, port, &format!("  {TOKEN_CONFIG}\n{seed}\n{extra_yaml}"))).await?;
    wait_spread(serving, &[1001, 1002, 1003, 1004], SHARD_COUNT).await.with_context(|| fourth.log_tail())?;
    load.wait_more_acks(FLOW_ACKS).await.context("after the join")?;

    serving.wkctl_ok(&["nodes", "remove", "1004"]).await.with_context(|| fourth.log_tail())?;
    wait_shard_counts(serving, "three members", |counts| counts.len() == 3).await?;
    fourth.kill_all().await?;
    wait_spread(serving, &[1001, 1002, 1003], SHARD_COUNT).await?;
    load.wait_more_acks(FLOW_ACKS).await.context("after the removal")?;

    ensure!(third.stop().await? == Some(0), "the stop has failed");
    wait_spread(first, &[1001, 1002], SHARD_COUNT).await?;
    load.wait_more_acks(FLOW_ACKS).await.context("after the stop")?;
    load.check_undisturbed(Duplicates::Forbidden).await
}
