//! `wk.cluster.v1.Nodes`: the nodes of the cluster, the state of their replicas, reasons for delays, and the addresses
//! of their processes.

mod describe;
mod events;
mod forced_removal;
mod preconditions;
mod removal;
mod replacement;
mod replication_factor;
mod status;

use std::collections::HashMap;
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
use wk_cluster_control::remote_processes::RemoteProcesses;
use wk_cluster_control::replicas::ReplicaView;
use wk_cluster_peer::limits::{PEER_STATE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_peer::{PeerConfig, PeerLinks, PeerStatus, TunnelFailure, TunnelStage};
use wk_cluster_state::cluster::ClusterLayout;
use wk_cluster_state::cluster::members::{Member, MemberChange, Members, removed_message};
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::{all_groups, channel_group_id};
use wk_os::clock::until_next_tick;
use wk_proto::cluster::v1::nodes_server::Nodes;
use wk_proto::cluster::v1::{self as pb, ClusterTable};
use wk_proto::node::v1::Table;
use wk_proto::reasons;
use wk_raft::ProposeError;
use wk_rpc::table::{NODE_SOCKET, follow_local_table};
use wk_types::NodeId;

use super::refusal_status;
use crate::control::local_node::LocalNode;
use crate::control::{Reconciler, fallback};

use events::EventRecorder;
use preconditions::{failover_blocker, first_unreachable, quorum_blocker, slow_node_reconnect};

#[derive(Debug, Clone)]
pub struct NodesService {
    local: LocalNode,
    reconciler: Option<Reconciler>,
    /// Processes on other nodes, for the daemons of this node. `None`: not known yet.
    remote_table: watch::Sender<Option<ClusterTable>>,
    /// Time at which the clients of a node last had to reconnect, because its network was too slow.
    last_slow_reconnect: Arc<Mutex<HashMap<NodeId, Instant>>>,
    event_recorder: Arc<Mutex<EventRecorder>>,
    /// Events that this node should propose.
    event_proposals: watch::Sender<pb::ClusterEventLog>,
    /// Ends the streams between daemons of this node and processes on other nodes.
    stop_streams: CancellationToken,
}

impl NodesService {
    /// Creates the service. With `links` it also starts the reconciler, which runs in `tasks` until `stop`.
    #[must_use]
    pub fn start(
        local: LocalNode,
        links: Option<PeerLinks>,
        peer_config: &PeerConfig,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> Self {
        let reconciler = links.map(|links| Reconciler::new(local.clone(), links, peer_config.clone()));
        if let Some(reconciler) = reconciler.clone() {
            tasks.spawn(stop.clone().run_until_cancelled_owned(reconciler.clone().watch_foreign_peers()));
            tasks.spawn(reconciler.run(stop.clone()));
        }
        let remote_table = watch::channel(reconciler.is_none().then(ClusterTable::default)).0;
        let service = Self {
            local,
            reconciler,
            remote_table,
            last_slow_reconnect: Arc::default(),
            event_recorder: Arc::default(),
            event_proposals: watch::Sender::default(),
            stop_streams: CancellationToken::new(),
        };
        tasks.spawn(stop.clone().run_until_cancelled_owned(service.clone().remove_predecessors()));
        tasks.spawn(stop.clone().run_until_cancelled_owned(service.clone().propose_events()));
        service
    }

    /// Id of this node.
    pub fn local_id(&self) -> NodeId {
        self.local.node
    }

    /// Connects the daemons of this node with those of other nodes, in both directions. `runtime_dir`: folder of the
    /// node's sockets.
    pub async fn connect_processes(self, runtime_dir: PathBuf) {
        let Some(reconciler) = &self.reconciler else { return };
        let processes = reconciler.links().processes();
        let node_socket = runtime_dir.join(NODE_SOCKET);
        let socket_dir = runtime_dir.join("s");
        let publish_local = follow_local_table(&node_socket, "cluster@0", |table| {
            // The supervisor may not have seen a new id yet.
            table
                .into_iter()
                .for_each(|table| processes.set_table(Table { node_id: self.local.node.0.into(), ..table }))
        });
        let track_remote = async {
            let mut members = self.local.cluster_state.subscribe();
            let mut remote_changed = processes.subscribe_remote();
            let started = Instant::now();
            let mut last_error = None;
            loop {
                let applied_index = self.local.node_group.applied_index();
                let mut remote =
                    RemoteProcesses::build(&members.borrow_and_update(), self.local.node, &socket_dir, |node| {
                        reconciler.links().peer_status(node)
                    });
                remote.table.stopped_shards = self.local.shards.conditions().stopped_flags();
                let error = reconciler
                    .links()
                    .sync_tunnels(std::mem::take(&mut remote.sockets))
                    .err()
                    .map(|err| err.to_string());
                if let Some(err) = &error {
                    // Without a shard map, this node works without the processes of other nodes. With one, their users
                    // would count as offline here, so the links wait until the sockets exist.
                    if !remote.table.distributed {
                        (remote.table.nodes, remote.table.applied_epoch) = (Vec::new(), u64::MAX);
                    }
                    if error != last_error {
                        tracing::error!(
                            err,
                            "processes of other nodes are unreachable: cannot create sockets in the runtime folder"
                        );
                    }
                }
                last_error = error;
                // After a restart, wait until every node has sent its state. If a process were missing in the table for
                // a moment, messages in flight to it would be lost.
                let has_waited = match remote.table.distributed {
                    // A node that stays silent is marked as down. Nodes that join later have no clients yet.
                    true => self.remote_table.borrow().is_some() || reconciler.is_down(),
                    false => {
                        started.elapsed() > UNREACHABLE_AFTER && !is_any_peer_connecting(reconciler.links(), started)
                    }
                };
                // After a crash, the last entries of the node group are applied again. The daemons of this node may
                // already have the newer shard map.
                let is_current = || !remote.table.distributed || !is_any_peer_ahead(reconciler.links(), applied_index);
                if has_waited || (remote.unreported_nodes == 0 && is_current()) {
                    processes.set_remote_gateways(remote.gateways());
                    self.remote_table
                        .send_if_modified(|current| current.replace(remote.table.clone()) != Some(remote.table));
                }
                // Errors are impossible: both senders live as long as this function.
                tokio::select! {
                    _ = members.changed() => {}
                    _ = remote_changed.changed() => {}
                    () = tokio::time::sleep(until_next_tick(PEER_STATE_INTERVAL)) => {}
                }
            }
        };
        tokio::select! {
            () = publish_local => {}
            () = track_remote => {}
            () = self.stop_streams.cancelled() => {}
        }
    }

    /// Exchanges fallbacks and the feature level with the supervisor, until the streams end.
    pub async fn sync_with_supervisor(self, runtime_dir: PathBuf) {
        self.stop_streams.run_until_cancelled(fallback::sync_with_supervisor(&self.local, &runtime_dir)).await;
    }

    /// Ends all streams with processes on other nodes.
    pub fn end_streams(&self) {
        self.stop_streams.cancel();
    }

    /// `None`: this node is alone.
    pub fn reconciler(&self) -> Option<&Reconciler> {
        self.reconciler.as_ref()
    }

    fn peer_status(&self, node: NodeId) -> PeerStatus {
        if node == self.local.node {
            let state = self
                .reconciler
                .as_ref()
                .map_or_else(|| self.local.local_state(), |reconciler| reconciler.links().local_state());
            return PeerStatus {
                last_state: Some(state.into()),
                silence: Some(Duration::ZERO),
                ..PeerStatus::default()
            };
        }
        self.reconciler.as_ref().map(|reconciler| reconciler.links().peer_status(node)).unwrap_or_default()
    }

    /// Refuses to raise the feature level while a daemon of any node runs its previous program.
    fn refuse_during_fallback(&self, members: &Members) -> Result<(), tonic::Status> {
        // A node that is alone has no list of members.
        for node in members.list().iter().map(|member| member.id).chain([self.local.node]) {
            if let Some(state) = self.peer_status(node).last_state
                && !state.fallbacks.is_empty()
            {
                return Err(tonic::Status::failed_precondition(format!(
                    "node {node} has fallen back to the previous program of {}, which may not know the new data: \
                     install a working release there, and run `wkctl roll`",
                    state.fallbacks.join(", ")
                )));
            }
        }
        Ok(())
    }

    fn replica_view(&self) -> ReplicaView {
        let members = self.local.cluster_state.members();
        self.reconciler.as_ref().map(|reconciler| reconciler.replica_view(&members)).unwrap_or_default()
    }

    /// Voters of each group, by its number. They are empty if they are not known.
    fn group_voters(&self) -> Vec<Vec<NodeId>> {
        let view = self.replica_view();
        all_groups(self.local.shards.shard_count())
            .map(|id| view.voters_of(id, || self.local.shards.local_voters(id)))
            .collect()
    }

    /// Number of shards whose replicas are not yet where they should be.
    fn moving_shard_count(&self, members: &Members) -> u32 {
        let view = self.replica_view();
        let shards = 0..self.local.shards.shard_count();
        shards.map(|shard| u32::from(!view.is_settled(members, channel_group_id(shard)))).sum()
    }

    /// Whether a node has been in contact within [`UNREACHABLE_AFTER`].
    fn is_reachable(&self, node: NodeId) -> bool {
        self.peer_status(node).silence.is_some_and(|silence| silence <= UNREACHABLE_AFTER)
    }

    /// Makes the clients of a node reconnect. Returns false if that was done recently.
    /// COMPAT: for a cluster that never ran `wkctl nodes upgrade`. With a shard map, the planner marks it as down.
    async fn drop_sessions_of_slow_node(&self, members: &Members, member: &Member) -> Result<bool, tonic::Status> {
        let since_last = self.last_slow_reconnect.lock().get(&member.id).map(Instant::elapsed);
        let change = slow_node_reconnect(members, self.local.node, member, &self.peer_status(member.id), since_last);
        let Some(change) = change else { return Ok(false) };
        // If several processes ask at the same time, only the first proposal succeeds.
        let is_first = self.propose(change.encode()).await?;
        if is_first {
            self.last_slow_reconnect.lock().insert(member.id, Instant::now());
        }
        Ok(is_first)
    }

    /// Refuses a change of this node while it is alone. It has no list of members then.
    fn refuse_only_node(&self, members: &Members, id: u32, change: &str) -> Result<(), tonic::Status> {
        if members.list().is_empty() && id == u32::from(self.local.node.0) {
            return Err(tonic::Status::failed_precondition(format!(
                "node {id} is the only node, so it cannot be {change}"
            )));
        }
        Ok(())
    }

    async fn set_drained(&self, members: &Members, member: &Member, drained: bool) -> Result<(), tonic::Status> {
        let id = member.id;
        if let Some(reason) = failover_blocker(members, |id| self.is_reachable(id))
            && drained
            && members.serving_node() == Some(id)
        {
            return Err(tonic::Status::failed_precondition(format!(
                "node {id} is the serving node, and no other node can serve now: {reason}"
            )));
        }
        self.propose(MemberChange::Drain { node: id, drained }.encode()).await.map(drop)
    }

    /// Proposes a command to the node group. If another node leads the group, that node proposes it.
    async fn propose(&self, command: bytes::Bytes) -> Result<bool, tonic::Status> {
        let local_id = self.local.node;
        if self.local.cluster_state.members().is_removed(local_id) {
            return Err(tonic::Status::failed_precondition(removed_message(local_id)));
        }
        // Shards without a quorum do not keep the node group from changing.
        if let Some(reason) = quorum_blocker(&[self.local.node_group.voters()], |id| self.is_reachable(id)) {
            return Err(tonic::Status::failed_precondition(reason));
        }
        match self.local.node_group.propose(command.clone()).await {
            Ok(proposed) => Ok(proposed.response == b"1"[..]),
            Err(ProposeError::NotLeader { leader_hint }) => {
                let response = match (leader_hint, &self.reconciler) {
                    (Some(leader), Some(reconciler)) => reconciler.links().forward_proposal(leader, command).await,
                    _ => None,
                };
                let text = "the leader does not respond, or an election is in progress: try again";
                response.map(|response| response == b"1"[..]).ok_or_else(|| tonic::Status::unavailable(text))
            }
            Err(error) => Err(refusal_status(RequestRefusal::from(error))),
        }
    }
}

fn is_any_peer_connecting(links: &PeerLinks, started: Instant) -> bool {
    links.peers().into_iter().any(|peer| links.peer_status(peer.node).is_connecting(started.elapsed()))
}

/// Whether another node has applied more entries of the node group than `applied_index`.
fn is_any_peer_ahead(links: &PeerLinks, applied_index: u64) -> bool {
    let mut states = links.peers().into_iter().filter_map(|peer| links.peer_status(peer.node).last_state);
    states.any(|state| state.applied.first().is_some_and(|index| *index > applied_index))
}

/// Finds a member by the number that an operator has entered.
fn find_member(members: &Members, id: u32) -> Result<&Member, tonic::Status> {
    let member = members.list().iter().find(|member| u32::from(member.id.0) == id);
    member.ok_or_else(|| tonic::Status::not_found(format!("there is no node {id}")))
}

#[tonic::async_trait]
impl Nodes for NodesService {
    async fn list(&self, _: Request<pb::NodesRequest>) -> Result<Response<pb::NodesReply>, tonic::Status> {
        Ok(Response::new(self.cluster_status()))
    }

    async fn list_events(
        &self,
        request: Request<pb::ClusterEventsRequest>,
    ) -> Result<Response<pb::ClusterEventsReply>, tonic::Status> {
        Ok(Response::new(self.newest_events(request.get_ref().limit)))
    }

    async fn upgrade(&self, _: Request<pb::UpgradeRequest>) -> Result<Response<pb::UpgradeReply>, tonic::Status> {
        let members = self.local.cluster_state.members();
        if let Some(unreachable) = first_unreachable(&members, |node| self.peer_status(node)) {
            let text = format!(
                "node {} is unreachable, and its program may be older: bring it back, or remove it with `wkctl nodes \
                 remove {0}`",
                unreachable.id
            );
            return Err(tonic::Status::failed_precondition(text));
        }
        let pb::NodesReply { features: previous, features_supported: features_known, .. } = self.cluster_status();
        if previous < features_known {
            self.refuse_during_fallback(&members)?;
            self.propose(ClusterLayout::raise_features_command(features_known)).await?;
            tracing::info!(
                features = features_known,
                "new features are in use: older programs refuse these data from now on"
            );
        }
        Ok(Response::new(pb::UpgradeReply { before: previous, now: previous.max(features_known) }))
    }

    async fn drain(&self, request: Request<pb::DrainRequest>) -> Result<Response<pb::DrainReply>, tonic::Status> {
        let pb::DrainRequest { node: id, drained } = request.into_inner();
        let members = self.local.cluster_state.members();
        self.refuse_only_node(&members, id, "drained or resumed")?;
        self.set_drained(&members, find_member(&members, id)?, drained).await?;
        Ok(Response::new(pb::DrainReply {}))
    }

    async fn remove(&self, request: Request<pb::RemoveRequest>) -> Result<Response<pb::RemoveReply>, tonic::Status> {
        match request.into_inner() {
            pb::RemoveRequest { node, address } if address.is_empty() => self.remove_by_id(node).await?,
            pb::RemoveRequest { address, .. } => self.remove_by_address(&address).await?,
        }
        Ok(Response::new(pb::RemoveReply {}))
    }

    async fn force_remove(
        &self,
        request: Request<pb::ForceRemoveRequest>,
    ) -> Result<Response<pb::ForceRemoveReply>, tonic::Status> {
        Box::pin(self.remove_by_force(request.into_inner())).await.map(Response::new)
    }

    async fn set_copies(
        &self,
        request: Request<pb::SetCopiesRequest>,
    ) -> Result<Response<pb::SetCopiesReply>, tonic::Status> {
        self.change_replication_factor(request.into_inner()).await.map(Response::new)
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<ClusterTable, tonic::Status>> + Send>>;

    async fn watch(&self, request: Request<pb::TableRequest>) -> Result<Response<Self::WatchStream>, tonic::Status> {
        tracing::debug!(instance = request.get_ref().instance, "a process watches the table of other nodes");
        let tables =
            WatchStream::new(self.remote_table.subscribe()).filter_map(|table| std::future::ready(table.map(Ok)));
        Ok(Response::new(Box::pin(tables.take_until(self.stop_streams.clone().cancelled_owned()))))
    }

    async fn met(
        &self,
        request: Request<pb::AppliedTablesRequest>,
    ) -> Result<Response<pb::AppliedTablesReply>, tonic::Status> {
        if let Some(reconciler) = &self.reconciler {
            reconciler.links().processes().record_epoch_report(request.into_inner());
        }
        Ok(Response::new(pb::AppliedTablesReply {}))
    }

    async fn behind(&self, request: Request<pb::BacklogRequest>) -> Result<Response<pb::BacklogReply>, tonic::Status> {
        let pb::BacklogRequest { instance, node: id, backlog_ms: behind_ms } = request.into_inner();
        let members = self.local.cluster_state.members();
        let member = find_member(&members, id)?;
        let is_reported = match &self.reconciler {
            Some(reconciler) if members.shard_map().is_some() => {
                member.id != self.local.node && reconciler.report_slow_link(member)
            }
            _ => self.drop_sessions_of_slow_node(&members, member).await?,
        };
        if is_reported {
            tracing::warn!(
                node = id,
                seconds = behind_ms / 1000,
                instance,
                "clients of a node are too far behind: they reconnect and read what they missed. If this happens \
                 again, give the node a faster network, or fewer clients"
            );
        }
        Ok(Response::new(pb::BacklogReply {}))
    }

    async fn report_link_failure(
        &self,
        request: Request<pb::LinkFailureRequest>,
    ) -> Result<Response<pb::LinkFailureReply>, tonic::Status> {
        let pb::LinkFailureRequest { node, sender, receiver, failing_ms } = request.into_inner();
        let node = find_member(&self.local.cluster_state.members(), node)?.id;
        let failure = TunnelFailure {
            stage: TunnelStage::Link,
            duration: Duration::from_millis(failing_ms),
            error: reasons::link_failed(sender, receiver),
        };
        if let Some(reconciler) = &self.reconciler {
            reconciler.links().record_tunnel_failure(node, failure);
        }
        Ok(Response::new(pb::LinkFailureReply {}))
    }
}
