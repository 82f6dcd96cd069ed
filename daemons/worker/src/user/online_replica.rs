//! Copy of the [`super::online_file`] in the cluster. When a node is lost, only this copy tells the next owners of its
//! buckets which of its clients are still online for the backend.
//!
//! Each bucket has one queue of the spool, in the same bucket. A row's number is the connection, and its value is the
//! device class and the uid. Reports do not wait for these rows. One request is in flight at a time, so a read never
//! returns a row whose removal has already finished.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use futures_util::stream::{self, StreamExt as _};
use hashbrown::HashMap;
use wk_link::routes::BucketSet;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_rpc::{CallError, ClusterDataClient};
use wk_types::{BUCKETS, Bucket, ConnId, DeviceFlag};

use super::online_file::OnlineEntry;
use crate::limits::{
    INHERITED_CLOSES_MS, ONLINE_READS_IN_FLIGHT, ONLINE_RETRY_DELAY_MS, ONLINE_ROWS_PER_READ, PROPOSE_COMMANDS_MAX,
};

/// Name of the queue of each bucket: the first of `online/0`, `online/1`, … that belongs to it. INVARIANT: these names
/// are stored, so they never change.
static QUEUE_NAMES: LazyLock<BTreeMap<Bucket, String>> = LazyLock::new(|| {
    let mut names = BTreeMap::new();
    for name in (0..).map(|number| format!("online/{number}")) {
        names.entry(Bucket::for_key(&name)).or_insert(name);
        if names.len() == usize::from(BUCKETS) {
            break;
        }
    }
    names
});

/// Change of a row that is not stored yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowChange {
    entry: OnlineEntry,
    is_online: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub enum ReplicaRequest {
    Write(Vec<RowChange>),
    Read(Vec<Bucket>),
}

#[derive(Debug)]
pub enum ReplicaReply {
    /// Changes that were not stored.
    Written(Vec<RowChange>),
    /// Rows of each bucket. `None`: they could not be read.
    Read(Vec<(Bucket, Option<Vec<OnlineEntry>>)>),
}

/// Decides which rows are written and read.
#[derive(Debug, Default)]
pub struct OnlineReplica {
    unsaved: HashMap<ConnId, RowChange>,
    owned: BucketSet,
    stopped: BucketSet,
    /// Gained buckets, each with the time from which it is read. Unit: monotonic ms.
    unread: BTreeMap<Bucket, u64>,
    is_in_flight: bool,
    /// No request begins before this time. Unit: monotonic ms.
    paused_until_ms: u64,
}

impl OnlineReplica {
    /// Sets the buckets of this worker. Those that were `recovered` from a lost node are read at once. For others, the
    /// previous owner and the gateways may still be reporting the last ends.
    pub fn set_buckets(&mut self, owned: BucketSet, recovered: &BucketSet, stopped: BucketSet, now_ms: u64) {
        for bucket in Bucket::all().filter(|bucket| owned.contains(*bucket) && !self.owned.contains(*bucket)) {
            self.unread.insert(bucket, now_ms + if recovered.contains(bucket) { 0 } else { INHERITED_CLOSES_MS });
        }
        self.unread.retain(|bucket, _| owned.contains(*bucket));
        (self.owned, self.stopped) = (owned, stopped);
    }

    /// Records that a connection is online for the backend, or that its end was reported.
    pub fn record(&mut self, entry: OnlineEntry, is_online: bool) {
        self.unsaved.insert(entry.conn, RowChange { entry, is_online });
    }

    pub fn is_in_flight(&self) -> bool {
        self.is_in_flight
    }

    /// Returns the next request, unless one is in flight.
    pub fn next_request(&mut self, now_ms: u64) -> Option<ReplicaRequest> {
        if self.is_in_flight || now_ms < self.paused_until_ms {
            return None;
        }
        let mut due = Vec::new();
        for (&bucket, &due_ms) in &self.unread {
            if due_ms <= now_ms && !self.stopped.contains(bucket) {
                due.push(bucket);
            }
        }
        let request = if due.is_empty() {
            let can_store =
                |_: &ConnId, change: &mut RowChange| !self.stopped.contains(Bucket::for_key(&change.entry.uid));
            let changes = self.unsaved.extract_if(can_store).take(PROPOSE_COMMANDS_MAX);
            let changes: Vec<RowChange> = changes.map(|(_, change)| change).collect();
            if changes.is_empty() { None } else { Some(ReplicaRequest::Write(changes)) }
        } else {
            Some(ReplicaRequest::Read(due))
        };
        self.is_in_flight = request.is_some();
        request
    }

    /// Handles a reply. Returns the connections that an earlier owner has left.
    pub fn on_reply(&mut self, reply: ReplicaReply, now_ms: u64) -> Vec<OnlineEntry> {
        self.is_in_flight = false;
        let retry_at_ms = now_ms + ONLINE_RETRY_DELAY_MS;
        let mut found = Vec::new();
        match reply {
            ReplicaReply::Written(failed) => {
                for change in failed {
                    self.paused_until_ms = retry_at_ms;
                    self.unsaved.entry(change.entry.conn).or_insert(change);
                }
            }
            ReplicaReply::Read(buckets) => {
                for (bucket, rows) in buckets {
                    match rows {
                        Some(rows) if self.unread.remove(&bucket).is_some() => found.extend(rows),
                        _ => {
                            if let Some(due_ms) = self.unread.get_mut(&bucket) {
                                *due_ms = retry_at_ms;
                            }
                        }
                    }
                }
            }
        }
        found.retain(|entry| !self.unsaved.contains_key(&entry.conn));
        found
    }
}

