//! Tracks which other nodes are reachable. Pure functions: the caller passes the time.
//!
//! Each node numbers its state messages. Each message also contains the last number that it has received from each other node. So both sides notice a
//! network fault in one direction: one side receives nothing, and the other side sees that its messages do not arrive.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use wk_proto::peer::v1 as pb;
use wk_types::NodeId;

use super::processes::is_gateway;
use crate::limits::FIRST_STATE_MAX;

/// Number of sent messages whose send time is remembered. This covers the last few seconds.
const NUMBERS_KEPT: usize = 64;

/// Last known state of another node.
#[derive(Debug, Clone)]
struct Other {
    said: pb::State,
    /// When `said` arrived.
    heard: Instant,
    /// How much the clock of the other node is ahead of ours. Unit: ms.
    clock_ms: i64,
    /// When we sent the newest message that the node has confirmed.
    hears: Option<Instant>,
    /// End of the previous cluster daemon on that node. Set until the new one knows the processes there.
    ended: Option<Ended>,
}

/// End of a previous cluster daemon on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ended {
    /// Time of its last message.
    at: Instant,
    /// Length of the absence that it had announced. Unit: ms.
    back_within_ms: u64,
}

impl Other {
    /// Start of the node's silence: when we last received a message from it, or when we sent the newest message that it confirmed, whichever is
    /// earlier.
    fn silent_since(&self) -> Instant {
        self.hears.map_or(self.heard, |hears| hears.min(self.heard))
    }

    /// End of the previous cluster daemon, if the message `next` comes from a new one that does not know its processes yet.
    fn ended(&self, next: &pb::State) -> Option<Ended> {
        // UNTIL 0.4: a cluster daemon of an earlier release does not send `life`, and starts its message numbers at 1.
        let anew = next.life != self.said.life || (next.life == 0 && next.number < self.said.number);
        let now = || anew.then(|| Ended { at: self.silent_since(), back_within_ms: self.said.back_within_ms });
        if next.begins { self.ended.or_else(now) } else { None }
    }
}

/// Completes the first messages of a restarted cluster daemon, which does not know the processes of its node yet. Missing values are taken from the
/// node's previous message. A gateway is kept in the table only if it was listed before, because no other gateway can have clients yet.
fn goes_on(before: &pb::State, said: pb::State) -> pb::State {
    let named = |life| before.table.iter().flat_map(|table| &table.instances).any(|row| row.incarnation == life);
    let mut table = said.table.or_else(|| before.table.clone());
    table.iter_mut().for_each(|table| table.instances.retain(|row| !is_gateway(row) || named(row.incarnation)));
    pb::State { table, losses: before.losses, met: before.met.clone(), begins: before.begins, ..said }
}

/// Last known state of another node.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Seen {
    /// Its last message. `None`: nothing was received since this process started.
    pub said: Option<pb::State>,
    /// Time since the node's last message, or since we sent the newest message that it has confirmed, whichever is longer. `None`: nothing was
    /// received yet.
    pub silent: Option<Duration>,
    /// How much the clock of the node is ahead of ours. Unit: ms.
    pub clock_ms: i64,
    /// Reason why we cannot connect to the node. Empty: we can.
    pub unreached: String,
    /// Whether our connection to the node is open. Its state arrives on the connection that it opens to us.
    pub is_reached: bool,
    /// Set while the node's cluster daemon has restarted but is not ready yet. Contains the time since the old process ended, and the announced
    /// length of the absence.
    pub resumes: Option<(Duration, Duration)>,
}

impl Seen {
    /// Whether the node is alive, and may still be connecting to this process, which started `up` ago.
    pub fn is_awaited(&self, up: Duration) -> bool {
        self.silent.is_none() && self.is_reached && up < FIRST_STATE_MAX
    }
}

/// States of all other nodes, as this node knows them.
#[derive(Debug, Default)]
pub struct State {
    number: u64,
    /// Numbers of our newest messages, with the times when they were sent.
    said: VecDeque<(u64, Instant)>,
    others: BTreeMap<NodeId, Other>,
    unreached: BTreeMap<NodeId, String>,
    /// Length of the absence that this node announces. 0: none. Unit: ms.
    away_ms: u64,
}

impl State {
    /// `life`: random number of this process. It determines the first message number, so that confirmations for an earlier process do not count.
    pub fn of_life(life: u64) -> Self {
        Self { number: life >> 16, ..Self::default() }
    }

    /// Creates the next message about this node. `of_us` supplies all fields that this module does not track.
    pub fn say(&mut self, now: Instant, of_us: pb::State) -> pb::State {
        self.number += 1;
        self.said.push_back((self.number, now));
        if self.said.len() > NUMBERS_KEPT {
            self.said.pop_front();
        }
        let heard = self.others.iter().map(|(node, other)| (u32::from(node.0), other.said.number)).collect();
        let unreached = self.unreached.iter().map(|(node, why)| (u32::from(node.0), why.clone())).collect();
        pb::State { number: self.number, heard, unreached, back_within_ms: self.away_ms, ..of_us }
    }

