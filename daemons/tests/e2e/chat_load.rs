//! Users who chat with each other and in a group without a pause, and a check of what they have received: nothing is
//! lost, and everything is in order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Ack, Client, Event, Login};
use wk_testkit::http::Api;
use wk_testkit::node::Node;

pub(crate) const WORKER_POOLS: [&str; 3] = ["worker.user", "worker.channel", "worker.push"];
/// Number of users. Each sends to the next one, and to the group of all.
const USER_COUNT: usize = 24;
const GROUP_ID: &str = "everybody";
/// Largest number of unanswered SENDs of a user.
const IN_FLIGHT_MAX: usize = 4;
/// One out of this many messages of a user goes to the group.
const GROUP_EVERY: usize = 4;
/// Time without a message after which a user with all messages stops to listen. Duplicates would arrive sooner.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// Pause between two checks whether everything has arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Messages that one user has sent and received.
pub(crate) struct UserRecord {
    user: usize,
    /// Text → (message id, sequence).
    acked: BTreeMap<String, (i64, u64)>,
    /// Channel → (sequence, text), in order of arrival.
    received: BTreeMap<String, Vec<(u64, String)>>,
}

impl UserRecord {
    /// Whether all users have stopped, and all acknowledged messages for this user have arrived.
    fn is_complete(&self, acked_counts: &AckedCounts) -> bool {
        let acked_counts = acked_counts.lock();
        let (mut expected_group, mut expected_direct) = (0, 0);
        for (user, acked) in acked_counts.iter().filter(|(user, _)| **user != self.user) {
            let to_group = acked.div_ceil(GROUP_EVERY);
            expected_group += to_group;
            expected_direct += if (user + 1) % USER_COUNT == self.user { acked - to_group } else { 0 };
        }
        let received_count = |channel: &str| {
            self.received.get(channel).map_or(0, |received| received.iter().collect::<BTreeSet<_>>().len())
        };
        acked_counts.len() == USER_COUNT
            && received_count(GROUP_ID) == expected_group
            && received_count(&user_uid(self.user + USER_COUNT - 1)) == expected_direct
    }
}

/// Number of acknowledged messages of each user who has stopped.
type AckedCounts = Mutex<BTreeMap<usize, usize>>;

pub(crate) struct ChatLoad {
    stop: Arc<AtomicBool>,
    total_acks: Arc<watch::Sender<u64>>,
    users: JoinSet<anyhow::Result<UserRecord>>,
}

fn user_uid(user: usize) -> String {
    format!("s{}", user % USER_COUNT)
}

impl ChatLoad {
    pub(crate) async fn start(node: &Node) -> anyhow::Result<Self> {
        Self::start_tcp(node.api().await?, node.tcp_addr().await?).await
    }

    pub(crate) async fn start_tcp(api: Api, tcp: SocketAddr) -> anyhow::Result<Self> {
        Self::start_with(api, async |login: &Login| Client::connect(tcp, login).await).await
    }

    /// Divides the users among the nodes with these addresses.
    pub(crate) async fn start_on_nodes(api: Api, addrs: &[SocketAddr]) -> anyhow::Result<Self> {
        let addr_for = |uid: &str| addrs[uid.bytes().map(usize::from).sum::<usize>() % addrs.len()];
        Self::start_with(api, async |login: &Login| Client::connect(addr_for(&login.uid), login).await).await
    }

    /// Uses TLS. `ca_pem`: certificate of the authority (PEM).
    pub(crate) async fn start_tls(api: Api, tls: SocketAddr, ca_pem: &str) -> anyhow::Result<Self> {
        Self::start_with(api, async |login: &Login| Client::connect_tls(tls, login, ca_pem).await).await
    }

    async fn start_with(api: Api, connect: impl AsyncFn(&Login) -> anyhow::Result<Client>) -> anyhow::Result<Self> {
        let uids: Vec<String> = (0..USER_COUNT).map(user_uid).collect();
        api.create_group(GROUP_ID, &uids.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        let (stop, total_acks) = (Arc::new(AtomicBool::new(false)), Arc::new(watch::Sender::new(0)));
        let mut clients = Vec::new();
        for user in 0..USER_COUNT {
            clients.push(connect(&Login::new(&user_uid(user))).await?);
        }
        let (mut users, acked_counts) = (JoinSet::new(), Arc::new(AckedCounts::default()));
        for (user, client) in clients.into_iter().enumerate() {
            users.spawn(run_user(client, user, Arc::clone(&stop), Arc::clone(&total_acks), Arc::clone(&acked_counts)));
        }
        Ok(Self { stop, total_acks, users })
    }

    /// Waits for this many more acknowledgements.
    pub(crate) async fn wait_more_acks(&mut self, count: u64) -> anyhow::Result<()> {
        let mut total_acks = self.total_acks.subscribe();
        let target = *total_acks.borrow() + count;
        tokio::select! {
            reached = tokio::time::timeout(TEST_TIMEOUT, total_acks.wait_for(|n| *n >= target)) => {
                reached.context("messages have stopped to flow")??;
                Ok(())
            }
            Some(ended) = self.users.join_next() => Err(ended?.err().context("a user has left without an error")?),
        }
    }

    pub(crate) async fn finish(mut self) -> anyhow::Result<Vec<UserRecord>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut records = Vec::new();
        while let Some(record) = self.users.join_next().await {
            records.push(record??);
        }
        records.sort_by_key(|s| s.user);
        Ok(records)
    }
}

