//! Nodes with `cluster.nodeId: auto` and one list of nodes for all: emptied folders, and changes of size.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use wk_testkit::node::{Node, NodeOptions};

use super::{POLL, SHARD_COUNT, SLOW_RAFT_CONFIG, TOKEN_CONFIG, free_ports, send_during_failover};

/// Five machines. Only their own ports differ, because they share a host.
struct Machines {
    ports: Vec<u16>,
    sent: usize,
}

impl Machines {
    fn new() -> Self {
        let mut ports: Vec<u16> = free_ports().take(5).collect();
        // The node whose address sorts first creates the cluster.
        ports.sort_by_key(u16::to_string);
        Self { ports, sent: 0 }
    }

    fn address(&self, index: usize) -> String {
        format!("localhost:{}", self.ports[index])
    }

    /// The first three are in `initNodes`, where they find their own addresses.
    fn spawn(&self, index: usize) -> anyhow::Result<Node> {
        let init_nodes = [2, 0, 1].map(|index| self.address(index)).join(" ");
        let server_addr = if index < 3 { String::new() } else { self.address(index) };
        let extra_yaml = format!(
            "mode: test\n{SLOW_RAFT_CONFIG}cluster:\n  nodeId: auto\n  slotGroupCount: {SHARD_COUNT}\n  \
             {TOKEN_CONFIG}\n  addr: 127.0.0.1:{}\n  serverAddr: '{server_addr}'\n  initNodes: {init_nodes}\n",
            self.ports[index]
        );
        Node::spawn(&NodeOptions { extra_yaml })
    }

    /// Starts a cluster of three with a group.
    async fn start_three(&self) -> anyhow::Result<Vec<Node>> {
        let nodes = (0..3).map(|index| self.spawn(index)).collect::<anyhow::Result<Vec<_>>>()?;
        ensure!(self.wait_members(&nodes).await?[0] == 1001);
        nodes[0].api().await?.create_group("g", &["ann", "bob"]).await?;
        Ok(nodes)
    }

    /// Waits until these are the only members and voters, and all are whole. Returns their ids.
    async fn wait_members(&self, nodes: &[Node]) -> anyhow::Result<Vec<u64>> {
        let mut ids = Vec::new();
        for node in nodes {
            node.wait_state("ready").await?;
            let is_whole =
                async || Ok(node.manager_api().await?.get("/readyz?copy=whole").await.is_ok_and(|r| r.0 == 200));
            POLL.until_true("a node in sync", is_whole).await.with_context(|| node.log_tail())?;
            let id = nodes_status(node).await?["node"].as_u64().context("an id")?;
            ensure!(u64::from(node.status().await?.node_id) == id, "the supervisor knows the id");
            ids.push(id);
        }
        let mut expected: Vec<(u64, String)> = (0..).zip(&ids).map(|(index, id)| (*id, self.address(index))).collect();
        expected.sort();
        let mut last = Value::Null;
        let polling = POLL.until_true("the expected members", async || {
            last = nodes_status(&nodes[0]).await?;
            let rows = last["nodes"].as_array().context("nodes")?.iter().filter(|row| row["state"] == "up");
            let row_key = |row: &Value| Some((row["id"].as_u64()?, row["address"].as_str()?.to_owned()));
            let mut members: Vec<_> = rows.filter_map(row_key).collect();
            members.sort();
            let are_voters_members =
                last["votes"].as_array().context("votes")?.iter().all(|id| ids.iter().any(|member| id == member));
            Ok(members == expected && last["nodes"][nodes.len()].is_null() && are_voters_members)
        });
        polling.await.with_context(|| last.to_string())?;
        Ok(ids)
    }

    /// Stores one more message, and checks that every node has all of them.
    async fn check_messages(&mut self, nodes: &[Node]) -> anyhow::Result<()> {
        send_during_failover(nodes.last().context("a node")?, &format!("AAA{}", self.sent)).await?;
        self.sent += 1;
        for node in nodes {
            let api = node.api().await?;
            let mut count = None;
            POLL.until_true("a history", async || {
                count = api.history("ann", "g", 2).await.ok().map(|history| history.len());
                Ok(count.is_some())
            })
            .await?;
            ensure!(count == Some(self.sent), "{count:?} of {} messages", self.sent);
        }
        Ok(())
    }
}

async fn nodes_status(node: &Node) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?)
}

#[tokio::test]
async fn emptied_first_and_last_nodes_replace_themselves() -> anyhow::Result<()> {
    let mut machines = Machines::new();
    let mut nodes = machines.start_three().await?;
    let mut ids = machines.wait_members(&nodes).await?;
    machines.check_messages(&nodes).await?;
    // The first node has created the cluster, and serves.
    for index in [0, 2] {
        nodes[index].kill_all().await?;
        nodes[index] = machines.spawn(index)?;
        let new_ids = machines.wait_members(&nodes).await?;
        let changed: Vec<usize> = (0..3).filter(|other| !ids.contains(&new_ids[*other])).collect();
        ensure!(changed == [index], "{ids:?} became {new_ids:?}");
        ids = new_ids;
        machines.check_messages(&nodes).await?;
    }
    nodes[2].stop().await?;
    nodes[2].respawn()?;
    ensure!(machines.wait_members(&nodes).await? == ids, "a node with data keeps its id");
    ensure!(nodes_status(&nodes[2]).await?["may_fail"] == 1);
    Ok(())
}

