//! Model of the message log. The serving node is its leader, and each node has a replica.

use std::collections::BTreeMap;

use wk_types::Bucket;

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
}

impl MessageLog {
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
    /// Writes an entry. If the node is not the leader or has no majority, there is no response, and the channel worker
    /// retries.
    pub(super) fn write_log(&mut self, pid: Pid, write_id: u64, bucket: Bucket, log_write: LogWrite) {
        if self.control_group.serving_node() != pid.node || !self.has_majority(pid.node) || self.process(pid).is_none()
        {
            return;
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
        if let Some(node) = self.nodes.get_mut(&pid.node) {
            node.pending_responses
                .push((required_entries, Box::new(move |sim: &mut Self| sim.on_written(pid, write_id, index))));
        }
        self.replicate_to(pid.node, required_entries);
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
