//! `wk.cluster.v1.Nodes`: the nodes of the cluster, the state of their copies, reasons for delays, and the addresses of their processes.

mod allowed;
mod describe;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::{Request, Response};
use wk_proto::cluster::v1::nodes_server::Nodes as Service;
use wk_proto::cluster::v1::{self as pb, ClusterTable};
use wk_raft::ProposeError;
use wk_rpc::table::{NODE_SOCKET, follow_node};
use wk_types::{NodeId, features};

use crate::config::Peers;
use crate::error::Refusal;
use crate::limits::{AWAY_AFTER, STATE_EVERY};
use crate::node::around::Around;
use crate::node::members::{Change, Member, Members, has_left};
use crate::node::steward::Nodes;
use crate::node::{Layout, Steward};
use crate::peer::{Links, Neighbour, Seen};
use crate::rpc::outlook;
use allowed::{away, is_needed, no_other_serves, stands_still, too_thin};
use describe::{cuts, gets_nothing, leads_to, state, twin, waits};

#[derive(Debug, Clone)]
pub struct NodesService {
    nodes: Nodes,
    steward: Option<Steward>,
    /// Processes on other nodes, for the daemons of this node. `None`: not known yet.
    around: watch::Sender<Option<ClusterTable>>,
    /// Time at which the clients of a node last had to reconnect, because its network was too slow.
    thin: Arc<Mutex<HashMap<NodeId, Instant>>>,
    /// Ends the streams between daemons of this node and processes on other nodes.
    streams: CancellationToken,
}

impl NodesService {
    /// Creates the service. With `links` it also starts the steward, which runs in `tasks` until `stop`.
    #[must_use]
    pub fn start(nodes: Nodes, links: Option<Links>, peers: &Peers, tasks: &TaskTracker, stop: &CancellationToken) -> Self {
        let steward = links.map(|links| Steward::new(nodes.clone(), links, peers.clone()));
        if let Some(steward) = steward.clone() {
            tasks.spawn(steward.run(stop.clone()));
        }
        let around = watch::channel(steward.is_none().then(ClusterTable::default)).0;
        Self { nodes, steward, around, thin: Arc::default(), streams: CancellationToken::new() }
    }

    /// Connects the daemons of this node with those of other nodes, in both directions. `runtime`: folder of the node's sockets.
    pub async fn connect_processes(self, runtime: PathBuf) {
        let Some(steward) = &self.steward else { return };
        let processes = steward.links().processes();
        let table = runtime.join(NODE_SOCKET);
        let sockets = runtime.join("s");
        let ours = follow_node(&table, "cluster@0", |table| table.into_iter().for_each(|table| processes.show(table)));
        let theirs = async {
            let mut members = self.nodes.agreed.follow();
            let mut heard = processes.heard();
            let began = Instant::now();
            let mut said = None;
            loop {
                let mut around = Around::of(&members.borrow_and_update(), self.nodes.node, &sockets, |node| steward.links().seen(node));
                let trouble = steward.links().lead_to(std::mem::take(&mut around.sockets)).err().map(|err| err.to_string());
                if let Some(err) = &trouble {
                    // This node works without the processes of other nodes.
                    (around.table.nodes, around.table.met) = (Vec::new(), u64::MAX);
                    if trouble != said {
                        tracing::error!(err, "processes of other nodes are not reached: sockets in the runtime folder cannot be made");
                    }
                }
                said = trouble;
                // After a restart, wait until every node has sent its state. If a process were missing in the table for a moment, messages in flight
                // to it would be lost.
                let is_awaited = |other: Neighbour| steward.links().seen(other.node).is_awaited(began.elapsed());
                if around.unheard == 0 || began.elapsed() > AWAY_AFTER && !steward.links().neighbours().into_iter().any(is_awaited) {
                    processes.deliver_to(around.gateways());
                    self.around.send_if_modified(|known| known.replace(around.table.clone()) != Some(around.table));
                }
                // Errors are impossible: both senders live as long as this function.
                tokio::select! {
                    _ = members.changed() => {}
                    _ = heard.changed() => {}
                    () = tokio::time::sleep(STATE_EVERY) => {}
                }
            }
        };
        tokio::select! {
            () = ours => {}
            () = theirs => {}
            () = self.streams.cancelled() => {}
        }
    }

    /// Ends all streams with processes on other nodes.
    pub fn end_streams(&self) {
        self.streams.cancel();
    }

    /// Steward, which keeps copies of the data on other nodes. `None`: this node is alone.
    pub fn steward(&self) -> Option<&Steward> {
        self.steward.as_ref()
    }

