//! `wkctl scale` under load: new processes take over some of the buckets, and messages keep flowing in order. Nothing
//! is lost, and no client is disconnected.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::Signal;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Client, Login};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::load::{Duplicates, Load};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::systemd::SystemdNode;
use wk_types::{Bucket, Daemon, InstanceName, ProcessAddr, owner_slot};
use wk_wire::Flags;

use crate::roll_worker::WORKER_POOLS;

/// Number of users who connect and disconnect during the test.
const CHURN_USERS: usize = 8;

/// Returns the slots that own buckets of a pool: now, and after the move in progress.
pub(crate) fn bucket_owners(table: &wk_rpc::Table, pool: Daemon) -> [Vec<u16>; 2] {
    [0, 1].map(|stage| {
        let slots: BTreeSet<u16> =
            table.owners(pool).filter_map(|owners| owners[stage]).map(ProcessAddr::slot).collect();
        slots.into_iter().collect()
    })
}

async fn scale(node: &Node, pool: &str, slots: usize) -> anyhow::Result<()> {
    node.wkctl_ok(&["scale", &format!("{pool}={slots}")]).await.map(drop)
}

/// Begins a scale that cannot complete, and waits until its first attempt is cancelled. The operation continues.
async fn begin_blocked_scale(node: &Node, pool: &str, slots: usize) -> anyhow::Result<()> {
    let daemon = pool.parse()?;
    let mut table = wk_rpc::table::watch(node.runtime_dir().join(wk_rpc::table::NODE_SOCKET), "test", 0);
    let epoch = timeout(TEST_TIMEOUT, table.wait_for(|table| (table.epoch > 0).then_some(table.epoch))).await?;
    let cancelled = table.wait_for(|table| (table.epoch > epoch && !table.is_moving(daemon)).then_some(()));
    tokio::select! {
        result = timeout(TEST_TIMEOUT, cancelled) => result.with_context(|| node.log_tail()),
        result = scale(node, pool, slots) => anyhow::bail!("the scale has ended: {result:?}"),
    }
}

/// Returns a uid or channel id that belongs to `slot`, if a pool has these `slots`.
fn key_for_slot(slot: u16, slots: &[u16]) -> anyhow::Result<String> {
    let mut keys = (0..1_000).map(|number| format!("key{number}"));
    keys.find(|key| owner_slot(Bucket::for_key(key), slots) == Some(slot)).context("the slot has no bucket")
}

async fn send_numbered(sender: &mut Client, group: &str, number: usize) -> anyhow::Result<()> {
    let client_seq = sender.send(group, 2, &number.to_string(), b"hello").await?;
    ensure!(sender.wait_ack(client_seq).await?.reason.is_success(), "message {number} is refused");
    Ok(())
}

#[tokio::test]
async fn pools_scale_under_load_without_client_impact() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        for slots in [4, 1, 2, 3, 1] {
            for pool in WORKER_POOLS {
                scale(&node, pool, slots).await?;
                load.wait_more_acks(200).await.with_context(|| format!("after {pool}={slots}"))?;
            }
        }
        load.check_undisturbed(Duplicates::Forbidden).await
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

#[tokio::test]
async fn worker_kill_during_bucket_move_loses_nothing() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let load = Load::on_node(LoadPlan::chat(), &node).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        for (pool, victims) in WORKER_POOLS.iter().flat_map(|pool| [(pool, [0, 1]), (pool, [0, 2])]) {
            for (slots, victim) in [3, 1].into_iter().zip(victims) {
                let name = format!("{pool}@{}", if slots == 3 { 0 } else { victim });
                let scaling = scale(&node, pool, slots);
                let killing = async {
                    tokio::time::sleep(Duration::from_millis(30 * (victim + 1))).await;
                    // The process may not exist at this moment. Then nothing disturbs the scaling.
                    node.signal(&name, Signal::SIGKILL).await.ok();
                    anyhow::Ok(())
                };
                let (scaled, killed) = tokio::join!(scaling, killing);
                scaled.and(killed).with_context(|| format!("{pool}={slots} without {name}"))?;
                load.wait_more_acks(200).await.with_context(|| format!("after {pool}={slots} without {name}"))?;
                // Resets the count of crashes.
                node.wkctl_ok(&["start"]).await?;
            }
        }
        load.check_undisturbed(Duplicates::Allowed).await
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

