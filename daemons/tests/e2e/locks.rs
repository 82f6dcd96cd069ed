//! Named locks (`docs/build/locks.md`), on one node and on three.

mod contention;
mod limit;

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use wk_plugin::Plugin;
use wk_proto::plugin::v1::ListRequest;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::plugin::connect_host;
use wk_testkit::poll::Poller;

use crate::cluster::{start_three_nodes, wait_serving_node};

/// Shortest duration of a lock.
const SHORTEST: Duration = Duration::from_secs(5);
const DAY: Duration = Duration::from_secs(86_400);
/// Time in which the cluster must work again after a fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Sends one request. Returns the fencing number. `None`: the lock has another holder.
async fn try_acquire(api: &Api, name: &str, holder: &str, duration: Duration) -> anyhow::Result<Option<u64>> {
    match api.post("/lock/acquire", &json!({"name": name, "holder": holder, "seconds": duration.as_secs()})).await? {
        (200, response) => response["number"].as_u64().context("a number").map(Some),
        (409, _) => Ok(None),
        (status, response) => bail!("{status} {response}"),
    }
}

/// Repeats a step until it succeeds.
pub(crate) async fn retry<T>(step: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    Poller::new(RECOVERY_TIMEOUT).every(POLL_INTERVAL).retry(step).await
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

/// The node never runs for as long as the lock lasts.
#[tokio::test]
async fn running_time_of_a_lock_adds_up_over_restarts() -> anyhow::Result<()> {
    const DURATION: Duration = Duration::from_secs(16);
    const UPTIME: Duration = Duration::from_secs(12);
    let mut node = Node::start(&NodeOptions::default()).await?;
    let sent_at = Instant::now();
    try_acquire(&node.api().await?, "job", "ann", DURATION).await?.context("a free lock")?;
    for _ in 0..4 {
        let api = node.api().await?;
        let started_at = Instant::now();
        while started_at.elapsed() < UPTIME {
            if find_lock(&api, "job").await?.is_none() {
                ensure!(sent_at.elapsed() >= DURATION, "it has expired early");
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        node.kill_all().await?;
        node.restart().await?;
    }
    bail!("the lock is held for ever")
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

    let again = Node::start_restored(&[&backup], &NodeOptions::default()).await?;
    let next = try_acquire(&again.api().await?, "job", "cat", DAY).await?.context("the lock is still held")?;
    ensure!(next > number && next < (1 << 53), "the same backup gave {number}, and then {next}");
    Ok(())
}

#[tokio::test]
async fn plugin_shares_locks_with_backends() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    let socket = connect_host(&node).await?.list(ListRequest::default()).await?.into_inner().socket;
    let (host_tx, mut host_rx) = mpsc::channel(1);
    let plugin = Plugin::new("test.locks").place(socket, node.dir()).setup(move |host, ()| {
        let host_tx = host_tx.clone();
        async move { Ok(host_tx.send(host).await?) }
    });
    let checks = async {
        let host = timeout(TEST_TIMEOUT, host_rx.recv()).await?.context("the plugin is not set up")?;
        let number = host.lock("job", "plugin", DAY).await?.context("a free lock")?;
        ensure!(find_lock(&api, "job").await? == Some(("plugin".to_owned(), number)));
        ensure!(host.lock("job", "plugin", DAY).await? == Some(number), "a renewal keeps the number");
        host.unlock("job", number).await?;

        let next = try_acquire(&api, "job", "backend", DAY).await?.context("the lock was not released")?;
        ensure!(next > number && host.lock("job", "plugin", DAY).await?.is_none());
        host.unlock("job", number).await?;
        ensure!(find_lock(&api, "job").await? == Some(("backend".to_owned(), next)), "an old number has released it");

        ensure!(host.lock("short", "plugin", Duration::from_millis(4_001)).await?.is_some(), "rounded up to 5 s");
        let refusal = host.lock("shorter", "plugin", Duration::from_secs(4)).await.err().context("4 s are accepted")?;
        ensure!(refusal.to_string().contains("seconds"), "{refusal}");
        Ok(())
    };
    tokio::select! {
        result = plugin.run() => bail!("the plugin has ended: {result:?}"),
        result = checks => result,
    }
}

/// The example of `docs/build/locks.md`. Returns whether this process runs the job.
async fn runs_daily_job(node: &Node, name: &str, holder: &str) -> anyhow::Result<bool> {
    let api = node.api().await?;
    Ok(retry(async || try_acquire(&api, name, holder, DAY).await).await?.is_some())
}

#[tokio::test]
async fn daily_job_runs_once_across_a_failover() -> anyhow::Result<()> {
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
