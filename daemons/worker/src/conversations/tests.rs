//! Tests random sequences of list changes. The simulated network is slow and loses requests and answers, and the owner of the channels crashes. In
//! the end each user has the conversations that follow from the last answered change.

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
use wk_proto::cluster::v1::query::Of;
use wk_proto::cluster::v1::{How, List};
use wk_proto::node::v1 as node;
use wk_rpc::{CallError, Table, TableWatch};
use wk_types::{Bucket, Daemon, InstanceName, Pool};

use super::cluster::Cluster;
use super::ledger::Ledger;
use super::rebuild::Rebuild;
use crate::fault::Bug;
use crate::rpc::changes::Changes;

const GROUP: u32 = 2;
const GROUPS: [&str; 2] = ["g1", "g2"];
const ME: InstanceName = InstanceName { daemon: Daemon::Worker(Pool::Channel), slot: 0 };

/// Kinds, position read, position of commands.
type Row = (i32, u32, u32);

/// Simulated cluster and network.
#[derive(Debug, Clone, Default)]
struct World(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// Seed for the faults of the network; 0: everything arrives at once.
    seed: u64,
    index: u64,
    /// Last sequence of each log.
    logs: BTreeMap<(String, u32), u64>,
    lists: BTreeMap<(i32, String), BTreeSet<String>>,
    conversations: BTreeMap<(String, String), Row>,
    owed: BTreeMap<(String, u64), Vec<pb::Owe>>,
    notes: BTreeSet<u32>,
}

