//! The cluster daemon: the real state machine of the log, with models of raft and of the rows of users and groups.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message as _;
use tempfile::TempDir;
use wk_cluster_state::apply_metrics::ApplyMetrics;
use wk_cluster_state::group::GroupPlacement;
use wk_cluster_state::messages::command::{CHAT_STATE_VERSION, begin_append};
use wk_cluster_state::messages::newest_id::NewestIdTracker;
use wk_cluster_state::messages::response::ChannelResult;
use wk_cluster_state::messages::stored_query::query_stored;
use wk_cluster_state::messages::{ChannelStateMachine, read};
use wk_link::codec::Reader;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{self as pb, Code};
use wk_raft::{ApplyContext, Entry, StateMachine as _};
use wk_store::{DataDb, GroupId, Options};

use crate::network::{CLUSTER, Network, Packet, Pid};

/// The log of one shard. Runs share it, because opening a database takes longer than a run.
pub(crate) struct Log {
    machine: ChannelStateMachine,
    db: DataDb,
    index: u64,
    _dir: TempDir,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LogState {
    Healthy,
    /// Appends time out. Half of them are committed later.
    TimingOut,
    NoLeader,
    /// No leader, and the node table says so.
    Stopped,
    DiskFull,
}

pub(crate) struct Cluster<'a> {
    pub(crate) log: &'a mut Log,
    pub(crate) state: LogState,
    pub(crate) muted: BTreeSet<String>,
    pub(crate) non_members: BTreeSet<String>,
    /// Newest channel worker that has claimed the buckets.
    owner: Pid,
    uncommitted: Vec<Bytes>,
}

impl Log {
    pub(crate) fn open() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &Options::default()).unwrap();
        let placement = GroupPlacement { group: GroupId(2), shard: 0, shard_count: 1 };
        let journal_head = tokio::sync::watch::channel(0).0;
        let newest_id = NewestIdTracker::default();
        let machine =
            ChannelStateMachine::new(placement, db.clone(), 16, journal_head, newest_id, ApplyMetrics::unregistered());
        Self { machine, db, index: 0, _dir: dir }
    }

    /// Drops the state in memory, as the start of another replica would.
    pub(crate) fn reload(&mut self) {
        self.machine.on_snapshot_installed().unwrap();
    }

    /// Sender, `client_seq` and sequence of each message of a group.
    pub(crate) fn read(&self, channel_id: String) -> Vec<(String, u32, u64)> {
        let channel = Some(pb::ChannelRef { id: channel_id, r#type: 2 });
        let request = pb::ReadRequest { channel, first: 1, limit: 1_000, ..Default::default() };
        let records = read::read_range(&self.db, &request).unwrap().records;
        let messages = StoredMessage::read_all(&records).unwrap().into_iter();
        messages.map(|row| (row.message.from_uid.to_owned(), row.message.client_seq, row.message_seq)).collect()
    }

    fn append(&mut self, batches: &[u8], now_ms: i64) -> pb::AppendReply {
        self.index += 1;
        let index = self.index;
        let mut command = begin_append(CHAT_STATE_VERSION, now_ms, batches.len());
        command.extend_from_slice(batches);
        let context = ApplyContext { applied_record: Bytes::new(), index, is_replay: false };
        let responses =
            self.machine.apply(&context, vec![Entry { index, term: 1, command: command.freeze() }]).unwrap();
        let mut reader = Reader::new(&responses[0]);
        let results = std::iter::from_fn(|| ChannelResult::read(&mut reader).ok());
        pb::AppendReply { channels: results.map(|result| result.to_proto(0, index)).collect() }
    }
}

impl<'a> Cluster<'a> {
    pub(crate) fn new(log: &'a mut Log) -> Self {
        let state = LogState::Healthy;
        Self { log, state, muted: BTreeSet::new(), non_members: BTreeSet::new(), owner: 0, uncommitted: Vec::new() }
    }

    pub(crate) fn on_packet(&mut self, from: Pid, packet: Packet, network: &mut Network) {
        let reply = match packet {
            Packet::Lookup(id, queries) => {
                Packet::LookupReply(id, queries.iter().map(|query| self.query(query)).collect())
            }
            Packet::Append(id, batches) => Packet::AppendReply(id, self.append(from, batches, network)),
            Packet::Activate(_) if from < self.owner => return,
            Packet::Activate(id) => {
                self.owner = from;
                Packet::ActivateReply(id, self.commit(network))
            }
            other => panic!("unexpected {other:?}"),
        };
        network.send(CLUSTER, from, reply);
    }

    /// Commits the appends that have timed out. Returns false if the log cannot commit now.
    pub(crate) fn commit(&mut self, network: &Network) -> bool {
        let can_commit = matches!(self.state, LogState::Healthy | LogState::DiskFull);
        for batches in self.uncommitted.extract_if(.., |_| can_commit) {
            self.log.append(&batches, network.now().unix_ms);
        }
        can_commit
    }

    fn append(&mut self, from: Pid, batches: Bytes, network: &mut Network) -> Result<pb::AppendReply, Code> {
        self.commit(network);
        match self.state {
            _ if from < self.owner => Err(Code::Fenced),
            LogState::Healthy => Ok(self.log.append(&batches, network.now().unix_ms)),
            LogState::TimingOut => {
                self.uncommitted.extend(network.chance(50).then_some(batches));
                Err(Code::UnknownOutcome)
            }
            LogState::NoLeader | LogState::Stopped => Err(Code::NoLeader),
            LogState::DiskFull => Err(Code::DiskFull),
        }
    }

    fn query(&self, query: &pb::Query) -> pb::QueryResult {
        let mut result = pb::QueryResult::default();
        match query.kind.as_ref().unwrap() {
            Kind::Stored(_) if matches!(self.state, LogState::NoLeader | LogState::Stopped) => {
                result.error = Some(pb::Error { code: Code::NoLeader.into(), ..Default::default() });
            }
            Kind::Stored(key) => result = query_stored(&self.log.db, key).unwrap(),
            Kind::Row(key) if key.table() == pb::Table::ChannelInfo => {
                let row = pb::ChannelInfoRow { send_ban: self.muted.contains(&key.id), ..Default::default() };
                result.value = Some(row.encode_to_vec());
            }
            Kind::Contains(key) if key.list.as_ref().unwrap().list() == pb::List::Subscribers => {
                result.number = u64::from(!self.non_members.contains(&key.member));
            }
            _ => {}
        }
        result
    }
}