#[tokio::test]
async fn emptied_first_node_creates_no_second_cluster() -> anyhow::Result<()> {
    let machines = Machines::new();
    let mut nodes = machines.start_three().await?;
    for index in [0, 1] {
        nodes[index].kill_all().await?;
    }
    // The third node still has the cluster, although it has no majority.
    let emptied = [machines.spawn(0)?, machines.spawn(1)?];
    let waits = format!("{}: has no cluster yet", machines.address(1));
    // The reason is logged once, and the third node's connection attempts soon push it out of the tail.
    let log_file = emptied[0].dir().join("logs/cluster@0.log");
    let is_logged = async || Ok(std::fs::read_to_string(&log_file).is_ok_and(|log| log.contains(&waits)));
    let round = POLL.until_true("a complete round of requests", is_logged);
    round.await.with_context(|| emptied.iter().map(Node::log_tail).collect::<String>())?;
    ensure!(!emptied[0].dir().join("data/cluster/identity").exists(), "{}", emptied[0].log_tail());
    Ok(())
}

#[tokio::test]
async fn cluster_grows_and_shrinks_by_address_and_removed_nodes_join_again() -> anyhow::Result<()> {
    let mut machines = Machines::new();
    let mut nodes = machines.start_three().await?;
    nodes.extend([machines.spawn(3)?, machines.spawn(4)?]);
    let first_ids = machines.wait_members(&nodes).await?;
    machines.check_messages(&nodes).await?;

    // One node is removed while it is down, so its own data do not show that.
    nodes[4].stop().await?;
    let removed_api = nodes[3].api().await?;
    let generation = nodes[3].instance("api@0").await?.generation;
    for (index, outcome) in [(4, "is removed"), (3, "is removed"), (3, "nothing was removed")] {
        let text = nodes[1].wkctl_ok(&["nodes", "remove", &machines.address(index).to_uppercase()]).await?;
        ensure!(text.contains(outcome), "{text}");
    }
    ensure!(nodes_status(&nodes[1]).await?["may_fail"] == 1, "the command waits for the votes");
    ensure!(machines.wait_members(&nodes[..3]).await? == first_ids[..3], "a running node stays out");
    POLL.until_true("a restart of its api", async || Ok(nodes[3].instance("api@0").await?.generation > generation))
        .await?;
    // It can still forward requests until the other nodes have closed their connections.
    POLL.until_true("a refusal that names the removal", async || {
        let (status, response) = removed_api.post("/user/token", &json!({"uid": "ann", "token": "t"})).await?;
        Ok(status == 503 && response.to_string().contains("This node was removed"))
    })
    .await?;
    nodes[3].stop().await?;
    machines.check_messages(&nodes[..3]).await?;

    for node in &mut nodes[3..] {
        node.respawn()?;
    }
    let ids = machines.wait_members(&nodes).await?;
    ensure!(ids[3..].iter().all(|id| !first_ids.contains(id)), "{first_ids:?} became {ids:?}");
    ensure!(nodes[4].dir().join(format!("data/cluster/removed-{}/identity", first_ids[4])).exists());
    machines.check_messages(&nodes).await
}

#[tokio::test]
async fn serving_nodes_are_removed_by_address_until_one_is_left() -> anyhow::Result<()> {
    let mut machines = Machines::new();
    let mut nodes = machines.start_three().await?;
    machines.check_messages(&nodes).await?;
    let (status, _) =
        nodes[1].api().await?.post("/cluster/nodes/remove", &json!({"address": machines.address(0)})).await?;
    ensure!(status == 400, "an API without a token removes no node");
    while nodes.len() > 1 {
        let status = nodes_status(&nodes[0]).await?;
        let serving = status["nodes"].as_array().context("nodes")?.iter().find(|row| row["serves"] == true);
        let address = serving.and_then(|row| row["address"].as_str()).context("a serving node")?;
        let index = (0..nodes.len()).find(|index| machines.address(*index) == address).context("its machine")?;
        let mut leaving = nodes.remove(index);
        machines.ports.remove(index);
        nodes[0].wkctl_ok(&["nodes", "remove", address]).await?;
        leaving.kill_all().await?;
        machines.wait_members(&nodes).await?;
        machines.check_messages(&nodes).await?;
    }
    Ok(())
}

#[tokio::test]
async fn emptied_node_with_a_fixed_id_is_refused_and_reported() -> anyhow::Result<()> {
    let mut nodes = super::start_three_nodes().await?;
    nodes[2].kill_all().await?;
    std::fs::remove_dir_all(nodes[2].dir().join("data"))?;
    nodes[2].respawn()?;
    ensure!(nodes[2].wait_exit().await? != Some(0) && nodes[2].log_tail().contains("or to auto"));
    let is_reported = async || Ok(nodes[1].wkctl_ok(&["nodes"]).await?.contains("came back with an empty data folder"));
    POLL.until_true("the reason on a follower", is_reported).await?;
    let status = nodes_status(&nodes[1]).await?;
    ensure!(status["nodes"][2]["id"] == 1003 && !status.to_string().contains("NTP"), "{status}");
    Ok(())
}
