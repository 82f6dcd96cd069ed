//! Model of one replica of a raft group. It has the properties of openraft that the controllers depend on:
//! - no timer starts an election, and an election begins with a pre-vote;
//! - followers refuse votes, and leaders accept writes, only within the lease;
//! - a leader without a quorum stays the leader, and keeps sending heartbeats;
//! - a transfer stops writes and heartbeats, and is never cancelled;
//! - responses wait for the disk, except those to heartbeats;
//! - voters change by joint consensus, once the leader has committed an entry of its term.

mod election;
mod membership;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use wk_cluster_control::GroupState;
use wk_cluster_state::cluster::members::MemberChange;
use wk_raft::{Follower, GroupId, Role, Status};
use wk_types::NodeId;

use crate::disk::Disk;
use crate::message_log::Write;
use crate::simulator::{MS, Time};

use election::VoteRequest;
pub(crate) use membership::Membership;
use replication::{Append, AppendResponse, Progress};

/// Default of `raft.electionMax`.
pub(crate) const LEASE: Time = 1_250 * MS;

/// Term and index of an entry. Indexes begin with 1.
type LogId = (u64, usize);

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Entry {
    pub(crate) term: u64,
    pub(crate) payload: Payload,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Payload {
    /// First entry of a leader.
    Elected(NodeId),
    Membership(Rc<Membership>),
    Change(Rc<MemberChange>),
    Write(Write),
}

#[derive(Debug)]
pub(crate) enum Message {
    VoteRequest(VoteRequest),
    VoteResponse { request: VoteRequest, term: u64, is_granted: bool },
    Append(Append),
    AppendResponse(AppendResponse),
    Transfer { term: u64, target: NodeId, last: LogId },
}

/// Clock, disk and network of a node, for one step of its replicas.
pub(crate) struct Io<'a> {
    pub(crate) now: Time,
    pub(crate) disk: &'a mut Disk,
    /// Messages by the time at which they leave, and their receiver.
    pub(crate) outbox: BTreeMap<(Time, NodeId), Vec<(GroupId, Message)>>,
}

#[derive(Debug)]
enum State {
    Follower,
    Candidate {
        votes: BTreeSet<NodeId>,
    },
    /// `progress` includes the leader itself.
    Leader {
        progress: BTreeMap<NodeId, Progress>,
        is_transferring: bool,
    },
}

#[derive(Debug)]
pub(crate) struct Replica {
    id: NodeId,
    group: GroupId,
    /// False if the node does not keep the group. The model retains the log, instead of modelling snapshots.
    pub(crate) is_open: bool,
    state: State,
    term: u64,
    voted_for: Option<NodeId>,
    pub(crate) leader: Option<NodeId>,
    leader_contact_at: Time,
    /// This node votes for no other node than its leader before this time.
    promised_until: Time,
    pre_votes: BTreeSet<NodeId>,
    /// Each entry with the time at which it is on disk.
    log: Vec<(Entry, Time)>,
    /// The entries of `log` that change the membership, with their indexes.
    memberships: Vec<(usize, Rc<Membership>)>,
    /// Time at which all entries and the vote are on disk.
    durable_at: Time,
    /// Nothing is sent before this time, because openraft waits while it saves its vote.
    vote_saved_at: Time,
    committed: usize,
    pub(crate) applied: usize,
}

impl Replica {
    /// Creates a replica that has applied the first entry of its group.
    pub(crate) fn new(id: NodeId, group: GroupId, membership: &Rc<Membership>) -> Self {
        Self {
            id,
            group,
            is_open: membership.nodes.contains(&id),
            state: State::Follower,
            term: 0,
            voted_for: None,
            leader: None,
            leader_contact_at: 0,
            promised_until: 0,
            pre_votes: BTreeSet::new(),
            log: vec![(Entry { term: 0, payload: Payload::Membership(membership.clone()) }, 0)],
            memberships: vec![(1, membership.clone())],
            durable_at: 0,
            vote_saved_at: 0,
            committed: 1,
            applied: 1,
        }
    }

    /// Loses the role, and the entries that are not on disk.
    pub(crate) fn stop(&mut self, now: Time) {
        self.truncate(self.durable_len(now).max(self.committed));
        self.state = State::Follower;
        self.leader.take_if(|leader| *leader == self.id);
    }

    /// A restarted node does not know what it has promised, so it gives no vote for one lease.
    pub(crate) fn start(&mut self, now: Time) {
        if self.term > 0 {
            (self.leader_contact_at, self.promised_until) = (now, now + LEASE);
        }
    }

    pub(crate) fn receive(&mut self, io: &mut Io<'_>, from: NodeId, message: Message) {
        match message {
            Message::VoteRequest(request) => self.on_vote_request(io, from, request),
            Message::VoteResponse { request, term, is_granted } => {
                self.on_vote_response(io, from, request, term, is_granted)
            }
            Message::Append(append) => self.on_append(io, from, append),
            Message::AppendResponse(response) => self.on_append_response(io, from, &response),
            Message::Transfer { term, target, last } => self.on_transfer(io, term, target, last),
        }
    }

