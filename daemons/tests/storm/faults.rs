//! Injects faults at random moments, and waits until the node has recovered.

use std::time::Duration;

use anyhow::{Context as _, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_proto::node::v1::State;
use wk_testkit::load::plan::Rng;

use crate::single_node::Storm;

/// A process that hangs is detected, killed and replaced within this time. It takes 3 s on an idle machine. If only the
/// supervisor notices it, by its pings, it takes at least 15 s.
const HANG_RECOVERY_TIMEOUT: Duration = Duration::from_secs(12);
/// After a recovery, every source must get an acknowledgement within this time: the timeout of a SEND (5 s) and a
/// margin.
pub(crate) const ACK_TIMEOUT: Duration = Duration::from_secs(15);
/// Longest random pause before a fault.
const FAULT_DELAY_MS_MAX: usize = 600;
/// Longest pause between two faults that belong together.
const FAULT_GAP_MS_MAX: usize = 150;

/// Time for which the first process of [`Fault::KillWhilePeerFrozen`] is stopped before the second one is killed.
const FREEZE_DURATION: Duration = Duration::from_millis(800);

/// A fault of the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Kills a process with SIGKILL.
    Kill(&'static str),
    /// Stops a process with SIGSTOP.
    Hang(&'static str),
    /// Kills one process, and then the other before the first one is back.
    KillBoth(&'static str, &'static str),
    /// Stops the first process for a moment, and meanwhile kills the second one, which has items for it.
    KillWhilePeerFrozen(&'static str, &'static str),
    /// Kills a process, and kills it again while the new one starts or receives its replay.
    KillTwice(&'static str),
    /// Changes the number of slots, which no client may notice.
    Scale(&'static str, u16),
    /// Changes the number of slots, and kills a process while the buckets move.
    ScaleAndKill(&'static str, u16, &'static str),
}

impl Fault {
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Kill(a) => format!("kill {a}"),
            Self::Hang(a) => format!("hang {a}"),
            Self::KillBoth(a, b) => format!("kill {a} + {b}"),
            Self::KillWhilePeerFrozen(a, b) => format!("kill {b} behind stopped {a}"),
            Self::KillTwice(a) => format!("kill {a} twice"),
            Self::Scale(a, slots) => format!("scale {a}={slots}"),
            Self::ScaleAndKill(a, slots, b) => format!("kill {b} during scale {a}={slots}"),
        }
    }
}

/// A fault and the recovery from it, in µs since the run began.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryTimes {
    /// Name of the fault.
    pub fault: String,
    pub injected_us: u64,
    pub ready_us: u64,
    /// Time at which every source had an acknowledgement for a message sent after `ready_us`.
    pub recovered_us: u64,
}

/// Injects a fault after a random pause, and waits until the instances are ready again and every source gets
/// acknowledgements.
///
/// # Errors
/// The node does not come back, a hang is not repaired in time, or a source gets no acknowledgement any more.
pub(crate) async fn inject_fault(storm: &Storm, fault: Fault, rng: &mut Rng) -> anyhow::Result<RecoveryTimes> {
    // The fault should occur at a random moment of the load.
    tokio::time::sleep(Duration::from_millis(rng.below(FAULT_DELAY_MS_MAX) as u64)).await;
    let recorder = &storm.recorder;
    let gap = Duration::from_millis(rng.below(FAULT_GAP_MS_MAX) as u64);
    let injected_us;
    match &fault {
        Fault::Kill(name) => {
            let victim = Victim::find(storm, name).await?;
            injected_us = recorder.now_us();
            victim.signal(Signal::SIGKILL)?;
            victim.wait_replaced(storm).await?;
        }
        Fault::Hang(name) => {
            let victim = Victim::find(storm, name).await?;
            injected_us = recorder.now_us();
            victim.signal(Signal::SIGSTOP)?;
            let replaced = victim.wait_replaced(storm).await;
            if replaced.is_err() {
                // On an error, let the stopped process continue.
                drop(victim.signal(Signal::SIGCONT));
            }
            replaced?;
        }
        Fault::KillBoth(first, second) => {
            let first = Victim::find(storm, first).await?;
            let second = Victim::find(storm, second).await?;
            injected_us = recorder.now_us();
            first.signal(Signal::SIGKILL)?;
            tokio::time::sleep(gap).await;
            second.signal(Signal::SIGKILL)?;
            first.wait_replaced(storm).await?;
            second.wait_replaced(storm).await?;
        }
        Fault::KillWhilePeerFrozen(frozen, name) => {
            let frozen = Victim::find(storm, frozen).await?;
            let victim = Victim::find(storm, name).await?;
            frozen.signal(Signal::SIGSTOP)?;
            // Long enough for items to queue up for the stopped process, but not so long that it counts as hanging.
            tokio::time::sleep(FREEZE_DURATION).await;
            injected_us = recorder.now_us();
            let killed = victim.signal(Signal::SIGKILL);
            frozen.signal(Signal::SIGCONT)?;
            killed?;
            victim.wait_replaced(storm).await?;
        }
        Fault::KillTwice(name) => {
            let victim = Victim::find(storm, name).await?;
            injected_us = recorder.now_us();
            victim.signal(Signal::SIGKILL)?;
            let successor = victim.wait_respawned(storm).await?;
            tokio::time::sleep(gap).await;
            successor.signal(Signal::SIGKILL)?;
            successor.wait_replaced(storm).await?;
        }
        Fault::Scale(pool, slots) => {
            injected_us = recorder.now_us();
            scale(storm, pool, *slots).await?;
        }
        Fault::ScaleAndKill(pool, slots, name) => {
            injected_us = recorder.now_us();
            tokio::join!(scale(storm, pool, *slots), kill_after(storm, name, gap)).0?;
        }
    }
    let ready_us = recorder.now_us();
    let downtime = Duration::from_micros(ready_us - injected_us);
    if let Err(sources) = recorder.wait_acks_since(ready_us, ACK_TIMEOUT).await {
        bail!(
            "{}: ready after {downtime:?}, but {ACK_TIMEOUT:?} later no acknowledgement for sources {sources:?}",
            fault.name()
        );
    }
    let recovered_us = recorder.now_us();
    // Resets the count of crashes, so that the next one restarts without backoff.
    storm.node.wkctl_ok(&["start"]).await?;
    let is_too_slow = matches!(fault, Fault::Hang(_)) && downtime > HANG_RECOVERY_TIMEOUT;
    anyhow::ensure!(!is_too_slow, "{}: repaired only after {downtime:?}", fault.name());
    Ok(RecoveryTimes { fault: fault.name(), injected_us, ready_us, recovered_us })
}

async fn scale(storm: &Storm, pool: &str, slots: u16) -> anyhow::Result<()> {
    storm.node.wkctl_ok(&["scale", &format!("{pool}={slots}")]).await.map(drop)
}

/// Kills an instance after a pause, if it runs then.
async fn kill_after(storm: &Storm, name: &str, delay: Duration) {
    tokio::time::sleep(delay).await;
    if let Ok(victim) = Victim::find(storm, name).await {
        drop(victim.signal(Signal::SIGKILL));
    }
}

/// One generation of an instance.
#[derive(Debug, Clone)]
struct Victim {
    name: String,
    pid: i32,
    generation: u64,
}

impl Victim {
    async fn find(storm: &Storm, name: &str) -> anyhow::Result<Self> {
        let instance = storm.node.instance(name).await?;
        anyhow::ensure!(instance.pid != 0, "{name} does not run: {}", instance.why);
        Ok(Self { name: name.to_owned(), pid: i32::try_from(instance.pid)?, generation: instance.generation })
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        kill(Pid::from_raw(self.pid), signal).with_context(|| format!("{signal} to {} ({})", self.name, self.pid))
    }

    /// Waits until a later generation is ready.
    async fn wait_replaced(&self, storm: &Storm) -> anyhow::Result<()> {
        let is_replaced = |i: &wk_proto::supervisor::v1::InstanceStatus| {
            i.name == self.name && i.generation > self.generation && i.state() == State::Ready
        };
        let description = format!("repaired: {} after generation {}", self.name, self.generation);
        storm.node.wait_status(&description, |s| s.instances.iter().any(is_replaced)).await.map(drop)
    }

    /// Waits until a later generation has a process.
    async fn wait_respawned(&self, storm: &Storm) -> anyhow::Result<Self> {
        let is_successor = |i: &&wk_proto::supervisor::v1::InstanceStatus| {
            i.name == self.name && i.generation > self.generation && i.pid != 0
        };
        let description = format!("starting {} after generation {}", self.name, self.generation);
        let status = storm.node.wait_status(&description, |s| s.instances.iter().any(|i| is_successor(&i))).await?;
        let instance = status.instances.iter().find(is_successor).context("just seen")?;
        Ok(Self { name: self.name.clone(), pid: i32::try_from(instance.pid)?, generation: instance.generation })
    }
}
