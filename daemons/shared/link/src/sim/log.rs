//! Model of the message log. The home node is its leader, and each node has a copy.

use std::collections::BTreeMap;

use wk_types::Bucket;

use super::process::Pid;
use super::world::{Act, Broken, World};

/// A write of a channel worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Write {
    /// The worker becomes the owner of the bucket.
    TakeOver,
    /// A message of a connection.
    Append { conn: u64, id: u64 },
    /// Everything before this entry has reached its receivers.
    Cursor(usize),
}

#[derive(Default)]
pub(super) struct Log {
    entries: Vec<(Bucket, Write)>,
    /// Entry of each message.
    messages: BTreeMap<u64, usize>,
}

impl Log {
    pub(super) fn has(&self, id: u64) -> bool {
        self.messages.contains_key(&id)
    }

    /// Returns the messages of a bucket in the first `copy` entries that may not have reached their receivers.
    pub(super) fn journal(&self, bucket: Bucket, copy: usize) -> Vec<(usize, u64)> {
        let of_bucket = || self.entries.iter().take(copy).enumerate().filter(move |(_, (of, _))| *of == bucket);
        let cursor = of_bucket().filter_map(|(_, (_, write))| if let Write::Cursor(cursor) = write { Some(*cursor) } else { None }).max();
        let message =
            |(index, (_, write)): (usize, &(Bucket, Write))| if let Write::Append { id, .. } = write { Some((index, *id)) } else { None };
        of_bucket().filter_map(message).filter(|(index, _)| *index >= cursor.unwrap_or(0)).collect()
    }

    /// Checks that the messages of each connection are in the order in which the client sent them.
    pub(super) fn check_order(&self) -> Result<(), Broken> {
        let mut last: BTreeMap<u64, u64> = BTreeMap::new();
        for (_, write) in &self.entries {
            if let Write::Append { conn, id } = write
                && let Some(before) = last.insert(*conn, *id).filter(|before| before > id)
            {
                return Err(Broken::Order(before, *id));
            }
        }
        Ok(())
    }
}

impl World {
    /// Writes an entry. If the node is not the leader or has no majority, there is no answer, and the channel worker retries.
    pub(super) fn write(&mut self, pid: Pid, number: u64, bucket: Bucket, write: Write) {
        if self.control.home() != pid.node || !self.has_majority(pid.node) || self.process(pid).is_none() {
            return;
        }
        let known = if let Write::Append { id, .. } = write { self.log.messages.get(&id).copied() } else { None };
        let index = known.unwrap_or(self.log.entries.len());
        if known.is_none() {
            self.log.entries.push((bucket, write));
            if let Write::Append { id, .. } = write {
                self.log.messages.insert(id, index);
            }
        }
        let needs = self.log.entries.len();
        for node in self.others(pid.node) {
            self.send(pid.node, node, Box::new(move |w| w.has_copy(node, needs)));
        }
        if let Some(node) = self.nodes.get_mut(&pid.node) {
            node.answers.push((needs, Box::new(move |w: &mut Self| w.written(pid, number, index))));
        }
        self.has_copy(pid.node, needs);
    }

    /// Advances the log copy of a node to `entries`, and sends the answers that were waiting for it.
    pub(super) fn has_copy(&mut self, id: u16, entries: usize) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        if node.lags_until > now {
            let after = node.lags_until - now;
            return self.at(id, after, move |w| w.has_copy(id, entries));
        }
        node.copy = node.copy.max(entries);
        let copy = node.copy;
        let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut node.answers).into_iter().partition(|(needs, _)| *needs <= copy);
        node.answers = later;
        due.into_iter().for_each(|(_, answer): (usize, Act)| answer(self));
    }
}
