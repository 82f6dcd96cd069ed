//! The *steward* adds every member of the cluster to every raft group, and lets new nodes join.
//!
//! No progress is stored. Once a second the leader of a group compares the learners and voters of the group with the members of the cluster, and
//! makes the next step. So no step can hang, and a new leader continues where the old one stopped. The serving node leads all groups
//! ([`super::takeover`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt};
use futures_util::{StreamExt, stream};
use tokio_util::sync::CancellationToken;
use wk_lifecycle::Home;
use wk_proto::peer::v1 as pb;
use wk_raft::{Follower, Group, GroupError, Status};
use wk_rpc::clock::unix_ms;
use wk_store::abort_process;
use wk_types::{NodeId, features};

use super::lacks;
use super::machine::SharedLayout;
use super::members::{Change, Member, Members};
use super::shards::Shards;
use crate::append::Gate;
use crate::channel::command::encode_loss;
use crate::channel::gap::Restores;
use crate::config::Peers;
use crate::limits::{
    AWAY_AFTER, CLOCK_APART_MS, COPY_BEHIND_MAX, COPY_SILENT_MAX, MEMBERS_IN_CLUSTER, SETTLE_MAX, STATE_EVERY, STEP_MAX, STEPS_AT_ONCE,
    STEWARD_EVERY, VOTER_SILENT_MAX,
};
use crate::peer::{Desk, Links, Neighbour, Seen, Told};
use crate::upkeep::blocking_flush;

/// The groups of this node, and the state that all nodes share.
#[derive(Debug, Clone)]
pub struct Nodes {
    pub node: NodeId,
    pub shards: Shards,
    pub group: Group,
    /// Layout and members of the cluster.
    pub agreed: SharedLayout,
    /// Whether this node can write to its disk.
    pub gate: Arc<Gate>,
}

#[derive(Debug)]
struct Parts {
    nodes: Nodes,
    links: Links,
    peers: Peers,
}

/// The steward of this node. Clones share it.
#[derive(Debug, Clone)]
pub struct Steward {
    parts: Arc<Parts>,
}

/// Addresses of all members except `but`.
pub fn neighbours(members: &Members, but: NodeId) -> Vec<Neighbour> {
    let others = members.list().iter().filter(|member| member.id != but);
    others.map(|member| Neighbour { node: member.id, address: member.address.to_string() }).collect()
}

/// Explains why the serving node cannot begin: it does not reach a majority of the voters.
pub fn missing(members: &Members, us: NodeId, seen: impl Fn(NodeId) -> Seen) -> String {
    let voters = members.voters();
    let others = voters.iter().filter(|id| **id != us).filter_map(|id| members.get(*id));
    let why = |seen: Seen| match seen.unreached.is_empty() {
        true => "is reached".to_owned(),
        false => seen.unreached,
    };
    let whom: String = others.map(|member| format!(" node {} at {}: {};", member.id, member.address, why(seen(member.id)))).collect();
    format!("needs {} of the {} nodes that keep its data, itself included:{whom}", voters.len() / 2 + 1, voters.len())
}

/// Next change that a group needs.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step {
    /// Add a member as a learner, which then gets all data.
    Copy(NodeId),
    /// Make these nodes the voters.
    Vote(Vec<NodeId>),
    /// Remove a learner that has left the cluster.
    Forget(NodeId),
}

/// Returns the next step for a group that node `us` leads. Only the serving node changes groups.
fn next_step(status: &Status, members: &Members, us: NodeId) -> Option<Step> {
    if members.home()? != us {
        return None;
    }
    let known = |id: &NodeId| status.voters.contains(id) || status.learners.contains(id);
    if let Some(new) = members.list().iter().find(|member| !known(&member.id)) {
        return Some(Step::Copy(new.id));
    }
    let voters = members.voters();
    if status.voters != voters && voters.iter().all(|id| answers(status, *id, us, VOTER_SILENT_MAX)) {
        return Some(Step::Vote(voters));
    }
    status.learners.iter().find(|id| members.get(**id).is_none()).map(|id| Step::Forget(*id))
}

/// Whether a node has nearly all log entries of a group that `us` leads.
pub(super) fn has_copy(status: &Status, node: NodeId, us: NodeId) -> bool {
    let last = status.last_index.unwrap_or(0);
    let near = |has: u64| last.saturating_sub(has) < COPY_BEHIND_MAX;
    node == us || status.followers.iter().any(|copy| copy.node == node && copy.has.is_some_and(near))
}