impl ReplicaRequest {
    /// Carries out the request.
    pub async fn run(self, cluster: &ClusterDataClient) -> ReplicaReply {
        match self {
            Self::Write(changes) => {
                let result = cluster.propose(changes.iter().map(RowChange::to_command).collect()).await;
                ReplicaReply::Written(if result.inspect_err(log_retry).is_ok() { Vec::new() } else { changes })
            }
            Self::Read(buckets) => {
                let read =
                    |bucket| async move { (bucket, read_rows(cluster, bucket).await.inspect_err(log_retry).ok()) };
                ReplicaReply::Read(
                    stream::iter(buckets).map(read).buffer_unordered(ONLINE_READS_IN_FLIGHT).collect().await,
                )
            }
        }
    }
}

impl RowChange {
    fn to_command(&self) -> pb::Command {
        let OnlineEntry { conn, device_flag, uid } = &self.entry;
        let queue = queue_name(Bucket::for_key(uid));
        let key = pb::SpoolKey { queue: queue.clone(), time_ms: 0, number: conn.0 };
        let change = match self.is_online {
            true => Change::Spool(pb::SpoolRow { key: Some(key), value: [&[device_flag.0], uid.as_bytes()].concat() }),
            false => Change::Unspool(key),
        };
        pb::Command { routing_id: queue, change: Some(change) }
    }
}

fn log_retry(err: &CallError) {
    tracing::debug!(%err, "rows of online connections will be retried");
}

fn queue_name(bucket: Bucket) -> String {
    QUEUE_NAMES.get(&bucket).cloned().unwrap_or_default()
}

async fn read_rows(cluster: &ClusterDataClient, bucket: Bucket) -> Result<Vec<OnlineEntry>, CallError> {
    let mut entries = Vec::new();
    let mut after = None;
    loop {
        let request =
            pb::SpoolRequest { queue: queue_name(bucket), limit: ONLINE_ROWS_PER_READ, after, all_nodes: false };
        let page = cluster.call(request).await?;
        entries.extend(page.rows.iter().filter_map(decode_row));
        after = page.rows.last().and_then(|row| row.key.clone());
        if !page.more || after.is_none() {
            return Ok(entries);
        }
    }
}

fn decode_row(row: &pb::SpoolRow) -> Option<OnlineEntry> {
    let (flag, uid) = row.value.split_first()?;
    let conn = ConnId(row.key.as_ref()?.number);
    let uid = std::str::from_utf8(uid).ok()?;
    Some(OnlineEntry { conn, device_flag: DeviceFlag(*flag), uid: uid.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(conn: u64) -> OnlineEntry {
        OnlineEntry { conn: ConnId(conn), device_flag: DeviceFlag(1), uid: "ann".into() }
    }

    #[test]
    fn row_is_in_the_bucket_of_its_user() {
        let command = RowChange { entry: entry(7), is_online: true }.to_command();
        let Some(Change::Spool(row)) = command.change else { panic!("not a row") };
        assert_eq!(Bucket::for_key(&command.routing_id), Bucket::for_key("ann"));
        assert_eq!((&row.value[..], decode_row(&row)), (&b"\x01ann"[..], Some(entry(7))));
    }

    #[test]
    fn only_connections_without_a_pending_change_are_inherited() {
        let mut replica = OnlineReplica::default();
        let bucket = Bucket::for_key("ann");
        let owned = BucketSet::from_fn(|other| other == bucket);
        replica.set_buckets(owned.clone(), &owned, BucketSet::default(), 0);
        assert_eq!(replica.next_request(0), Some(ReplicaRequest::Read(vec![bucket])));
        assert!(replica.on_reply(ReplicaReply::Read(vec![(bucket, None)]), 0).is_empty());
        assert_eq!(replica.next_request(1), None, "a failed read is not repeated at once");
        assert!(replica.next_request(ONLINE_RETRY_DELAY_MS).is_some());
        replica.record(entry(1), false);
        assert_eq!(replica.on_reply(ReplicaReply::Read(vec![(bucket, Some(vec![entry(1), entry(2)]))]), 0), [entry(2)]);
    }

    #[test]
    fn failed_write_does_not_undo_a_later_change() {
        let mut replica = OnlineReplica::default();
        replica.record(entry(1), true);
        let Some(ReplicaRequest::Write(changes)) = replica.next_request(0) else { panic!("no write") };
        replica.record(entry(1), false);
        assert_eq!(replica.next_request(0), None);
        replica.on_reply(ReplicaReply::Written(changes), 0);
        let removal = RowChange { entry: entry(1), is_online: false };
        assert_eq!(replica.next_request(ONLINE_RETRY_DELAY_MS), Some(ReplicaRequest::Write(vec![removal])));
    }
}
