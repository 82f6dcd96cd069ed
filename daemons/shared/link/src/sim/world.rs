//! Clock, random numbers, network and faults of a run.

use std::collections::{BTreeMap, BTreeSet};

use wk_types::Daemon;

use super::Protection;
use super::cluster::{Control, Node};
use super::log::Log;
use super::process::{Pid, Process};

/// Unit: µs.
pub(super) type Time = u64;
pub(super) const MS: Time = 1_000;

/// An action that happens later.
pub(super) type Act = Box<dyn FnOnce(&mut World)>;

/// A connection that waits for an answer is closed after this time without data.
const CONNECTION_TIMEOUT: Time = 1_500 * MS;
const NODES: u16 = 3;
/// Clients send during this time.
pub(super) const LOAD: Time = 5_500 * MS;
/// Time after the load in which everything must finish.
const REST: Time = 8_000 * MS;

/// Random numbers that depend only on the seed.
#[derive(Debug)]
pub(super) struct Rng(u64);

impl Rng {
    pub(super) fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    pub(super) fn within(&mut self, range: std::ops::Range<u64>) -> u64 {
        range.start + self.draw() % (range.end - range.start)
    }

    /// True with this probability in percent.
    pub(super) fn percent(&mut self, of: u64) -> bool {
        self.draw() % 100 < of
    }

    pub(super) fn one<T: Copy>(&mut self, of: &[T]) -> Option<T> {
        (!of.is_empty()).then(|| of[usize::try_from(self.draw()).unwrap_or(0) % of.len()])
    }
}

/// A violated guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Broken {
    /// An acknowledged message is not in the log, or has reached no receiver.
    Lost(u64),
    /// Messages of one client are in the wrong order.
    Order(u64, u64),
    /// Clients of this node have missed a message and do not know it.
    Missed(u16),
    /// A client is logged in but cannot send.
    Deaf(String),
    /// The nodes do not agree, or a client waits forever.
    Stuck(String),
}

/// One direction between two nodes.
#[derive(Default)]
struct Wire {
    /// Increases when the connection is closed. Messages in flight are then lost.
    life: u64,
    cut: bool,
    /// True when the connection was closed during a network cut. It stays closed until the cut ends.
    down: bool,
    /// Arrival time of the last message, because messages cannot overtake each other.
    last: Time,
    /// Actions that wait for the end of the cut.
    held: Vec<Act>,
}

struct Due {
    node: u16,
    life: u64,
    act: Act,
}

pub(super) struct World {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) without: Option<Protection>,
    pub(super) nodes: BTreeMap<u16, Node>,
    pub(super) control: Control,
    pub(super) log: Log,
    /// Messages whose senders have received a SENDACK.
    pub(super) acked: BTreeSet<u64>,
    /// Messages that have reached their receivers.
    pub(super) delivered: BTreeSet<u64>,
    broken: Option<Broken>,
    /// Log of events, to explain a violation.
    story: Vec<String>,
    queue: BTreeMap<(Time, u64), Due>,
    last_number: u64,
    wires: BTreeMap<(u16, u16), Wire>,
    /// Last arrival time between two processes, because messages cannot overtake each other.
    streams: BTreeMap<(Pid, Pid), Time>,
}

impl World {
    /// Runs one simulation.
    pub(super) fn run(seed: u64, without: Option<Protection>) -> Result<(), String> {
        let mut world = Self {
            now: 0,
            without,
            nodes: BTreeMap::new(),
            control: Control::default(),
            log: Log::default(),
            acked: BTreeSet::new(),
            delivered: BTreeSet::new(),
            broken: None,
            story: Vec::new(),
            queue: BTreeMap::new(),
            last_number: 0,
            wires: BTreeMap::new(),
            streams: BTreeMap::new(),
            rng: Rng(seed),
        };
        (1..=NODES).for_each(|id| world.boot(id));
        world.tick();
        let begins = world.rng.within(400..1_500) * MS;
        world.at(0, begins, |w| w.begin_trouble());
        world.until(LOAD);
        while world.now < LOAD + REST && (world.lost().is_some() || world.check_end().is_err()) {
            world.until(world.now + 100 * MS);
        }
        world.judge().map_err(|broken| format!("{broken:?}\n{}", world.story.join("\n")))
    }