/// Whether a node has nearly all log entries and answers, so that it could lead at once.
pub(super) fn is_close(status: &Status, node: NodeId, us: NodeId) -> bool {
    answers(status, node, us, COPY_SILENT_MAX)
}

fn answers(status: &Status, node: NodeId, us: NodeId, silent_max: Duration) -> bool {
    let heard = |copy: &Follower| copy.node == node && copy.silent.is_some_and(|silent| silent < silent_max);
    has_copy(status, node, us) && (node == us || status.followers.iter().any(heard))
}

impl Steward {
    /// Creates the steward. It also answers requests of other nodes.
    pub fn new(nodes: Nodes, links: Links, peers: Peers) -> Self {
        let steward = Self { parts: Arc::new(Parts { nodes, links, peers }) };
        // The reference is weak, because the steward owns the links. A strong reference would create a cycle.
        steward.parts.links.staff(Arc::new(Front(Arc::downgrade(&steward.parts))));
        steward
    }

    /// Connections to the other nodes.
    pub fn links(&self) -> &Links {
        &self.parts.links
    }

    pub(super) fn nodes(&self) -> &Nodes {
        &self.parts.nodes
    }

    /// The serving node, and the addresses of this node for clients.
    pub fn home(&self) -> Home {
        let Parts { nodes, peers, .. } = &*self.parts;
        let members = nodes.agreed.members();
        let losses = members.get(nodes.node).map_or(0, |member| member.losses);
        Home {
            node: members.home().unwrap_or(nodes.node).0,
            turn: members.turn(),
            until_ms: 0,
            clients: peers.clients(),
            losses,
            delivers: false,
        }
    }

    /// Whether this node was removed from the cluster.
    pub fn has_left(&self) -> bool {
        let nodes = &self.parts.nodes;
        nodes.agreed.members().has_left(nodes.node)
    }

