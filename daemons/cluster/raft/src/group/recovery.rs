//! Restarts a group whose majority is lost for good. This breaks the guarantees of raft: entries that only the lost
//! nodes had are lost, although they were acknowledged.

use std::collections::BTreeSet;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use wk_types::NodeId;

use super::{Group, Inner};
use crate::codec::log_id;
use crate::error::GroupError;
use crate::types::{Command, Membership, RawEntry, Vote, from_raw_node_id, to_raw_node_id};

/// Terms that a restart skips, so that no lost node can have led in the new one.
const TERM_GAP: u64 = 1 << 20;

impl Group {
    /// Term and index of the last entry in the log. `None`: there is none.
    pub fn last_position(&self) -> Option<(u64, u64)> {
        self.inner.log.last().map(|id| (id.leader_id.term, id.index))
    }

    /// Whether the voters that are not lost are no majority. During a change of voters, both sets need one.
    pub fn lacks_quorum(&self, is_lost: impl Fn(NodeId) -> bool) -> bool {
        let remains = |id: &&u64| from_raw_node_id(**id).is_some_and(|id| !is_lost(id));
        let lacks_majority = |voters: &BTreeSet<u64>| voters.iter().filter(remains).count() <= voters.len() / 2;
        self.newest_membership().get_joint_config().iter().any(lacks_majority)
    }

    /// Makes this node and the remaining voters the only ones, and starts an election. `command` is applied before any
    /// new proposal. Does nothing if the group has a quorum without the lost nodes.
    ///
    /// The caller must ensure that no remaining replica has a longer log, and that the lost nodes cannot connect.
    ///
    /// # Errors
    /// [`GroupError::ChangeInProgress`]: the log or the vote has just changed. [`GroupError::Fatal`].
    pub async fn force_restart(
        &self,
        is_lost: impl Fn(NodeId) -> bool,
        command: Option<Bytes>,
    ) -> Result<(), GroupError> {
        let Inner { raft, log, node, .. } = &*self.inner;
        let old = self.newest_membership();
        let remains = |id: &u64| from_raw_node_id(*id).is_some_and(|id| !is_lost(id));
        let Some(lost_voter) = old.voter_ids().find(|id| !remains(id)) else { return Ok(()) };
        if !self.lacks_quorum(&is_lost) {
            return Ok(());
        }
        let Some(last) = log.last() else { return Ok(()) };
        let Some(vote) = log.vote() else { return Ok(()) };
        let local_id = to_raw_node_id(*node);
        let voters = old.voter_ids().filter(remains).chain([local_id]).collect();
        let members = Membership::new_with_defaults(vec![voters], old.non_write_voter_ids().filter(remains));
        // With the id added, two nodes that do this at once still cannot write different entries in one term.
        let term = (vote.leader_id.term / TERM_GAP + 2) * TERM_GAP + local_id * 1_000;
        let payloads = [EntryPayload::Membership(members)].into_iter();
        let payloads = payloads.chain(command.map(|command| EntryPayload::Normal(Command(command))));
        let entries =
            (last.index + 1..).zip(payloads).map(|(index, payload)| RawEntry { log_id: log_id(term, index), payload });
        // The entries arrive like those of any leader, so they are synced together, and need no restart of the process.
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(term, lost_voter),
            prev_log_id: Some(last),
            entries: entries.collect(),
            leader_commit: None,
        };
        if raft.append_entries(request).await.map_err(|_| GroupError::Fatal)?.is_err() {
            return Err(GroupError::ChangeInProgress);
        }
        raft.trigger().elect(false).await.map_err(|_| GroupError::Fatal)
    }

    fn newest_membership(&self) -> Membership {
        self.inner.raft.metrics().borrow_watched().membership_config.membership().clone()
    }
}
