//! Model of the message log. Each shard has its own leader, and each node has a replica of all shards.

use std::collections::BTreeMap;

use wk_types::{Bucket, NodeId};

use super::Protection;
use super::cluster::SHARDS;
use super::process::Pid;
use super::simulator::{Action, Simulator, Violation};

/// A write of a channel worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogWrite {
    /// The worker becomes the owner of the bucket.
    TakeOver,
    /// A message of a connection.
    Append { conn: u64, id: u64 },
    /// Everything before this entry has reached its receivers.
    Cursor(usize),
}

#[derive(Default)]
pub(super) struct MessageLog {
    entries: Vec<(Bucket, LogWrite)>,
    /// Entry of each message.
    messages: BTreeMap<u64, usize>,
    /// Worker that has last taken over each bucket.
    owners: BTreeMap<Bucket, Pid>,
    /// Node that leads each shard; 0: none yet.
    leaders: [u16; SHARDS],
}

impl MessageLog {
    fn leader(&self, bucket: Bucket) -> u16 {
        self.leaders[usize::from(bucket.index()) % SHARDS]
    }

    pub(super) fn contains(&self, id: u64) -> bool {
        self.messages.contains_key(&id)
    }

    /// Returns the messages of a bucket in the first `applied_entries` entries that may not have reached their
    /// receivers.
    pub(super) fn journal(&self, bucket: Bucket, applied_entries: usize) -> Vec<(usize, u64)> {
        let bucket_entries = || {
            self.entries
                .iter()
                .take(applied_entries)
                .enumerate()
                .filter(move |(_, (entry_bucket, _))| *entry_bucket == bucket)
        };
        let cursor = bucket_entries()
            .filter_map(
                |(_, (_, log_write))| if let LogWrite::Cursor(cursor) = log_write { Some(*cursor) } else { None },
            )
            .max();
        let message = |(index, (_, log_write)): (usize, &(Bucket, LogWrite))| {
            if let LogWrite::Append { id, .. } = log_write { Some((index, *id)) } else { None }
        };
        bucket_entries().filter_map(message).filter(|(index, _)| *index >= cursor.unwrap_or(0)).collect()
    }

    /// Checks that the messages of each connection are in the order in which the client sent them.
    pub(super) fn check_order(&self) -> Result<(), Violation> {
        let mut last_ids: BTreeMap<u64, u64> = BTreeMap::new();
        for (_, log_write) in &self.entries {
            if let LogWrite::Append { conn, id } = log_write
                && let Some(previous) = last_ids.insert(*conn, *id).filter(|previous| previous > id)
            {
                return Err(Violation::Reordered(previous, *id));
            }
        }
        Ok(())
    }
}

impl Simulator {
    /// True when a majority accepts the appends and vote requests of a node.
    fn has_log_quorum(&self, id: u16) -> bool {
        self.has_majority(id, |other| self.disabled == Some(Protection::LogFence) || !self.refuses(other, id))
    }

    /// Now and then, lets a node lead the shards whose preferred leader it is in its own map, which may be outdated.
    pub(super) fn elect_shard_leaders(&mut self) {
        for (id, node) in &self.nodes {
            for shard in (0..SHARDS).filter(|shard| node.map().preferred_leader(*shard) == Some(NodeId(*id))) {
                if self.log.leaders[shard] != *id && self.rng.chance(30) && self.has_log_quorum(*id) {
                    self.log.leaders[shard] = *id;
                }
            }
        }
    }

    /// Writes an entry. It is never forwarded: if the node is not the leader or has no quorum, there is no response,
    /// and the channel worker retries.
    pub(super) fn write_log(&mut self, pid: Pid, write_id: u64, bucket: Bucket, log_write: LogWrite) {
        if self.log.leader(bucket) != pid.node || !self.has_log_quorum(pid.node) {
            return;
        }
        if log_write == LogWrite::TakeOver {
            self.log.owners.insert(bucket, pid);
        } else if self.log.owners.get(&bucket) != Some(&pid) {
            self.record_violation(Violation::TwoOwners(format!("{log_write:?} in {bucket:?} by {pid:?}")));
        }
        let existing =
            if let LogWrite::Append { id, .. } = log_write { self.log.messages.get(&id).copied() } else { None };
        let index = existing.unwrap_or(self.log.entries.len());
        if existing.is_none() {
            self.log.entries.push((bucket, log_write));
            if let LogWrite::Append { id, .. } = log_write {
                self.log.messages.insert(id, index);
            }
        }
        let required_entries = self.log.entries.len();
        for node in self.other_nodes(pid.node) {
            self.send(pid.node, node, Box::new(move |sim| sim.replicate_to(node, required_entries)));
        }
        self.when_applied(pid.node, required_entries, Box::new(move |sim| sim.on_written(pid, write_id, index)));
        self.replicate_to(pid.node, required_entries);
    }

    /// Reads an acknowledged message on a node. The read is given up if the leader does not answer its barrier.
    pub(super) fn read_message(&mut self, reader: u16, id: u64) {
        let Some(index) = self.log.messages.get(&id).copied() else { return };
        let read = move |sim: &mut Self| {
            if sim.nodes[&reader].applied_entries <= index {
                sim.record_violation(Violation::StaleRead(reader, id));
            }
        };
        if self.disabled == Some(Protection::Barrier) {
            return self.schedule(reader, 0, read);
        }
        let bucket = self.log.entries[index].0;
        let leader = self.log.leader(bucket);
        let answer = move |sim: &mut Self| {
            let applied_entries = sim.nodes[&leader].applied_entries;
            // A new leader answers only when it has applied the entries of its predecessor.
            let has_settled = sim.log.entries[applied_entries..].iter().all(|(other, _)| *other != bucket);
            if sim.log.leader(bucket) == leader && has_settled && !sim.refuses(leader, reader) {
                sim.send(
                    leader,
                    reader,
                    Box::new(move |sim| sim.when_applied(reader, applied_entries, Box::new(read))),
                );
            }
        };
        self.send(reader, leader, Box::new(answer));
    }

    /// Runs an action when a node has applied this number of entries.
    fn when_applied(&mut self, id: u16, entries: usize, action: Action) {
        match self.nodes.get_mut(&id).filter(|node| node.applied_entries < entries) {
            Some(node) => node.pending_responses.push((entries, action)),
            None => action(self),
        }
    }

    /// Advances the log replica of a node to `entries`, and sends the responses that were waiting for it.
    pub(super) fn replicate_to(&mut self, id: u16, entries: usize) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.lags_until > now {
            let delay = node.lags_until - now;
            return self.schedule(id, delay, move |sim| sim.replicate_to(id, entries));
        }
        node.applied_entries = node.applied_entries.max(entries);
        let applied_entries = node.applied_entries;
        let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut node.pending_responses)
            .into_iter()
            .partition(|(required_entries, _)| *required_entries <= applied_entries);
        node.pending_responses = later;
        due.into_iter().for_each(|(_, respond): (usize, Action)| respond(self));
    }
}