    /// Waits until this node has applied everything that was acknowledged, including entries acknowledged by a leader that has since failed. If no
    /// other replica is left to confirm this, it continues after [`SETTLE_MAX`].
    pub async fn settle(&self) {
        let Parts { nodes: Nodes { node, shards, agreed, .. }, links, .. } = &*self.parts;
        let lives = |leader: NodeId| leader == *node || links.seen(leader).silent.is_some_and(|silent| silent < AWAY_AFTER);
        let settled = |group: &Group| group.leader().is_some_and(lives) && group.has_settled();
        let all = async {
            while agreed.members().home().is_some() && !shards.groups().list().iter().all(settled) {
                tokio::time::sleep(STATE_EVERY).await;
            }
        };
        if tokio::time::timeout(SETTLE_MAX, all).await.is_err() {
            tracing::warn!("no other copy confirms what was acknowledged last: the newest messages may be missing here");
        }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let (mut changes, mut told) = (self.parts.nodes.agreed.follow(), Told::default());
        let mut ticks = tokio::time::interval(STEWARD_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let members = Arc::clone(&changes.borrow_and_update());
            self.meet(&members);
            self.compare_settings(&members, &mut told);
            // Cancel-safe: an interrupted step is repeated in the next round.
            tokio::select! {
                () = self.round(&members) => {}
                () = stop.cancelled() => return,
            }
            tokio::select! {
                _ = ticks.tick() => {}
                _ = changes.changed() => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Tells the links which nodes belong to the cluster. A node that has just joined does not know the members yet, and accepts all nodes of its
    /// cluster.
    fn meet(&self, members: &Members) {
        let Parts { nodes, links, .. } = &*self.parts;
        if nodes.agreed.get().is_some() {
            let (status, mut others) = (nodes.group.status(), neighbours(members, nodes.node));
            // A removed node may connect until every group has removed it, so that it learns of its removal.
            let belongs = |other: &Neighbour| status.voters.contains(&other.node) || status.learners.contains(&other.node);
            others.extend(links.neighbours().into_iter().filter(|other| members.has_left(other.node) && belongs(other)));
            links.meet(others);
        }
    }

    /// Warns of settings that differ between nodes, because a takeover would change them. The serving node checks all other nodes. Any other node
    /// compares only its own settings with those of the serving node.
    fn compare_settings(&self, members: &Members, told: &mut Told) {
        let (us, Some(home)) = (self.parts.nodes.node, members.home()) else { return };
        for node in members.list().iter().map(|member| member.id).filter(|node| *node != home && (home == us || *node == us)) {
            if let Some(keys) = told.news(node, self.links().unlike(node, home)) {
                tracing::warn!(%node, serves = %home, keys, "settings differ from those of the node that serves: write the same in both files");
            }
        }
    }

    async fn round(&self, members: &Members) {
        let Nodes { node, shards, group, .. } = &self.parts.nodes;
        let Some(home) = members.home() else { return };
        // Open all channel groups now. A group opened by its first message would store this message on one disk only.
        shards.channels().iter().for_each(|channel| shards.start(channel));
        let groups = shards.groups();
        let led: Vec<(Group, Status)> =
            groups.list().into_iter().map(|group| (group.clone(), group.status())).filter(|(group, _)| group.is_leader()).collect();
        let steps: Vec<(Group, Step)> =
            led.iter().filter_map(|(group, status)| Some((group.clone(), next_step(status, members, *node)?))).collect();
        stream::iter(steps).for_each_concurrent(STEPS_AT_ONCE, |(group, step)| make(group, step)).await;
        // Check only the copied entries, not the time of the last contact. On a busy machine there may never be a moment at which all groups have had
        // recent contact with the node.
        let all = 1 + 2 * usize::from(shards.count());
        let complete = |id: NodeId| led.len() == all && led.iter().all(|(_, status)| has_copy(status, id, *node));
        let new = members.list().iter().find(|member| !member.whole && complete(member.id));
        if let Some(new) = new.filter(|_| home == *node) {
            match group.propose(Change::Joined(new.id).encode()).await {
                Ok(_) => tracing::info!(node = %new.id, "a node has a copy of everything"),
                Err(err) => tracing::debug!(%err, "proposal failed, will retry"),
            }
        }
        if home == *node && shards.features() >= features::EDITS {
            self.record_loss(members).await;
        }
    }

    /// Records in each channel group that messages were lost because a majority of the nodes restarted with outdated disks. Clients then read all
    /// messages again.
    async fn record_loss(&self, members: &Members) {
        let Parts { nodes: Nodes { shards, .. }, links, .. } = &*self.parts;
        let told = members.list().iter().filter_map(|member| Some(links.seen(member.id).said?.lost_ms));
        let at_ms = told.chain(shards.groups().list().iter().filter_map(Group::lost_ms)).max().unwrap_or(0);
        if at_ms == 0 {
            return;
        }
        for channel in shards.channels() {
            let known = Restores::read(shards.db(), channel.place().group).is_ok_and(|mut restores| !restores.lose(at_ms));
            if !known && tokio::time::timeout(STEP_MAX, channel.in_order(encode_loss(at_ms), 0)).await.is_err() {
                tracing::debug!(group = channel.place().group.0, "a loss is not recorded yet");
            }
        }
    }

    /// Lets a node join, or explains why not.
    async fn join(&self, request: pb::JoinRequest) -> Result<pb::JoinReply, String> {
        let Parts { nodes: Nodes { node, shards, group, agreed, .. }, links, .. } = &*self.parts;
        let (Some(layout), members) = (agreed.get(), agreed.members()) else { return Ok(pb::JoinReply::default()) };
        if !group.is_leader() {
            let home = members.home().filter(|home| home != node).and_then(|home| links.address_of(home));
            return Ok(pb::JoinReply { ask: home.unwrap_or_default(), ..pb::JoinReply::default() });
        }
        let id =
            u16::try_from(request.node).ok().filter(|id| (1..=1023).contains(id)).map(NodeId).ok_or("cluster.nodeId is not in 1..=1023")?;
        let let_in = pb::JoinReply { cluster: layout.cluster.to_string(), ..pb::JoinReply::default() };
        if members.get(id).is_some_and(|member| member.born == request.born && member.id != *node) {
            return Ok(let_in);
        }
        if id == *node || !members.admits(id, request.born) {
            let free = members.free().map_or_else(|| "another one".to_owned(), |free| free.to_string());
            return Err(format!(
                "another node has or had the number {id}, and none comes back with an empty folder: set cluster.nodeId to {free}"
            ));
        }
        if members.list().len() >= MEMBERS_IN_CLUSTER {
            return Err(format!("the cluster has {MEMBERS_IN_CLUSTER} nodes already, and more are not supported"));
        }
        if request.features < layout.features.max(features::NODES) {
            return Err("its program is older than those of the cluster: upgrade it".to_owned());
        }
        if request.slot_groups != u32::from(layout.shards) {
            return Err(format!(
                "cluster.slotGroupCount is {} there and {} in the cluster: set it alike",
                request.slot_groups, layout.shards
            ));
        }
        let apart_ms = request.unix_ms.saturating_sub(unix_ms());
        if apart_ms.abs() > CLOCK_APART_MS {
            let side = if apart_ms > 0 { "ahead of" } else { "behind" };
            let seconds = apart_ms.unsigned_abs() / 1000;
            return Err(format!("its clock is {seconds} s {side} that of node {node}: set both by NTP (`timedatectl set-ntp true`)"));
        }
        let (address, ours) = links.probe(id, &request.address).await.map_err(|err| {
            let advice = "open the port of cluster.addr there, or set cluster.serverAddr there to an address that the others reach";
            format!("node {node} does not reach it at {} ({err}): {advice}", request.address)
        })?;
        let first = Member { id: *node, address: ours.into(), born: 0, whole: true, drained: false, losses: 0 };
        let new = Member { id, address: address.as_str().into(), born: request.born, whole: false, drained: false, losses: 0 };
        // If the outcome is unknown, the node asks again.
        let Ok(proposed) = group.propose(Change::Join { first, new }.encode()).await else { return Ok(pb::JoinReply::default()) };
        if proposed.response != b"1"[..] {
            return Ok(pb::JoinReply::default());
        }
        tracing::info!(node = %id, address, "a node joins; programs that do not know several nodes refuse these data from now on");
        // Flush now, so that the database contains the new features. An older program then refuses the data with a clear error, instead of stopping
        // at an unknown command in the log.
        if let Err(error) = blocking_flush(shards.db()).await {
            abort_process(&error);
        }
        Ok(let_in)
    }
}

impl Nodes {
    /// State of this node, as the others receive it.
    #[must_use]
    pub fn of_us(&self) -> pb::State {
        let (mut applied, groups) = (Vec::new(), self.shards.groups().list());
        for group in &groups {
            // The list is indexed by group number.
            applied.resize(usize::try_from(group.id().0).unwrap_or(0), 0);
            applied.push(group.status().applied.unwrap_or(0));
        }
        let version = env!("CARGO_PKG_VERSION").into();
        let state_bytes = self.shards.db().arrived_bytes();
        let refuses_copies = self.shards.db().refuses_copies().unwrap_or_default();
        let cannot_store = self.gate.cannot_store().unwrap_or_default();
        let unix_ms = unix_ms();
        let (groups_lacking, lacks) = lacks::of(&groups, unix_ms);
        pb::State {
            features: features::NEWEST,
            version,
            unix_ms,
            applied,
            state_bytes,
            refuses_copies,
            cannot_store,
            groups_lacking,
            lacks,
            lost_ms: groups.iter().filter_map(Group::lost_ms).max().unwrap_or(0),
            ..pb::State::default()
        }
    }
}

/// Makes one step. If it fails, the next round repeats it.
async fn make(group: Group, step: Step) {
    let id = group.id().0;
    let made = async {
        match &step {
            Step::Copy(node) => group.add_learner(*node).await,
            Step::Vote(voters) => group.change_voters(voters).await,
            Step::Forget(node) => group.remove_learner(*node).await,
        }
    };
    match tokio::time::timeout(STEP_MAX, made).await.unwrap_or(Err(GroupError::Deadline)) {
        Ok(()) => tracing::debug!(group = id, ?step, "made"),
        Err(err) => tracing::debug!(group = id, ?step, %err, "not made yet"),
    }
}

/// Answers requests of other nodes.
struct Front(std::sync::Weak<Parts>);

impl Front {
    fn steward(&self) -> Option<Steward> {
        self.0.upgrade().map(|parts| Steward { parts })
    }
}

impl Desk for Front {
    fn join(&self, request: pb::JoinRequest) -> BoxFuture<'static, pb::JoinReply> {
        let steward = self.steward();
        async move {
            let Some(steward) = steward else { return pb::JoinReply::default() };
            let node = request.node;
            steward.join(request).await.unwrap_or_else(|refusal| {
                tracing::warn!(node, refusal, "a node is not let in");
                pb::JoinReply { refusal, ..pb::JoinReply::default() }
            })
        }
        .boxed()
    }

    fn operate(&self, command: Bytes) -> BoxFuture<'static, Option<Bytes>> {
        let steward = self.steward();
        async move { Some(steward?.parts.nodes.group.propose(command).await.ok()?.response) }.boxed()
    }

    fn of_us(&self) -> pb::State {
        let Some(parts) = self.0.upgrade() else { return pb::State::default() };
        pb::State { clients: parts.peers.clients().tcp, ..parts.nodes.of_us() }
    }
}

const _: () = assert!(STEWARD_EVERY.as_millis() <= Duration::from_secs(1).as_millis(), "a new node gets its copies soon");

#[cfg(test)]
mod tests {
    use wk_raft::{Follower, GroupId, Role};

