//! The reconciler observes the cluster for all controllers, and runs the [`MembershipController`] once a second.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use wk_cluster_control::limits::MEMBER_CHANGE_TIMEOUT;
use wk_cluster_control::{GroupState, Health, MembershipController, Observation, Peer};
use wk_cluster_peer::limits::RECONCILE_INTERVAL;
use wk_cluster_peer::{PeerAddress, PeerConfig, PeerHandler, PeerLinks, ReportedMismatches};
use wk_cluster_state::cluster::members::{Member, Members};
use wk_cluster_state::messages::command::encode_record_loss;
use wk_cluster_state::messages::restore_gap::RestoreHistory;
use wk_lifecycle::NodeLease;
use wk_os::clock::unix_ms;
use wk_proto::Reason;
use wk_proto::cluster::v1::LeaseExpiries;
use wk_proto::peer::v1 as pb;
use wk_types::{NodeId, features};

use super::actions;
use super::admission::Admission;
use super::foreign_peers::{self, ForeignPeers};
use super::group_sampler::GroupSampler;
use super::local_node::LocalNode;
use super::repair_permission::RepairPermissions;
use crate::limits::{FORCED_RECONNECT_COOLDOWN, SLOW_LINK_REPORT_TTL};

#[derive(Debug)]
struct Inner {
    local: LocalNode,
    links: PeerLinks,
    peer_config: PeerConfig,
    admission: Admission,
    foreign_peers: Mutex<ForeignPeers>,
    repair_permissions: RepairPermissions,
    /// Nodes to which the network was too slow, with the time of the report and their `session_losses` at that time.
    slow_links: Mutex<HashMap<NodeId, (Instant, u32)>>,
    /// Time at which each other node was first observed.
    first_seen: Mutex<HashMap<NodeId, Instant>>,
    leaving_since: OnceLock<Instant>,
    health: Mutex<Arc<Health>>,
    lease_expiries: Mutex<Option<LeaseExpiries>>,
    group_sampler: GroupSampler<GroupState>,
}

/// Clones share their state.
#[derive(Debug, Clone)]
pub struct Reconciler {
    inner: Arc<Inner>,
}

/// Addresses of all members except `except`.
pub fn peer_addresses(members: &Members, except: NodeId) -> Vec<PeerAddress> {
    let others = members.list().iter().filter(|member| member.id != except);
    others.map(|member| PeerAddress { node: member.id, address: member.address.to_string() }).collect()
}

impl Reconciler {
    /// Creates the reconciler. It also answers requests of other nodes.
    pub fn new(local: LocalNode, links: PeerLinks, peer_config: PeerConfig) -> Self {
        let inner = Inner {
            local,
            links,
            peer_config,
            admission: Admission::default(),
            foreign_peers: Mutex::default(),
            repair_permissions: RepairPermissions::default(),
            slow_links: Mutex::default(),
            first_seen: Mutex::default(),
            leaving_since: OnceLock::new(),
            health: Mutex::default(),
            lease_expiries: Mutex::default(),
            group_sampler: GroupSampler::new(|group| GroupState {
                status: group.status(),
                is_transferring: group.is_transferring(),
                leader_silence: None,
            }),
        };
        let reconciler = Self { inner: Arc::new(inner) };
        // The reference is weak, because the reconciler owns the links. A strong reference would create a cycle.
        reconciler.inner.links.set_handler(Arc::new(RequestHandler(Arc::downgrade(&reconciler.inner))));
        reconciler
    }

    /// Connections to the other nodes.
    pub fn links(&self) -> &PeerLinks {
        &self.inner.links
    }

    pub(crate) fn local(&self) -> &LocalNode {
        &self.inner.local
    }

    /// See [`PeerConfig::replace_after`].
    pub(crate) fn replace_after(&self) -> Option<Duration> {
        self.inner.peer_config.replace_after
    }

    /// Time at which this node began to stop.
    pub(super) fn leaving_since(&self) -> &OnceLock<Instant> {
        &self.inner.leaving_since
    }

