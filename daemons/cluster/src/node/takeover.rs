//! Chooses the *serving node*, which does the work for the whole cluster, and replaces it when it is lost.
//!
//! The serving node leads all raft groups. When it is silent, the others elect new leaders. The leader of the node group then proposes the next
//! serving node. The proposal is an entry of the raft log, so all nodes agree on it. Such an entry also moves the work away from a node that is alive
//! but was drained by an operator.
//!
//! No acknowledged message is lost, because each new leader has it in its log. The old node can store nothing more, because it no longer leads any
//! group.
//!
//! Only the list of members is stored. Each node regularly compares it with the leaders of the groups, and makes the next step.

mod candidates;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use wk_raft::{Group, GroupId, ReadError, Status};
use wk_types::NodeId;

use super::members::{Change, Member, Members};
use super::steward::{Nodes, Steward, has_copy, is_close};
use crate::ids::IdService;
use crate::limits::{
    ANNOUNCE_STOP_MAX, ASK_AGAIN, BACK_WITHIN, CANNOT_LEAD_MAX, CLOCK_WRONG_MAX, LEADERLESS_MAX, STALL, STATE_EVERY, STEP_MAX,
    STEPS_AT_ONCE, TAKEOVER_EVERY, WITHOUT_OTHERS_LEASES,
};
use candidates::{Stand, Unfit, is_late, is_lost, silence_max, stands, successors};

pub(crate) use candidates::loss;

/// Ensures that one node is always serving. Clones share their state.
#[derive(Debug, Clone)]
pub struct Takeover {
    steward: Steward,
    ids: IdService,
    /// `raft.electionMax`. Followers vote for no other node for this time after each contact with their leader.
    lease: Duration,
    /// Progress of this node in its current turn.
    began: Arc<Mutex<Begun>>,
    /// Cancelled when this node is about to stop.
    leaves: CancellationToken,
}

/// Progress of a node that starts to serve.
#[derive(Debug, Default)]
struct Begun {
    /// Turn in which this node serves.
    turn: Option<u64>,
    /// Groups that this node is confirmed to lead, with all earlier entries applied. They are collected one by one, because on a busy machine there
    /// may be no moment in which all are confirmed.
    certain: HashSet<GroupId>,
}

/// A group without a leader.
#[derive(Debug)]
struct Orphan {
    since: Instant,
    /// When this node last stood for election. A new election too early would invalidate votes that are on their way.
    asked: Option<Instant>,
}

/// State kept between two rounds.
#[derive(Debug, Default)]
struct Watch {
    /// When the serving node was lost, or became late after a restart.
    gone: Option<Instant>,
    /// Groups without a living leader.
    leaderless: HashMap<GroupId, Orphan>,
    /// Groups whose leadership this node has begun to transfer. They accept no more writes here, so the transfer must be completed.
    given: HashSet<GroupId>,
    /// Time since which this node has led the node group while another node is the serving node.
    leads: Option<Instant>,
    /// When this process first saw each member. Silence is counted from then on, so that a new member does not count as lost at once.
    met: HashMap<NodeId, Instant>,
    /// Lost nodes whose clients were already declared lost.
    parted: HashSet<NodeId>,
    /// Lost nodes, each with the time from which its clients may be declared lost.
    suspects: HashMap<NodeId, Instant>,
    /// Start of the previous round.
    previous: Option<Instant>,
    /// Time since which the clock of this node has been wrong.
    wrong_clock: Option<Instant>,
}

impl Takeover {
    /// Does nothing until [`Takeover::run`] is called.
    pub fn new(steward: Steward, ids: IdService) -> Self {
        let lease = steward.links().lease();
        Self { steward, ids, lease, began: Arc::default(), leaves: CancellationToken::new() }
    }

    pub fn steward(&self) -> &Steward {
        &self.steward
    }

    /// How long this node certainly keeps serving after contact with a majority. `None`: no other node can take over.
    pub fn sure_for(&self) -> Option<Duration> {
        (self.nodes().agreed.members().voters().len() > 1).then(|| self.lease * WITHOUT_OTHERS_LEASES)
    }

    fn nodes(&self) -> &Nodes {
        self.steward.nodes()
    }

