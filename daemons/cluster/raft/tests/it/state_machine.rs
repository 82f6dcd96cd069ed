//! State machine for tests, with one row for each command in the data database.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use wk_raft::{
    ApplyContext, Entry, Group, GroupId, Groups, MachineError, Network, NoNetwork, RaftOptions, StateMachine,
};
use wk_store::keys::{self, SysKind};
use wk_store::{
    Batch, Cf, DataDb, Direction, Durability, GroupRows, LogItem, LogWrite, LogWriter, Options, RaftDb, WriterOptions,
};
use wk_testkit::poll::Poller;
use wk_types::NodeId;

pub(crate) struct RowPerCommandMachine {
    pub(crate) db: DataDb,
    pub(crate) group: GroupId,
}

impl RowPerCommandMachine {
    pub(crate) fn boxed(db: &DataDb, group: GroupId) -> Box<dyn StateMachine> {
        Box::new(Self { db: db.clone(), group })
    }
}

fn machine_error(what: &'static str) -> impl Fn(wk_store::StoreError) -> MachineError {
    move |error| MachineError::new(what, error)
}

impl StateMachine for RowPerCommandMachine {
    fn applied_record(&mut self) -> Result<Option<Bytes>, MachineError> {
        self.db.get(Cf::Sys, keys::sys(SysKind::Applied, self.group)).map_err(machine_error("read applied record"))
    }

    fn apply(&mut self, context: &ApplyContext, entries: Vec<Entry>) -> Result<Vec<Bytes>, MachineError> {
        let mut batch = Batch::new();
        for entry in &entries {
            batch.put(Cf::Jrnl, keys::jrnl(self.group, entry.index), &entry.command);
        }
        batch.put(Cf::Sys, keys::sys(SysKind::Applied, self.group), &context.applied_record);
        self.db.write(&batch).map_err(machine_error("write rows"))?;
        Ok(entries.into_iter().map(|entry| entry.command).collect())
    }

    fn rows(&self) -> GroupRows {
        let journal = (Cf::Jrnl, keys::jrnl(self.group, 0).to_vec(), keys::jrnl(self.group, u64::MAX).to_vec());
        GroupRows::new(&self.db, self.group, [journal], Vec::new())
    }

    fn on_snapshot_installed(&mut self) -> Result<(), MachineError> {
        Ok(())
    }
}

pub(crate) fn journal_rows(db: &DataDb, group: GroupId) -> Vec<(Bytes, Bytes)> {
    db.range(Cf::Jrnl, keys::jrnl(group, 0), keys::jrnl(group, u64::MAX), Direction::Forward, usize::MAX).unwrap()
}

pub(crate) fn applied_commands(db: &DataDb, group: GroupId) -> Vec<Bytes> {
    journal_rows(db, group).into_iter().map(|(_, value)| value).collect()
}

/// Commands that a node has applied, without repetitions: commands with an unknown outcome are proposed again.
pub(crate) fn deduped_commands(db: &DataDb, group: GroupId) -> Vec<Bytes> {
    let mut commands = applied_commands(db, group);
    commands.dedup();
    commands
}

/// Makes `replicas[target]` the leader. Repeats the request until it leads, because a request may be lost, or the
/// leader may change meanwhile.
pub(crate) async fn transfer_leadership(replicas: &[&Group], target: usize, node: NodeId) {
    let leads = async || {
        if replicas[target].is_leader() {
            return true;
        }
        for (_, replica) in replicas.iter().enumerate().filter(|(index, _)| *index != target) {
            // The call fails on all nodes except the leader.
            drop(replica.transfer_leader(node).await);
        }
        false
    };
    let poller = Poller::new(Duration::from_secs(180)).every(Duration::from_millis(250));
    poller.assert(&format!("leadership of node {node}"), leads).await;
}

/// Environment variable with the number of threads for the groups of these tests.
pub(crate) const THREADS_ENV: &str = "WK_RAFT_TEST_THREADS";

#[expect(clippy::disallowed_methods, reason = "the test that reruns the others can only pass them a variable")]
fn thread_count() -> usize {
    std::env::var(THREADS_ENV).map_or(1, |count| count.parse().unwrap())
}

/// Both databases and the groups of one node.
pub(crate) struct Node {
    pub(crate) data: DataDb,
    pub(crate) writer: LogWriter,
    pub(crate) groups: Groups,
}

impl Node {
    pub(crate) fn open(path: &std::path::Path, node: u16, network: Arc<dyn Network>, options: &RaftOptions) -> Self {
        let store_options = Options::new(8 << 20);
        let data = DataDb::open(&path.join("data"), &store_options).unwrap();
        let log = Arc::new(RaftDb::open(&path.join("raft"), &store_options).unwrap());
        let writer = LogWriter::start(log.clone(), WriterOptions::default()).unwrap();
        let options = RaftOptions { threads: thread_count(), ..options.clone() };
        let groups = Groups::new(NodeId(node), log, writer.clone(), network, &options).unwrap();
        Self { data, writer, groups }
    }

    pub(crate) fn open_single(path: &std::path::Path) -> Self {
        let options = RaftOptions { purge_step_entries: 64, ..RaftOptions::default() };
        Self::open(path, 1, Arc::new(NoNetwork), &options)
    }

    pub(crate) async fn flush(&self) {
        self.groups.flush_and_purge(|| async { self.data.flush() }).await.unwrap();
    }

    /// Closes a group, so that it can be opened again in this process. A group may apply entries that are still queued
    /// in the log writer, so this waits for the queue. After a real restart that is not needed, because the applied
    /// position is then read from disk.
    pub(crate) async fn close_group(&self, group: GroupId) {
        self.groups.close(group).await;
        let (synced_tx, synced) = tokio::sync::oneshot::channel();
        let done = Box::new(move |result| drop(synced_tx.send(result)));
        self.writer
            .submit(LogItem { write: LogWrite::new(group, Durability::Synced), done: Some(done) })
            .await
            .unwrap();
        synced.await.unwrap().unwrap();
    }

    pub(crate) async fn close(self) {
        self.groups.shutdown().await;
        self.writer.stop();
    }
}

pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}
