//! Tests random sequences of list changes. The simulated network is slow and loses requests and responses, and the
//! owner of the channels crashes. In the end each user has the conversations that follow from the last answered change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::cluster::v1::{List, MergeMode};
use wk_proto::node::v1 as node;
use wk_rpc::{CallError, NodeTableWatch, Table};
use wk_testkit::poll::Poller;
use wk_types::{Bucket, Daemon, InstanceName, Pool};

use super::list_change::Listing;
use super::pending_updates::PendingUpdates;
use super::rebuild::RebuildJob;
use crate::changes::tracker::ChangeTracker;
use crate::cluster_client::ClusterClient;
use crate::fault::InjectedBug;

const GROUP_TYPE: u32 = 2;
const GROUP_IDS: [&str; 2] = ["g1", "g2"];
const INSTANCE: InstanceName = InstanceName { daemon: Daemon::Worker(Pool::Channel), slot: 0 };

/// Kinds, position read, position of commands.
type ConversationRow = (i32, u32, u32);

/// Simulated cluster and network.
#[derive(Debug, Clone, Default)]
struct FakeCluster(Arc<Mutex<ClusterState>>);

#[derive(Debug, Default)]
struct ClusterState {
    /// Seed for the faults of the network; 0: everything arrives at once.
    seed: u64,
    index: u64,
    /// Last sequence of each channel.
    last_seqs: BTreeMap<(String, u32), u64>,
    lists: BTreeMap<(i32, String), BTreeSet<String>>,
    conversations: BTreeMap<(String, String), ConversationRow>,
    pending_updates: BTreeMap<(String, u64), Vec<pb::AddPendingUpdate>>,
    rebuild_markers: BTreeSet<u32>,
}

impl ClusterState {
    fn random(&mut self, below: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % below
    }

    fn apply(&mut self, commands: &[pb::Command]) -> u64 {
        self.index += 1;
        let list = |list: &Option<pb::ListKey>| {
            let key = list.clone().expect("a list");
            (key.list, key.channel.expect("a channel").id)
        };
        for command in commands {
            match command.change.clone().expect("a change") {
                Change::Add(change) => self.lists.entry(list(&change.list)).or_default().extend(change.members),
                Change::Remove(change) => {
                    self.lists.entry(list(&change.list)).or_default().retain(|uid| !change.members.contains(uid));
                }
                Change::AddPendingUpdate(update) => self
                    .pending_updates
                    .entry((update.channel.clone().expect("a channel").id, self.index))
                    .or_default()
                    .push(update),
                Change::ClearPendingUpdates(key) => {
                    let id = key.channel.expect("a channel").id;
                    self.pending_updates.retain(|(channel, index), _| *channel != id || *index > key.index);
                }
                Change::Conversation(change) => self.apply_conversation(&change),
                Change::Put(put) => drop(self.rebuild_markers.insert(put.key.expect("a key").sub)),
                Change::Delete(key) => drop(self.rebuild_markers.remove(&key.sub)),
                other => unreachable!("{other:?}"),
            }
        }
        self.index
    }

    fn apply_conversation(&mut self, change: &pb::ConversationChange) {
        let key = (change.uid.clone(), change.channel.clone().expect("a channel").id);
        let read = change.read.unwrap_or(0);
        let commands = change.commands.unwrap_or(0);
        let old = self.conversations.get(&key).copied();
        let row = match (change.merge_mode(), old) {
            (MergeMode::Leave, _) => {
                self.conversations.remove(&key);
                return;
            }
            (MergeMode::Join, Some(old)) => (old.0 | change.kinds, old.1.max(read), old.2),
            (_, Some(old)) => (old.0 | change.kinds, old.1, old.2),
            (_, None) => (change.kinds, read, commands),
        };
        self.conversations.insert(key, row);
    }

