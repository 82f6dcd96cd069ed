//! A message that crashes every worker that handles it. After two crashes only this message is refused, and kept for operators. Everything else
//! continues.

use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use wk_testkit::client::{Ack, Client, Event, Login};

use crate::plan::Plan;
use crate::scenarios::Run;
use crate::storm::Storm;

/// Prefix of the senders of messages that crash workers. They are not users of the plan, so the records of the load are not affected.
pub(crate) const POISONER: &str = "poisoner";
/// Pools to test. Each gets one message that crashes its worker.
const POOLS: [&str; 3] = ["user", "channel", "push"];
/// Time limit for the refusal. It covers two crashes, two restarts (the second one with a short backoff), and the timeout of the SEND.
const REFUSED_WITHIN: Duration = Duration::from_secs(15);
/// Reason of a message that has crashed two workers.
const SYSTEM_ERROR: u8 = 15;
/// Number of crashes for one message.
const DEATHS: u64 = 2;

/// Returns the payload that crashes a worker of this pool.
fn poison(pool: &str) -> String {
    format!("end-worker-{pool}")
}

/// Runs a storm with a poisoned message for each pool in turn.
pub(crate) async fn run(run: &Run) -> anyhow::Result<()> {
    let faults = POOLS.map(|pool| format!("{pool}:{}", poison(pool))).join(",");
    let env = [("WK_FAULT_ABORT_PAYLOAD", faults.as_str())];
    let storm = Storm::start_with_env(Plan::new(run.seed), run.seed, "mode: test", &env).await?;
    let mut broken = None;
    for (number, pool) in (1..).zip(POOLS) {
        if let Err(err) = send(&storm, pool, number).await {
            broken = Some(err.context(format!("poison for worker.{pool}")));
            break;
        }
    }
    run.judge(storm, &[], broken).await.map(drop)
}

/// Sends the message that crashes the worker of this pool. `number` counts these messages on the node, including this one.
async fn send(storm: &Storm, pool: &str, number: usize) -> anyhow::Result<()> {
    let tcp = storm.node.tcp().await?;
    let target_uid = format!("target-{pool}");
    let mut sender = Client::connect(tcp, &Login::new(&format!("{POISONER}-{pool}"))).await?;
    let mut target = Client::connect(tcp, &Login::new(&target_uid)).await?;
    let worker = format!("worker.{pool}@0");
    let before = storm.node.instance(&worker).await?.generation;
    let seq = sender.send(&target_uid, 1, "poison", poison(pool).as_bytes()).await?;
    let ack = answer(&mut sender, seq).await?;
    // The push worker gets the message after it was stored and acknowledged, so only its delivery is refused.
    let expected = if pool == "push" { 1 } else { SYSTEM_ERROR };
    ensure!(ack.reason.0 == expected, "the message was answered with reason {}", ack.reason.0);
    let dead = |s: &wk_proto::supervisor::v1::Snapshot| {
        let state = wk_proto::node::v1::State::Ready;
        s.instances.iter().any(|i| i.name == worker && i.generation >= before + DEATHS && i.state() == state)
    };
    storm.node.wait_status("alive after two deaths", dead).await?;
    quarantined(storm, number).await?;
    // Everything else continues, also between these two users and in this channel.
    let now = storm.field.now_us();
    storm.field.flowing(now, REFUSED_WITHIN).await.map_err(|sources| anyhow::anyhow!("sources {sources:?} are stuck"))?;
    let seq = sender.send(&target_uid, 1, "harmless", b"harmless").await?;
    let ack = answer(&mut sender, seq).await?;
    ensure!(ack.reason.is_success(), "the next message was answered with reason {}", ack.reason.0);
    let got = target.message().await?;
    ensure!(got.payload == b"harmless", "the target got {got:?}");
    let after = storm.node.instance(&worker).await?.generation;
    ensure!(after == before + DEATHS, "{worker} died {} times", after - before);
    Ok(())
}

async fn answer(client: &mut Client, client_seq: u32) -> anyhow::Result<Ack> {
    let deadline = tokio::time::Instant::now() + REFUSED_WITHIN;
    loop {
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        match client.next_within(left).await?.context("the message was not answered")? {
            Event::Ack(ack) if ack.client_seq == client_seq => return Ok(ack),
            Event::Closed => bail!("the sender of the message was disconnected"),
            _ => {}
        }
    }
}

/// Waits until the quarantine files have `messages` messages, and nothing else.
async fn quarantined(storm: &Storm, messages: usize) -> anyhow::Result<()> {
    let folder = storm.node.dir().join("data/quarantine");
    let deadline = tokio::time::Instant::now() + REFUSED_WITHIN;
    let mut look = tokio::time::interval(Duration::from_millis(50));
    loop {
        look.tick().await;
        let files = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        let lines: Vec<String> = files
            .filter_map(|f| std::fs::read_to_string(f.path()).ok())
            .flat_map(|t| t.lines().map(str::to_owned).collect::<Vec<_>>())
            .collect();
        if lines.len() == messages {
            return Ok(());
        }
        ensure!(lines.len() < messages, "quarantine has {} lines: {lines:?}", lines.len());
        ensure!(tokio::time::Instant::now() < deadline, "nothing new came into {}", folder.display());
    }
}
