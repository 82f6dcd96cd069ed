//! Clients compete for one lock while nodes fail and their clocks jump. The clocks need Debian's `libfaketime`.

use std::cell::{Cell, RefCell};
use std::time::Instant;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use nix::sys::signal::Signal;
use serde_json::json;
use tokio::time::sleep;
use wk_config::Env;
use wk_testkit::http::Api;
use wk_testkit::node::Node;

use super::{POLL_INTERVAL, SHORTEST, retry, serving_lock, try_acquire};
use crate::cluster::start_three_nodes_with_env;
use crate::wrong_clock::FakeClock;

const FAULT_KINDS: usize = 4;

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
            let api = self.api(index);
            let holder = format!("{index}-{round}");
            let sent_at = Instant::now();
            let Ok(Some(number)) = try_acquire(&api, "job", &holder, SHORTEST).await else { continue };
            let from = Instant::now();
            let expires_at = sent_at + SHORTEST;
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

    /// Waits for a grant that is left to expire, and is valid for more than half of its duration.
    async fn wait_for_unreleased_grant(&self) -> anyhow::Result<()> {
        let is_held = || self.grants.borrow().iter().any(|grant| grant.until > Instant::now() + SHORTEST / 2);
        retry(async || is_held().then_some(()).context("no lock is held")).await
    }

    /// Hits the serving node, which leads the node group, with one fault after the other.
    async fn inject_faults(&self, nodes: &mut [Node; 3], clocks: &[FakeClock], count: usize) -> anyhow::Result<()> {
        self.wait_for_grants().await?;
        let mut last_number = 0;
        for fault in 0..count {
            let (id, number) = retry(async || serving_lock(&self.api(fault % 3)).await).await?;
            ensure!(number >= last_number, "the number of wk.serving fell from {last_number} to {number}");
            last_number = number;
            let index = id - 1001;
            let node = &mut nodes[index];
            match fault % FAULT_KINDS {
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
                2 => node.kill_and_wait_ready("cluster@0").await?,
                // By the system clock, a held lock would expire at once after the first and the last jump, and two
                // hours late after the second.
                _ => {
                    for seconds in [3600, -3600, 0] {
                        self.wait_for_unreleased_grant().await?;
                        clocks[index].jump_to(node, seconds).await?;
                        self.wait_for_grants().await?;
                    }
                }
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
    let faults = Env::from_process().get("WK_STORM_LOCK_FAULTS").map_or(Ok(FAULT_KINDS), str::parse)?;
    let clocks = [FakeClock::new()?, FakeClock::new()?, FakeClock::new()?];
    let mut nodes = start_three_nodes_with_env("", [&clocks[0].env()?, &clocks[1].env()?, &clocks[2].env()?]).await?;
    let apis = try_join_all(nodes.iter().map(Node::api)).await?;
    let competition = Competition { apis: RefCell::new(apis), grants: RefCell::default(), is_over: Cell::new(false) };
    let clients = try_join_all((0..3).map(|index| competition.run_client(index)));
    tokio::try_join!(clients, Box::pin(competition.inject_faults(&mut nodes, &clocks, faults)))?;

    // In the order of the numbers, each grant ends before the next begins. So the numbers also grow with time.
    let mut grants = competition.grants.take();
    grants.sort_by_key(|grant| grant.number);
    for (earlier, later) in grants.iter().zip(grants.iter().skip(1)) {
        ensure!(earlier.number < later.number && earlier.until <= later.from, "{earlier:?} overlaps {later:?}");
    }
    Ok(())
}