    fn respond(&self, query: &pb::Query) -> pb::QueryResult {
        match query.kind.as_ref().expect("a query") {
            Kind::LastSeq(channel) => {
                let last_seq = self.last_seqs.get(&(channel.id.clone(), channel.r#type)).copied().unwrap_or(0);
                pb::QueryResult { number: last_seq, ..pb::QueryResult::default() }
            }
            Kind::Conversation(key) => {
                let row = self.conversations.get(&(key.uid.clone(), key.channel.clone().expect("a channel").id));
                let conversation = row.map(|row| pb::Conversation { kinds: row.0, ..pb::Conversation::default() });
                pb::QueryResult { conversation, ..pb::QueryResult::default() }
            }
            Kind::Contains(key) => {
                let list = key.list.clone().expect("a list");
                let members = self.lists.get(&(list.list, list.channel.expect("a channel").id));
                let is_member = members.is_some_and(|members| members.contains(&key.member));
                pb::QueryResult { number: u64::from(is_member), ..pb::QueryResult::default() }
            }
            Kind::Row(key) => pb::QueryResult {
                value: self.rebuild_markers.contains(&key.sub).then(|| vec![1]),
                ..pb::QueryResult::default()
            },
            other => unreachable!("{other:?}"),
        }
    }
}

impl FakeCluster {
    /// Simulates a request and its response. Each of them may be lost.
    async fn call<T>(&self, handler: impl FnOnce(&mut ClusterState) -> T + Send) -> Result<T, CallError> {
        let (request_delay_ms, response_delay_ms, fault) = {
            let mut state = self.0.lock();
            if state.seed == 0 { (0, 0, 9) } else { (state.random(20), state.random(20), state.random(10)) }
        };
        sleep(Duration::from_millis(request_delay_ms)).await;
        if fault == 0 {
            return Err(CallError::NotSent);
        }
        let response = handler(&mut self.0.lock());
        sleep(Duration::from_millis(response_delay_ms)).await;
        if fault == 1 { Err(CallError::UnknownOutcome) } else { Ok(response) }
    }
}

impl ClusterClient for FakeCluster {
    fn feature_level(&self) -> u32 {
        wk_types::features::LEVEL_CONVERSATIONS
    }

    async fn ready(&self) {}

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<u64, CallError> {
        self.call(|state| state.apply(&commands)).await
    }

    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        self.call(|state| queries.iter().map(|query| state.respond(query)).collect()).await
    }

    async fn scan(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, CallError> {
        let key = request.list.expect("a list");
        let key = (key.list, key.channel.expect("a channel").id);
        let member = |uid: &String| pb::Member { uid: uid.clone(), ..pb::Member::default() };
        let members = |state: &mut ClusterState| state.lists.get(&key).into_iter().flatten().map(member).collect();
        Ok(pb::ScanReply { members: self.call(members).await?, more: false, changes: Vec::new() })
    }

    async fn pending_updates(&self, buckets: Vec<u32>) -> Result<pb::PendingUpdatesReply, CallError> {
        let found = |state: &mut ClusterState| {
            // `buckets` is sorted.
            let is_requested = |id: &str| buckets.binary_search(&u32::from(Bucket::for_key(id).index())).is_ok();
            let matching = state.pending_updates.iter().filter(|((id, _), _)| is_requested(id));
            matching
                .flat_map(|((_, index), updates)| {
                    updates.iter().map(|update| pb::PendingUpdate { index: *index, update: Some(update.clone()) })
                })
                .collect()
        };
        Ok(pb::PendingUpdatesReply { updates: self.call(found).await?, more: false })
    }

    async fn list_channels(&self, request: pb::ChannelsRequest) -> Result<pb::ChannelsReply, CallError> {
        let channels = |state: &mut ClusterState| {
            let with_messages = state
                .last_seqs
                .keys()
                .map(|(id, channel_type)| (wk_types::channel::strip_cmd_suffix(id).to_owned(), *channel_type));
            let all: BTreeSet<(String, u32)> =
                with_messages.chain(state.lists.keys().map(|(_, id)| (id.clone(), GROUP_TYPE))).collect();
            let matching = all.into_iter().filter(|(id, _)| u32::from(Bucket::for_key(id).index()) == request.bucket);
            matching.map(|(id, channel_type)| pb::ChannelRef { id, r#type: channel_type }).collect()
        };
        Ok(pb::ChannelsReply { channels: self.call(channels).await?, ..Default::default() })
    }
}

/// Action of a backend on one user and one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    AddMember,
    RemoveMember,
    AddToDenylist,
    RemoveFromDenylist,
}

impl Action {
    fn command(self, uid: &str, group: &str) -> pb::Command {
        let list = if matches!(self, Self::AddMember | Self::RemoveMember) { List::Subscribers } else { List::Deny };
        let channel = Some(pb::ChannelRef { id: group.to_owned(), r#type: GROUP_TYPE });
        let change =
            pb::ListChange { list: Some(pb::ListKey { list: list.into(), channel }), members: vec![uid.to_owned()] };
        let change = if matches!(self, Self::AddMember | Self::AddToDenylist) {
            Change::Add(change)
        } else {
            Change::Remove(change)
        };
        pb::Command { routing_id: group.to_owned(), change: Some(change) }
    }

    /// Applies this action to `listing`, and returns the lowest and highest possible position of the user. `last_seqs`:
    /// the group's last sequence before and after.
    fn expected_range(
        self,
        listing: &mut Listing,
        before: Option<(u64, u64)>,
        last_seqs: (u64, u64),
    ) -> Option<(u64, u64)> {
        let (mut low, mut high) = before.unwrap_or_default();
        match self {
            Self::AddMember if listing.is_member => {}
            Self::AddMember => {
                listing.is_member = true;
                low = low.max(last_seqs.0);
                high = high.max(last_seqs.1);
            }
            Self::RemoveMember => listing.is_member = false,
            Self::AddToDenylist => listing.is_denied = true,
            Self::RemoveFromDenylist => listing.is_denied = false,
        }
        (listing.is_member && !listing.is_denied).then_some((low, high))
    }
}

/// Owner of the groups, which can crash and start again.
#[derive(Clone)]
struct ChannelOwner {
    cluster: FakeCluster,
    table: NodeTableWatch,
    bug: Option<InjectedBug>,
    process: Arc<Mutex<(PendingUpdates<FakeCluster>, JoinSet<()>)>>,
}

impl ChannelOwner {
    fn new(cluster: FakeCluster, table: NodeTableWatch, bug: Option<InjectedBug>) -> Self {
        let process = Arc::new(Mutex::new(Self::start(&cluster, &table, bug)));
        Self { cluster, table, bug, process }
    }

    fn start(
        cluster: &FakeCluster,
        table: &NodeTableWatch,
        bug: Option<InjectedBug>,
    ) -> (PendingUpdates<FakeCluster>, JoinSet<()>) {
        let updates =
            PendingUpdates::new(INSTANCE, cluster.clone(), table.clone(), ChangeTracker::default(), true, bug);
        let mut tasks = JoinSet::new();
        tasks.spawn(updates.clone().run());
        (updates, tasks)
    }

    /// Simulates a crash: ends everything in progress, and starts again.
    fn crash(&self) {
        *self.process.lock() = Self::start(&self.cluster, &self.table, self.bug);
    }

    /// One attempt of a caller with a deadline.
    async fn attempt(&self, command: pb::Command) -> bool {
        let (result_tx, result_rx) = tokio::sync::oneshot::channel();
        let call = {
            let mut process = self.process.lock();
            let updates = process.0.clone();
            process.1.spawn(async move {
                let changed = updates.apply_list_change(vec![command], |_| std::future::ready(Ok(()))).await;
                result_tx.send(changed.is_ok()).ok();
            })
        };
        let result = timeout(Duration::from_millis(400), result_rx).await;
        call.abort();
        matches!(result, Ok(Ok(true)))
    }
}

#[derive(Debug, Clone)]
struct History {
    seed: u64,
    /// Actions on each user, in order.
    actions_by_user: Vec<Vec<(usize, Action)>>,
    /// Backends add and remove users without repeating what fails.
    no_retries: bool,
    /// Delays between crashes of the owner. Unit: ms.
    crash_delays_ms: Vec<u64>,
}

fn history() -> impl Strategy<Value = History> {
    let action = prop_oneof![
        3 => Just(Action::AddMember),
        2 => Just(Action::RemoveMember),
        1 => Just(Action::AddToDenylist),
        1 => Just(Action::RemoveFromDenylist),
    ];
    let user = proptest::collection::vec((0..GROUP_IDS.len(), action), 1..6);
    let crash_delays_ms = proptest::collection::vec(1_u64..150, 0..8);
    let all = (1_u64.., proptest::collection::vec(user, 1..4), any::<bool>(), crash_delays_ms);
    all.prop_map(|(seed, actions_by_user, no_retries, crash_delays_ms)| History {
        seed,
        actions_by_user,
        no_retries,
        crash_delays_ms,
    })
}

fn table() -> (watch::Sender<Arc<Table>>, NodeTableWatch) {
    let pools =
        vec![node::PoolSlots { daemon: INSTANCE.daemon.to_string(), slots: vec![0], ..node::PoolSlots::default() }];
    let table = Table::from(node::Table { epoch: 1, pools, ..node::Table::default() });
    let (sender, receiver) = watch::channel(Arc::new(table));
    (sender, NodeTableWatch::from_channel(receiver))
}

/// Runs a test in simulated time.
fn run_with_paused_time<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(test)
}

fn last_seq(cluster: &FakeCluster, group: &str) -> u64 {
    cluster.0.lock().last_seqs.get(&(group.to_owned(), GROUP_TYPE)).copied().unwrap_or(0)
}

/// Changes lists without repeating what fails.
async fn backend_without_retries(
    owner: ChannelOwner,
    uid: String,
    actions: Vec<(usize, Action)>,
) -> Vec<(String, String, Option<(u64, u64)>)> {
    for (group, action) in
        actions.into_iter().filter(|(_, action)| matches!(action, Action::AddMember | Action::RemoveMember))
    {
        owner.attempt(action.command(&uid, GROUP_IDS[group])).await;
    }
    // Wait for the requests in flight. Afterwards, exactly the members must have a conversation.
    sleep(Duration::from_secs(1)).await;
    let members = |group: &str| {
        owner.cluster.0.lock().lists.get(&(List::Subscribers.into(), group.to_owned())).cloned().unwrap_or_default()
    };
    let row = |group: &&str| (uid.clone(), (*group).to_owned(), members(group).contains(&uid).then_some((0, u64::MAX)));
    GROUP_IDS.iter().map(row).collect()
}

/// Changes lists, and returns the conversations that each user should have once everything is answered.
async fn backend_with_retries(
    owner: ChannelOwner,
    uid: String,
    actions: Vec<(usize, Action)>,
) -> Vec<(String, String, Option<(u64, u64)>)> {
    let mut listings = [Listing::default(); GROUP_IDS.len()];
    let mut expected = [None; GROUP_IDS.len()];
    for (group, action) in actions {
        let before = last_seq(&owner.cluster, GROUP_IDS[group]);
        while !owner.attempt(action.command(&uid, GROUP_IDS[group])).await {
            sleep(Duration::from_millis(5)).await;
        }
        expected[group] = action.expected_range(
            &mut listings[group],
            expected[group],
            (before, last_seq(&owner.cluster, GROUP_IDS[group])),
        );
    }
    GROUP_IDS.iter().zip(expected).map(|(group, row)| (uid.clone(), (*group).to_owned(), row)).collect()
}

async fn run_history(history: History, bug: Option<InjectedBug>) -> Result<(), String> {
    let (_sender, table) = table();
    let cluster = FakeCluster::default();
    cluster.0.lock().seed = history.seed;
    let owner = ChannelOwner::new(cluster.clone(), table, bug);
    let mut backends = JoinSet::new();
    for (index, actions) in history.actions_by_user.into_iter().enumerate() {
        let owner = owner.clone();
        let uid = format!("u{index}");
        match history.no_retries {
            true => backends.spawn(backend_without_retries(owner, uid, actions)),
            false => backends.spawn(backend_with_retries(owner, uid, actions)),
        };
    }
    let writer_cluster = cluster.clone();
    let writer = tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(7)).await;
            for group in GROUP_IDS {
                *writer_cluster.0.lock().last_seqs.entry((group.to_owned(), GROUP_TYPE)).or_default() += 1;
            }
        }
    });
    for delay_ms in history.crash_delays_ms {
        sleep(Duration::from_millis(delay_ms)).await;
        owner.crash();
    }
    let expected = backends.join_all().await;
    writer.abort();
    cluster.0.lock().seed = 0;
    owner.crash();
    let deadline = Instant::now() + Duration::from_secs(60);
    while !cluster.0.lock().pending_updates.is_empty() {
        if Instant::now() > deadline {
            return Err("conversations are owed for ever".to_owned());
        }
        sleep(Duration::from_millis(50)).await;
    }
    let state = cluster.0.lock();
    for (uid, group, row) in expected.into_iter().flatten() {
        let actual = state.conversations.get(&(uid.clone(), group.clone())).map(|row| u64::from(row.1));
        let is_expected = match (actual, row) {
            (None, None) => true,
            (Some(read), Some((low, high))) => (low..=high).contains(&read),
            _ => false,
        };
        if !is_expected {
            return Err(format!("{uid} in {group}: {actual:?}, expected {row:?}"));
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn conversations_match_lists_despite_crashes(history in history()) {
        prop_assert_eq!(run_with_paused_time(run_history(history, None)), Ok(()));
    }
}

#[test]
fn detects_change_without_pending_update() {
    let mut runner = TestRunner::deterministic();
    let histories = history();
    let fails = |_| {
        run_with_paused_time(run_history(
            histories.new_tree(&mut runner).expect("a history").current(),
            Some(InjectedBug::NoPendingUpdate),
        ))
        .is_err()
    };
    assert!((0..500).any(fails));
}

/// Waits for the end of a rebuild. Returns the number of created conversations.
async fn wait_for_rebuild(rebuild: &RebuildJob<FakeCluster>, cluster: &FakeCluster) -> u64 {
    let poller = Poller::new(Duration::from_secs(3600)).every(Duration::from_millis(100));
    poller.assert("the end of the rebuild", async || cluster.0.lock().rebuild_markers.len() >= 1024).await;
    rebuild.progress().rows
}

#[test]
fn rebuild_creates_missing_conversations_once() {
    run_with_paused_time(async {
        let (_sender, table) = table();
        let cluster = FakeCluster::default();
        {
            let mut state = cluster.0.lock();
            state.last_seqs.extend([
                (("g1".to_owned(), GROUP_TYPE), 9),
                (("g1____cmd".to_owned(), GROUP_TYPE), 4),
                (("u2@u1".to_owned(), 1), 5),
            ]);
            let members = ["u1", "u2", "u3"].map(str::to_owned);
            state.lists.insert((List::Subscribers.into(), "g1".into()), members.into());
            state.lists.insert((List::Deny.into(), "g1".into()), BTreeSet::from(["u3".to_owned()]));
            state.conversations.insert(("u2".into(), "g1".into()), (3, 1, 0));
        }
        let owner = ChannelOwner::new(cluster.clone(), table.clone(), None);
        let updates = owner.process.lock().0.clone();
        let rebuild = RebuildJob::new(updates, true);
        let job = tokio::spawn(rebuild.clone().run(table));
        assert_eq!(wait_for_rebuild(&rebuild, &cluster).await, 3);
        let rows: Vec<_> = cluster
            .0
            .lock()
            .conversations
            .clone()
            .into_iter()
            .map(|((uid, id), row)| format!("{uid} {id} {row:?}"))
            .collect();
        assert_eq!(rows, ["u1 g1 (3, 9, 4)", "u1 u2@u1 (1, 5, 0)", "u2 g1 (3, 1, 0)", "u2 u2@u1 (1, 5, 0)"]);
        assert_eq!((rebuild.progress().buckets_left, rebuild.progress().channels), (0, 2));
        // A second run on request changes nothing.
        assert_eq!(rebuild.start().await.map(|progress| progress.buckets_left).ok(), Some(1024));
        assert_eq!(wait_for_rebuild(&rebuild, &cluster).await, 3);
        assert_eq!(rebuild.progress().channels, 4);
        job.abort();
    });
}

#[test]
fn rebuild_creates_personal_chats_also_without_an_allow_list() {
    run_with_paused_time(async {
        let (_sender, table) = table();
        let cluster = FakeCluster::default();
        {
            let mut state = cluster.0.lock();
            state.last_seqs.extend([
                (("u2@u1".to_owned(), 1), 5),
                (("u3@u1".to_owned(), 1), 5),
                (("u3@u1____cmd".to_owned(), 1), 2),
            ]);
            state.lists.insert((List::Allow.into(), "u1".into()), BTreeSet::from(["u2".to_owned()]));
        }
        let owner = ChannelOwner::new(cluster.clone(), table.clone(), None);
        let rebuild = RebuildJob::new(owner.process.lock().0.clone(), false);
        let job = tokio::spawn(rebuild.clone().run(table));
        assert_eq!(wait_for_rebuild(&rebuild, &cluster).await, 4);
        let rows: Vec<_> = cluster
            .0
            .lock()
            .conversations
            .clone()
            .into_iter()
            .map(|((uid, id), row)| format!("{uid} {id} {row:?}"))
            .collect();
        assert_eq!(rows, ["u1 u2@u1 (1, 5, 0)", "u1 u3@u1 (3, 5, 2)", "u2 u2@u1 (1, 5, 0)", "u3 u3@u1 (3, 5, 2)"]);
        job.abort();
    });
}