    /// Returns the next committed entry with its index, and counts it as applied.
    pub(crate) fn apply_next(&mut self) -> Option<(usize, Entry)> {
        let (entry, _) = self.log[..self.committed].get(self.applied)?;
        self.applied += 1;
        Some((self.applied, entry.clone()))
    }

    /// Whether the log has an entry that is not applied yet.
    pub(crate) fn is_in_flight(&self, payload: &Payload) -> bool {
        self.log[self.applied..].iter().any(|(entry, _)| entry.payload == *payload)
    }

    pub(crate) fn is_leader(&self) -> bool {
        matches!(self.state, State::Leader { .. })
    }

    pub(crate) fn has_applied_current_term(&self) -> bool {
        self.log_id(self.applied).0 == self.term
    }

    /// The applied index, if this node may confirm reads.
    pub(crate) fn lease_read_index(&self, now: Time) -> Option<usize> {
        (self.accepts_writes(now) && self.has_applied_current_term()).then_some(self.applied)
    }

    /// See [`wk_proto::peer::v1::Progress::leader_indexes`].
    pub(crate) fn leader_index(&self, now: Time) -> u64 {
        self.lease_read_index(now).map_or(0, |_| self.log.len() as u64)
    }

    pub(crate) fn leader_silence(&self, now: Time) -> Duration {
        Duration::from_micros(now - self.leader_contact_at)
    }

    pub(crate) fn observe(&self, now: Time) -> GroupState {
        let follower = |(node, progress): (&NodeId, &Progress)| Follower {
            node: *node,
            matched_index: (progress.matched > 0).then_some(progress.matched as u64),
            since_last_ack: progress.acked_at.map(|at| Duration::from_micros(now - at)),
        };
        let (role, followers) = match &self.state {
            State::Leader { progress, .. } => {
                (Role::Leader, progress.iter().filter(|(id, _)| **id != self.id).map(follower).collect())
            }
            State::Candidate { .. } => (Role::Candidate, Vec::new()),
            State::Follower if self.membership().is_voter(self.id) => (Role::Follower, Vec::new()),
            State::Follower => (Role::Learner, Vec::new()),
        };
        let (voters, learners) = self.membership().voters_and_learners();
        let status = Status {
            group: self.group,
            role,
            term: self.term,
            leader: self.leader,
            last_index: Some(self.log.len() as u64),
            applied: Some(self.applied as u64),
            flushed: None,
            purged: None,
            voters,
            is_joint: self.membership().voter_sets.len() > 1,
            learners,
            in_flight: 0,
            followers,
        };
        GroupState { status, is_transferring: self.is_transferring(), leader_silence: None }
    }

    fn is_transferring(&self) -> bool {
        matches!(self.state, State::Leader { is_transferring: true, .. })
    }

    fn has_lease(&self, now: Time) -> bool {
        let State::Leader { progress, .. } = &self.state else { return false };
        self.membership().is_quorum(|id| id == self.id || progress[&id].acked_at.is_some_and(|at| now < at + LEASE))
    }

    fn accepts_writes(&self, now: Time) -> bool {
        self.has_lease(now) && !self.is_transferring()
    }

    fn log_id(&self, index: usize) -> LogId {
        (self.log[index - 1].0.term, index)
    }

    fn last_log_id(&self) -> LogId {
        self.log_id(self.log.len())
    }

    fn durable_len(&self, now: Time) -> usize {
        self.log.partition_point(|(_, durable_at)| *durable_at <= now)
    }

    fn push(&mut self, io: &mut Io<'_>, entry: Entry) {
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((self.log.len() + 1, membership.clone()));
        }
        self.durable_at = io.disk.write(io.now);
        self.log.push((entry, self.durable_at));
    }

    fn truncate(&mut self, len: usize) {
        assert!(len >= self.committed, "committed entries are never removed");
        self.log.truncate(len);
        self.memberships.retain(|(index, _)| *index <= len);
    }

    /// Becomes a follower if `term` is newer.
    fn observe_term(&mut self, io: &mut Io<'_>, term: u64) {
        if term > self.term {
            (self.term, self.state, self.voted_for, self.leader) = (term, State::Follower, None, None);
            self.save_vote(io);
        }
    }

    fn save_vote(&mut self, io: &mut Io<'_>) {
        self.durable_at = io.disk.write(io.now);
        self.vote_saved_at = self.durable_at;
    }

    fn send(&self, io: &mut Io<'_>, to: NodeId, message: Message) {
        io.outbox.entry((self.vote_saved_at.max(io.now), to)).or_default().push((self.group, message));
    }

    fn send_when_durable(&self, io: &mut Io<'_>, to: NodeId, message: Message) {
        io.outbox.entry((self.durable_at.max(io.now), to)).or_default().push((self.group, message));
    }
}
