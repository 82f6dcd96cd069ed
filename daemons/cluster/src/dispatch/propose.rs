//! Changes of metadata. Each shard that a request changes gets one log entry, which read marks share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::group::slot_group_id;
use wk_cluster_state::metadata::command::{
    SlotCommand, check_feature_level, check_propose, decode_response, downgrade_to_level, frees_disk_space,
    is_account_write, is_read_mark,
};
use wk_cluster_state::metadata::read::unacked_command_syncs;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_raft::{AppliedProposal, ProposeError};

use super::Dispatcher;
use super::mark_queue::PushOutcome;
use crate::metrics::RefusalReason;
use crate::response::PendingResponse;

/// Commands of each shard, in order.
type CommandsByShard = BTreeMap<u16, Vec<pb::Command>>;

/// Request that waits for several groups.
struct PendingRequest {
    state: Mutex<State>,
}

struct State {
    remaining: usize,
    /// Log index of the entry with the first command, or the first refusal.
    outcome: Result<u64, RequestRefusal>,
    responder: Option<PendingResponse>,
}

impl PendingRequest {
    /// Records the result of one group. `is_first`: whether this group has the first command of the request.
    fn on_group_done(&self, is_first: bool, outcome: Result<u64, RequestRefusal>) {
        let mut state = self.state.lock();
        match outcome {
            Ok(index) if is_first => state.outcome = state.outcome.clone().map(|_| index),
            Err(refusal) if state.outcome.is_ok() => state.outcome = Err(refusal),
            _ => {}
        }
        state.remaining = state.remaining.saturating_sub(1);
        if state.remaining == 0
            && let Some(responder) = state.responder.take()
        {
            responder.finish(state.outcome.clone().map(|index| ReplyResult::Propose(pb::ProposeReply { index })));
        }
    }
}

impl Dispatcher {
    /// Proposes the commands to all groups in parallel, and answers after the last one.
    pub(super) fn propose(self: &Arc<Self>, responder: PendingResponse, request: pb::ProposeRequest) {
        if self.is_noop_ack(&request) {
            return responder.respond(ReplyResult::Propose(pb::ProposeReply::default()));
        }
        let write_gate = self.appender.write_gate();
        let writable = match write_gate.check() {
            Err(refusal) if refusal.code == pb::Code::DiskFull && request.commands.iter().all(frees_disk_space) => {
                Ok(())
            }
            Err(refusal) if refusal.code == pb::Code::DiskFull && is_account_write(&request) => {
                write_gate.check_account_write()
            }
            checked => checked,
        };
        let is_single_mark = matches!(request.commands.as_slice(), [command] if is_read_mark(command));
        let (first_shard, mut by_shard) = match self.split_by_shard(request).and_then(|split| writable.map(|()| split))
        {
            Ok(split) => split,
            Err(refusal) => {
                self.metrics.count_refusal(RefusalReason::Invalid);
                return responder.refuse(&refusal);
            }
        };
        if is_single_mark && let Some(mark) = by_shard.get_mut(&first_shard).and_then(Vec::pop) {
            return self.queue_mark(first_shard, mark, responder);
        }
        let state = State { remaining: by_shard.len(), outcome: Ok(0), responder: Some(responder) };
        let pending_request = Arc::new(PendingRequest { state: Mutex::new(state) });
        for (shard, commands) in by_shard {
            let pending_request = Arc::clone(&pending_request);
            self.propose_entry(shard, commands, move |index| {
                pending_request.on_group_done(shard == first_shard, index)
            });
        }
    }

    fn queue_mark(self: &Arc<Self>, shard: u16, mark: pb::Command, responder: PendingResponse) {
        let outcome = self.mark_queues[usize::from(shard)].lock().push((mark, responder));
        match outcome {
            PushOutcome::Propose(mark) => self.propose_marks(shard, vec![mark]),
            PushOutcome::Queued => {}
            PushOutcome::Full((_, responder)) => {
                self.metrics.count_refusal(RefusalReason::QueueFull);
                responder.refuse(&RequestRefusal::overloaded("too many read marks wait"));
            }
        }
    }

    /// Proposes these marks, and afterwards those that have arrived meanwhile.
    fn propose_marks(self: &Arc<Self>, shard: u16, marks: Vec<(pb::Command, PendingResponse)>) {
        let (commands, responders): (Vec<_>, Vec<_>) = marks.into_iter().unzip();
        let this = Arc::clone(self);
        self.propose_entry(shard, commands, move |outcome| {
            for responder in responders {
                responder.finish(outcome.clone().map(|index| ReplyResult::Propose(pb::ProposeReply { index })));
            }
            let next = this.mark_queues[usize::from(shard)].lock().next_entry();
            if let Some(marks) = next {
                this.propose_marks(shard, marks);
            }
        });
    }

    /// Calls `on_done` once, with the index of the applied entry or with the refusal.
    fn propose_entry(
        self: &Arc<Self>,
        shard: u16,
        commands: Vec<pb::Command>,
        on_done: impl FnOnce(Result<u64, RequestRefusal>) + Send + 'static,
    ) {
        let Some(group) = self.shards.shard_group(slot_group_id(shard)) else {
            return on_done(Err(RequestRefusal::not_ready("slot group is not open")));
        };
        let command = SlotCommand { now_ms: unix_ms(), request: pb::ProposeRequest { commands } }.encode();
        let this = Arc::clone(self);
        let started = Instant::now();
        let callback = Box::new(move |outcome: Result<AppliedProposal, ProposeError>| {
            this.metrics.slot_propose.record(started.elapsed(), outcome.is_ok());
            on_done(match outcome {
                Ok(proposal) => decode_response(&proposal.response).map(|_| proposal.index),
                Err(error) => Err(RequestRefusal::from(error)),
            });
        });
        group.propose_with(command, callback);
    }

    /// Whether the request is only an acknowledgement of offline commands that would change nothing. Apps send one at
    /// every start, so it must not cost a log entry.
    pub(super) fn is_noop_ack(&self, request: &pb::ProposeRequest) -> bool {
        let [pb::Command { change: Some(pb::command::Change::AckCommandSync(ack)), .. }] = request.commands.as_slice()
        else {
            return false;
        };
        // Without space, the sync was not recorded. Then the caller must learn that its commands will come again.
        !self.appender.write_gate().is_reserve_used_up()
            && unacked_command_syncs(self.shards.db(), &ack.uid).is_ok_and(|unacked| unacked.is_noop_ack(ack.seq))
    }

    /// Splits the commands by shard, keeping their order. Also returns the shard of the first one.
    pub(super) fn split_by_shard(
        &self,
        mut request: pb::ProposeRequest,
    ) -> Result<(u16, CommandsByShard), RequestRefusal> {
        let buckets = check_propose(&request)?;
        check_feature_level(&request, &buckets, self.shards.feature_level())?;
        downgrade_to_level(&mut request, self.shards.feature_level());
        let mut by_shard = CommandsByShard::new();
        let shard = |bucket: &wk_types::Bucket| self.shards.layout().shard_of(bucket.index());
        let first_shard = buckets.first().map_or(0, shard);
        for (bucket, command) in buckets.iter().zip(request.commands) {
            by_shard.entry(shard(bucket)).or_default().push(command);
        }
        Ok((first_shard, by_shard))
    }
}