    fn seen(&self, node: NodeId) -> Seen {
        if node == self.nodes.node {
            let said = self.steward.as_ref().map_or_else(|| self.nodes.of_us(), |steward| steward.links().of_us());
            return Seen { said: Some(said), silent: Some(Duration::ZERO), ..Seen::default() };
        }
        self.steward.as_ref().map(|steward| steward.links().seen(node)).unwrap_or_default()
    }

    /// Configuration keys whose values differ between `node` and the serving node `home`.
    fn unlike(&self, node: NodeId, home: NodeId) -> Vec<String> {
        self.steward.iter().flat_map(|steward| steward.links().unlike(node, home)).map(str::to_owned).collect()
    }

    /// Voters of each group.
    fn votes(&self) -> Vec<Vec<NodeId>> {
        self.nodes.shards.groups().list().iter().map(|group| group.status().voters).collect()
    }

    /// All nodes, and the state of the cluster.
    pub(crate) fn all(&self) -> pb::NodesReply {
        let (us, members) = (self.nodes.node, self.nodes.agreed.members());
        let (ours, in_use) = (self.nodes.of_us(), self.nodes.agreed.features());
        let (voters, asked) = (members.voters(), self.votes());
        let mut troubles = Vec::new();
        let states: Vec<(pb::NodeState, u32)> = members
            .list()
            .iter()
            .map(|member| {
                let seen = self.seen(member.id);
                let known = seen.said.as_ref().map_or(0, |said| said.features);
                let unasked = asked.iter().filter(|asked| voters.contains(&member.id) && !asked.contains(&member.id)).count();
                let home = members.home().unwrap_or(us);
                let no_clients = member.id != home && gets_nothing(member.id, &seen, &self.seen(home));
                let (cuts, mut waits) = (cuts(member, &seen, us), waits(&seen));
                let unlike = self.unlike(member.id, home);
                let state =
                    pb::NodeState { unlike, no_clients, ..state(member, unasked, &seen, [cuts.clone(), waits.clone()].concat(), &ours) };
                // These are troubles, but no reason to wait: the copy of the node is complete, and it votes.
                waits.extend(leads_to(member, |id| self.seen(id).said, members.list()));
                waits.extend(self.steward.as_ref().and_then(|steward| steward.links().twin(member.id)).map(|from| twin(&state, from)));
                troubles.extend(outlook::troubles(&state, home.0.into(), &cuts, &waits));
                (state, known)
            })
            .collect();
        let known = states.iter().map(|(_, known)| *known).min().unwrap_or(features::ALONE);
        let alone = || pb::NodeState {
            id: us.0.into(),
            whole: true,
            silent_ms: Some(0),
            version: env!("CARGO_PKG_VERSION").into(),
            ..Default::default()
        };
        let nodes = if states.is_empty() { vec![alone()] } else { states.into_iter().map(|(state, _)| state).collect() };
        let votes: BTreeSet<u32> = asked.iter().flatten().map(|id| id.0.into()).collect();
        outlook::judged(pb::NodesReply {
            node: us.0.into(),
            home: members.home().unwrap_or(us).0.into(),
            features: in_use,
            features_known: known,
            nodes,
            votes: votes.into_iter().collect(),
            left: members.has_left(us),
            troubles,
            ..pb::NodesReply::default()
        })
    }

    /// Whether a node has been in contact within [`AWAY_AFTER`].
    fn is_here(&self, node: NodeId) -> bool {
        self.seen(node).silent.is_some_and(|silent| silent <= AWAY_AFTER)
    }

    /// Proposes a command to the node group. If another node leads the group, that node proposes it.
    async fn propose(&self, command: bytes::Bytes) -> Result<bool, tonic::Status> {
        let us = self.nodes.node;
        if self.nodes.agreed.members().has_left(us) {
            return Err(tonic::Status::failed_precondition(has_left(us)));
        }
        if let Some(why) = stands_still(&self.votes(), |id| self.is_here(id)) {
            return Err(tonic::Status::failed_precondition(why));
        }
        match self.nodes.group.propose(command.clone()).await {
            Ok(proposed) => Ok(proposed.response == b"1"[..]),
            Err(ProposeError::NotLeader { hint }) => {
                let said = match (hint, &self.steward) {
                    (Some(leader), Some(steward)) => steward.links().operate(leader, command).await,
                    _ => None,
                };
                let text = "the node that leads does not answer, or another one is about to lead: try again";
                said.map(|said| said == b"1"[..]).ok_or_else(|| tonic::Status::unavailable(text))
            }
            Err(error) => Err(Refusal::from(error).to_status()),
        }
    }
}