impl State {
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
                Change::Owe(owe) => self.owed.entry((owe.channel.clone().expect("a channel").id, self.index)).or_default().push(owe),
                Change::Paid(key) => {
                    let id = key.channel.expect("a channel").id;
                    self.owed.retain(|(channel, index), _| *channel != id || *index > key.index);
                }
                Change::Conversation(change) => self.conversation(&change),
                Change::Put(put) => drop(self.notes.insert(put.key.expect("a key").sub)),
                Change::Delete(key) => drop(self.notes.remove(&key.sub)),
                other => unreachable!("{other:?}"),
            }
        }
        self.index
    }

    fn conversation(&mut self, change: &pb::ConversationChange) {
        let key = (change.uid.clone(), change.channel.clone().expect("a channel").id);
        let (read, commands) = (change.read.unwrap_or(0), change.commands.unwrap_or(0));
        let old = self.conversations.get(&key).copied();
        let row = match (change.how(), old) {
            (How::Leave, _) => {
                self.conversations.remove(&key);
                return;
            }
            (How::Join, Some(old)) => (old.0 | change.kinds, old.1.max(read), old.2),
            (_, Some(old)) => (old.0 | change.kinds, old.1, old.2),
            (_, None) => (change.kinds, read, commands),
        };
        self.conversations.insert(key, row);
    }

    fn answer(&self, query: &pb::Query) -> pb::Answer {
        match query.of.as_ref().expect("a query") {
            Of::LastSeq(channel) => {
                let number = self.logs.get(&(channel.id.clone(), channel.r#type)).copied().unwrap_or(0);
                pb::Answer { number, ..pb::Answer::default() }
            }
            Of::Conversation(key) => {
                let row = self.conversations.get(&(key.uid.clone(), key.channel.clone().expect("a channel").id));
                let conversation = row.map(|row| pb::Conversation { kinds: row.0, ..pb::Conversation::default() });
                pb::Answer { conversation, ..pb::Answer::default() }
            }
            Of::Contains(key) => {
                let list = key.list.clone().expect("a list");
                let members = self.lists.get(&(list.list, list.channel.expect("a channel").id));
                let number = u64::from(members.is_some_and(|members| members.contains(&key.member)));
                pb::Answer { number, ..pb::Answer::default() }
            }
            Of::Row(key) => pb::Answer { value: self.notes.contains(&key.sub).then(|| vec![1]), ..pb::Answer::default() },
            other => unreachable!("{other:?}"),
        }
    }
}

impl World {
    /// Simulates a request and its answer. Each of them may be lost.
    async fn call<T>(&self, done: impl FnOnce(&mut State) -> T + Send) -> Result<T, CallError> {
        let (there, back, fate) = {
            let mut state = self.0.lock();
            if state.seed == 0 { (0, 0, 9) } else { (state.random(20), state.random(20), state.random(10)) }
        };
        sleep(Duration::from_millis(there)).await;
        if fate == 0 {
            return Err(CallError::NotSent);
        }
        let answer = done(&mut self.0.lock());
        sleep(Duration::from_millis(back)).await;
        if fate == 1 { Err(CallError::UnknownOutcome) } else { Ok(answer) }
    }
}

impl Cluster for World {
    fn features(&self) -> u32 {
        wk_types::features::CONVERSATIONS
    }

    async fn ready(&self) {}

    async fn propose(&self, commands: Vec<pb::Command>) -> Result<u64, CallError> {
        self.call(|state| state.apply(&commands)).await
    }

    async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::Answer>, CallError> {
        self.call(|state| queries.iter().map(|query| state.answer(query)).collect()).await
    }

    async fn scan(&self, request: pb::ScanRequest) -> Result<pb::ScanReply, CallError> {
        let key = request.list.expect("a list");
        let key = (key.list, key.channel.expect("a channel").id);
        let member = |uid: &String| pb::Member { uid: uid.clone(), ..pb::Member::default() };
        let members = |state: &mut State| state.lists.get(&key).into_iter().flatten().map(member).collect();
        Ok(pb::ScanReply { members: self.call(members).await?, more: false })
    }

    async fn owed(&self, buckets: Vec<u32>) -> Result<pb::OwedReply, CallError> {
        let found = |state: &mut State| {
            // `buckets` is sorted.
            let asked = |id: &str| buckets.binary_search(&u32::from(Bucket::of(id).index())).is_ok();
            let ours = state.owed.iter().filter(|((id, _), _)| asked(id));
            ours.flat_map(|((_, index), owed)| owed.iter().map(|owe| pb::Owed { index: *index, owe: Some(owe.clone()) })).collect()
        };
        Ok(pb::OwedReply { owed: self.call(found).await?, more: false })
    }

    async fn channels(&self, request: pb::ChannelsRequest) -> Result<pb::ChannelsReply, CallError> {
        let channels = |state: &mut State| {
            let logs = state.logs.keys().map(|(id, kind)| (wk_types::channel::base_id(id).to_owned(), *kind));
            let all: BTreeSet<(String, u32)> = logs.chain(state.lists.keys().map(|(_, id)| (id.clone(), GROUP))).collect();
            let ours = all.into_iter().filter(|(id, _)| u32::from(Bucket::of(id).index()) == request.bucket);
            ours.map(|(id, kind)| pb::ChannelRef { id, r#type: kind }).collect()
        };
        Ok(pb::ChannelsReply { channels: self.call(channels).await?, ..Default::default() })
    }
}

/// Action of a backend on one user and one group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Act {
    Add,
    Remove,
    Deny,
    Allow,
}

impl Act {
    fn command(self, uid: &str, group: &str) -> pb::Command {
        let list = if matches!(self, Self::Add | Self::Remove) { List::Subscribers } else { List::Deny };
        let channel = Some(pb::ChannelRef { id: group.to_owned(), r#type: GROUP });
        let change = pb::ListChange { list: Some(pb::ListKey { list: list.into(), channel }), members: vec![uid.to_owned()] };
        let change = if matches!(self, Self::Add | Self::Deny) { Change::Add(change) } else { Change::Remove(change) };
        pb::Command { routing_id: group.to_owned(), change: Some(change) }
    }

    /// Lowest and highest possible position of the user after this action. `logs`: the group's last sequence before and after.
    fn follows(self, before: Option<(u64, u64)>, logs: (u64, u64)) -> Option<(u64, u64)> {
        match self {
            Self::Add => before.map_or(Some(logs), |old| Some((old.0.max(logs.0), old.1.max(logs.1)))),
            Self::Remove | Self::Deny => None,
            Self::Allow => before.or(Some((0, 0))),
        }
    }
}

/// Owner of the groups, which can crash and start again.
#[derive(Clone)]
struct Owner {
    world: World,
    table: TableWatch,
    bug: Option<Bug>,
    life: Arc<Mutex<(Ledger<World>, JoinSet<()>)>>,
}

impl Owner {
    fn new(world: World, table: TableWatch, bug: Option<Bug>) -> Self {
        let life = Arc::new(Mutex::new(Self::born(&world, &table, bug)));
        Self { world, table, bug, life }
    }

    fn born(world: &World, table: &TableWatch, bug: Option<Bug>) -> (Ledger<World>, JoinSet<()>) {
        let ledger = Ledger::new(ME, world.clone(), table.clone(), Changes::default(), true, bug);
        let mut tasks = JoinSet::new();
        tasks.spawn(ledger.clone().run());
        (ledger, tasks)
    }

    /// Simulates a crash: ends everything in progress, and starts again.
    fn die(&self) {
        *self.life.lock() = Self::born(&self.world, &self.table, self.bug);
    }

    /// One attempt of a caller with a deadline.
    async fn attempt(&self, command: pb::Command) -> bool {
        let (done, answer) = tokio::sync::oneshot::channel();
        let call = {
            let mut life = self.life.lock();
            let ledger = life.0.clone();
            life.1.spawn(async move {
                let changed = ledger.change(vec![command], |_| std::future::ready(Ok(()))).await;
                done.send(changed.is_ok()).ok();
            })
        };
        let answered = timeout(Duration::from_millis(400), answer).await;
        call.abort();
        matches!(answered, Ok(Ok(true)))
    }
}

#[derive(Debug, Clone)]
struct History {
    seed: u64,
    /// Actions on each user, in order.
    users: Vec<Vec<(usize, Act)>>,
    /// Backends add and remove users without repeating what fails.
    hasty: bool,
    /// Pauses between crashes of the owner. Unit: ms.
    deaths: Vec<u64>,
}

fn history() -> impl Strategy<Value = History> {
    let act = prop_oneof![3 => Just(Act::Add), 2 => Just(Act::Remove), 1 => Just(Act::Deny), 1 => Just(Act::Allow)];
    let user = proptest::collection::vec((0..GROUPS.len(), act), 1..6);
    let deaths = proptest::collection::vec(1_u64..150, 0..8);
    let all = (1_u64.., proptest::collection::vec(user, 1..4), any::<bool>(), deaths);
    all.prop_map(|(seed, users, hasty, deaths)| History { seed, users, hasty, deaths })
}

fn table() -> (watch::Sender<Arc<Table>>, TableWatch) {
    let pools = vec![node::PoolSlots { daemon: ME.daemon.to_string(), slots: vec![0], ..node::PoolSlots::default() }];
    let table = Table::from(node::Table { epoch: 1, pools, ..node::Table::default() });
    let (sender, receiver) = watch::channel(Arc::new(table));
    (sender, TableWatch::from_channel(receiver))
}

/// Runs a test in simulated time.
fn simulated<T>(test: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime").block_on(test)
}

fn last(world: &World, group: &str) -> u64 {
    world.0.lock().logs.get(&(group.to_owned(), GROUP)).copied().unwrap_or(0)
}

/// Changes lists without repeating what fails.
async fn hasty_backend(owner: Owner, uid: String, acts: Vec<(usize, Act)>) -> Vec<(String, String, Option<(u64, u64)>)> {
    for (group, act) in acts.into_iter().filter(|(_, act)| matches!(act, Act::Add | Act::Remove)) {
        owner.attempt(act.command(&uid, GROUPS[group])).await;
    }
    // Wait for the requests in flight. Afterwards, exactly the members must have a conversation.
    sleep(Duration::from_secs(1)).await;
    let members = |group: &str| owner.world.0.lock().lists.get(&(List::Subscribers.into(), group.to_owned())).cloned().unwrap_or_default();
    let row = |group: &&str| (uid.clone(), (*group).to_owned(), members(group).contains(&uid).then_some((0, u64::MAX)));
    GROUPS.iter().map(row).collect()
}

/// Changes lists, and returns the conversations that each user should have once everything is answered.
async fn backend(owner: Owner, uid: String, acts: Vec<(usize, Act)>) -> Vec<(String, String, Option<(u64, u64)>)> {
    let mut expected = [None; GROUPS.len()];
    for (group, act) in acts {
        let before = last(&owner.world, GROUPS[group]);
        while !owner.attempt(act.command(&uid, GROUPS[group])).await {
            sleep(Duration::from_millis(5)).await;
        }
        expected[group] = act.follows(expected[group], (before, last(&owner.world, GROUPS[group])));
    }
    GROUPS.iter().zip(expected).map(|(group, row)| (uid.clone(), (*group).to_owned(), row)).collect()
}

async fn play(history: History, bug: Option<Bug>) -> Result<(), String> {
    let (_sender, table) = table();
    let world = World::default();
    world.0.lock().seed = history.seed;
    let owner = Owner::new(world.clone(), table, bug);
    let mut backends = JoinSet::new();
    for (number, acts) in history.users.into_iter().enumerate() {
        let (owner, uid) = (owner.clone(), format!("u{number}"));
        match history.hasty {
            true => backends.spawn(hasty_backend(owner, uid, acts)),
            false => backends.spawn(backend(owner, uid, acts)),
        };
    }
    let writes = world.clone();
    let writer = tokio::spawn(async move {
        loop {
            sleep(Duration::from_millis(7)).await;
            for group in GROUPS {
                *writes.0.lock().logs.entry((group.to_owned(), GROUP)).or_default() += 1;
            }
        }
    });
    for pause in history.deaths {
        sleep(Duration::from_millis(pause)).await;
        owner.die();
    }
    let expected = backends.join_all().await;
    writer.abort();
    world.0.lock().seed = 0;
    owner.die();
    let until = Instant::now() + Duration::from_secs(60);
    while !world.0.lock().owed.is_empty() {
        if Instant::now() > until {
            return Err("conversations are owed for ever".to_owned());
        }
        sleep(Duration::from_millis(50)).await;
    }
    let state = world.0.lock();
    for (uid, group, row) in expected.into_iter().flatten() {
        let has = state.conversations.get(&(uid.clone(), group.clone())).map(|row| u64::from(row.1));
        let fits = match (has, row) {
            (None, None) => true,
            (Some(read), Some((low, high))) => (low..=high).contains(&read),
            _ => false,
        };
        if !fits {
            return Err(format!("{uid} in {group}: {has:?}, expected {row:?}"));
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn conversations_follow_lists_whatever_dies(history in history()) {
        prop_assert_eq!(simulated(play(history, None)), Ok(()));
    }
}

#[test]
fn a_change_without_its_debt_is_found() {
    let (mut runner, histories) = (TestRunner::deterministic(), history());
    let fails = |_| simulated(play(histories.new_tree(&mut runner).expect("a history").current(), Some(Bug::NoOwedRow))).is_err();
    assert!((0..500).any(fails));
}

/// Waits for the end of a rebuild. Returns the number of created conversations.
async fn rebuilt(rebuild: &Rebuild<World>, world: &World) -> u64 {
    while world.0.lock().notes.len() < 1024 {
        sleep(Duration::from_millis(100)).await;
    }
    rebuild.progress().rows
}

#[test]
fn a_rebuild_makes_what_is_missing_once() {
    simulated(async {
        let (_sender, table) = table();
        let world = World::default();
        {
            let mut state = world.0.lock();
            state.logs.extend([(("g1".to_owned(), GROUP), 9), (("g1____cmd".to_owned(), GROUP), 4), (("u2@u1".to_owned(), 1), 5)]);
            let members = ["u1", "u2", "u3"].map(str::to_owned);
            state.lists.insert((List::Subscribers.into(), "g1".into()), members.into());
            state.lists.insert((List::Deny.into(), "g1".into()), BTreeSet::from(["u3".to_owned()]));
            state.conversations.insert(("u2".into(), "g1".into()), (3, 1, 0));
        }
        let owner = Owner::new(world.clone(), table.clone(), None);
        let ledger = owner.life.lock().0.clone();
        let rebuild = Rebuild::new(ledger, true, true);
        let job = tokio::spawn(rebuild.clone().run(table));
        assert_eq!(rebuilt(&rebuild, &world).await, 3);
        let rows: Vec<_> = world.0.lock().conversations.clone().into_iter().map(|((uid, id), row)| format!("{uid} {id} {row:?}")).collect();
        assert_eq!(rows, ["u1 g1 (3, 9, 4)", "u1 u2@u1 (1, 5, 0)", "u2 g1 (3, 1, 0)", "u2 u2@u1 (1, 5, 0)"]);
        assert_eq!((rebuild.progress().buckets_left, rebuild.progress().channels), (0, 2));
        // A second run on request changes nothing.
        assert_eq!(rebuild.start().await.map(|progress| progress.buckets_left).ok(), Some(1024));
        assert_eq!(rebuilt(&rebuild, &world).await, 3);
        assert_eq!(rebuild.progress().channels, 4);
        job.abort();
    });
}

#[test]
fn a_rebuild_goes_by_the_allow_lists_of_persons_where_they_count() {
    simulated(async {
        let (_sender, table) = table();
        let world = World::default();
        {
            let mut state = world.0.lock();
            state.logs.extend([(("u2@u1".to_owned(), 1), 5), (("u3@u1".to_owned(), 1), 5), (("u3@u1____cmd".to_owned(), 1), 2)]);
            state.lists.insert((List::Allow.into(), "u1".into()), BTreeSet::from(["u2".to_owned()]));
        }
        let owner = Owner::new(world.clone(), table.clone(), None);
        let rebuild = Rebuild::new(owner.life.lock().0.clone(), true, false);
        let job = tokio::spawn(rebuild.clone().run(table));
        assert_eq!(rebuilt(&rebuild, &world).await, 3);
        let rows: Vec<_> = world.0.lock().conversations.clone().into_iter().map(|((uid, id), row)| format!("{uid} {id} {row:?}")).collect();
        assert_eq!(rows, ["u1 u3@u1 (2, 5, 2)", "u2 u2@u1 (1, 5, 0)", "u3 u3@u1 (2, 5, 2)"]);
        job.abort();
    });
}
