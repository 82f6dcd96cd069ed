//! Replaces the program of the gateway while users chat, with a failure at each step. If the step can be undone,
//! clients are not affected. If the process ends, its clients reconnect, and nothing is lost or duplicated.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::NamedTempFile;
use wk_testkit::load::plan::{LoadPlan, Rng};

use crate::faults::{ACK_TIMEOUT, RecoveryTimes};
use crate::scenarios::ScenarioRun;
use crate::single_node::Storm;

/// Result of a reexec.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReexecOutcome {
    /// The new program serves, and clients have seen at most a pause.
    Succeeded,
    /// The old program continues, and clients have seen at most a pause.
    RolledBack,
    /// The process ends, and its clients reconnect to another one.
    ProcessExits,
}
use ReexecOutcome::{ProcessExits, RolledBack, Succeeded};

/// Additional fault during a reexec.
#[derive(Debug, Clone, Copy)]
enum ExtraFault {
    Nothing,
    /// Kills this process with SIGKILL.
    Kill(&'static str),
    /// Changes the number of slots.
    Scale(&'static str),
}
use ExtraFault::{Kill, Nothing, Scale};

/// Each entry has the fault to inject into the reexec (`daemons/shared/lifecycle/src/reexec/fault.rs`), the expected
/// result, and an additional fault. A run with few rounds uses only the first entries.
const CASES: [(&str, ReexecOutcome, ExtraFault); 30] = [
    ("none", Succeeded, Kill("worker.push@0")),
    ("pack:error", Succeeded, Kill("worker.user@0")),
    ("unpack:panic", RolledBack, Nothing),
    ("go-on:error", RolledBack, Kill("worker.channel@0")),
    ("begin:kill", ProcessExits, Nothing),
    ("none", Succeeded, Kill("cluster@0")),
    ("none", Succeeded, Scale("worker.push=2")),
    ("none", Succeeded, Scale("worker.user=2")),
    ("trial:error", RolledBack, Nothing),
    ("trial:kill", RolledBack, Nothing),
    ("trial:hang", RolledBack, Nothing),
    ("still:error", Succeeded, Nothing),
    ("still:kill", ProcessExits, Nothing),
    ("still:hang", ProcessExits, Nothing),
    ("pack:kill", ProcessExits, Kill("worker.push@0")),
    ("pack:hang", ProcessExits, Nothing),
    ("execute:error", RolledBack, Nothing),
    ("execute:kill", ProcessExits, Nothing),
    ("execute:hang", ProcessExits, Nothing),
    ("begin:error", RolledBack, Nothing),
    ("begin:panic", RolledBack, Nothing),
    ("begin:hang", RolledBack, Nothing),
    ("unpack:error", RolledBack, Kill("worker.user@0")),
    ("unpack:hang", RolledBack, Kill("worker.push@0")),
    ("unpack:kill", ProcessExits, Kill("worker.user@0")),
    ("go-on:panic", RolledBack, Nothing),
    ("go-on:hang", RolledBack, Nothing),
    ("go-on:kill", ProcessExits, Nothing),
    ("none", Succeeded, Scale("worker.user=1")),
    ("none", Succeeded, Scale("worker.push=1")),
];

/// Longest delay of the additional fault.
const FAULT_DELAY_MS_MAX: usize = 400;

pub(crate) async fn run(run: &ScenarioRun) -> anyhow::Result<()> {
    let fault_file = NamedTempFile::new()?;
    let env = [("WK_FAULT_REEXEC", fault_file.path().to_str().context("a path that is text")?)];
    let plan = LoadPlan { allows_reconnect: true, ..LoadPlan::new(run.seed) };
    let mut storm = Storm::start_with_env(plan, run.seed, "mode: test", &env).await?;
    let mut rng = Rng::new(run.seed);
    let mut recoveries = Vec::new();
    let mut failure = None;
    for (fault_spec, outcome, extra_fault) in CASES.into_iter().cycle().take(run.rounds) {
        fs::write(&fault_file, fault_spec)?;
        match run_reexec(&storm, (fault_spec, outcome), extra_fault, &mut rng).await {
            Ok(recovery) => recoveries.push(recovery),
            Err(err) => {
                failure = Some(err.context(format!("{fault_spec} {extra_fault:?}")));
                break;
            }
        }
    }
    if failure.is_none() && run.rounds >= CASES.len() {
        fs::write(&fault_file, "none")?;
        failure = reexec_with_supervisor_kill(&mut storm, &mut rng).await.err();
    }
    run.finish_and_check(storm, &recoveries, failure).await.map(drop)
}

async fn run_reexec(
    storm: &Storm,
    (fault_spec, outcome): (&str, ReexecOutcome),
    extra_fault: ExtraFault,
    rng: &mut Rng,
) -> anyhow::Result<RecoveryTimes> {
    let recorder = &storm.recorder;
    let reconnects_before = storm.recorder.reconnect_count();
    let before = storm.node.instance("gateway@0").await?;
    let delay = Duration::from_millis(rng.below(FAULT_DELAY_MS_MAX) as u64);
    let injected_us = recorder.now_us();
    let inject = async {
        // The fault should occur at a random moment of the reexec.
        tokio::time::sleep(delay).await;
        match extra_fault {
            Nothing => Ok(()),
            Kill(name) => storm.node.kill_and_wait_ready(name).await,
            Scale(pool) => storm.node.wkctl_ok(&["scale", pool]).await.map(drop),
        }
    };
    let (roll_output, inject_result) = tokio::join!(storm.node.wkctl(&["roll", "gateway"]), inject);
    let roll_output = roll_output?;
    inject_result?;
    let output =
        format!("{}{}", String::from_utf8_lossy(&roll_output.stdout), String::from_utf8_lossy(&roll_output.stderr));
    let code = if outcome == RolledBack { 8 } else { 0 };
    ensure!(roll_output.status.code() == Some(code), "wkctl roll ended with {}: {output}", roll_output.status);
    let ready_us = recorder.now_us();
    if let Err(sources) = recorder.wait_acks_since(ready_us, ACK_TIMEOUT).await {
        anyhow::bail!("{ACK_TIMEOUT:?} after the exchange no acknowledgement for sources {sources:?}: {output}");
    }
    let recovered_us = recorder.now_us();
    let after = storm.node.instance("gateway@0").await?;
    ensure!(
        (after.pid == before.pid) == (outcome != ProcessExits),
        "process {} was {} before: {output}",
        after.pid,
        before.pid
    );
    let reconnects = recorder.reconnect_count() - reconnects_before;
    ensure!(outcome == ProcessExits || reconnects == 0, "{reconnects} clients were disconnected: {output}");
    // Resets the count of crashes.
    storm.node.wkctl_ok(&["start"]).await?;
    Ok(RecoveryTimes { fault: format!("exchange, {fault_spec}"), injected_us, ready_us, recovered_us })
}

/// The supervisor dies during a reexec. The gateway continues with either program, and the next supervisor finds it.
async fn reexec_with_supervisor_kill(storm: &mut Storm, rng: &mut Rng) -> anyhow::Result<()> {
    let reconnects_before = storm.recorder.reconnect_count();
    let before = storm.node.instance("gateway@0").await?;
    let supervisor = Pid::from_raw(i32::try_from(storm.node.status().await?.supervisor_pid)?);
    let delay = Duration::from_millis(rng.below(FAULT_DELAY_MS_MAX) as u64);
    let kill_supervisor = async {
        tokio::time::sleep(delay).await;
        kill(supervisor, Signal::SIGKILL)
    };
    let (roll_output, killed) = tokio::join!(storm.node.wkctl(&["roll", "gateway"]), kill_supervisor);
    killed?;
    ensure!(!roll_output?.status.success(), "the roll ended without its supervisor");
    storm.node.restart().await?;
    let ready_us = storm.recorder.now_us();
    let acks = storm.recorder.wait_acks_since(ready_us, ACK_TIMEOUT).await;
    acks.map_err(|sources| anyhow::anyhow!("no acknowledgement for sources {sources:?} after the supervisor's death"))?;
    ensure!(
        storm.node.instance("gateway@0").await?.pid == before.pid,
        "another process serves after the supervisor's death"
    );
    ensure!(
        storm.recorder.reconnect_count() == reconnects_before,
        "clients were disconnected by the supervisor's death"
    );
    Ok(())
}
