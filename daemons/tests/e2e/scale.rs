//! `wkctl scale` under load: new processes take over their share of the buckets, and messages keep flowing in order. Nothing is lost, and no client
//! is disconnected.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use wk_testkit::PATIENCE;
use wk_testkit::client::{Client, Login};
use wk_testkit::native::Native;
use wk_testkit::node::{Node, Options};
use wk_types::{Daemon, InstanceName, Place};

use crate::talk::{Load, POOLS, judge};

/// Number of users who connect and disconnect during the test.
const COMERS: usize = 8;

/// Returns the slots that own buckets of a pool: now, and after the move in progress.
pub(crate) fn owners(table: &wk_rpc::Table, pool: Daemon) -> [Vec<u16>; 2] {
    [0, 1].map(|when| {
        let slots: BTreeSet<u16> = table.owners(pool).filter_map(|owners| owners[when]).map(Place::slot).collect();
        slots.into_iter().collect()
    })
}

async fn scale(node: &Node, pool: &str, slots: usize) -> anyhow::Result<()> {
    node.must_wkctl(&["scale", &format!("{pool}={slots}")]).await.map(drop)
}

#[tokio::test]
async fn every_pool_scales_up_and_down_under_load_and_no_client_notices() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let mut load = Load::start(&node).await?;
    let run = async {
        load.flow(200).await?;
        for slots in [4, 1, 2, 3, 1] {
            for pool in POOLS {
                scale(&node, pool, slots).await?;
                load.flow(200).await.with_context(|| format!("after {pool}={slots}"))?;
            }
        }
        judge(&load.finish().await?, true)
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}

#[tokio::test]
async fn a_worker_that_is_killed_while_its_share_moves_loses_nothing() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let mut load = Load::start(&node).await?;
    let run = async {
        load.flow(200).await?;
        for (pool, victims) in POOLS.iter().flat_map(|pool| [(pool, [0, 1]), (pool, [0, 2])]) {
            for (slots, victim) in [3, 1].into_iter().zip(victims) {
                let name = format!("{pool}@{}", if slots == 3 { 0 } else { victim });
                let moving = scale(&node, pool, slots);
                let killing = async {
                    tokio::time::sleep(Duration::from_millis(30 * (victim + 1))).await;
                    // The process may not exist at this moment. Then nothing disturbs the scaling.
                    node.signal(&name, Signal::SIGKILL).await.ok();
                    anyhow::Ok(())
                };
                let (moved, killed) = tokio::join!(moving, killing);
                moved.and(killed).with_context(|| format!("{pool}={slots} without {name}"))?;
                load.flow(200).await.with_context(|| format!("after {pool}={slots} without {name}"))?;
                // Resets the count of crashes.
                node.must_wkctl(&["start"]).await?;
            }
        }
        judge(&load.finish().await?, false)
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}

#[tokio::test]
async fn users_log_in_while_their_share_moves() -> anyhow::Result<()> {
    let node = Node::start(&Options::default()).await?;
    let tcp = node.tcp().await?;
    let (stop, visits) = (Arc::new(AtomicBool::new(false)), Arc::new(watch::Sender::new(0)));
    let mut comers = JoinSet::new();
    for comer in 0..COMERS {
        comers.spawn(come_and_go(tcp, comer, Arc::clone(&stop), Arc::clone(&visits)));
    }
    let run = async {
        for slots in [3, 1, 2, 1] {
            for pool in POOLS {
                scale(&node, pool, slots).await?;
                let goal = *visits.borrow() + 2 * COMERS;
                let mut come = visits.subscribe();
                tokio::select! {
                    reached = timeout(PATIENCE, come.wait_for(|visits| *visits >= goal)) => drop(reached.context("nobody comes any more")??),
                    Some(ended) = comers.join_next() => ended??,
                }
            }
        }
        stop.store(true, Ordering::Relaxed);
        while let Some(comer) = comers.join_next().await {
            comer??;
        }
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.story()))
}