/// The only push worker delivers nothing, so the move cannot wait for its backlog.
#[tokio::test]
async fn push_pool_grows_with_a_backlog_that_then_arrives_once_and_in_order() -> anyhow::Result<()> {
    const BACKLOG: usize = 300;
    let options = NodeOptions { extra_yaml: "mode: test".into() };
    let node = Node::start_with_env(&options, &[("WK_FAULT_BUG", "sole-push-stalls")]).await?;
    let tcp = node.tcp_addr().await?;
    let uids = ["ann", "ben", "cat", "dan", "eve", "fay", "gus", "hal", "ida"];
    node.api().await?.create_group("news", &uids).await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut readers = Vec::new();
    for uid in &uids[1..] {
        readers.push(Client::connect(tcp, &Login::new(uid)).await?);
    }
    for number in 0..=BACKLOG {
        if number == BACKLOG {
            scale(&node, "worker.push", 3).await.with_context(|| node.log_tail())?;
        }
        // An unstored message is acknowledged when the push worker has queued it, and is in no journal.
        let flags = if number % 3 == 2 { Flags::NO_PERSIST } else { Flags::RED_DOT };
        let client_seq = ann.send_with_flags(flags, "news", 2, &number.to_string(), b"hello").await?;
        assert!(ann.wait_ack(client_seq).await?.reason.is_success());
    }
    for reader in &mut readers {
        for number in 0..=BACKLOG {
            assert_eq!(reader.next_message().await?.client_msg_no, number.to_string());
        }
    }
    Ok(())
}

#[tokio::test]
async fn hanging_push_worker_delays_only_its_own_receivers_after_a_cancelled_move() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "workers: {push: 3}".into() }).await?;
    let tcp = node.tcp_addr().await?;
    let delayed_uid = key_for_slot(1, &[0, 1, 2])?;
    let served_uid = key_for_slot(2, &[0, 1, 2])?;
    node.api().await?.create_group("news", &["ann", &delayed_uid, &served_uid]).await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut delayed = Client::connect(tcp, &Login::new(&delayed_uid)).await?;
    let mut served = Client::connect(tcp, &Login::new(&served_uid)).await?;
    send_numbered(&mut ann, "news", 0).await?;
    delayed.next_message().await?;
    served.next_message().await?;
    node.wkctl_ok(&["hold", "worker.push@1"]).await?;
    node.signal("worker.push@1", Signal::SIGSTOP).await?;
    for number in 1..=3 {
        if number == 2 {
            begin_blocked_scale(&node, "worker.push", 2).await?;
        }
        send_numbered(&mut ann, "news", number).await?;
        assert_eq!(served.next_message().await?.client_msg_no, number.to_string());
    }
    node.signal("worker.push@1", Signal::SIGCONT).await?;
    for number in 1..=3 {
        assert_eq!(delayed.next_message().await?.client_msg_no, number.to_string());
    }
    Ok(())
}

#[tokio::test]
async fn channel_pool_with_a_backlog_grows_after_the_push_pool() -> anyhow::Result<()> {
    let options = NodeOptions { extra_yaml: "mode: test".into() };
    let node = Node::start_with_env(&options, &[("WK_FAULT_BUG", "sole-push-stalls")]).await?;
    let tcp = node.tcp_addr().await?;
    let group = key_for_slot(1, &[0, 1])?;
    node.api().await?.create_group(&group, &["ann", "ben"]).await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    send_numbered(&mut ann, &group, 0).await?;
    begin_blocked_scale(&node, "worker.channel", 2).await?;
    scale(&node, "worker.push", 2).await?;
    send_numbered(&mut ann, &group, 1).await?;
    scale(&node, "worker.channel", 2).await?;
    send_numbered(&mut ann, &group, 2).await?;
    for number in 0..=2 {
        assert_eq!(ben.next_message().await?.client_msg_no, number.to_string());
    }
    Ok(())
}

#[tokio::test]
async fn user_pool_grows_in_a_wave_of_logins_and_everybody_can_send() -> anyhow::Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let node = Node::start(&NodeOptions { extra_yaml: "limits: {shedLoad: false}".into() }).await?;
    let tcp = node.tcp_addr().await?;
    let mut logins = JoinSet::new();
    for number in 0..800 {
        logins.spawn(async move { Client::connect(tcp, &Login::new(&format!("user{number}"))).await });
    }
    scale(&node, "worker.user", 2).await?;
    for client in logins.join_all().await {
        let mut client = client?;
        let client_seq = client.send_with_flags(Flags::NO_PERSIST, "friend", 1, "first", b"hello").await?;
        assert!(client.wait_ack(client_seq).await?.reason.is_success());
    }
    Ok(())
}

#[tokio::test]
async fn users_log_in_during_bucket_move() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let tcp = node.tcp_addr().await?;
    let stop = Arc::new(AtomicBool::new(false));
    let logins = Arc::new(watch::Sender::new(0));
    let mut login_tasks = JoinSet::new();
    for user in 0..CHURN_USERS {
        login_tasks.spawn(login_loop(tcp, user, Arc::clone(&stop), Arc::clone(&logins)));
    }
    let run = async {
        for slots in [3, 1, 2, 1] {
            for pool in WORKER_POOLS {
                scale(&node, pool, slots).await?;
                let target = *logins.borrow() + 2 * CHURN_USERS;
                let mut logins_rx = logins.subscribe();
                tokio::select! {
                    reached = timeout(TEST_TIMEOUT, logins_rx.wait_for(|logins| *logins >= target)) =>
                        drop(reached.context("nobody comes any more")??),
                    Some(ended) = login_tasks.join_next() => ended??,
                }
            }
        }
        stop.store(true, Ordering::Relaxed);
        while let Some(result) = login_tasks.join_next().await {
            result??;
        }
        Ok(())
    };
    run.await.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