/// Finds a member by the number that an operator has entered.
fn member(members: &Members, id: u32) -> Result<&Member, tonic::Status> {
    let member = members.list().iter().find(|member| u32::from(member.id.0) == id);
    member.ok_or_else(|| tonic::Status::not_found(format!("there is no node {id}")))
}

#[tonic::async_trait]
impl Service for NodesService {
    async fn list(&self, _: Request<pb::NodesRequest>) -> Result<Response<pb::NodesReply>, tonic::Status> {
        Ok(Response::new(self.all()))
    }

    async fn upgrade(&self, _: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradeReply>, tonic::Status> {
        let members = self.nodes.agreed.members();
        if let Some(away) = away(&members, |node| self.seen(node)) {
            let text = format!(
                "node {} is away, and its program may be older: bring it back, or take it out with `wkctl nodes remove {0}`",
                away.id
            );
            return Err(tonic::Status::failed_precondition(text));
        }
        let pb::NodesReply { features: before, features_known, .. } = self.all();
        if before < features_known {
            self.propose(Layout::raise(features_known)).await?;
            tracing::info!(features = features_known, "new features are in use: older programs refuse these data from now on");
        }
        Ok(Response::new(pb::UpgradeReply { before, now: before.max(features_known) }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> Result<Response<pb::DrainReply>, tonic::Status> {
        let pb::DrainRequest { node: id, drained } = request.into_inner();
        let members = self.nodes.agreed.members();
        let member = member(&members, id)?;
        if let Some(why) = no_other_serves(&members, |id| self.is_here(id)).filter(|_| drained && members.home() == Some(member.id)) {
            return Err(tonic::Status::failed_precondition(format!("node {id} serves, and no other one can now: {why}")));
        }
        self.propose(Change::Drain { node: member.id, drained }.encode()).await?;
        Ok(Response::new(pb::DrainReply {}))
    }

    async fn remove(&self, request: Request<pb::RemoveRequest>) -> Result<Response<pb::RemoveReply>, tonic::Status> {
        let (id, members) = (request.into_inner().node, self.nodes.agreed.members());
        let member = member(&members, id)?;
        let (votes, here) = (self.votes(), |id| self.is_here(id));
        let serves = || format!("node {id} serves: `wkctl nodes drain {id}` lets another one, then it can be taken out");
        let serves = || (members.home() == Some(member.id)).then(serves);
        if let Some(why) = stands_still(&votes, here).or_else(serves).or_else(|| is_needed(&members, member.id, &votes, here)) {
            return Err(tonic::Status::failed_precondition(why));
        }
        self.propose(Change::Leave(member.id).encode()).await?;
        tracing::info!(node = id, "a node was taken out; its number is not used again");
        Ok(Response::new(pb::RemoveReply {}))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<ClusterTable, tonic::Status>> + Send>>;

    async fn watch(&self, request: Request<pb::TableRequest>) -> Result<Response<Self::WatchStream>, tonic::Status> {
        tracing::debug!(instance = request.get_ref().instance, "a process watches the table of other nodes");
        let tables = WatchStream::new(self.around.subscribe()).filter_map(|table| std::future::ready(table.map(Ok)));
        Ok(Response::new(Box::pin(tables.take_until(self.streams.clone().cancelled_owned()))))
    }

    async fn met(&self, request: Request<pb::MetRequest>) -> Result<Response<pb::MetReply>, tonic::Status> {
        if let Some(steward) = &self.steward {
            steward.links().processes().meet(request.into_inner());
        }
        Ok(Response::new(pb::MetReply {}))
    }

    async fn behind(&self, request: Request<pb::BehindRequest>) -> Result<Response<pb::BehindReply>, tonic::Status> {
        let pb::BehindRequest { instance, node: id, behind_ms } = request.into_inner();
        let members = self.nodes.agreed.members();
        let member = member(&members, id)?;
        let last = self.thin.lock().get(&member.id).map(Instant::elapsed);
        let change = too_thin(&members, self.nodes.node, member, &self.seen(member.id), last);
        // If several processes ask at the same time, only the first proposal succeeds.
        if let Some(change) = change
            && self.propose(change.encode()).await?
        {
            self.thin.lock().insert(member.id, Instant::now());
            tracing::warn!(
                node = id,
                seconds = behind_ms / 1000,
                instance,
                "clients of a node are too far behind: they connect again, and read what they missed. If it comes again, give the node a faster line, or fewer \
                 clients"
            );
        }
        Ok(Response::new(pb::BehindReply {}))
    }
}
