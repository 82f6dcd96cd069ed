//! Scenarios of the storm tests. Each chooses a configuration and the faults to inject.

use std::time::Duration;

use wk_config::Env;
use wk_testkit::node::Node;

use crate::faults::{FLOW_WITHIN, Fault, Repair, strike};
use crate::plan::{Dice, Plan};
use crate::report;
use crate::storm::Storm;

/// One instance of each daemon that may die without an effect on clients.
const VICTIMS: [&str; 6] = ["worker.user@0", "worker.channel@0", "worker.push@0", "api@0", "plugin-host@0", "cluster@0"];

/// Pairs of crashes that belong together.
const DOUBLES: [Fault; 8] = [
    Fault::Both("worker.user@0", "worker.channel@0"),
    Fault::Both("worker.channel@0", "cluster@0"),
    Fault::Both("worker.push@0", "worker.channel@0"),
    Fault::Both("cluster@0", "worker.user@0"),
    Fault::Twice("worker.user@0"),
    Fault::Twice("worker.channel@0"),
    Fault::Twice("worker.push@0"),
    Fault::Twice("cluster@0"),
];

/// Parameters of a run. A failing run prints them.
#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub scenario: &'static str,
    pub seed: u64,
    pub rounds: usize,
}

impl Run {
    /// Whether the programs are optimized.
    pub(crate) fn released() -> bool {
        Env::process().get("WK_BIN_DIR").is_some_and(|dir| dir.trim_end_matches('/').ends_with("release"))
    }

    /// Returns the command that repeats this run.
    pub(crate) fn command(&self) -> String {
        let release = if Self::released() { " --release" } else { "" };
        format!("cargo xtask storm --seed {} --rounds {} --scenario {}{release}", self.seed, self.rounds, self.scenario)
    }

    /// Returns the faults for this run. Each of `all` occurs equally often, in an order that depends on the seed.
    pub(crate) fn faults(&self, all: &[Fault], dice: &mut Dice) -> Vec<Fault> {
        let mut faults: Vec<Fault> = all.iter().cycle().take(self.rounds).cloned().collect();
        dice.shuffle(&mut faults);
        faults
    }

    /// Starts a storm, injects each fault in turn, and checks the result.
    pub(crate) async fn strikes(&self, extra: &str, all: &[Fault]) -> anyhow::Result<()> {
        let mut dice = Dice::new(self.seed);
        let storm = self.begin(Plan::new(self.seed), extra).await?;
        let mut repairs = Vec::new();
        let mut broken = None;
        for fault in self.faults(all, &mut dice) {
            match strike(&storm, fault, &mut dice).await {
                Ok(repair) => repairs.push(repair),
                Err(err) => {
                    broken = Some(err);
                    break;
                }
            }
        }
        self.judge(storm, &repairs, broken).await.map(drop)
    }

    pub(crate) async fn begin(&self, plan: Plan, extra: &str) -> anyhow::Result<Storm> {
        Storm::start(plan, self.seed, extra).await.map_err(|e| e.context("the storm could not begin"))
    }

    /// Ends the storm and prints its statistics. If a guarantee was broken, fails with the details. The node keeps running.
    pub(crate) async fn judge(&self, storm: Storm, repairs: &[Repair], broken: Option<anyhow::Error>) -> anyhow::Result<Node> {
        let outcome = match storm.finish().await {
            Ok(outcome) => outcome,
            Err(err) => anyhow::bail!("{}\n{broken:?}\nthe records could not be judged: {err:#}", self.command()),
        };
        let summary = format!(
            "storm {} seed {} rounds {}: {:?}\n{}",
            self.scenario,
            self.seed,
            repairs.len(),
            outcome.findings.counts,
            report::pauses(repairs, &outcome.sources)
        );
        report::say(&summary);
        if broken.is_none() && outcome.findings.violations.is_empty() {
            return Ok(outcome.node);
        }
        let broken = broken.map(|e| format!("BROKEN: {e:#}\n")).unwrap_or_default();
        let violations = report::violations(&outcome.findings);
        let failure = format!("{summary}{broken}{violations}repeat with: {}", self.command());
        anyhow::bail!("{failure}\nthe node's story:\n{}\n{failure}", outcome.node.story())
    }

    /// Runs the faults of `kills`, `hangs` and `doubles` in one storm. This saves time, because starting and finishing a storm is its slowest part.
    pub(crate) async fn deaths(&self) -> anyhow::Result<()> {
        let faults = [&VICTIMS.map(Fault::Kill)[..], &VICTIMS.map(Fault::Hang), &DOUBLES].concat();
        self.strikes("", &faults).await
    }

    /// Kills one process of each kind with SIGKILL.
    pub(crate) async fn kills(&self) -> anyhow::Result<()> {
        self.strikes("", &VICTIMS.map(Fault::Kill)).await
    }

    /// Stops one process of each kind with SIGSTOP.
    pub(crate) async fn hangs(&self) -> anyhow::Result<()> {
        self.strikes("", &VICTIMS.map(Fault::Hang)).await
    }

    /// Kills two processes of a message's path shortly after each other, or one process during its replay.
    pub(crate) async fn doubles(&self) -> anyhow::Result<()> {
        self.strikes("", &DOUBLES).await
    }

    /// Kills workers in pools with two workers.
    pub(crate) async fn shares(&self) -> anyhow::Result<()> {
        let faults =
            ["worker.user@0", "worker.channel@1", "worker.push@0", "worker.user@1", "worker.channel@0", "worker.push@1"].map(Fault::Kill);
        self.strikes("workers:\n  user: 2\n  channel: 2\n  push: 2", &faults).await
    }

