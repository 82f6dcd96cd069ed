//! The replication factor, and the replicas of a node that is being removed.

use tonic::Status;
use wk_cluster_control::limits::MEMBER_CHANGE_TIMEOUT;
use wk_cluster_state::cluster::members::{MemberChange, Members, voter_count};
use wk_cluster_state::group::channel_group_id;
use wk_proto::cluster::v1 as pb;
use wk_types::NodeId;

use super::NodesService;
use super::preconditions::first_unreachable;

/// Checks a new replication factor. Returns it, and how many nodes may fail with it.
fn check_replication_factor(members: &Members, request: pb::SetCopiesRequest) -> Result<(u8, u32), Status> {
    let replication_factor = u8::try_from(request.replication_factor).ok().filter(|factor| [0, 3, 5].contains(factor));
    let replication_factor =
        replication_factor.ok_or_else(|| Status::invalid_argument("the number of copies must be 3, 5 or all"))?;
    if members.shard_map().is_none() {
        return Err(Status::failed_precondition(match members.list() {
            [] => "this node is alone: let other nodes join first (docs/operate/cluster.md)",
            _ => "the cluster does not use the newest features: run `wkctl nodes upgrade` first",
        }));
    }
    let may_fail = voter_count(members.list().len().min(node_limit(replication_factor))) / 2;
    let old_factor = members.replication().map_or(0, |replication| replication.factor);
    if node_limit(replication_factor) < node_limit(old_factor) && !request.confirmed {
        let failures = ["no node", "one node", "two nodes"].get(may_fail).copied().unwrap_or_default();
        return Err(Status::failed_precondition(format!(
            "only {replication_factor} nodes will keep each message, and the others will delete it. Then \
             {failures} may fail. Repeat the command with --yes"
        )));
    }
    Ok((replication_factor, u32::try_from(may_fail).unwrap_or(0)))
}

/// The most nodes that keep a message. A setting of 0 means all nodes.
fn node_limit(replication_factor: u8) -> usize {
    if replication_factor == 0 { usize::MAX } else { replication_factor.into() }
}

impl NodesService {
    pub(super) async fn change_replication_factor(
        &self,
        request: pb::SetCopiesRequest,
    ) -> Result<pb::SetCopiesReply, Status> {
        let members = self.local.cluster_state.members();
        let (replication_factor, may_fail) = check_replication_factor(&members, request)?;
        let is_set =
            move |members: &Members| members.replication().map_or(0, |current| current.factor) == replication_factor;
        if !is_set(&members) {
            if let Some(unreachable) = first_unreachable(&members, |node| self.peer_status(node)) {
                return Err(Status::failed_precondition(format!(
                    "node {} is unreachable: bring it back, or remove it with `wkctl nodes remove {0}`",
                    unreachable.id
                )));
            }
            self.propose(MemberChange::SetReplicationFactor(replication_factor).encode()).await?;
            self.wait_until_applied(is_set).await;
            tracing::info!(
                copies = replication_factor,
                "the number of copies of the messages was changed; 0 means one on every node"
            );
        }
        Ok(pb::SetCopiesReply { may_fail })
    }

    /// Waits for a while until this node has applied a change that the leader has accepted, so that the next status
    /// shows it.
    pub(super) async fn wait_until_applied(&self, is_applied: impl Fn(&Members) -> bool) {
        let mut members_rx = self.local.cluster_state.subscribe();
        // The result is ignored: the change is stored in any case.
        let applied = async { drop(members_rx.wait_for(|members| is_applied(members)).await) };
        tokio::time::timeout(MEMBER_CHANGE_TIMEOUT, applied).await.ok();
    }

    /// Lets the replicas of a running node move to other nodes, so that no shard has a replica too few after its
    /// removal.
    ///
    /// # Errors
    /// UNAVAILABLE until they have moved.
    pub(super) async fn move_replicas_away(&self, id: NodeId) -> Result<(), Status> {
        let members = self.local.cluster_state.members();
        let Some(reconciler) = &self.reconciler else { return Ok(()) };
        let Some(replication) = members.replication() else { return Ok(()) };
        let view = reconciler.replica_view(&members);
        let is_needed = |shard| {
            let group = channel_group_id(shard);
            members.keeps(id, group) || view.members_of(group).is_none_or(|actual| actual.contains(id))
        };
        if replication.nodes.is_empty()
            || !self.is_reachable(id)
            || !(0..self.local.shards.shard_count()).any(is_needed)
        {
            return Ok(());
        }
        if !replication.retiring.contains(&id) {
            self.propose(MemberChange::Retire(id).encode()).await?;
        }
        Err(Status::unavailable(format!("the replicas of node {id} are still moving: try again")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_fewer_replicas_need_a_confirmation() {
        let mut members = Members::distributed_for_test(6, &[1]);
        let check = |members: &Members, replication_factor, confirmed| {
            check_replication_factor(members, pb::SetCopiesRequest { replication_factor, confirmed })
                .map_err(|status| status.message().to_owned())
        };
        assert!(check(&members, 3, false).unwrap_err().contains("Then one node may fail"));
        assert!(check(&members, 4, true).unwrap_err().contains("3, 5 or all"));
        assert_eq!([check(&members, 3, true), check(&members, 0, false)], [Ok((3, 1)), Ok((0, 2))]);
        assert!(members.apply(MemberChange::SetReplicationFactor(3)));
        assert_eq!([check(&members, 3, false), check(&members, 5, false)], [Ok((3, 1)), Ok((5, 2))]);
        assert!(check(&Members::default(), 3, true).unwrap_err().contains("alone"));
    }
}