    /// Last result of the health monitor.
    pub(crate) fn health(&self) -> Arc<Health> {
        Arc::clone(&self.inner.health.lock())
    }

    pub(super) fn set_health(&self, health: Arc<Health>) {
        *self.inner.health.lock() = health;
    }

    pub(super) fn record_lease_expiry(&self, cause: Reason) {
        let mut expiries = self.inner.lease_expiries.lock();
        let count = expiries.as_ref().map_or(0, |earlier| earlier.count).saturating_add(1);
        *expiries = Some(LeaseExpiries { count, last_at_ms: unix_ms(), last_cause: Some(cause) });
    }

    /// Collects the input of the controllers.
    pub(super) fn observe(&self) -> Observation {
        let seen = self.observe_nodes();
        Observation {
            groups: self.inner.group_sampler.sample(self.local().shards.groups()),
            now: Instant::now(),
            ..seen
        }
    }

    /// Like [`Reconciler::observe`], without [`Observation::groups`].
    pub(super) fn observe_nodes(&self) -> Observation {
        let Inner { local, links, leaving_since, .. } = &*self.inner;
        // The members are read after the state, so that they include all entries that it reports as applied.
        let local_state = links.local_state().into();
        let members = links.newest_members(local.cluster_state.members());
        let ids = members.list().iter().map(|member| member.id).chain(links.peers().into_iter().map(|peer| peer.node));
        let others: BTreeSet<NodeId> = ids.filter(|id| *id != local.node).collect();
        Observation {
            local_id: local.node,
            raft_lease: links.raft_lease(),
            shard_count: local.shards.shard_count(),
            feature_level: local.shards.feature_level(),
            members,
            local_state,
            is_leaving: leaving_since.get().is_some(),
            has_storage_outage: local.write_gate.should_fail_over(),
            peers: others.into_iter().map(|id| (id, self.observe_peer(id))).collect(),
            groups: Vec::new(),
            round_trip: links.calls().longest_round_trip(),
            health: self.health(),
            // The time is read last, so that the controllers notice a stall that has made the peers seem silent.
            now: Instant::now(),
        }
    }

    fn observe_peer(&self, id: NodeId) -> Peer {
        let known_for = self.inner.first_seen.lock().entry(id).or_insert_with(Instant::now).elapsed();
        Peer { status: self.inner.links.peer_status(id), known_for }
    }

    /// Allows a damaged member to discard its replicas, or says why not. Only the leader of the node group may decide.
    pub(crate) fn permit_repair(&self, damaged: NodeId) -> Result<(), String> {
        self.inner.repair_permissions.request(self, damaged)
    }

    pub(crate) fn repair_requesters(&self) -> Vec<NodeId> {
        self.inner.repair_permissions.requesters()
    }

    /// The serving node, and the addresses of this node for clients.
    pub fn node_lease(&self) -> NodeLease {
        self.node_lease_for(&self.inner.local.cluster_state.members())
    }

    pub(super) fn node_lease_for(&self, members: &Members) -> NodeLease {
        let Inner { local, peer_config, .. } = &*self.inner;
        let session_losses = members.get(local.node).map_or(0, |member| member.session_losses);
        NodeLease {
            serving_node: members.serving_node().unwrap_or(local.node).0,
            serving_term: members.serving_term(),
            expires_at_ms: 0,
            client_addrs: peer_config.client_addrs(),
            session_losses,
            can_deliver: false,
            is_distributed: members.shard_map().is_some(),
            can_answer: false,
            is_catching_up: true,
            is_removed: members.is_removed(local.node),
        }
    }