    /// Reasons why a node should not serve next.
    fn unfit(&self, members: &Members, id: NodeId) -> Unfit {
        let Nodes { node: us, gate, .. } = self.nodes();
        let stores_nothing = match id == *us {
            true => gate.cannot_store().is_some(),
            false => self.steward.links().seen(id).said.is_some_and(|said| !said.cannot_store.is_empty()),
        };
        let is_to_rest = members.get(id).is_some_and(|member| member.drained);
        Unfit { stores_nothing, is_to_rest, has_wrong_clock: self.steward.clocks().is_wrong(id) }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let (mut watch, began) = (Watch::default(), Instant::now());
        loop {
            let round = Instant::now();
            // Cancel-safe: an interrupted step is repeated in the next round.
            tokio::select! {
                () = self.look(&mut watch, began) => {}
                () = stop.cancelled() => return,
            }
            watch.previous = Some(round);
            let pause = if watch.gone.is_some() { TAKEOVER_EVERY } else { STATE_EVERY };
            tokio::select! {
                () = sleep(pause) => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Reads the newest message ids in advance, which makes a takeover faster. Runs until `stop`.
    pub async fn read_ahead(self, stop: CancellationToken) {
        let Nodes { shards, agreed, .. } = self.nodes();
        while stop.run_until_cancelled(sleep(STATE_EVERY)).await.is_some() {
            while shards.newest().is_behind() && agreed.members().home().is_some() && !stop.is_cancelled() {
                let shards = shards.clone();
                if !matches!(spawn_blocking(move || shards.newest().read_next(shards.db())).await, Ok(Ok(_))) {
                    // The takeover itself retries this, and logs the error.
                    return;
                }
            }
        }
    }

    async fn look(&self, watch: &mut Watch, began: Instant) {
        let Nodes { node: us, shards, group: node_group, agreed, gate } = self.nodes();
        let (members, groups) = (agreed.members(), shards.groups().list());
        gate.set_clocks_differ(self.steward.clocks().are_far_apart());
        let Some(home) = members.home() else { return };
        // Disable elections by raft timers, because several candidates would split the votes.
        groups.iter().for_each(|group| group.stand_alone(false));
        watch.met.retain(|id, _| members.get(*id).is_some());
        for member in members.list() {
            watch.met.entry(member.id).or_insert_with(Instant::now);
        }
        let met = watch.met.clone();
        let up = |id: NodeId| met.get(&id).unwrap_or(&began).elapsed();
        let late = home != *us && is_late(&self.steward.links().seen(home), self.lease);
        // A late node that leads the node group keeps its turn. The others only stand in the groups that it could not win, and hand them back.
        let too_late = late && !self.leads(node_group, home).await;
        let lost = |id: NodeId| id != *us && (is_lost(&self.steward.links().seen(id), self.lease, up(id)) || (too_late && id == home));
        watch.given.retain(|id| groups.iter().any(|group| group.id() == *id && group.is_leader()));
        let gone = lost(home);
        watch.gone = (gone || late).then(|| watch.gone.unwrap_or_else(Instant::now));
        let unfit = |id: NodeId| self.unfit(&members, id);
        watch.wrong_clock = unfit(*us).has_wrong_clock.then(|| watch.wrong_clock.unwrap_or_else(Instant::now));
        let successors = successors(&members, |id| !lost(id), unfit);
        let stand = if home == *us { Stand::All } else { stands(&successors, *us, watch.gone.map(|since| since.elapsed())) };
        let mut orphans = Vec::new();
        for group in &groups {
            let leader = group.leader();
            if leader.is_none_or(lost) || (leader != Some(*us) && self.has_stopped_leading(group, leader).await) {
                orphans.push(group.clone());
            }
        }
        elect(orphans, stand, watch).await;
        if home == *us {
            watch.leads = None;
            if let Some(other) = successors.first() {
                // This node has begun to transfer these groups, so they accept no writes here. Complete the transfer first. The other node then hands
                // the groups back.
                let stuck: Vec<Group> = groups.iter().filter(|group| watch.given.contains(&group.id())).cloned().collect();
                hand_over(stuck, *other, watch).await;
            }
            self.go_on_without(&members, lost, watch).await;
            return self.give_way(&members, &groups, watch).await;
        }

        watch.leads = node_group.is_leader().then(|| watch.leads.unwrap_or_else(Instant::now));
        let cannot_lead = watch.leads.is_some_and(|since| since.elapsed() > CANNOT_LEAD_MAX);
        let better = |next: NodeId| unfit(home).stores_nothing && !unfit(next).stores_nothing;
        match successors.first() {
            Some(next) if node_group.is_leader() && (gone || cannot_lead || better(*next)) => self.serve(*next, &members, false).await,
            _ => {
                let near = |group: &&Group| {
                    let status = group.status();
                    status.voters.contains(&home) && has_copy(&status, home, *us)
                };
                hand_over(groups.iter().filter(|group| group.is_leader()).filter(near).cloned().collect(), home, watch).await;
            }
        }
    }

    /// Declares the clients of a silent node lost, so that the cluster no longer waits for them. The node learns of it when it is back.
    async fn go_on_without(&self, members: &Members, lost: impl Fn(NodeId) -> bool, watch: &mut Watch) {
        watch.parted.retain(|id| lost(*id));
        watch.suspects.retain(|id, _| lost(*id));
        let now = Instant::now();
        let grace = if watch.previous.is_some_and(|previous| now - previous > STALL) { STALL } else { Duration::ZERO };
        let mut is_due = |id: NodeId| lost(id) && *watch.suspects.entry(id).or_insert(now + grace) <= now;
        let silent = members.list().iter().find(|member| is_due(member.id) && !watch.parted.contains(&member.id));
        let Some(Member { id, losses, .. }) = silent else { return };
        // Propose this even if the clients already seem to be declared lost. The node's last state may not have arrived, so the node may have new
        // clients.
        let change = Change::Lose { node: *id, losses: losses + 1 };
        // Without a majority the proposal gets no answer. The timeout keeps it from delaying elections. If it succeeds later, it still counts only
        // once.
        match timeout(self.lease, self.nodes().group.propose(change.encode())).await {
            Ok(Ok(_)) => tracing::warn!(node = %id, "a node is silent: the others go on without its clients"),
            _ => return tracing::debug!(node = %id, "clients not declared lost yet, will retry"),
        }
        watch.parted.insert(*id);
    }

    /// Whether the last known leader of a group is alive, but no longer leads. This happens if it lacks entries after a restart, because the other
    /// nodes then do not elect it.
    async fn has_stopped_leading(&self, group: &Group, leader: Option<NodeId>) -> bool {
        let Some(max) = leader.and_then(|leader| silence_max(&self.steward.links().seen(leader), self.lease)) else { return false };
        silence(group).await.is_some_and(|silence| silence > max)
    }

    async fn leads(&self, group: &Group, node: NodeId) -> bool {
        group.leader() == Some(node) && silence(group).await.is_some_and(|silence| silence <= self.lease)
    }

    /// Lets another node with all data serve, if this node stops, was drained, cannot store, or has a wrong clock.
    async fn give_way(&self, members: &Members, groups: &[Group], watch: &Watch) {
        let Nodes { node: us, gate, .. } = self.nodes();
        let (leaves, rests) = (self.leaves(), members.get(*us).is_some_and(|member| member.drained));
        let has_wrong_clock = watch.wrong_clock.is_some_and(|since| since.elapsed() > CLOCK_WRONG_MAX);
        let ours = Unfit { stores_nothing: leaves || gate.is_out(), is_to_rest: leaves || rests, has_wrong_clock };
        if ours == Unfit::default() {
            return;
        }
        let ready = |status: &Status, id| status.voters.contains(&id) && is_close(status, id, *us);
        let close = |id: NodeId| groups.iter().all(|group| !group.is_leader() || ready(&group.status(), id));
        let unfit = |id: NodeId| self.unfit(members, id);
        if let Some(next) = successors(members, close, unfit).first().filter(|next| unfit(**next) < ours) {
            if let Some(why) = gate.cannot_store() {
                tracing::warn!(why, "this node cannot store: another node takes over");
            } else if has_wrong_clock {
                tracing::warn!("the clock of this node differs from all others: another node takes over");
            }
            self.serve(*next, members, true).await;
        }
    }

    /// Proposes that another node serves. `handed`: this node serves now, and hands its work over.
    async fn serve(&self, next: NodeId, members: &Members, handed: bool) {
        let change = Change::Serve { node: next, turn: members.turn() + 1, handed };
        match timeout(STEP_MAX, self.nodes().group.propose(change.encode())).await {
            Ok(Ok(_)) => tracing::warn!(node = %next, "another node serves from now on"),
            Ok(Err(err)) => tracing::debug!(%err, "proposal failed, will retry"),
            Err(_) => tracing::debug!("no majority answers"),
        }
    }

    /// Number of the turn in which this node serves now.
    ///
    /// # Errors
    /// This node does not serve, or cannot be sure that it does. The text gives the reason for the operator.
    pub async fn serves(&self) -> Result<u64, String> {
        let Nodes { node: us, shards, group: node_group, agreed, .. } = self.nodes();
        let members = agreed.members();
        let turn = members.turn();
        if members.home().is_some_and(|home| home != *us) {
            *self.began.lock() = Begun::default();
            return Err("another node serves".to_owned());
        }
        let missing = || super::steward::missing(&members, *us, |node| self.steward.links().seen(node));
        if self.began.lock().turn != Some(turn) {
            let groups = shards.groups().list();
            let leads = groups.len() > usize::from(shards.count()) && groups.iter().all(Group::is_leader);
            if !leads || !self.all_certain(groups).await {
                return Err(missing());
            }
            if members.home().is_some() {
                self.ids_go_on().await;
            }
            self.began.lock().turn = Some(turn);
            tracing::info!(turn, "this node serves, and leads all groups");
        }
        let sure = match timeout(2 * self.lease, node_group.read_barrier()).await {
            Ok(Ok(())) => true,
            // Another node leads the node group, and will soon hand the leadership back. This node cannot know whether it still serves until it has
            // caught up with the log.
            Ok(Err(ReadError::NotLeader { hint: Some(leader) })) => {
                node_group.has_settled() && !is_lost(&self.steward.links().seen(leader), self.lease, Duration::MAX)
            }
            _ => false,
        };
        let now = agreed.members();
        if sure && (now.home(), now.turn()) == (members.home(), turn) { Ok(turn) } else { Err(missing()) }
    }

    /// Whether this node is confirmed to lead all groups, with everything applied that was acknowledged before.
    async fn all_certain(&self, groups: Vec<Group>) -> bool {
        let open: Vec<Group> = {
            let began = self.began.lock();
            groups.into_iter().filter(|group| !began.certain.contains(&group.id())).collect()
        };
        let (wanted, mut answers) = (open.len(), stream::iter(open).map(certain).buffer_unordered(STEPS_AT_ONCE));
        let mut found = HashSet::new();
        while let Some(answer) = answers.next().await {
            found.extend(answer);
        }
        let all = found.len() == wanted;
        self.began.lock().certain.extend(found);
        all
    }

    /// Makes new message ids larger than those of the previous serving node, even if the clocks differ.
    async fn ids_go_on(&self) {
        let shards = self.nodes().shards.clone();
        match spawn_blocking(move || shards.newest().get(shards.db())).await {
            Ok(Ok(newest)) => self.ids.begin_above(newest).await,
            Ok(Err(err)) => tracing::error!(%err, "the newest message id cannot be read"),
            Err(err) => tracing::error!(%err, "the newest message id was not read"),
        }
    }

    /// Announces that this node is about to stop, so that another one takes over as soon as possible.
    pub fn leave(&self) {
        self.leaves.cancel();
    }

    /// Whether this node is about to stop.
    pub fn leaves(&self) -> bool {
        self.leaves.is_cancelled()
    }

    /// Prepares the end of this process: the other nodes take over, or wait for its restart. Returns when they are informed, or after
    /// [`ANNOUNCE_STOP_MAX`].
    pub async fn announce_stop(&self) {
        let Nodes { node: us, shards, agreed, .. } = self.nodes();
        let (members, links) = (agreed.members(), self.steward.links());
        let leads = members.home() == Some(*us) || shards.groups().list().iter().any(Group::is_leader);
        if !leads || successors(&members, |id| !is_lost(&links.seen(id), self.lease, Duration::MAX), |_| Unfit::default()).is_empty() {
            return;
        }
        let known = async {
            if self.leaves.is_cancelled() {
                while shards.groups().list().iter().any(Group::is_leader) {
                    sleep(TAKEOVER_EVERY).await;
                }
            } else {
                links.away_for(BACK_WITHIN);
                let said = Instant::now();
                while !links.heard_since(said) {
                    sleep(TAKEOVER_EVERY).await;
                }
            }
        };
        if timeout(ANNOUNCE_STOP_MAX, known).await.is_err() {
            tracing::warn!("this node stops before all others have confirmed the announcement");
        }
    }
}

/// Time since a group last heard from its leader. `None`: the group does not answer, because it waits for a disk.
async fn silence(group: &Group) -> Option<Duration> {
    timeout(STATE_EVERY, group.leader_silence()).await.ok()?.ok()
}

/// Stands for election in groups without a leader.
async fn elect(orphans: Vec<Group>, stand: Stand, watch: &mut Watch) {
    watch.leaderless.retain(|id, _| orphans.iter().any(|group| group.id() == *id));
    let mut wanted = Vec::new();
    for group in orphans {
        let orphan = watch.leaderless.entry(group.id()).or_insert_with(|| Orphan { since: Instant::now(), asked: None });
        let due = stand == Stand::All || (stand == Stand::Orphans && orphan.since.elapsed() > LEADERLESS_MAX);
        if due && orphan.asked.is_none_or(|asked| asked.elapsed() > ASK_AGAIN) {
            orphan.asked = Some(Instant::now());
            wanted.push(group);
        }
    }
    // The error is ignored: a failed group ends the process soon.
    stream::iter(wanted).for_each_concurrent(STEPS_AT_ONCE, |group| async move { drop(group.stand().await) }).await;
}

/// Asks another node to lead these groups. Each round repeats the request, because a request may be lost, or arrive before the last entries.
async fn hand_over(groups: Vec<Group>, to: NodeId, watch: &mut Watch) {
    watch.given.extend(groups.iter().map(Group::id));
    stream::iter(groups).for_each_concurrent(STEPS_AT_ONCE, |group| async move { drop(group.transfer_leader(to).await) }).await;
}

/// Returns the id of the group if this node is confirmed to lead it.
async fn certain(group: Group) -> Option<GroupId> {
    matches!(timeout(STEP_MAX, group.read_barrier()).await, Ok(Ok(()))).then(|| group.id())
}