    /// Changes the number of workers in the pools, and kills some of them meanwhile.
    pub(crate) async fn scale(&self) -> anyhow::Result<()> {
        let faults = [
            Fault::Scale("worker.channel", 4),
            Fault::Scale("worker.user", 3),
            Fault::Scale("worker.push", 4),
            Fault::ScaleAndKill("worker.channel", 2, "worker.channel@0"),
            Fault::ScaleAndKill("worker.user", 1, "worker.user@0"),
            Fault::ScaleAndKill("worker.push", 2, "worker.push@1"),
            Fault::ScaleAndKill("worker.user", 4, "worker.channel@0"),
            Fault::ScaleAndKill("worker.push", 3, "cluster@0"),
            Fault::Scale("worker.channel", 1),
        ];
        self.strikes("", &faults).await
    }

    /// Users log in, are kicked and use a second device while workers die.
    pub(crate) async fn churn(&self) -> anyhow::Result<()> {
        crate::churn::run(self.seed, self.rounds).await
    }

    /// Sends a message that crashes each worker that handles it, for each pool in turn.
    pub(crate) async fn poison(&self) -> anyhow::Result<()> {
        crate::poison::run(self).await
    }

    /// Enables fixed bugs again. The checker must find them.
    pub(crate) async fn bugs(&self) -> anyhow::Result<()> {
        crate::bugs::run(self).await
    }

    /// Uses a hook before each message and a plugin after each stored one, while processes between them die.
    pub(crate) async fn guests(&self) -> anyhow::Result<()> {
        crate::guests::run(self).await
    }

    /// Replaces the program of the gateway again and again, with failures at each step.
    pub(crate) async fn reexec(&self) -> anyhow::Result<()> {
        crate::exchanges::run(self).await
    }

    /// Runs three nodes. The one that serves dies, hangs or loses its network.
    pub(crate) async fn nodes(&self) -> anyhow::Result<()> {
        crate::nodes::run(self).await
    }

    /// Runs three nodes with the settings of the original. Each of them dies once.
    pub(crate) async fn original(&self) -> anyhow::Result<()> {
        crate::nodes::original(self).await
    }

    /// Sends texts word by word while processes die. At the end each text must be complete.
    pub(crate) async fn streams(&self) -> anyhow::Result<()> {
        crate::streams::run(self.rounds).await
    }

    /// Adds a member of many groups that never reads. No other client is affected, and memory stays bounded.
    pub(crate) async fn slow_receiver(&self) -> anyhow::Result<()> {
        let mut plan = Plan::new(self.seed);
        plan.add_stuck();
        let storm = self.begin(plan, "limits:\n  outboundBytes: 1MB").await?;
        self.endure(storm, "nobody (slow receiver)", FLOW_WITHIN).await
    }

    /// Delays each write of the cluster by half a second. Everything is slow, but nothing is lost, and memory stays bounded.
    pub(crate) async fn slow_writes(&self) -> anyhow::Result<()> {
        let env = [("WK_FAULT_WRITE_DELAY_MS", "500")];
        let storm = Storm::start_with_env(Plan::new(self.seed), self.seed, "mode: test", &env).await?;
        self.endure(storm, "nobody (slow writes)", FLOW_WITHIN).await
    }

    /// Runs the load without injecting faults. A round is one second. Every source must get an acknowledgement within `flow`, and the memory of each
    /// process must stay bounded.
    async fn endure(&self, storm: Storm, nobody: &'static str, flow: Duration) -> anyhow::Result<()> {
        let before = storm.memory().await?;
        let started = storm.field.now_us();
        let mut rounds = tokio::time::interval(Duration::from_secs(1));
        let mut broken = None;
        for _ in 0..=self.rounds {
            rounds.tick().await;
            let now = storm.field.now_us();
            if let Err(sources) = storm.field.flowing(now, flow).await {
                broken = Some(anyhow::anyhow!("sources {sources:?} get no acknowledgement for {flow:?}"));
                break;
            }
        }
        let after = storm.memory().await?;
        for (name, kib) in after {
            let grown = kib.saturating_sub(before.get(&name).copied().unwrap_or(kib));
            report::say(&format!("{name}: {kib} KiB, {grown} KiB more than before"));
            if grown > GROWN_KIB_MAX && broken.is_none() {
                broken = Some(anyhow::anyhow!("{name} has grown by {grown} KiB"));
            }
        }
        let end = storm.field.now_us();
        let whole = Repair { fault: nobody.to_owned(), struck_us: started, ready_us: started, flowing_us: end };
        self.judge(storm, &[whole], broken).await.map(drop)
    }

    /// The backend accepts webhooks but never answers, and the api dies meanwhile. Then the backend answers again, and must get all messages.
    pub(crate) async fn hanging_sink(&self) -> anyhow::Result<()> {
        let mut dice = Dice::new(self.seed);
        let storm = self.begin(Plan::new(self.seed), "").await?;
        storm.sink.hold(true);
        let mut repairs = Vec::new();
        let mut broken = None;
        for fault in self.faults(&[Fault::Kill("api@0"), Fault::Kill("worker.channel@0")], &mut dice) {
            match strike(&storm, fault, &mut dice).await {
                Ok(repair) => repairs.push(repair),
                Err(err) => {
                    broken = Some(err);
                    break;
                }
            }
        }
        storm.sink.hold(false);
        self.judge(storm, &repairs, broken).await.map(drop)
    }
}

/// Allowed growth of a process during a run: the limits of its queues and the overhead of the allocator. Unit: KiB.
const GROWN_KIB_MAX: u64 = 128 * 1024;
