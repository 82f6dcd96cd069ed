//! Replaces the program of the gateway while users chat, with a failure at each step. If the step can be undone, clients are not affected. If the
//! process ends, its clients reconnect, and nothing is lost or duplicated.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::NamedTempFile;

use crate::faults::{FLOW_WITHIN, Repair};
use crate::plan::{Dice, Plan};
use crate::scenarios::Run;
use crate::storm::Storm;

/// Result of an exchange.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// The new program serves, and clients have seen at most a pause.
    Done,
    /// The old program continues, and clients have seen at most a pause.
    Refused,
    /// The process ends, and its clients reconnect to another one.
    Ends,
}
use Outcome::{Done, Ends, Refused};

/// Additional fault during an exchange.
#[derive(Debug, Clone, Copy)]
enum Beside {
    Nothing,
    /// Kills this process with SIGKILL.
    Kill(&'static str),
    /// Changes the number of slots.
    Scale(&'static str),
}
use Beside::{Kill, Nothing, Scale};

/// Each entry has the fault to inject into the exchange (`daemons/shared/lifecycle/src/reexec/fault.rs`), the expected result, and an additional
/// fault. A run with few rounds uses only the first entries.
const EXCHANGES: [(&str, Outcome, Beside); 30] = [
    ("none", Done, Kill("worker.push@0")),
    ("pack:error", Done, Kill("worker.user@0")),
    ("unpack:panic", Refused, Nothing),
    ("go-on:error", Refused, Kill("worker.channel@0")),
    ("begin:kill", Ends, Nothing),
    ("none", Done, Kill("cluster@0")),
    ("none", Done, Scale("worker.push=2")),
    ("none", Done, Scale("worker.user=2")),
    ("trial:error", Refused, Nothing),
    ("trial:kill", Refused, Nothing),
    ("trial:hang", Refused, Nothing),
    ("still:error", Done, Nothing),
    ("still:kill", Ends, Nothing),
    ("still:hang", Ends, Nothing),
    ("pack:kill", Ends, Kill("worker.push@0")),
    ("pack:hang", Ends, Nothing),
    ("execute:error", Refused, Nothing),
    ("execute:kill", Ends, Nothing),
    ("execute:hang", Ends, Nothing),
    ("begin:error", Refused, Nothing),
    ("begin:panic", Refused, Nothing),
    ("begin:hang", Refused, Nothing),
    ("unpack:error", Refused, Kill("worker.user@0")),
    ("unpack:hang", Refused, Kill("worker.push@0")),
    ("unpack:kill", Ends, Kill("worker.user@0")),
    ("go-on:panic", Refused, Nothing),
    ("go-on:hang", Refused, Nothing),
    ("go-on:kill", Ends, Nothing),
    ("none", Done, Scale("worker.user=1")),
    ("none", Done, Scale("worker.push=1")),
];

/// Longest delay of the additional fault.
const APART_MS_MAX: usize = 400;

pub(crate) async fn run(run: &Run) -> anyhow::Result<()> {
    let fault = NamedTempFile::new()?;
    let env = [("WK_FAULT_REEXEC", fault.path().to_str().context("a path that is text")?)];
    let plan = Plan { returns: true, ..Plan::new(run.seed) };
    let mut storm = Storm::start_with_env(plan, run.seed, "mode: test", &env).await?;
    let (mut dice, mut repairs) = (Dice::new(run.seed), Vec::new());
    let mut broken = None;
    for (switch, outcome, beside) in EXCHANGES.into_iter().cycle().take(run.rounds) {
        fs::write(&fault, switch)?;
        match exchange(&storm, (switch, outcome), beside, &mut dice).await {
            Ok(repair) => repairs.push(repair),
            Err(err) => {
                broken = Some(err.context(format!("{switch} {beside:?}")));
                break;
            }
        }
    }
    if broken.is_none() && run.rounds >= EXCHANGES.len() {
        fs::write(&fault, "none")?;
        broken = without_supervisor(&mut storm, &mut dice).await.err();
    }
    run.judge(storm, &repairs, broken).await.map(drop)
}

async fn exchange(storm: &Storm, (switch, outcome): (&str, Outcome), beside: Beside, dice: &mut Dice) -> anyhow::Result<Repair> {
    let (field, returns) = (&storm.field, storm.field.returns());
    let before = storm.node.instance("gateway@0").await?;
    let apart = Duration::from_millis(dice.below(APART_MS_MAX) as u64);
    let struck_us = field.now_us();
    let strike = async {
        // The fault should strike at a random moment of the exchange.
        tokio::time::sleep(apart).await;
        match beside {
            Nothing => Ok(()),
            Kill(name) => storm.node.kill_and_wait(name).await,
            Scale(pool) => storm.node.must_wkctl(&["scale", pool]).await.map(drop),
        }
    };
    let (rolled, struck) = tokio::join!(storm.node.wkctl(&["roll", "gateway"]), strike);
    let rolled = rolled?;
    struck?;
    let said = format!("{}{}", String::from_utf8_lossy(&rolled.stdout), String::from_utf8_lossy(&rolled.stderr));
    let code = if outcome == Refused { 8 } else { 0 };
    ensure!(rolled.status.code() == Some(code), "wkctl roll ended with {}: {said}", rolled.status);
    let ready_us = field.now_us();
    if let Err(sources) = field.flowing(ready_us, FLOW_WITHIN).await {
        anyhow::bail!("{FLOW_WITHIN:?} after the exchange no acknowledgement for sources {sources:?}: {said}");
    }
    let flowing_us = field.now_us();
    let after = storm.node.instance("gateway@0").await?;
    ensure!((after.pid == before.pid) == (outcome != Ends), "process {} was {} before: {said}", after.pid, before.pid);
    let came_back = field.returns() - returns;
    ensure!(outcome == Ends || came_back == 0, "{came_back} clients were disconnected: {said}");
    // Resets the count of crashes.
    storm.node.must_wkctl(&["start"]).await?;
    Ok(Repair { fault: format!("exchange, {switch}"), struck_us, ready_us, flowing_us })
}

/// The supervisor dies during an exchange. The gateway continues with either program, and the next supervisor finds it.
async fn without_supervisor(storm: &mut Storm, dice: &mut Dice) -> anyhow::Result<()> {
    let (returns, before) = (storm.field.returns(), storm.node.instance("gateway@0").await?);
    let supervisor = Pid::from_raw(i32::try_from(storm.node.status().await?.supervisor_pid)?);
    let apart = Duration::from_millis(dice.below(APART_MS_MAX) as u64);
    let death = async {
        tokio::time::sleep(apart).await;
        kill(supervisor, Signal::SIGKILL)
    };
    let (rolled, killed) = tokio::join!(storm.node.wkctl(&["roll", "gateway"]), death);
    killed?;
    ensure!(!rolled?.status.success(), "the roll ended without its supervisor");
    storm.node.restart().await?;
    let ready_us = storm.field.now_us();
    let flows = storm.field.flowing(ready_us, FLOW_WITHIN).await;
    flows.map_err(|sources| anyhow::anyhow!("no acknowledgement for sources {sources:?} after the supervisor's death"))?;
    ensure!(storm.node.instance("gateway@0").await?.pid == before.pid, "another process serves after the supervisor's death");
    ensure!(storm.field.returns() == returns, "clients were disconnected by the supervisor's death");
    Ok(())
}
