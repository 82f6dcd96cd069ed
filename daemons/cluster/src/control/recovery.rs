//! The part of a forced removal that each remaining member carries out: it reports its replicas, and restarts groups
//! from them (`docs/internals/replication.md` §18).

use tokio::task::spawn_blocking;
use wk_cluster_peer::limits::UNREACHABLE_AFTER;
use wk_cluster_state::group::{NODE_GROUP, channel_group_id, shard_of_group};
use wk_cluster_state::messages::command::encode_record_recovery;
use wk_cluster_state::messages::newest_id::scan_newest_id;
use wk_os::clock::unix_ms;
use wk_os::error::error_chain;
use wk_proto::peer::v1::{RecoveryReply, RecoveryRequest, ReplicaPosition};
use wk_types::NodeId;
use wk_types::message_ids::time_ms;

use super::reconciler::Reconciler;

impl Reconciler {
    /// `None`: the request has failed, and the cause is logged.
    pub(crate) async fn serve_recovery(&self, request: RecoveryRequest) -> Option<RecoveryReply> {
        let members = self.local().cluster_state.members();
        let links = self.links();
        let lost: Vec<NodeId> = request.lost_nodes.iter().filter_map(|id| NodeId::try_from(*id).ok()).collect();
        let is_fenced = lost.iter().all(|id| members.is_removed(*id))
            && links.peers().iter().all(|peer| !members.is_removed(peer.node));
        let is_lost = |id| lost.contains(&id) || members.is_removed(id);
        let mut replicas = Vec::new();
        for group in self.local().shards.groups().list() {
            if group.id() == NODE_GROUP || !group.is_replica_intact() {
                continue;
            }
            let Some((term, index)) = group.last_position() else { continue };
            let id = group.id();
            let lacks_quorum = group.lacks_quorum(is_lost);
            let shard = shard_of_group(id).filter(|shard| lacks_quorum && channel_group_id(*shard) == id);
            let newest_message_ms = match shard {
                Some(shard) => Some(self.newest_message_ms(shard).await?),
                None => None,
            };
            if lacks_quorum && is_fenced && request.restart_groups.contains(&id.0) {
                let command = newest_message_ms.map(|newest_ms| encode_record_recovery(newest_ms, unix_ms()));
                let result = group.force_restart(is_lost, command).await;
                result.inspect_err(|err| tracing::error!(group = id.0, %err, "a group cannot be restarted")).ok()?;
                tracing::warn!(group = id.0, index, "a group continues from this replica: later entries are lost");
            }
            let is_voter = group.voters().contains(&self.local().node);
            let newest_message_ms = newest_message_ms.unwrap_or(0);
            replicas.push(ReplicaPosition { group: id.0, term, index, is_voter, lacks_quorum, newest_message_ms });
        }
        let mut reached_nodes = Vec::new();
        for id in &lost {
            let peer = links.peer_status(*id);
            if peer.since_message.is_some_and(|time| time <= UNREACHABLE_AFTER + peer.cpu_allowance) {
                reached_nodes.push(id.0.into());
            }
        }
        Some(RecoveryReply { replicas, reached_nodes, is_fenced })
    }

    /// Time of the newest message of a shard. 0: it has none.
    async fn newest_message_ms(&self, shard: u16) -> Option<i64> {
        let shards = &self.local().shards;
        let db = shards.db().clone();
        let placement = shards.channel_group_at(shard.into())?.placement();
        let newest_id = spawn_blocking(move || scan_newest_id(&db, placement.buckets())).await.ok()?;
        let newest_id =
            newest_id.inspect_err(|err| tracing::error!(err = error_chain(err), "a replica cannot be read"));
        newest_id.ok().map(|id| if id == 0 { 0 } else { time_ms(id) })
    }
}
