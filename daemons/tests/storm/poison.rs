//! A message that crashes every worker that handles it. After two crashes only this message is refused, and kept for
//! operators. Everything else continues.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use wk_testkit::client::{Ack, Client, Event, Login};
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::poll::Poller;

use crate::scenarios::ScenarioRun;
use crate::single_node::Storm;

/// Prefix of the senders of messages that crash workers. They are not users of the plan, so the records of the load are
/// not affected.
pub(crate) const POISON_UID_PREFIX: &str = "poisoner";
/// Pools to test. Each gets one message that crashes its worker.
const POOLS: [&str; 3] = ["user", "channel", "push"];
/// Time limit for the refusal. It covers two crashes, two restarts (the second one with a short backoff), and the
/// timeout of the SEND.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(15);
/// Reason of a message that has crashed two workers.
const SYSTEM_ERROR: u8 = 15;
/// Number of crashes for one message.
const CRASHES_PER_MESSAGE: u64 = 2;

/// Returns the payload that crashes a worker of this pool.
fn poison_payload(pool: &str) -> String {
    format!("end-worker-{pool}")
}

/// Runs a storm with a poisoned message for each pool in turn.
pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let faults = POOLS.map(|pool| format!("{pool}:{}", poison_payload(pool))).join(",");
    let env = [("WK_FAULT_ABORT_PAYLOAD", faults.as_str())];
    let storm = Storm::start_with_env(LoadPlan::new(run.seed), run.seed, "mode: test", &env).await?;
    let mut failure = None;
    for (poison_count, pool) in (1..).zip(POOLS) {
        if let Err(err) = send_poison(&storm, pool, poison_count).await {
            failure = Some(err.context(format!("poison for worker.{pool}")));
            break;
        }
    }
    run.finish_and_check(storm, &[], failure).await.map(drop)
}

/// Sends the message that crashes the worker of this pool. `poison_count` counts these messages on the node, including
/// this one.
async fn send_poison(storm: &Storm, pool: &str, poison_count: usize) -> anyhow::Result<()> {
    let tcp = storm.node.tcp_addr().await?;
    let target_uid = format!("target-{pool}");
    let mut sender = Client::connect(tcp, &Login::new(&format!("{POISON_UID_PREFIX}-{pool}"))).await?;
    let mut target = Client::connect(tcp, &Login::new(&target_uid)).await?;
    let worker = format!("worker.{pool}@0");
    let generation_before = storm.node.instance(&worker).await?.generation;
    let seq = sender.send(&target_uid, 1, "poison", poison_payload(pool).as_bytes()).await?;
    let ack = wait_ack(&mut sender, seq).await?;
    // The push worker gets the message after it was stored and acknowledged, so only its delivery is refused.
    let expected = if pool == "push" { 1 } else { SYSTEM_ERROR };
    ensure!(ack.reason.0 == expected, "the message was answered with reason {}", ack.reason.0);
    let has_recovered = |s: &wk_proto::supervisor::v1::Snapshot| {
        let state = wk_proto::node::v1::State::Ready;
        s.instances
            .iter()
            .any(|i| i.name == worker && i.generation >= generation_before + CRASHES_PER_MESSAGE && i.state() == state)
    };
    storm.node.wait_status("alive after two deaths", has_recovered).await?;
    wait_quarantined(storm, poison_count).await?;
    // Everything else continues, also between these two users and in this channel.
    let now = storm.recorder.now_us();
    storm
        .recorder
        .wait_acks_since(now, REFUSAL_TIMEOUT)
        .await
        .map_err(|sources| anyhow::anyhow!("sources {sources:?} are stuck"))?;
    let seq = sender.send(&target_uid, 1, "harmless", b"harmless").await?;
    let ack = wait_ack(&mut sender, seq).await?;
    ensure!(ack.reason.is_success(), "the next message was answered with reason {}", ack.reason.0);
    let received = target.next_message().await?;
    ensure!(received.payload == b"harmless", "the target got {received:?}");
    let generation_after = storm.node.instance(&worker).await?.generation;
    ensure!(
        generation_after == generation_before + CRASHES_PER_MESSAGE,
        "{worker} died {} times",
        generation_after - generation_before
    );
    Ok(())
}

async fn wait_ack(client: &mut Client, client_seq: u32) -> anyhow::Result<Ack> {
    let deadline = tokio::time::Instant::now() + REFUSAL_TIMEOUT;
    loop {
        let remaining = deadline.saturating_duration_since(tokio::time::Instant::now());
        match client.next_event_within(remaining).await?.context("the message was not answered")? {
            Event::Ack(ack) if ack.client_seq == client_seq => return Ok(ack),
            Event::Closed => bail!("the sender of the message was disconnected"),
            _ => {}
        }
    }
}

/// Waits until the quarantine files have `expected_count` messages, and nothing else.
async fn wait_quarantined(storm: &Storm, expected_count: usize) -> anyhow::Result<()> {
    let dir = storm.node.dir().join("data/quarantine");
    let is_complete = async || {
        let files = std::fs::read_dir(&dir).into_iter().flatten().flatten();
        let texts: Vec<String> = files.filter_map(|file| std::fs::read_to_string(file.path()).ok()).collect();
        let lines: Vec<&str> = texts.iter().flat_map(|text| text.lines()).collect();
        ensure!(lines.len() <= expected_count, "quarantine has {} lines: {lines:?}", lines.len());
        Ok(lines.len() == expected_count)
    };
    Poller::new(REFUSAL_TIMEOUT).until_true(&format!("a new line in {}", dir.display()), is_complete).await
}
