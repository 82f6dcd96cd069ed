//! Named locks (`docs/locks.md`), on one node and on three nodes with faults.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::sleep;
use wk_config::Env;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};

use crate::cluster::{MACHINE_LOCK, start_three_nodes, wait_serving_node};

/// Shortest duration of a lock.
const SHORTEST: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(86_400);
/// Time in which the cluster must work again after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Number of faults, unless `WK_STORM_LOCK_FAULTS` is set: one of each kind.
const DEFAULT_FAULTS: usize = 3;

/// Sends one request. Returns the fencing number. `None`: the lock has another holder.
async fn try_acquire(api: &Api, name: &str, holder: &str, duration: Duration) -> anyhow::Result<Option<u64>> {
    match api.post("/lock/acquire", &json!({"name": name, "holder": holder, "seconds": duration.as_secs()})).await? {
        (200, response) => response["number"].as_u64().context("a number").map(Some),
        (409, _) => Ok(None),
        (status, response) => bail!("{status} {response}"),
    }
}

/// Repeats a step until it succeeds.
async fn retry<T>(mut step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let started_at = Instant::now();
    loop {
        match step().await {
            Err(_) if started_at.elapsed() < RECOVERY_TIMEOUT => sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns the holder and the number of a lock. `None`: it is free.
async fn find_lock(api: &Api, name: &str) -> anyhow::Result<Option<(String, u64)>> {
    let (status, text) = api.get("/locks").await?;
    ensure!(status == 200, "{status} {text}");
    let list: Value = serde_json::from_str(&text)?;
    let lock = list["locks"].as_array().context("locks")?.iter().find(|lock| lock["name"] == name);
    Ok(lock.and_then(|lock| Some((lock["holder"].as_str()?.to_owned(), lock["number"].as_u64()?))))
}

/// Returns the id of the serving node, and the number of its lock.
async fn serving_lock(api: &Api) -> anyhow::Result<(usize, u64)> {
    let (holder, number) = find_lock(api, "wk.serving").await?.context("wk.serving is missing")?;
    Ok((holder.parse()?, number))
}

#[tokio::test]
async fn lock_on_a_single_node_is_renewed_survives_a_crash_and_expires() -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let nodes: Value = serde_json::from_str(&node.wkctl_ok(&["nodes", "-o", "json"]).await?)?;
    ensure!(nodes["nodes"][0]["id"] == serving_lock(&api).await?.0);

    let daily = try_acquire(&api, "daily", "ann", DAY).await?.context("a free lock")?;
    ensure!(try_acquire(&api, "daily", "ann", DAY).await? == Some(daily), "a renewal keeps the number");
    let sent_at = Instant::now();
    let first = try_acquire(&api, "job", "ann", SHORTEST).await?.context("a free lock")?;
    let second = retry(async || try_acquire(&api, "job", "bob", SHORTEST).await?.context("no expiry")).await?;
    ensure!(sent_at.elapsed() >= SHORTEST && second > first, "{first} {second} {:?}", sent_at.elapsed());

    node.kill_all().await?;
    node.restart().await?;
    let api = node.api().await?;
    let third = retry(async || try_acquire(&api, "job", "cat", DAY).await?.context("no expiry")).await?;
    ensure!(third > second && try_acquire(&api, "daily", "bob", DAY).await?.is_none());
    api.post_ok("/lock/release", &json!({"name": "daily", "number": daily})).await?;
    ensure!(find_lock(&api, "daily").await?.is_none());
    Ok(())
}

#[tokio::test]
async fn restore_frees_locks_and_skips_numbers() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    try_acquire(&api, "job", "ann", DAY).await?.context("a free lock")?;
    let backup = node.dir().join("backup.tar");
    node.wkctl_ok(&["backup", backup.to_str().context("a path")?]).await?;
    let after_backup = try_acquire(&api, "later", "ann", DAY).await?.context("a free lock")?;

    let restored = Node::start_restored(&[&backup], &NodeOptions::default()).await?;
    let restored_api = restored.api().await?;
    let number = try_acquire(&restored_api, "job", "bob", DAY).await?.context("the lock is still held")?;
    ensure!(number > after_backup && number < (1 << 53), "{number}");
    ensure!(serving_lock(&restored_api).await?.1 > serving_lock(&api).await?.1);
    Ok(())
}

/// The example of `docs/locks.md`. Returns whether this process runs the job.
async fn runs_daily_job(node: &Node, name: &str, holder: &str) -> anyhow::Result<bool> {
    let api = node.api().await?;
    Ok(retry(async || try_acquire(&api, name, holder, DAY).await).await?.is_some())
}

#[tokio::test]
async fn daily_job_runs_once_across_a_failover() -> anyhow::Result<()> {
    let _machine_lock = MACHINE_LOCK.lock().await;
    let [mut first, second, third] = start_three_nodes().await?;
    let before = serving_lock(&third.api().await?).await?;
    ensure!(before.0 == 1001 && runs_daily_job(&first, "report-monday", "a").await?);

    first.kill_all().await?;
    // These requests arrive during the election.
    let runs = tokio::try_join!(
        runs_daily_job(&second, "report-monday", "b"),
        runs_daily_job(&third, "report-monday", "c"),
        runs_daily_job(&second, "report-tuesday", "d"),
        runs_daily_job(&third, "report-tuesday", "e"),
    )?;
    ensure!(matches!(runs, (false, false, true, false) | (false, false, false, true)), "{runs:?}");
    let api = wait_serving_node([(&second, 1002), (&third, 1003)]).await?.api().await?;
    let after = retry(async || serving_lock(&api).await).await?;
    ensure!(after.0 != 1001 && after.1 > before.1, "{before:?} {after:?}");
    Ok(())
}

/// Period in which a client was entitled to use the lock.
#[derive(Debug)]
struct Grant {
    number: u64,
    from: Instant,
    until: Instant,
}

/// State of the clients that compete for one lock.
struct Competition {
    /// One for each node and its client. A restart changes the port.
    apis: RefCell<Vec<Api>>,
    grants: RefCell<Vec<Grant>>,
    is_over: Cell<bool>,
}

impl Competition {
    fn api(&self, index: usize) -> Api {
        self.apis.borrow()[index].clone()
    }

    async fn run_client(&self, index: usize) -> anyhow::Result<()> {
        let mut round = 0_u32;
        while !self.is_over.get() {
            sleep(POLL_INTERVAL).await;
            let (api, holder, sent_at) = (self.api(index), format!("{index}-{round}"), Instant::now());
            let Ok(Some(number)) = try_acquire(&api, "job", &holder, SHORTEST).await else { continue };
            let (from, expires_at) = (Instant::now(), sent_at + SHORTEST);
            round += 1;
            // Some grants are left to expire.
            if round.is_multiple_of(4) {
                self.grants.borrow_mut().push(Grant { number, from, until: expires_at });
                continue;
            }
            sleep(POLL_INTERVAL * 3).await;
            self.grants.borrow_mut().push(Grant { number, from, until: expires_at.min(Instant::now()) });
            // If this fails, the lock expires.
            drop(api.post("/lock/release", &json!({"name": "job", "number": number})).await);
        }
        Ok(())
    }

    async fn wait_for_grants(&self) -> anyhow::Result<()> {
        let target = self.grants.borrow().len() + 3;
        retry(async || (self.grants.borrow().len() >= target).then_some(()).context("no lock is granted")).await
    }

    /// Hits the serving node, which leads the node group, with one fault after the other.
    async fn inject_faults(&self, nodes: &mut [Node; 3], count: usize) -> anyhow::Result<()> {
        self.wait_for_grants().await?;
        let mut last_number = 0;
        for fault in 0..count {
            let (id, number) = retry(async || serving_lock(&self.api(fault % 3)).await).await?;
            ensure!(number >= last_number, "the number of wk.serving fell from {last_number} to {number}");
            last_number = number;
            let index = id - 1001;
            let node = &mut nodes[index];
            match fault % 3 {
                0 => {
                    node.kill_all().await?;
                    self.wait_for_grants().await?;
                    node.restart().await?;
                }
                1 => {
                    node.signal_all(Signal::SIGSTOP)?;
                    sleep(SHORTEST * 2).await;
                    node.signal_all(Signal::SIGCONT)?;
                }
                _ => node.kill_and_wait_ready("cluster@0").await?,
            }
            let api = retry(async || node.api().await).await?;
            retry(async || serving_lock(&api).await).await.with_context(|| node.log_tail())?;
            self.apis.borrow_mut()[index] = api;
            self.wait_for_grants().await.with_context(|| format!("after fault {fault}: {}", node.log_tail()))?;
        }
        self.is_over.set(true);
        Ok(())
    }
}

#[tokio::test]
async fn lock_never_has_two_holders_during_faults() -> anyhow::Result<()> {
    let _machine_lock = MACHINE_LOCK.lock().await;
    let faults = Env::from_process().get("WK_STORM_LOCK_FAULTS").map_or(Ok(DEFAULT_FAULTS), str::parse)?;
    let mut nodes = start_three_nodes().await?;
    let apis = try_join_all(nodes.iter().map(Node::api)).await?;
    let competition = Competition { apis: RefCell::new(apis), grants: RefCell::default(), is_over: Cell::new(false) };
    let clients = try_join_all((0..3).map(|index| competition.run_client(index)));
    tokio::try_join!(clients, Box::pin(competition.inject_faults(&mut nodes, faults)))?;

    // In the order of the numbers, each grant ends before the next begins. So the numbers also grow with time.
    let mut grants = competition.grants.take();
    grants.sort_by_key(|grant| grant.number);
    for (earlier, later) in grants.iter().zip(grants.iter().skip(1)) {
        ensure!(earlier.number < later.number && earlier.until <= later.from, "{earlier:?} overlaps {later:?}");
    }
    Ok(())
}