    pub(super) fn note(&mut self, what: String) {
        self.story.push(format!("{:9.3} ms  {what}", self.now as f64 / MS as f64));
    }

    fn until(&mut self, end: Time) {
        while self.broken.is_none()
            && let Some(entry) = self.queue.first_entry()
        {
            let (time, number) = *entry.key();
            if time > end {
                break;
            }
            let due = entry.remove();
            self.now = time;
            if due.node > 0 {
                let Some(node) = self.nodes.get(&due.node) else { continue };
                if !node.running || node.life != due.life {
                    continue;
                }
                if node.hangs_until > time {
                    let until = node.hangs_until;
                    self.queue.insert((until, number), due);
                    continue;
                }
            }
            (due.act)(self);
        }
        self.now = end;
    }

    pub(super) fn broke(&mut self, broken: Broken) {
        self.note(format!("{broken:?}"));
        self.broken.get_or_insert(broken);
    }

    /// Returns an acknowledged message that has not reached its receivers.
    fn lost(&self) -> Option<u64> {
        self.acked.iter().copied().find(|id| !self.log.has(*id) || !self.delivered.contains(id))
    }

    fn judge(&mut self) -> Result<(), Broken> {
        if let Some(broken) = self.broken.take() {
            return Err(broken);
        }
        if let Some(id) = self.lost() {
            return Err(Broken::Lost(id));
        }
        assert!(self.acked.len() > 50, "hardly a message got through: {}", self.acked.len());
        self.log.check_order()?;
        if let Some(node) = (1..=NODES).find(|node| self.gateway(*node).is_some_and(|gateway| gateway.missed)) {
            return Err(Broken::Missed(node));
        }
        self.check_end()
    }

    pub(super) fn number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Schedules an action on a node. It is dropped if the node stops or restarts first. Node 0: the action always runs.
    pub(super) fn at(&mut self, node: u16, after: Time, act: impl FnOnce(&mut Self) + 'static) {
        let life = self.nodes.get(&node).map_or(0, |node| node.life);
        let key = (self.now + after, self.number());
        self.queue.insert(key, Due { node, life, act: Box::new(act) });
    }

    /// Returns the duration of a step inside a node. It is usually short, but sometimes the processors are busy.
    pub(super) fn local(&mut self) -> Time {
        // Use busy processors more often here, to provoke the late login answers that this protection is for.
        let busy = if self.without == Some(Protection::Heard) { 25 } else { 4 };
        if self.rng.percent(busy) { self.rng.within(5..60) * MS } else { self.rng.within(20..500) }
    }

    /// Sends a message to another node. It is lost if the connection closes.
    pub(super) fn send(&mut self, from: u16, to: u16, act: Act) {
        let takes = if self.rng.percent(5) { self.rng.within(2..30) * MS } else { self.rng.within(100..1_500) };
        let wire = self.wires.entry((from, to)).or_default();
        if wire.down {
            return;
        }
        wire.last = wire.last.max(self.now + takes);
        let (after, life) = (wire.last - self.now, wire.life);
        self.at(to, after, move |w| {
            let wire = w.wires.entry((from, to)).or_default();
            match wire.life == life {
                true if wire.cut => wire.held.push(act),
                true => act(w),
                false => {}
            }
        });
    }

    /// Sends a message between two processes on any nodes, after all earlier ones. The process reads it some time after it has arrived at the node.
    pub(super) fn carry(&mut self, from: Pid, to: Pid, act: Act) {
        if from.node == to.node {
            return self.read(from, to, act);
        }
        self.send(from.node, to.node, Box::new(move |w| w.read(from, to, act)));
    }

    pub(super) fn read(&mut self, from: Pid, to: Pid, act: Act) {
        let at = self.now + self.local();
        let last = self.streams.entry((from, to)).or_default();
        *last = at.max(*last);
        let after = *last - self.now;
        self.at(to.node, after, act);
    }