    /// Records a message of another node. `us`: this node; `unix_ms`: our clock. Returns whether its processes have changed.
    pub fn hear(&mut self, now: Instant, us: NodeId, unix_ms: i64, node: NodeId, said: pb::State) -> bool {
        let number = said.heard.get(&u32::from(us.0)).copied().unwrap_or(0);
        let hears = self.said.iter().find(|(own, _)| *own == number).map(|(_, at)| *at);
        let before = self.others.get(&node);
        let ended = before.and_then(|other| other.ended(&said));
        // Keep the newest confirmation.
        let hears = hears.max(before.and_then(|other| other.hears));
        let said = match before {
            Some(Other { said: before, .. }) if said.begins => goes_on(before, said),
            _ => said,
        };
        let of = |said: &pb::State| (said.losses, said.met.clone());
        let news = before.is_none_or(|other| other.said.table != said.table || of(&other.said) != of(&said));
        self.others.insert(node, Other { said, heard: now, clock_ms: 0, hears, ended });
        // Silent nodes are updated too, because our own clock may have jumped since their last message.
        for other in self.others.values_mut() {
            let since_ms = i64::try_from(now.duration_since(other.heard).as_millis()).unwrap_or(0);
            other.clock_ms = other.said.unix_ms.saturating_add(since_ms).saturating_sub(unix_ms);
        }
        news
    }

    /// Records why we cannot connect to a node. `None`: we can. Returns whether this has changed.
    pub fn reach(&mut self, node: NodeId, why_not: Option<String>) -> bool {
        match why_not {
            Some(why) => self.unreached.insert(node, why.clone()) != Some(why),
            None => self.unreached.remove(&node).is_some(),
        }
    }

    pub fn seen(&self, now: Instant, node: NodeId) -> Seen {
        let unreached = self.unreached.get(&node).cloned().unwrap_or_default();
        let Some(other) = self.others.get(&node) else { return Seen { unreached, ..Seen::default() } };
        let resumes = other.ended.map(|ended| (now.duration_since(ended.at), Duration::from_millis(ended.back_within_ms)));
        let silent = Some(now.duration_since(other.silent_since()));
        Seen { said: Some(other.said.clone()), silent, clock_ms: other.clock_ms, unreached, is_reached: false, resumes }
    }

    /// Announces in all further messages that this node will soon be away for this time.
    pub fn away_for(&mut self, time: Duration) {
        self.away_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    }

    /// Whether all other nodes have confirmed a message that was sent after `moment`. Nodes that have sent nothing for longer than `within` are
    /// ignored.
    pub fn heard_since(&self, now: Instant, moment: Instant, within: Duration) -> bool {
        let mut speaking = self.others.values().filter(|other| now.duration_since(other.heard) <= within);
        speaking.all(|other| other.hears.is_some_and(|hears| hears > moment))
    }

