//! Elections, and transfers of the leadership.

use std::collections::{BTreeMap, BTreeSet};

use wk_types::NodeId;

use super::{Io, LogId, Message, Payload, Replica, State};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    PreVote,
    Vote,
    /// A vote that the leader has asked for, so that its lease does not count.
    Transfer,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct VoteRequest {
    kind: Kind,
    term: u64,
    last: LogId,
}

impl Replica {
    pub(crate) fn campaign(&mut self, io: &mut Io<'_>) {
        let is_voter = self.membership().is_voter(self.id)
            || self.committed_members().is_some_and(|members| members.voters.contains(&self.id));
        if !self.is_leader() && is_voter && self.promised_until <= io.now {
            self.pre_votes = BTreeSet::from([self.id]);
            self.request_votes(io, Kind::PreVote, self.term + 1);
        }
    }

    pub(crate) fn transfer_leader(&mut self, io: &mut Io<'_>, target: NodeId) {
        let State::Leader { is_transferring, .. } = &mut self.state else { return };
        *is_transferring = true;
        for id in self.other_voters() {
            self.send(io, id, Message::Transfer { term: self.term, target, last: self.last_log_id() });
        }
    }

    pub(super) fn on_transfer(&mut self, io: &mut Io<'_>, term: u64, target: NodeId, last: LogId) {
        if term == self.term && self.leader.is_some() {
            self.promised_until = 0;
            if target == self.id && last <= self.last_log_id() {
                self.start_election(io, Kind::Transfer);
            }
        }
    }

    fn other_voters(&self) -> impl Iterator<Item = NodeId> {
        self.membership().nodes.iter().copied().filter(|id| *id != self.id && self.membership().is_voter(*id))
    }

    fn start_election(&mut self, io: &mut Io<'_>, kind: Kind) {
        self.observe_term(io, self.term + 1);
        (self.state, self.voted_for) = (State::Candidate { votes: BTreeSet::from([self.id]) }, Some(self.id));
        self.pre_votes.clear();
        self.request_votes(io, kind, self.term);
    }

    fn request_votes(&self, io: &mut Io<'_>, kind: Kind, term: u64) {
        let request = VoteRequest { kind, term, last: self.last_log_id() };
        self.other_voters().for_each(|id| self.send_when_durable(io, id, Message::VoteRequest(request)));
    }

    pub(super) fn on_vote_request(&mut self, io: &mut Io<'_>, from: NodeId, request: VoteRequest) {
        let is_free = request.kind == Kind::Transfer
            || self.leader == Some(from)
            || (self.promised_until <= io.now && !self.has_lease(io.now));
        let has_vote = request.term > self.term || (request.term == self.term && self.voted_for == Some(from));
        let is_granted = is_free && has_vote && request.last >= self.last_log_id();
        if is_granted && request.kind != Kind::PreVote {
            self.observe_term(io, request.term);
            (self.voted_for, self.promised_until) = (Some(from), 0);
        }
        self.send_when_durable(io, from, Message::VoteResponse { request, term: self.term, is_granted });
    }

    pub(super) fn on_vote_response(
        &mut self,
        io: &mut Io<'_>,
        from: NodeId,
        request: VoteRequest,
        term: u64,
        is_granted: bool,
    ) {
        if self.is_leader() {
            return;
        }
        if !is_granted {
            return self.observe_term(io, term);
        }
        let membership = self.membership().clone();
        let votes = match (&mut self.state, request.kind) {
            (_, Kind::PreVote) if request.term == self.term + 1 && !self.pre_votes.is_empty() => &mut self.pre_votes,
            (State::Candidate { votes }, Kind::Vote | Kind::Transfer) if request.term == self.term => votes,
            _ => return,
        };
        votes.insert(from);
        if !membership.is_quorum(|id| votes.contains(&id)) {
            return;
        }
        if request.kind == Kind::PreVote {
            return self.start_election(io, Kind::Vote);
        }
        (self.state, self.leader) =
            (State::Leader { progress: BTreeMap::new(), is_transferring: false }, Some(self.id));
        self.save_vote(io);
        self.append(io, Payload::Elected(self.id));
    }
}
