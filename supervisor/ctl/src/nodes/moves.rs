//! Drains or removes a node, and waits until its shards and replicas have moved.

use std::io::{self, Write as _};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{DrainRequest, NodeState, NodesReply, NodesRequest, RemoveRequest};
use wk_types::Exit;

use super::display::state_label;
use super::{CALL_TIMEOUT, WAIT_FOR_TOLERANCE, call, is_reachable, no_answer, status_failure};
use crate::cli::OutputFormat;
use crate::daemon_client::DaemonChannel;
use crate::failure::Failure;

/// Longest wait until another node serves.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(8);
/// Longest wait until the shards of a node have moved.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(55);
/// Longest wait for the next replica to leave a node that is being removed.
pub(super) const REPLICA_MOVE_TIMEOUT: Duration = Duration::from_secs(3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Pause before a removal is requested again. It is longer than a poll, because each request may write to the log.
pub(super) const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Drains a node, and waits until it neither serves nor has shards that can move. Returns the text for the operator.
pub(super) async fn drain(
    client: &mut NodesClient<DaemonChannel>,
    id: u32,
    output: OutputFormat,
) -> Result<String, Failure> {
    call(client.drain(DrainRequest { node: id, drained: true })).await?;
    let started_at = Instant::now();
    let mut failover_due_at = started_at + FAILOVER_TIMEOUT;
    let mut progress = MoveProgress::new("shards", id, output);
    let mut was_down = false;
    loop {
        let reply = call(client.list(NodesRequest {})).await?;
        was_down |= reply.nodes.iter().any(|node| node.id == id && node.down && node.home_shards > 0);
        let count = movable_shards(&reply, id);
        if reply.serving_node != id && count == 0 {
            let failover = if was_down { ". Its shards have failed over, so its clients had to reconnect" } else { "" };
            return Ok(drained_message(&reply, id) + failover);
        }
        // With a slow disk, the shards move before the serving role.
        if count > 0 && reply.nodes.iter().any(|node| node.id == id && node.slow_disk) {
            failover_due_at = Instant::now() + FAILOVER_TIMEOUT;
        }
        if reply.serving_node == id && Instant::now() > failover_due_at {
            let text = format!("node {id} keeps serving until another node has caught up: see `wkctl nodes`");
            return Err(Failure::new(Exit::Temporary, text));
        }
        if started_at.elapsed() > MOVE_TIMEOUT {
            let text = format!("node {id} is drained, but its shards are still moving: see `wkctl nodes`");
            return Err(Failure::new(Exit::Temporary, text));
        }
        progress.report(count);
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes a node. The cluster daemon first moves its shards and, if the number of replicas is limited, its replicas.
/// It answers UNAVAILABLE until they have moved. Returns true if the node was unreachable and could not pass them on.
pub(super) async fn remove(
    client: &mut NodesClient<DaemonChannel>,
    id: u32,
    output: OutputFormat,
) -> Result<bool, Failure> {
    let mut shards = MoveProgress::new("shards", id, output);
    let mut replicas = MoveProgress::new("replicas", id, output);
    let mut reply = call(client.list(NodesRequest {})).await?;
    let mut deadline = Instant::now() + MOVE_TIMEOUT;
    loop {
        let loses_replicas = reply.replication_factor > 0 && !is_reachable(&reply, id);
        let request = RemoveRequest { node: id, address: String::new() };
        let result = timeout(CALL_TIMEOUT, client.remove(request)).await.map_err(|_| no_answer())?;
        let Err(status) = result else { return Ok(loses_replicas) };
        if status.code() != tonic::Code::Unavailable {
            return Err(status_failure(&status));
        }
        reply = call(client.list(NodesRequest {})).await?;
        // The removal may have been stored although its answer was lost.
        let Some(node) = reply.nodes.iter().find(|node| node.id == id) else { return Ok(loses_replicas) };
        if !reply.distributed || movable_shards(&reply, id) < node.home_shards {
            return Err(status_failure(&status));
        }
        let replica_count = replicas_to_move(&reply, node);
        if replica_count != replicas.last_count {
            deadline = Instant::now() + if replica_count > 0 { REPLICA_MOVE_TIMEOUT } else { MOVE_TIMEOUT };
        }
        if Instant::now() > deadline {
            return Err(if replica_count > 0 { slow_move_failure(id, replica_count) } else { status_failure(&status) });
        }
        shards.report(node.home_shards);
        replicas.report(replica_count);
        sleep(REMOVE_RETRY_DELAY).await;
    }
}

/// Number of replicas that a node must pass on before it is removed.
pub(super) fn replicas_to_move(reply: &NodesReply, node: &NodeState) -> u32 {
    if reply.replication_factor > 0 && is_reachable(reply, node.id) { node.replica_shards } else { 0 }
}

fn slow_move_failure(id: u32, count: u32) -> Failure {
    let text = format!(
        "no replica has left node {id} for an hour, {count} left. The move continues: see `wkctl nodes`, and repeat \
         this command to finish the removal"
    );
    Failure::new(Exit::Temporary, text)
}

/// Prints how many shards or replicas a node still has, whenever that number changes.
struct MoveProgress {
    what: &'static str,
    id: u32,
    output: OutputFormat,
    last_count: u32,
}

impl MoveProgress {
    fn new(what: &'static str, id: u32, output: OutputFormat) -> Self {
        Self { what, id, output, last_count: 0 }
    }

    fn report(&mut self, count: u32) {
        if count > 0 && count != self.last_count && matches!(self.output, OutputFormat::Table) {
            writeln!(io::stderr(), "moving the {} of node {}: {count} left", self.what, self.id).ok();
        }
        self.last_count = count;
    }
}

fn shard_count(reply: &NodesReply, id: u32) -> u32 {
    reply.nodes.iter().find(|node| node.id == id).map_or(0, |node| node.home_shards)
}

/// Number of shards that a drained node has yet to hand over. 0 if no other node can take them.
pub(super) fn movable_shards(reply: &NodesReply, id: u32) -> u32 {
    if reply.distributed && reply.nodes.iter().any(|node| node.id != id && can_take_shards(node)) {
        shard_count(reply, id)
    } else {
        0
    }
}

fn can_take_shards(node: &NodeState) -> bool {
    state_label(node) == "up" && !node.down && !node.drained && node.cannot_store.is_empty()
}

pub(super) fn drained_message(reply: &NodesReply, id: u32) -> String {
    let text = format!(
        "node {} is the serving node; node {id} is drained until `wkctl nodes resume {id}`, and keeps its replicas",
        reply.serving_node
    );
    match shard_count(reply, id) {
        0 => text,
        _ => format!("{text}. It also keeps its shards until another node can take them: see `wkctl nodes`"),
    }
}

/// Text after a node was removed. `remaining`: number of remaining nodes, 0 if not known.
pub(super) fn removed_message(id: u16, remaining: usize, is_rebuilding: bool) -> String {
    let mut text = format!(
        "node {id} is removed: stop it there. It can rejoin with an empty data folder and another cluster.nodeId"
    );
    if is_rebuilding {
        text = format!("{text}. Its replicas are being rebuilt from the other nodes. {WAIT_FOR_TOLERANCE}");
    }
    if remaining == 2 {
        format!("{text}. Two nodes are left: there is no failover if the serving node fails")
    } else {
        text
    }
}
