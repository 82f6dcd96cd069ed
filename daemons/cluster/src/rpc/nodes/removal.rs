//! Removes nodes: by id, by address, and when a new node has taken their place.

use tokio::time::sleep;
use tonic::{Code, Status};
use wk_cluster_peer::limits::{RECONCILE_INTERVAL, UNREACHABLE_AFTER};
use wk_cluster_state::cluster::members::{Member, MemberChange, Members};
use wk_config::HostPort;
use wk_types::NodeId;

use super::preconditions::{incomplete_replicas, quorum_blocker, removal_blocker};
use super::{NodesService, find_member};

impl NodesService {
    /// Removes a node that does not serve.
    ///
    /// # Errors
    /// UNAVAILABLE while its shards and replicas move.
    pub(super) async fn remove_by_id(&self, id: u32) -> Result<(), Status> {
        let members = self.local.cluster_state.members();
        self.refuse_only_node(&members, id, "removed")?;
        let member = find_member(&members, id)?;
        let group_voters = self.group_voters();
        let is_reachable = |id| self.is_reachable(id);
        if let Some(reason) = quorum_blocker(&group_voters, is_reachable) {
            return Err(Status::failed_precondition(reason));
        }
        if members.serving_node() == Some(member.id) {
            let reason = format!("node {id} is the serving node: run `wkctl nodes drain {id}` first, then remove it");
            return Err(Status::failed_precondition(reason));
        }
        if let Some(reason) = removal_blocker(&members, member.id, &group_voters, is_reachable) {
            return Err(Status::failed_precondition(reason));
        }
        self.move_replicas_away(member.id).await?;
        if members.has_shards(member.id) {
            self.move_shards_away(&members, member).await?;
        }
        if !self.propose(MemberChange::Leave(member.id).encode()).await?
            && self.local.cluster_state.members().get(member.id).is_some()
        {
            return Err(Status::unavailable(format!("node {id} was assigned work in the meantime: try again")));
        }
        self.wait_until_applied(|members| member.id == self.local.node || members.is_removed(member.id)).await;
        tracing::info!(node = id, "a node was removed; its id is not used again");
        Ok(())
    }

    /// Makes the next step of the removal of the nodes with this address. The caller repeats it.
    ///
    /// # Errors
    /// UNAVAILABLE until no member has this address, and the replicas of the others are complete.
    pub(super) async fn remove_by_address(&self, address: &str) -> Result<(), Status> {
        let address = HostPort::parse_cluster_addr(address.trim())
            .ok_or_else(|| Status::invalid_argument("the address must be host:port, as `wkctl nodes` shows it"))?;
        let members = self.local.cluster_state.members();
        let status = self.cluster_status();
        let target = status.nodes.iter().find(|node| address.is_same(&node.address));
        if status.removed && target.is_none() {
            return Ok(());
        }
        let target = target.map(|node| find_member(&members, node.id)).transpose()?;
        if let Some(reason) = incomplete_replicas(&status, target.map(|member| member.id)) {
            return Err(Status::unavailable(reason));
        }
        let Some(member) = target else { return Ok(()) };
        let step = match members.serving_node() == Some(member.id) {
            true => self.end_serving(&members, member).await.map(|()| "hands its work over"),
            false => self.remove_by_id(member.id.0.into()).await.map(|()| "is removed, and the others adapt"),
        };
        Err(match step {
            Ok(progress) => Status::unavailable(format!("node {} {progress}", member.id)),
            // Such as a missing majority: nodes that are restarting will be back.
            Err(status) if status.code() == Code::FailedPrecondition => Status::unavailable(status.message()),
            Err(status) => status,
        })
    }

    /// Lets another node serve instead of this member.
    async fn end_serving(&self, members: &Members, member: &Member) -> Result<(), Status> {
        if members.voters().len() > 1 {
            return self.set_drained(members, member, true).await;
        }
        // The second of two nodes has no vote, so no failover chooses it. It gets its votes as the serving node.
        let can_serve = |other: &&Member| other.id != member.id && other.is_synced && self.is_reachable(other.id);
        let next = members.list().iter().find(can_serve).ok_or_else(|| {
            Status::failed_precondition(format!("node {} is the serving node, and no other node is ready", member.id))
        })?;
        let change =
            MemberChange::SetServing { node: next.id, serving_term: members.serving_term() + 1, graceful: true };
        self.propose(change.encode()).await.map(drop)
    }

    /// Drains a node, and waits for a while until it has no shards.
    async fn move_shards_away(&self, members: &Members, member: &Member) -> Result<(), Status> {
        let id = member.id;
        if !members.is_down(id)
            && !members.list().iter().any(|other| other.id != id && other.is_synced && !other.drained)
        {
            let text =
                format!("node {id} has shards, and all other nodes are drained: run `wkctl nodes resume` for one");
            return Err(Status::failed_precondition(text));
        }
        if !member.drained {
            self.propose(MemberChange::Drain { node: id, drained: true }.encode()).await?;
        }
        let mut members_rx = self.local.cluster_state.subscribe();
        let moved = async { drop(members_rx.wait_for(|members| !members.has_shards(id)).await) };
        if tokio::time::timeout(UNREACHABLE_AFTER, moved).await.is_err() {
            return Err(Status::unavailable(format!("the shards of node {id} are still moving: try again")));
        }
        Ok(())
    }

    /// Removes the members that this node replaces ([`crate::control::Reconciler::predecessors`]). It first waits for
    /// its own replicas, so that it can take over their votes at once: with fewer members, a single disk would
    /// acknowledge messages. Returns when none is left.
    pub(super) async fn remove_predecessors(self) {
        let Some(reconciler) = &self.reconciler else { return };
        loop {
            let members = self.local.cluster_state.members();
            let Some(&old) = reconciler.predecessors(&members).first() else { return };
            if members.get(self.local.node).is_some_and(|own| own.is_synced) && self.is_silent_for_all(&members, old) {
                match self.remove_by_id(old.0.into()).await {
                    Ok(()) => tracing::warn!(node = %old, "this node has replaced a silent node with the same address"),
                    Err(status) => tracing::info!(node = %old, reason = status.message(), "a node is not replaced yet"),
                }
            }
            sleep(RECONCILE_INTERVAL).await;
        }
    }

    /// Whether no node that reports to this one is connected to the node `id`.
    fn is_silent_for_all(&self, members: &Members, id: NodeId) -> bool {
        let mut witnesses = members.list().iter().filter(|member| self.is_reachable(member.id));
        members.serving_node().is_some_and(|serving_node| self.is_reachable(serving_node))
            && !witnesses.any(|member| member.id == id || self.is_connected(member.id, id))
    }

    fn is_connected(&self, from: NodeId, to: NodeId) -> bool {
        self.peer_status(from).last_state.is_some_and(|state| state.peer_addresses.contains_key(&to.0.into()))
    }
}