/// Sends to the next user and to the group in turn until it is stopped. Then listens until everything has arrived, or
/// nothing arrives any more.
async fn run_user(
    mut client: Client,
    user: usize,
    stop: Arc<AtomicBool>,
    total_acks: Arc<watch::Sender<u64>>,
    acked_counts: Arc<AckedCounts>,
) -> anyhow::Result<UserRecord> {
    let mut record = UserRecord { user, acked: BTreeMap::new(), received: BTreeMap::new() };
    let mut in_flight: BTreeMap<u32, String> = BTreeMap::new();
    let (mut counter, mut last_event_at) = (0_usize, Instant::now());
    loop {
        let stopping = stop.load(Ordering::Relaxed);
        while in_flight.len() < IN_FLIGHT_MAX && !stopping {
            let text = format!("{user}/{counter}");
            let (channel, channel_type) =
                if counter.is_multiple_of(GROUP_EVERY) { (GROUP_ID.to_owned(), 2) } else { (user_uid(user + 1), 1) };
            counter += 1;
            in_flight.insert(client.send(&channel, channel_type, &text, text.as_bytes()).await?, text);
        }
        let stopped = stopping && in_flight.is_empty();
        if stopped {
            acked_counts.lock().insert(user, record.acked.len());
        }
        let event = client.next_event_within(POLL_INTERVAL).await?;
        if event.is_some() {
            last_event_at = Instant::now();
        }
        match event {
            Some(Event::Ack(Ack { message_id, message_seq, client_seq, reason })) => {
                let text = in_flight
                    .remove(&client_seq)
                    .with_context(|| format!("{user}: a second answer to {client_seq}"))?;
                ensure!(reason.is_success(), "{user}: {text} was answered with {}", reason.name());
                record.acked.insert(text, (message_id, message_seq));
                total_acks.send_modify(|n| *n += 1);
            }
            Some(Event::Message(m)) => {
                record.received.entry(m.channel_id).or_default().push((m.message_seq, String::from_utf8(m.payload)?));
            }
            Some(Event::Pong) => {}
            Some(event @ (Event::Closed | Event::Disconnect(..))) => anyhow::bail!("user {user} noticed: {event:?}"),
            None if last_event_at.elapsed() >= TEST_TIMEOUT && !stopped => {
                anyhow::bail!("user {user}: no answer to {in_flight:?}")
            }
            // `check_delivery` reports the missing messages.
            None if last_event_at.elapsed() >= TEST_TIMEOUT => return Ok(record),
            None if stopped && last_event_at.elapsed() >= QUIET_PERIOD && record.is_complete(&acked_counts) => {
                return Ok(record);
            }
            None => {}
        }
    }
}

/// Checks that sequences have no gaps, that each sender's order is kept, and that every user has all messages.
/// `exactly_once`: also that nothing arrived twice or out of order.
pub(crate) fn check_delivery(records: &[UserRecord], exactly_once: bool) -> anyhow::Result<()> {
    let mut acked_by_channel: BTreeMap<String, BTreeMap<u64, &str>> = BTreeMap::new();
    for record in records {
        for (text, (_, seq)) in &record.acked {
            let counter: usize = text.rsplit('/').next().unwrap_or_default().parse()?;
            let channel = if counter.is_multiple_of(GROUP_EVERY) {
                GROUP_ID.to_owned()
            } else {
                format!("{} to the next", record.user)
            };
            let duplicate = acked_by_channel.entry(channel.clone()).or_default().insert(*seq, text);
            ensure!(duplicate.is_none(), "{channel}: {text} and {duplicate:?} both have sequence {seq}");
        }
    }
    for (channel, messages) in &acked_by_channel {
        let mut last_counters: BTreeMap<&str, u64> = BTreeMap::new();
        for (index, (seq, text)) in messages.iter().enumerate() {
            ensure!(*seq == index as u64 + 1, "{channel}: sequence {seq} at place {index}");
            let (sender, counter) = text.split_once('/').context("texts have two parts")?;
            let previous_counter = last_counters.insert(sender, counter.parse()?);
            ensure!(
                previous_counter.is_none_or(|b| b < counter.parse().unwrap_or(0)),
                "{channel}: {text} after number {previous_counter:?}"
            );
        }
    }
    for record in records {
        let previous = (record.user + USER_COUNT - 1) % USER_COUNT;
        for (channel, sender) in [(GROUP_ID.to_owned(), None), (user_uid(previous), Some(previous))] {
            let stored = &acked_by_channel[&sender.map_or(GROUP_ID.to_owned(), |s| format!("{s} to the next"))];
            let received = record.received.get(&channel).map_or(&[][..], Vec::as_slice);
            // The sender's own connection gets no copy.
            let own_prefix = format!("{}/", record.user);
            let expected: Vec<(u64, String)> = stored
                .iter()
                .filter(|(_, t)| !t.starts_with(&own_prefix))
                .map(|(s, t)| (*s, (*t).to_owned()))
                .collect();
            if exactly_once {
                let mismatch = received.iter().zip(&expected).find(|(g, e)| g != e);
                ensure!(mismatch.is_none(), "user {}, {channel}: (got, expected) {mismatch:?}", record.user);
                ensure!(
                    received.len() == expected.len(),
                    "user {}, {channel}: {} of {}",
                    record.user,
                    received.len(),
                    expected.len()
                );
            } else {
                let missing: BTreeSet<_> = expected.iter().filter(|e| !received.contains(e)).collect();
                ensure!(missing.is_empty(), "user {}, {channel}: never came: {missing:?}", record.user);
            }
        }
    }
    Ok(())
}