/// Logs in, sends to a friend, gets the answer and the message on a second device, and disconnects. Repeats until it is stopped.
async fn come_and_go(tcp: SocketAddr, comer: usize, stop: Arc<AtomicBool>, visits: Arc<watch::Sender<usize>>) -> anyhow::Result<()> {
    for count in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let uid = format!("c{comer}-{count}");
        let mut phone = Client::connect(tcp, &Login::new(&uid)).await.with_context(|| format!("login of {uid}"))?;
        let web = Login { device_flag: 1, device_id: format!("{uid}-web"), ..Login::new(&uid) };
        let mut web = Client::connect(tcp, &web).await.with_context(|| format!("second login of {uid}"))?;
        let seq = phone.send("friend", 1, &uid, uid.as_bytes()).await?;
        let ack = phone.ack(seq).await.with_context(|| format!("answer to {uid}"))?;
        ensure!(ack.reason.is_success(), "{uid} was answered with {}", ack.reason.name());
        let copy = web.message().await.with_context(|| format!("copy at the second device of {uid}"))?;
        ensure!(copy.payload == uid.as_bytes(), "{uid} got {copy:?}");
        visits.send_modify(|visits| *visits += 1);
    }
    Ok(())
}

/// Does the same as `systemctl start wk-worker-channel@1` and `systemctl stop`, without systemd. The cluster daemon hosts the node table.
#[tokio::test]
async fn units_of_every_pool_come_and_go_under_load_and_no_client_notices() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let mut load = Load::on(node.api()?, node.tcp()?).await?;
    let run = async {
        load.flow(200).await?;
        for pool in POOLS {
            for slots in [&[1][..], &[1, 2], &[3]] {
                let names: Vec<InstanceName> = slots.iter().filter_map(|slot| format!("{pool}@{slot}").parse().ok()).collect();
                for name in &names {
                    node.spawn(*name)?;
                }
                for name in &names {
                    node.ready(*name).await?;
                }
                shared(&node, pool, slots).await?;
                load.flow(200).await.with_context(|| format!("with {pool} {slots:?}"))?;
                for name in &names {
                    let code = node.end(*name, Signal::SIGTERM).await?;
                    ensure!(code == Some(0), "{name} ended with {code:?}");
                }
                // Each worker ended only after its buckets had moved.
                shared(&node, pool, &[]).await?;
                load.flow(200).await.with_context(|| format!("without {pool} {slots:?}"))?;
            }
        }
        judge(&load.finish().await?, true)
    };
    let outcome = run.await;
    outcome.map_err(|e: anyhow::Error| e.context(node.story()))
}

/// A worker that is killed while it takes over buckets continues after systemd has restarted it. If a worker is killed while it hands over its
/// buckets, the remaining worker takes them.
#[tokio::test]
async fn a_unit_that_is_killed_while_its_share_moves_loses_nothing() -> anyhow::Result<()> {
    let mut node = Native::start("").await?;
    let mut load = Load::on(node.api()?, node.tcp()?).await?;
    let run = async {
        load.flow(200).await?;
        for pool in POOLS {
            let name: InstanceName = format!("{pool}@1").parse()?;
            node.spawn(name)?;
            node.ready(name).await?;
            node.kill_and_restart(name).await?;
            shared(&node, pool, &[1]).await?;
            load.flow(200).await.with_context(|| format!("with {name}"))?;
            node.kill_and_restart(name).await?;
            load.flow(200).await.with_context(|| format!("after the death of {name}"))?;
            // The worker is killed while it leaves, and systemd does not restart it. Its open work goes to the next owner.
            node.signal(name, Signal::SIGTERM)?;
            let daemon = pool.parse()?;
            let begun = |t: &wk_rpc::Table| (owners(t, daemon)[1] == [0]).then_some(());
            node.wait_table("that it leaves", begun).await?;
            node.end(name, Signal::SIGKILL).await?;
            shared(&node, pool, &[]).await?;
            load.flow(200).await.with_context(|| format!("without {name}"))?;
        }
        judge(&load.finish().await?, false)
    };
    let outcome = run.await;
    outcome.map_err(|e: anyhow::Error| e.context(node.story()))
}

/// Waits until slot 0 and these slots share the pool, and no bucket is moving.
async fn shared(node: &Native, pool: &str, further: &[u16]) -> anyhow::Result<()> {
    let daemon = pool.parse()?;
    let wanted: Vec<u16> = std::iter::once(0).chain(further.iter().copied()).collect();
    let moved = |t: &wk_rpc::Table| owners(t, daemon).iter().all(|slots| *slots == wanted).then_some(());
    node.wait_table(&format!("that {wanted:?} share {pool}"), moved).await
}
