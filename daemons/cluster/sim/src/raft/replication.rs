//! Appends, heartbeats and commits.

use wk_cluster_state::group::NODE_GROUP;
use wk_types::NodeId;

use super::{Entry, Io, LEASE, LogId, Message, Payload, Replica, State};
use crate::simulator::Time;

/// A node as its leader knows it.
#[derive(Debug)]
pub(super) struct Progress {
    pub(super) matched: usize,
    sent: usize,
    /// Time at which the newest acknowledged request was sent.
    pub(super) acked_at: Option<Time>,
}

#[derive(Debug)]
pub(crate) struct Append {
    term: u64,
    previous: LogId,
    entries: Vec<Entry>,
    committed: usize,
    sent_at: Time,
}

#[derive(Debug)]
pub(crate) struct AppendResponse {
    term: u64,
    /// The last matching index, or the index after which the leader has to continue.
    result: Result<usize, usize>,
    sent_at: Time,
}

impl Replica {
    /// Returns the index of the new entry. `None`: it is refused.
    pub(crate) fn propose(&mut self, io: &mut Io<'_>, payload: Payload) -> Option<usize> {
        self.accepts_writes(io.now).then(|| self.append(io, payload))
    }

    pub(super) fn append(&mut self, io: &mut Io<'_>, payload: Payload) -> usize {
        self.push(io, Entry { term: self.term, payload });
        let index = self.log.len();
        let membership = self.membership().clone();
        if let State::Leader { progress, .. } = &mut self.state {
            progress.retain(|id, _| membership.nodes.contains(id));
            for id in &membership.nodes {
                progress.entry(*id).or_insert(Progress { matched: 0, sent: index - 1, acked_at: None });
            }
        }
        let response = AppendResponse { term: self.term, result: Ok(index), sent_at: io.now };
        self.send_when_durable(io, self.id, Message::AppendResponse(response));
        self.replicate(io);
        index
    }

    /// Sends new entries, or else a heartbeat, to all other nodes.
    pub(crate) fn replicate(&mut self, io: &mut Io<'_>) {
        if self.is_leader() {
            self.membership().clone().nodes.iter().for_each(|id| self.replicate_to(io, *id));
        }
    }

    fn replicate_to(&mut self, io: &mut Io<'_>, id: NodeId) {
        let State::Leader { progress, is_transferring } = &mut self.state else { return };
        let is_due =
            |progress: &&mut Progress| id != self.id && (!*is_transferring || progress.matched < self.log.len());
        let Some(progress) = progress.get_mut(&id).filter(is_due) else { return };
        let sent = std::mem::replace(&mut progress.sent, self.log.len());
        let entries = self.log[sent..].iter().map(|(entry, _)| entry.clone()).collect();
        let append = Append {
            term: self.term,
            previous: self.log_id(sent),
            entries,
            committed: self.committed,
            sent_at: io.now,
        };
        self.send(io, id, Message::Append(append));
    }

    pub(super) fn on_append(&mut self, io: &mut Io<'_>, from: NodeId, append: Append) {
        let sent_at = append.sent_at;
        let is_heartbeat = append.entries.is_empty();
        self.observe_term(io, append.term);
        let result = if append.term == self.term { self.follow(io, from, append) } else { Err(self.committed) };
        let response = |result| Message::AppendResponse(AppendResponse { term: self.term, result, sent_at });
        if is_heartbeat {
            let on_disk = result.map(|matched| matched.min(self.durable_len(io.now)));
            self.send(io, from, response(on_disk));
        } else {
            self.send_when_durable(io, from, response(result));
        }
    }

    fn follow(&mut self, io: &mut Io<'_>, leader: NodeId, append: Append) -> Result<usize, usize> {
        (self.state, self.leader) = (State::Follower, Some(leader));
        (self.leader_contact_at, self.promised_until) = (io.now, io.now + LEASE);
        self.pre_votes.clear();
        let mut index = append.previous.1;
        if index > self.log.len() || self.log_id(index) != append.previous {
            return Err(self.committed);
        }
        for entry in append.entries {
            if self.log.get(index).is_none_or(|(existing, _)| existing.term != entry.term) {
                self.truncate(index);
                self.push(io, entry);
            }
            index += 1;
        }
        self.committed = self.committed.max(append.committed.min(index));
        Ok(index)
    }

    pub(super) fn on_append_response(&mut self, io: &mut Io<'_>, from: NodeId, response: &AppendResponse) {
        self.observe_term(io, response.term);
        let State::Leader { progress, .. } = &mut self.state else { return };
        let Some(progress) = progress.get_mut(&from).filter(|_| response.term == self.term) else { return };
        match response.result {
            Ok(matched) => {
                progress.acked_at = progress.acked_at.max(Some(response.sent_at));
                progress.matched = progress.matched.max(matched);
                self.commit(io, matched);
            }
            Err(index) => {
                progress.sent = index.max(progress.matched);
                self.replicate_to(io, from);
            }
        }
    }

    /// Commits the entries up to `limit` that a quorum has.
    fn commit(&mut self, io: &mut Io<'_>, limit: usize) {
        let State::Leader { progress, .. } = &self.state else { return };
        let has_quorum = |index: &usize| self.membership().is_quorum(|id| progress[&id].matched >= *index);
        let newest = (self.committed + 1..=limit).take_while(has_quorum).last();
        let Some(index) = newest.filter(|index| self.log_id(*index).0 == self.term) else { return };
        self.committed = index;
        self.finish_voter_change(io);
        // Followers of a shard learn of it with the next request, which saves half of the simulated messages.
        if self.group == NODE_GROUP {
            self.replicate(io);
        }
    }
}
