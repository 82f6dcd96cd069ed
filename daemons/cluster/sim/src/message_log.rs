//! Model of the state of the channel groups, with the checks on writes and reads. Each shard has one bucket.

use std::collections::{BTreeMap, BTreeSet};

use wk_cluster_state::group::{channel_group_id, slot_group_id};
use wk_types::{Bucket, ConnId, NodeId};

use crate::outcome::Violation;
use crate::process::{ItemBody, Pid};
use crate::raft::Payload;
use crate::scenario::Protection;
use crate::simulator::Simulator;

/// Content of a write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LogWrite {
    /// The worker becomes the owner of the bucket.
    TakeOver,
    /// A batch of messages.
    Append(Vec<ItemBody>),
    /// Everything before this entry has reached its receivers.
    Cursor(usize),
}

/// A write of a channel worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Write {
    pub(crate) pid: Pid,
    pub(crate) id: u64,
    pub(crate) bucket: Bucket,
    pub(crate) content: LogWrite,
}

/// The committed writes.
#[derive(Default)]
pub(crate) struct MessageLog {
    /// Messages by bucket and index, without repeated ones.
    journal: BTreeSet<(Bucket, usize, u64)>,
    cursors: BTreeMap<Bucket, usize>,
    /// Entry of each message.
    messages: BTreeMap<u64, (Bucket, usize)>,
    /// Newest message of each connection.
    last_ids: BTreeMap<ConnId, u64>,
    /// Worker that has last taken over each bucket.
    owners: BTreeMap<Bucket, Pid>,
}

impl MessageLog {
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.messages.contains_key(&id)
    }

    pub(crate) fn is_owner(&self, pid: Pid, bucket: Bucket) -> bool {
        self.owners.get(&bucket) == Some(&pid)
    }

    pub(crate) fn record(&mut self, index: usize, write: &Write) -> Result<(), Violation> {
        match &write.content {
            LogWrite::TakeOver => _ = self.owners.insert(write.bucket, write.pid),
            _ if !self.is_owner(write.pid, write.bucket) => return Err(Violation::TwoOwners(format!("{write:?}"))),
            LogWrite::Append(batch) => return batch.iter().try_for_each(|body| self.append(write.bucket, index, body)),
            LogWrite::Cursor(cursor) => _ = self.cursors.insert(write.bucket, *cursor),
        }
        Ok(())
    }

    fn append(&mut self, bucket: Bucket, index: usize, &ItemBody { conn, id, .. }: &ItemBody) -> Result<(), Violation> {
        if self.contains(id) {
            return Ok(());
        }
        self.messages.insert(id, (bucket, index));
        self.journal.insert((bucket, index, id));
        let newer = self.last_ids.insert(conn, id).filter(|previous| *previous > id);
        newer.map_or(Ok(()), |previous| Err(Violation::Reordered(previous, id)))
    }
}

impl Simulator {
    /// Proposes a write. It is never forwarded: if the node does not lead the group, the channel worker retries. The
    /// worker reads permissions and cursors first, so the slot group needs a leader too.
    pub(crate) fn write_log(&mut self, write: Write) {
        let id = write.pid.node;
        let shard = write.bucket.index();
        let slot_replica = |id: NodeId| &self.nodes[&id].replicas[&slot_group_id(shard)];
        let confirms_reads =
            |leader| self.can_call(id, leader) && slot_replica(leader).lease_read_index(self.now).is_some();
        // A message may have passed these reads long ago, so safety must not depend on them.
        let is_deposed = self.committed.map().channel_pool().nodes[usize::from(shard)] != id;
        if is_deposed || slot_replica(id).leader.is_some_and(confirms_reads) {
            let payload = Payload::Write(write);
            self.with_replica(id, channel_group_id(shard), |replica, io| {
                if !replica.is_in_flight(&payload) {
                    replica.propose(io, payload);
                }
            });
        }
    }

    /// Responds to a write that the node of its worker has applied.
    pub(crate) fn on_write_applied(&mut self, index: usize, write: &Write) {
        let start = match write.content {
            LogWrite::TakeOver => self.log.cursors.get(&write.bucket).map_or(0, |cursor| index.min(*cursor)),
            LogWrite::Append(_) | LogWrite::Cursor(_) => index,
        };
        let rows = self.log.journal.range((write.bucket, start, 0)..(write.bucket, index + 1, 0));
        let journal = rows.map(|(_, index, id)| (*index, *id)).collect();
        self.with_channel_worker(write.pid, |channel, io| channel.on_written(io, write.id, index, journal));
    }

    /// Reads an acknowledged message on a node. The read waits for the index that the node's leader confirms, so that
    /// index must include the message.
    pub(crate) fn read_message(&mut self, reader: NodeId, id: u64) {
        let Some((bucket, index)) = self.log.messages.get(&id).copied() else { return };
        let replica = |node: NodeId| &self.nodes[&node].replicas[&channel_group_id(bucket.index())];
        let read_index = match self.scenario.disabled {
            Some(Protection::Barrier) => Some(replica(reader).applied),
            _ => replica(reader).leader.and_then(|leader| replica(leader).lease_read_index(self.now)),
        };
        if replica(reader).is_open && read_index.is_some_and(|read_index| read_index < index) {
            self.record_violation(Violation::StaleRead(reader, id));
        }
    }
}