    pub(super) fn is_cut(&self, one: u16, other: u16) -> bool {
        [(one, other), (other, one)].iter().any(|way| self.wires.get(way).is_some_and(|wire| wire.cut))
    }

    /// Closes the connection between two nodes. Everything in flight is lost.
    pub(super) fn disconnect(&mut self, one: u16, other: u16) {
        let cut = self.is_cut(one, other);
        for way in [(one, other), (other, one)] {
            let wire = self.wires.entry(way).or_default();
            wire.life += 1;
            wire.down = cut;
            wire.held.clear();
        }
        for (node, gone) in [(one, other), (other, one)] {
            self.lose_streams(node, gone);
        }
    }

    /// Cuts a node off from `others` for a while. With `both` = false, only its outgoing direction is cut.
    fn cut(&mut self, node: u16, others: &[u16], both: bool, time: Time) {
        let ways: Vec<(u16, u16)> =
            others.iter().flat_map(|other| [Some((node, *other)), both.then_some((*other, node))]).flatten().collect();
        for way in &ways {
            self.wires.entry(*way).or_default().cut = true;
        }
        let (pairs, others) = (others.to_vec(), others.to_vec());
        self.at(0, CONNECTION_TIMEOUT.min(time), move |w| {
            if time >= CONNECTION_TIMEOUT {
                pairs.iter().for_each(|other| w.disconnect(node, *other));
            }
        });
        self.at(0, time, move |w| {
            others
                .iter()
                .for_each(|other| [(node, *other), (*other, node)].iter().for_each(|way| w.wires.entry(*way).or_default().down = false));
            for way in ways {
                let wire = w.wires.entry(way).or_default();
                (wire.cut, wire.down) = (false, false);
                for act in std::mem::take(&mut wire.held) {
                    w.at(way.1, 100, act);
                }
            }
        });
    }

    /// Injects a fault at one node, or changes the home node. The other nodes keep a majority.
    fn begin_trouble(&mut self) {
        let (home, other) = (self.control.home(), self.rng.one(&[2, 3]).unwrap_or(2));
        let node = if self.rng.percent(60) { home } else { other };
        let (long, short) = (self.rng.within(2_500..4_000) * MS, self.rng.within(50..1_900) * MS);
        let (others, both) = (self.others(node), self.rng.percent(50));
        let kind = match self.without {
            Some(Protection::GivenUp) => 6,
            Some(Protection::Heard) => 9,
            None => self.rng.draw() % 10,
        };
        self.hold_copies_up();
        self.note(format!("node {node} is in trouble of kind {kind}, for {long} µs if it is long"));
        match kind {
            0..3 => self.kill(node, long),
            3 => self.hang(node, long),
            4 => self.hang(node, short),
            5 => self.cut(node, &others, both, short),
            6 | 7 => self.cut(node, &others, both, long),
            _ => {
                self.rush();
                let after = self.rng.within(2..40) * MS;
                self.at(0, after, move |w| w.serve(other));
            }
        }
    }

    /// Makes the log copies of some nodes lag, possibly until after the home node has changed.
    fn hold_copies_up(&mut self) {
        for node in self.nodes.values_mut() {
            let until = self.now + self.rng.within(1_500..4_500) * MS;
            if self.rng.percent(20) {
                node.lags_until = until;
            }
        }
    }

    fn hang(&mut self, node: u16, time: Time) {
        let until = self.now + time;
        if let Some(node) = self.nodes.get_mut(&node) {
            node.hangs_until = until;
        }
    }

    pub(super) fn process(&mut self, pid: Pid) -> Option<&mut Process> {
        let node = self.nodes.get_mut(&pid.node).filter(|node| node.running)?;
        node.processes.get_mut(&pid.daemon).filter(|process| process.pid == pid)
    }

    pub(super) fn pids(&self, daemon: Daemon) -> Vec<Pid> {
        self.nodes.values().filter(|node| node.running).filter_map(|node| Some(node.processes.get(&daemon)?.pid)).collect()
    }
}