    /// Removes a node that has left.
    pub fn forget(&mut self, node: NodeId) {
        self.others.remove(&node);
        self.unreached.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::node::v1::{Instance, Table};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_cut_in_one_direction_is_silence_on_both_sides() {
        let one = NodeId(1);
        let two = NodeId(2);
        let began = Instant::now();
        let (mut left, mut right) = (State::default(), State::default());
        let mut now = began;
        for _ in 0..3 {
            now += SECOND;
            let said = left.say(now, pb::State { unix_ms: 5_000, ..pb::State::default() });
            right.hear(now, two, 3_000, one, said);
            let said = right.say(now, pb::State::default());
            left.hear(now, one, 0, two, said);
        }
        assert_eq!(left.seen(now, two).silent, Some(Duration::ZERO));
        assert!(left.heard_since(now, began, SECOND) && !left.heard_since(now, now, SECOND));
        assert!(left.heard_since(now + 5 * SECOND, now, SECOND), "a silent node is ignored");
        assert_eq!(
            (right.seen(now, one).silent, right.seen(now, one).clock_ms),
            (Some(SECOND), 2_000),
            "its last message is not confirmed yet"
        );
        // From now on messages of `right` are lost.
        for _ in 0..5 {
            now += SECOND;
            let said = left.say(now, pb::State::default());
            right.hear(now, two, 0, one, said);
            right.say(now, pb::State::default());
        }
        assert_eq!(left.seen(now, two).silent, Some(5 * SECOND));
        assert_eq!(right.seen(now, one).silent, Some(5 * SECOND), "`right` notices that its messages do not arrive");
    }

    #[test]
    fn a_node_that_heard_an_earlier_life_of_us_does_not_hear_this_one() {
        let us = NodeId(1);
        let node = NodeId(2);
        let now = Instant::now();
        let mut before = State::of_life(5 << 40);
        let last = before.say(now, pb::State::default()).number;
        let mut state = State::of_life(9 << 40);
        state.say(now, pb::State::default());
        state.hear(now, us, 0, node, pb::State { heard: [(1, last)].into(), ..pb::State::default() });
        assert!(!state.heard_since(now, now - SECOND, SECOND));
    }

    #[test]
    fn a_gateway_goes_on_while_its_cluster_daemon_begins() {
        let mut state = State::default();
        let node = NodeId(3);
        let now = Instant::now();
        let table = |gateway| {
            let row = |name: &str, incarnation| Instance { name: name.into(), incarnation, ..Instance::default() };
            Some(Table { instances: vec![row("api@0", gateway), row("gateway@0", gateway)], ..Table::default() })
        };
        let lives = |state: &State| {
            let table = state.seen(now, node).said.and_then(|said| said.table).unwrap_or_default();
            table.instances.iter().map(|row| row.incarnation).collect::<Vec<_>>()
        };
        let mut hear = |said: pb::State| {
            let news = state.hear(now, NodeId(1), 0, node, said);
            let said = state.seen(now, node).said.unwrap();
            (news, said.losses, said.begins, lives(&state))
        };
        let begins = |table| pb::State { table, begins: true, ..pb::State::default() };
        assert_eq!(hear(begins(table(7))), (true, 0, true, vec![7, 7]), "a gateway that was never listed");
        let said = pb::State { table: table(7), losses: 2, met: [(1, 7)].into(), ..pb::State::default() };
        assert_eq!(hear(said), (true, 2, false, vec![7, 7]));
        assert_eq!(hear(begins(None)), (false, 2, false, vec![7, 7]));
        assert_eq!(hear(begins(table(7))), (false, 2, false, vec![7, 7]));
        assert_eq!(hear(begins(table(8))), (true, 2, false, vec![8]), "the new gateway has no clients yet");
        assert_eq!(hear(begins(table(7))), (true, 2, false, vec![7]), "a dropped gateway is not listed again");
        assert!(hear(pb::State::default()).3.is_empty(), "an earlier release reports no processes");
    }

    #[test]
    fn a_node_resumes_from_the_last_word_of_its_life_before_until_it_works() {
        let (node, began) = (NodeId(3), Instant::now());
        // In the first run, restarts are detected only by message numbers, as with an earlier release. In the second run, each process has its own
        // `life`.
        for lives in [[0, 0, 0], [7, 5, 9]] {
            let mut state = State::default();
            let mut hear = |at_s: u32, life: usize, number, begins, back_within_ms| {
                let now = began + at_s * SECOND;
                let said = pb::State { life: lives[life], number, begins, back_within_ms, ..pb::State::default() };
                state.hear(now, NodeId(1), 0, node, said);
                state.seen(now, node).resumes
            };
            assert_eq!([hear(0, 0, 1, true, 0), hear(1, 0, 9, false, 9_000)], [None, None], "it was not known before");
            assert_eq!(hear(3, 1, 1, true, 0), Some((2 * SECOND, 9 * SECOND)));
            assert_eq!(hear(5, 2, 1, true, 0), Some((4 * SECOND, 9 * SECOND)), "a process that never became ready does not reset the time");
            assert_eq!([hear(6, 2, 2, false, 0), hear(7, 2, 3, true, 0)], [None, None]);
        }
    }

    #[test]
    fn trouble_is_news_once() {
        let (mut state, node) = (State::default(), NodeId(3));
        let refused = || Some("connection refused".to_owned());
        assert_eq!(
            [state.reach(node, refused()), state.reach(node, refused()), state.reach(node, None), state.reach(node, None)],
            [true, false, true, false]
        );
        state.reach(node, refused());
        assert_eq!(state.say(Instant::now(), pb::State::default()).unreached.len(), 1);
        assert_eq!(state.seen(Instant::now(), node), Seen { unreached: "connection refused".into(), ..Seen::default() });
        state.forget(node);
        assert_eq!(state.seen(Instant::now(), node), Seen::default());
    }

    #[test]
    fn a_jump_of_the_own_clock_also_changes_the_offset_of_a_silent_node() {
        let (mut state, began, [us, silent, other]) = (State::default(), Instant::now(), [1, 2, 3].map(NodeId));
        let at = |unix_ms| pb::State { unix_ms, ..pb::State::default() };
        state.hear(began, us, 10_000, silent, at(10_000));
        state.hear(began + SECOND, us, 91_000, other, at(11_000));
        assert_eq!([silent, other].map(|node| state.seen(began + SECOND, node).clock_ms), [-80_000; 2]);
    }
}