    use super::*;

    fn status(voters: &[u16], learners: &[u16], followers: &[(u16, u64)]) -> Status {
        let copy = |(node, has): &(u16, u64)| Follower { node: NodeId(*node), has: Some(*has), silent: Some(Duration::from_millis(200)) };
        Status {
            group: GroupId(1),
            role: Role::Leader,
            term: 1,
            leader: None,
            last_index: Some(1_000),
            applied: Some(1_000),
            flushed: None,
            purged: None,
            voters: voters.iter().copied().map(NodeId).collect(),
            learners: learners.iter().copied().map(NodeId).collect(),
            in_flight: 0,
            followers: followers.iter().map(copy).collect(),
        }
    }

    fn members(whole: &[u16], joining: &[u16]) -> Members {
        let mut members = Members::default();
        let of = |id: u16| Member { id: NodeId(id), address: "a:1".into(), born: 5, whole: false, drained: false, losses: 0 };
        for id in whole.iter().skip(1).chain(joining) {
            assert!(members.apply(Change::Join { first: of(whole[0]), new: of(*id) }));
        }
        for id in whole.iter().skip(1) {
            assert!(members.apply(Change::Joined(NodeId(*id))));
        }
        members
    }

    #[test]
    fn a_group_grows_step_by_step_and_shrinks_again() {
        let us = NodeId(1);
        let next = |status: &Status, members: &Members| next_step(status, members, us);
        assert_eq!(next(&status(&[1], &[], &[]), &Members::default()), None, "a node alone");
        assert_eq!(next(&status(&[1], &[], &[]), &members(&[1], &[2, 3])), Some(Step::Copy(NodeId(2))));
        assert_eq!(next(&status(&[1], &[2], &[(2, 0)]), &members(&[1], &[2, 3])), Some(Step::Copy(NodeId(3))));
        assert_eq!(next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 5)]), &members(&[1, 2], &[3])), None, "node 3 has no full copy yet");
        let all = members(&[1, 2, 3], &[]);
        assert_eq!(next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 5)]), &all), None, "a lagging voter would delay the others");
        let voters = [1, 2, 3].map(NodeId).to_vec();
        assert_eq!(next(&status(&[1], &[2, 3], &[(2, 1_000), (3, 990)]), &all), Some(Step::Vote(voters)));
        let three = status(&[1, 2, 3], &[], &[(2, 1_000), (3, 1_000)]);
        assert_eq!(next(&three, &all), None);
        assert_eq!(next(&three, &members(&[1, 2], &[])), Some(Step::Vote(vec![us])));
        assert_eq!(next(&status(&[1], &[2, 3], &[]), &members(&[1, 2], &[])), Some(Step::Forget(NodeId(3))));
    }

    #[test]
    fn a_group_goes_to_nodes_that_are_near_and_answer() {
        let of = |has| status(&[1, 2, 3], &[], &[(1, has), (3, 1_000)]);
        assert!(is_close(&of(1_000), NodeId(1), NodeId(2)) && !is_close(&of(10), NodeId(1), NodeId(2)));
        assert_eq!(next_step(&of(1_000), &members(&[1, 2, 3], &[]), NodeId(2)), None, "only the serving node changes groups");
    }
}
