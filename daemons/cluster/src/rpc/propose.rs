//! Changes of metadata. Each shard that a request changes gets one log entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_raft::{Group, ProposeError, Proposed};
use wk_rpc::clock::unix_ms;

use super::Dispatch;
use crate::answer::Answer;
use crate::error::Refusal;
use crate::metrics::Refused;
use crate::shard::command::{Command, check_features, check_propose, fit_features, makes_room, read_answer};
use crate::shard::read::offers;

/// Commands of one shard, in order, with their group.
type Part<'a> = (&'a Group, Vec<pb::Command>);

/// Request that waits for several groups.
struct Pending {
    state: Mutex<State>,
}

struct State {
    left: usize,
    /// Log index of the entry with the first command, or the first refusal.
    outcome: Result<u64, Refusal>,
    answer: Option<Answer>,
}

impl Pending {
    /// Records the result of one group. `first`: whether this group has the first command of the request.
    fn ended(&self, first: bool, outcome: Result<u64, Refusal>) {
        let mut state = self.state.lock();
        match outcome {
            Ok(index) if first => state.outcome = state.outcome.clone().map(|_| index),
            Err(refusal) if state.outcome.is_ok() => state.outcome = Err(refusal),
            _ => {}
        }
        state.left = state.left.saturating_sub(1);
        if state.left == 0
            && let Some(answer) = state.answer.take()
        {
            answer.finish(state.outcome.clone().map(|index| ReplyResult::Propose(pb::ProposeReply { index })));
        }
    }
}

impl Dispatch {
    /// Proposes the commands to all groups in parallel, and answers after the last one.
    pub(super) fn propose(self: &Arc<Self>, answer: Answer, request: pb::ProposeRequest) {
        if self.is_idle(&request) {
            return answer.done(ReplyResult::Propose(pb::ProposeReply::default()));
        }
        let (first, parts) = match self.split(request) {
            Ok(parts) => parts,
            Err(refusal) => {
                self.metrics.refuse(Refused::Invalid);
                return answer.refuse(&refusal);
            }
        };
        let now_ms = unix_ms();
        let state = State { left: parts.len(), outcome: Ok(0), answer: Some(answer) };
        let pending = Arc::new(Pending { state: Mutex::new(state) });
        for (shard, (group, commands)) in parts {
            let command = Command { now_ms, request: pb::ProposeRequest { commands } }.encode();
            let this = Arc::clone(self);
            let pending = Arc::clone(&pending);
            let began = Instant::now();
            let done = Box::new(move |outcome: Result<Proposed, ProposeError>| {
                this.metrics.slot_propose.ended(began.elapsed(), outcome.is_ok());
                let applied = outcome.map_err(Refusal::from).and_then(|proposed| read_answer(&proposed.response).map(|_| proposed.index));
                pending.ended(shard == first, applied);
            });
            group.propose_with(command, done);
        }
    }

    /// Whether the request is only an acknowledgement of offline commands that would change nothing. Apps send one at every start, so it must not
    /// cost a log entry.
    fn is_idle(&self, request: &pb::ProposeRequest) -> bool {
        let [pb::Command { change: Some(pb::command::Change::Ack(ack)), .. }] = request.commands.as_slice() else { return false };
        offers(self.shards.db(), &ack.uid).is_ok_and(|offers| offers.ignores(ack.seq))
    }

    /// Splits the commands by shard, keeping their order. Also returns the shard of the first one.
    fn split(&self, mut request: pb::ProposeRequest) -> Result<(u16, BTreeMap<u16, Part<'_>>), Refusal> {
        let buckets = check_propose(&request)?;
        check_features(&request, &buckets, self.shards.features())?;
        fit_features(&mut request, self.shards.features());
        match self.appender.gate().check() {
            Err(refusal) if refusal.code == pb::Code::DiskFull && request.commands.iter().all(makes_room) => {}
            checked => checked?,
        }
        let mut parts: BTreeMap<u16, Part<'_>> = BTreeMap::new();
        let shard = |bucket: &wk_types::Bucket| self.shards.layout().shard_of(bucket.index());
        let first = buckets.first().map_or(0, shard);
        for (bucket, command) in buckets.iter().zip(request.commands) {
            match parts.entry(shard(bucket)) {
                std::collections::btree_map::Entry::Occupied(mut part) => part.get_mut().1.push(command),
                std::collections::btree_map::Entry::Vacant(part) => drop(part.insert((self.shards.slot_group(*bucket)?, vec![command]))),
            }
        }
        Ok((first, parts))
    }
}