/// Logs in, sends to a friend, gets the answer and the message on a second device, and disconnects. Repeats until it is
/// stopped.
async fn login_loop(
    tcp: SocketAddr,
    user: usize,
    stop: Arc<AtomicBool>,
    logins: Arc<watch::Sender<usize>>,
) -> anyhow::Result<()> {
    for count in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let uid = format!("c{user}-{count}");
        let mut phone = Client::connect(tcp, &Login::new(&uid)).await.with_context(|| format!("login of {uid}"))?;
        let web_login = Login { device_id: format!("{uid}-web"), ..Login::with_flag(&uid, 1) };
        let mut web = Client::connect(tcp, &web_login).await.with_context(|| format!("second login of {uid}"))?;
        let seq = phone.send("friend", 1, &uid, uid.as_bytes()).await?;
        let ack = phone.wait_ack(seq).await.with_context(|| format!("answer to {uid}"))?;
        ensure!(ack.reason.is_success(), "{uid} was answered with {}", ack.reason.name());
        let echo = web.next_message().await.with_context(|| format!("copy at the second device of {uid}"))?;
        ensure!(echo.payload == uid.as_bytes(), "{uid} got {echo:?}");
        logins.send_modify(|logins| *logins += 1);
    }
    Ok(())
}

/// Does the same as `systemctl start wk-worker-channel@1` and `systemctl stop`, without systemd. The cluster daemon
/// hosts the node table.
#[tokio::test]
async fn systemd_units_scale_under_load_without_client_impact() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::chat(), node.api()?, node.tcp_addr()?).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        for pool in WORKER_POOLS {
            for slots in [&[1][..], &[1, 2], &[3]] {
                let names: Vec<InstanceName> =
                    slots.iter().filter_map(|slot| format!("{pool}@{slot}").parse().ok()).collect();
                for name in &names {
                    node.spawn(*name)?;
                }
                for name in &names {
                    node.wait_ready(*name).await?;
                }
                wait_bucket_owners(&node, pool, slots).await?;
                load.wait_more_acks(200).await.with_context(|| format!("with {pool} {slots:?}"))?;
                for name in &names {
                    let code = node.signal_and_wait(*name, Signal::SIGTERM).await?;
                    ensure!(code == Some(0), "{name} ended with {code:?}");
                }
                // Each worker ended only after its buckets had moved.
                wait_bucket_owners(&node, pool, &[]).await?;
                load.wait_more_acks(200).await.with_context(|| format!("without {pool} {slots:?}"))?;
            }
        }
        load.check_undisturbed(Duplicates::Forbidden).await
    };
    let outcome = run.await;
    outcome.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

/// A worker that is killed while it takes over buckets continues after systemd has restarted it. If a worker is killed
/// while it hands over its buckets, the remaining worker takes them.
#[tokio::test]
async fn unit_kill_during_bucket_move_loses_nothing() -> anyhow::Result<()> {
    let mut node = SystemdNode::start("").await?;
    let load = Load::start(LoadPlan::chat(), node.api()?, node.tcp_addr()?).await?;
    let run = async {
        load.wait_more_acks(200).await?;
        for pool in WORKER_POOLS {
            let name: InstanceName = format!("{pool}@1").parse()?;
            node.spawn(name)?;
            node.wait_ready(name).await?;
            node.kill_and_restart(name).await?;
            wait_bucket_owners(&node, pool, &[1]).await?;
            load.wait_more_acks(200).await.with_context(|| format!("with {name}"))?;
            node.kill_and_restart(name).await?;
            load.wait_more_acks(200).await.with_context(|| format!("after the death of {name}"))?;
            // The worker is killed while it leaves, and systemd does not restart it. Its open work goes to the next
            // owner.
            node.signal(name, Signal::SIGTERM)?;
            let daemon = pool.parse()?;
            let is_leaving = |t: &wk_rpc::Table| (bucket_owners(t, daemon)[1] == [0]).then_some(());
            node.wait_node_table("that it leaves", is_leaving).await?;
            node.signal_and_wait(name, Signal::SIGKILL).await?;
            wait_bucket_owners(&node, pool, &[]).await?;
            load.wait_more_acks(200).await.with_context(|| format!("without {name}"))?;
        }
        load.check_undisturbed(Duplicates::Allowed).await
    };
    let outcome = run.await;
    outcome.map_err(|e: anyhow::Error| e.context(node.log_tail()))
}

/// Waits until slot 0 and these slots share the pool, and no bucket is moving.
async fn wait_bucket_owners(node: &SystemdNode, pool: &str, extra_slots: &[u16]) -> anyhow::Result<()> {
    let daemon = pool.parse()?;
    let expected: Vec<u16> = std::iter::once(0).chain(extra_slots.iter().copied()).collect();
    let is_balanced = |t: &wk_rpc::Table| bucket_owners(t, daemon).iter().all(|slots| *slots == expected).then_some(());
    node.wait_node_table(&format!("that {expected:?} share {pool}"), is_balanced).await
}