    /// Whether this node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        let local = &self.inner.local;
        local.cluster_state.members().is_removed(local.node)
    }

    /// Members that this node replaces, if its id is `auto`: they had its configured address before it joined, and it
    /// has never reached them. A member that has only moved to another address does not count once it was reached.
    pub fn predecessors(&self, members: &Members) -> Vec<NodeId> {
        let Inner { local, links, peer_config, .. } = &*self.inner;
        if !peer_config.auto_id {
            return Vec::new();
        }
        let Some(address) = &peer_config.server_addr else { return Vec::new() };
        let has_joined = members.get(local.node).is_some();
        let earlier = members.list().iter().take_while(|member| has_joined && member.id != local.node);
        let replaced = earlier.filter(|member| address.is_same(&member.address) && !links.was_ever_reached(member.id));
        replaced.map(|member| member.id).collect()
    }

    /// Whether the cluster has marked this node as down.
    pub fn is_down(&self) -> bool {
        let local = &self.inner.local;
        local.cluster_state.members().is_down(local.node)
    }

    /// Returns a receiver that is notified when the members change.
    pub fn subscribe_members(&self) -> watch::Receiver<Arc<Members>> {
        self.inner.local.cluster_state.subscribe()
    }

    /// Reports to the planner that the network to a node is too slow. Returns false if that was done recently.
    pub fn report_slow_link(&self, member: &Member) -> bool {
        let mut slow_links = self.inner.slow_links.lock();
        let is_new = slow_links.get(&member.id).is_none_or(|(at, _)| at.elapsed() > FORCED_RECONNECT_COOLDOWN);
        if is_new {
            slow_links.insert(member.id, (Instant::now(), member.session_losses));
        }
        is_new
    }

    /// Looks for configured nodes that belong to another cluster. Never returns.
    pub(crate) async fn watch_foreign_peers(self) {
        foreign_peers::watch(self.links(), &self.inner.peer_config, &self.inner.foreign_peers).await;
    }

    /// Configured addresses at which another cluster answers.
    pub(crate) fn foreign_peers(&self) -> Vec<String> {
        self.inner.foreign_peers.lock().addresses()
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let mut members_rx = self.inner.local.cluster_state.subscribe();
        let mut reported = ReportedMismatches::default();
        let mut ticks = tokio::time::interval(RECONCILE_INTERVAL);
        let mut controller = MembershipController::default();
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let members = Arc::clone(&members_rx.borrow_and_update());
            self.update_peers(&members);
            self.compare_settings(&members, &mut reported);
            // Cancel-safe: an interrupted step is repeated in the next round.
            tokio::select! {
                () = self.reconcile(&members, &mut controller) => {}
                () = stop.cancelled() => return,
            }
            tokio::select! {
                _ = ticks.tick() => {}
                _ = members_rx.changed() => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Tells the links which nodes belong to the cluster. A node that has just joined does not know the members yet,
    /// and accepts all nodes of its cluster.
    fn update_peers(&self, members: &Members) {
        let Inner { local, links, .. } = &*self.inner;
        if local.cluster_state.layout().is_some() {
            let status = local.node_group.status();
            let mut others = peer_addresses(members, local.node);
            // A removed node may connect until every group has removed it, so that it learns of its removal.
            let is_in_group =
                |peer: &PeerAddress| status.voters.contains(&peer.node) || status.learners.contains(&peer.node);
            others.extend(links.peers().into_iter().filter(|peer| members.is_removed(peer.node) && is_in_group(peer)));
            links.set_peers(others);
        }
    }

    /// Warns of settings that differ between nodes, because a failover would change them. The serving node checks all
    /// other nodes. Any other node compares only its own settings with those of the serving node.
    fn compare_settings(&self, members: &Members, reported: &mut ReportedMismatches) {
        let local_id = self.inner.local.node;
        let Some(serving_node) = members.serving_node() else { return };
        for node in members
            .list()
            .iter()
            .map(|member| member.id)
            .filter(|node| *node != serving_node && (serving_node == local_id || *node == local_id))
        {
            if let Some(keys) = reported.record(node, self.links().differing_settings(node, serving_node)) {
                tracing::warn!(%node, %serving_node, keys,
                    "settings differ from those of the serving node: use the same in both files");
            }
        }
    }

    async fn reconcile(&self, members: &Members, controller: &mut MembershipController) {
        let shards = &self.inner.local.shards;
        if members.serving_node().is_none() {
            return;
        }
        // Open all channel groups now. A group opened by its first message would store this message on one disk only.
        shards.channel_groups().iter().for_each(|channel_group| shards.start_opening(channel_group));
        let seen = self.observe();
        actions::execute(shards.groups(), controller.step(&seen), seen.proposal_timeout()).await;
        if shards.feature_level() >= features::LEVEL_EDITS {
            self.record_message_loss(members).await;
        }
    }

    /// Records in each channel group that this node leads that messages were lost because a majority of the nodes
    /// restarted with outdated disks. Clients then read all messages again.
    async fn record_message_loss(&self, members: &Members) {
        let Inner { local: LocalNode { shards, .. }, links, .. } = &*self.inner;
        let loss_times =
            members.list().iter().filter_map(|member| Some(links.peer_status(member.id).last_state?.lost_ms));
        let at_ms = loss_times
            .chain(self.local().replicas().iter().filter_map(|replica| replica.diverged_at_ms))
            .max()
            .unwrap_or(0);
        if at_ms == 0 {
            return;
        }
        for channel_group in
            shards.channel_groups().iter().filter(|group| group.raft_group().is_some_and(|group| group.is_leader()))
        {
            let is_recorded = RestoreHistory::load(shards.db(), channel_group.placement().group)
                .is_ok_and(|mut restores| !restores.record_loss(at_ms));
            if !is_recorded
                && timeout(MEMBER_CHANGE_TIMEOUT, channel_group.propose_in_order(encode_record_loss(at_ms), 0))
                    .await
                    .is_err()
            {
                tracing::debug!(group = channel_group.placement().group.0, "lost entries are not recorded yet");
            }
        }
    }
}

/// Answers requests of other nodes.
struct RequestHandler(std::sync::Weak<Inner>);

impl RequestHandler {
    fn reconciler(&self) -> Option<Reconciler> {
        self.0.upgrade().map(|inner| Reconciler { inner })
    }
}

impl PeerHandler for RequestHandler {
    fn join(&self, request: pb::JoinRequest) -> BoxFuture<'static, pb::JoinReply> {
        let reconciler = self.reconciler();
        async move {
            let Some(reconciler) = reconciler else { return pb::JoinReply::default() };
            let node = request.node;
            reconciler.inner.admission.handle(&reconciler, request).await.unwrap_or_else(|refusal| {
                tracing::warn!(node, refusal, "a node was refused");
                pb::JoinReply { refusal, ..pb::JoinReply::default() }
            })
        }
        .boxed()
    }

    fn propose(&self, command: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let reconciler = self.reconciler();
        async move { Some(reconciler?.inner.local.node_group.propose(command).await.ok()?.response) }.boxed()
    }

    fn recover(&self, request: pb::RecoveryRequest) -> BoxFuture<'static, Option<pb::RecoveryReply>> {
        let reconciler = self.reconciler();
        async move { reconciler?.serve_recovery(request).await }.boxed()
    }

    fn local_state(&self) -> pb::State {
        let Some(inner) = self.0.upgrade() else { return pb::State::default() };
        let members = inner.local.cluster_state.members();
        let slow_links = inner.slow_links.lock().clone();
        let mut slow = Vec::new();
        for (node, (at, losses)) in slow_links {
            if at.elapsed() < SLOW_LINK_REPORT_TTL
                && members.get(node).is_some_and(|member| member.session_losses == losses)
            {
                slow.push(node.0.into());
            }
        }
        let emptied = inner.admission.emptied_members(&members, &inner.links);
        let clients = inner.peer_config.client_addrs().tcp;
        let zone = Some(inner.peer_config.zone.clone());
        let foreign_peers = inner.foreign_peers.lock().addresses();
        let lease_expiries = inner.lease_expiries.lock().clone().map(Box::new);
        pb::State { clients, slow, emptied, zone, foreign_peers, lease_expiries, ..inner.local.local_state() }
    }
}

const _: () =
    assert!(RECONCILE_INTERVAL.as_millis() <= Duration::from_secs(1).as_millis(), "a new node gets its replicas soon");
