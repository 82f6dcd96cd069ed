//! Scenarios of the storm tests. Each chooses a configuration and the faults to inject.

use std::time::Duration;

use wk_config::Env;
use wk_proto::supervisor::v1::Snapshot;
use wk_testkit::load::plan::{LoadPlan, Rng};
use wk_testkit::node::Node;

use crate::faults::{ACK_TIMEOUT, Fault, RecoveryTimes, inject_fault};
use crate::report;
use crate::single_node::Storm;

/// One instance of each daemon that may die without an effect on clients.
const VICTIMS: [&str; 6] =
    ["worker.user@0", "worker.channel@0", "worker.push@0", "api@0", "plugin-host@0", "cluster@0"];

/// Pairs of crashes that belong together.
const DOUBLE_KILLS: [Fault; 8] = [
    Fault::KillBoth("worker.user@0", "worker.channel@0"),
    Fault::KillBoth("worker.channel@0", "cluster@0"),
    Fault::KillBoth("worker.push@0", "worker.channel@0"),
    Fault::KillBoth("cluster@0", "worker.user@0"),
    Fault::KillTwice("worker.user@0"),
    Fault::KillTwice("worker.channel@0"),
    Fault::KillTwice("worker.push@0"),
    Fault::KillTwice("cluster@0"),
];

/// Parameters of a run. A failing run prints them.
#[derive(Debug, Clone)]
pub(crate) struct ScenarioRun {
    pub scenario: &'static str,
    pub seed: u64,
    pub rounds: usize,
}

impl ScenarioRun {
    /// Whether the programs are optimized.
    pub(crate) fn is_release_build() -> bool {
        Env::from_process().get("WK_BIN_DIR").is_some_and(|dir| dir.trim_end_matches('/').ends_with("release"))
    }

    /// Returns the command that repeats this run.
    pub(crate) fn repro_command(&self) -> String {
        let release = if Self::is_release_build() { " --release" } else { "" };
        format!("cargo xtask storm --seed {} --rounds {} --scenario {}{release}", self.seed, self.rounds, self.scenario)
    }

    /// Returns the faults for this run. Each of `choices` occurs equally often, in an order that depends on the seed.
    pub(crate) fn pick_faults(&self, choices: &[Fault], rng: &mut Rng) -> Vec<Fault> {
        let mut faults: Vec<Fault> = choices.iter().cycle().take(self.rounds).cloned().collect();
        rng.shuffle(&mut faults);
        faults
    }

    /// Starts a storm, injects each fault in turn, and checks the result.
    pub(crate) async fn run_faults(&self, extra_yaml: &str, choices: &[Fault]) -> anyhow::Result<()> {
        let mut rng = Rng::new(self.seed);
        let storm = self.start_storm(LoadPlan::new(self.seed), extra_yaml).await?;
        let mut recoveries = Vec::new();
        let mut failure = None;
        for fault in self.pick_faults(choices, &mut rng) {
            match inject_fault(&storm, fault, &mut rng).await {
                Ok(recovery) => recoveries.push(recovery),
                Err(err) => {
                    failure = Some(err);
                    break;
                }
            }
        }
        self.finish_and_check(storm, &recoveries, failure).await.map(drop)
    }

    pub(crate) async fn start_storm(&self, plan: LoadPlan, extra_yaml: &str) -> anyhow::Result<Storm> {
        Storm::start(plan, self.seed, extra_yaml).await.map_err(|e| e.context("the storm could not begin"))
    }

    /// Ends the storm and prints its statistics. If a guarantee was broken, fails with the details. The node keeps
    /// running.
    pub(crate) async fn finish_and_check(
        &self,
        storm: Storm,
        recoveries: &[RecoveryTimes],
        error: Option<anyhow::Error>,
    ) -> anyhow::Result<Node> {
        let outcome = match storm.finish().await {
            Ok(outcome) => outcome,
            Err(err) => anyhow::bail!("{}\n{error:?}\nthe records could not be judged: {err:#}", self.repro_command()),
        };
        let summary = format!(
            "storm {} seed {} rounds {}: {:?}\n{}",
            self.scenario,
            self.seed,
            recoveries.len(),
            outcome.findings.counts,
            report::impact_table(recoveries, &outcome.sources)
        );
        report::print_report(&summary);
        if error.is_none() && outcome.findings.violations.is_empty() {
            return Ok(outcome.node);
        }
        let error = error.map(|e| format!("BROKEN: {e:#}\n")).unwrap_or_default();
        let violations = outcome.findings.format_violations();
        let failure = format!("{summary}{error}{violations}repeat with: {}", self.repro_command());
        anyhow::bail!("{failure}\nthe node's story:\n{}\n{failure}", outcome.node.log_tail())
    }

    /// Runs the faults of `kills`, `hangs` and `double_kills` in one storm. This saves time, because starting and
    /// finishing a storm is its slowest part.
    pub(crate) async fn process_faults(&self) -> anyhow::Result<()> {
        let faults = [&VICTIMS.map(Fault::Kill)[..], &VICTIMS.map(Fault::Hang), &DOUBLE_KILLS].concat();
        self.run_faults("", &faults).await
    }

    /// Kills one process of each kind with SIGKILL.
    pub(crate) async fn kills(&self) -> anyhow::Result<()> {
        self.run_faults("", &VICTIMS.map(Fault::Kill)).await
    }

    /// Stops one process of each kind with SIGSTOP.
    pub(crate) async fn hangs(&self) -> anyhow::Result<()> {
        self.run_faults("", &VICTIMS.map(Fault::Hang)).await
    }

    /// Kills two processes of a message's path shortly after each other, or one process during its replay.
    pub(crate) async fn double_kills(&self) -> anyhow::Result<()> {
        self.run_faults("", &DOUBLE_KILLS).await
    }

    /// Kills workers in pools with two workers.
    pub(crate) async fn multi_worker(&self) -> anyhow::Result<()> {
        let faults = [
            "worker.user@0",
            "worker.channel@1",
            "worker.push@0",
            "worker.user@1",
            "worker.channel@0",
            "worker.push@1",
        ]
        .map(Fault::Kill);
        self.run_faults("workers:\n  user: 2\n  channel: 2\n  push: 2", &faults).await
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
        self.run_faults("", &faults).await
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
        crate::injected_bugs::run(self).await
    }

    /// Uses a hook before each message and a plugin after each stored one, while processes between them die.
    pub(crate) async fn hook_and_plugin(&self) -> anyhow::Result<()> {
        crate::hook_and_plugin::run(self).await
    }

    /// Replaces the program of the gateway again and again, with failures at each step.
    pub(crate) async fn reexec(&self) -> anyhow::Result<()> {
        crate::reexec_faults::run(self).await
    }

    /// Runs three nodes. One of them dies, hangs or loses its network.
    pub(crate) async fn nodes(&self) -> anyhow::Result<()> {
        crate::cluster::run(self).await
    }

    /// Runs three nodes with the settings of the original. Each of them dies once.
    pub(crate) async fn original(&self) -> anyhow::Result<()> {
        crate::cluster::run_with_original_config(self).await
    }

    /// Damages files of one node of three, which has to find that and repair itself.
    pub(crate) async fn damage(&self) -> anyhow::Result<()> {
        crate::cluster::run_with_damaged_files(self).await
    }

    /// Runs the faults of `nodes` on five nodes that keep three replicas of the messages.
    pub(crate) async fn copies(&self) -> anyhow::Result<()> {
        crate::cluster::run_with_three_replicas(self).await
    }

    /// Takes two links, a worker or the api from the serving node of five.
    pub(crate) async fn half_broken(&self) -> anyhow::Result<()> {
        crate::cluster::run_with_partial_faults(self).await
    }

    /// Slows down a disk or the links of one of three nodes, and then all links.
    pub(crate) async fn delays(&self) -> anyhow::Result<()> {
        crate::cluster::run_with_delays(self).await
    }

    /// Kills two of four nodes, one after the other, and lets them return. It always has one round.
    pub(crate) async fn replacement(&self) -> anyhow::Result<()> {
        crate::cluster::replacement::run(self).await
    }

    /// Adds six nodes to three, and removes them again. It always has one round.
    pub(crate) async fn growth(&self) -> anyhow::Result<()> {
        crate::cluster::growth::run(self).await
    }

    /// Sends texts word by word while processes die. At the end each text must be complete.
    pub(crate) async fn streams(&self) -> anyhow::Result<()> {
        crate::streams::run(self.rounds).await
    }

    /// Adds a member of many groups that never reads. No other client is affected, and memory stays bounded.
    pub(crate) async fn slow_receiver(&self) -> anyhow::Result<()> {
        let mut plan = LoadPlan::new(self.seed);
        plan.add_stuck_user();
        let storm = self.start_storm(plan, "limits:\n  outboundBytes: 1MB").await?;
        self.run_without_faults(storm, "nobody (slow receiver)", ACK_TIMEOUT).await
    }

    /// Delays each write of the cluster by half a second. Everything is slow, but nothing is lost, and memory stays
    /// bounded.
    pub(crate) async fn slow_writes(&self) -> anyhow::Result<()> {
        let env = [("WK_FAULT_WRITE_DELAY_MS", "500")];
        let storm = Storm::start_with_env(LoadPlan::new(self.seed), self.seed, "mode: test", &env).await?;
        self.run_without_faults(storm, "nobody (slow writes)", ACK_TIMEOUT).await
    }

    /// Offers three times as many messages as the node can store, and kills a worker in each round. The node refuses
    /// the excess, says so, and keeps its guarantees for the rest.
    pub(crate) async fn overload(&self) -> anyhow::Result<()> {
        // Each channel stores at most ten messages a second, on any machine.
        let yaml = "mode: test\nchannelRuntime: {batchMessages: 1}\ngateway: {subReactors: 1}";
        let env = [("WK_FAULT_WRITE_DELAY_MS", "100")];
        let storm = Storm::start_with_env(LoadPlan::open_loop(self.seed), self.seed, yaml, &env).await?;
        let is_shown = |status: &Snapshot| status.instances.iter().any(|instance| instance.why.contains("overloaded"));
        storm.node.wait_status("overloaded", is_shown).await?;
        let workers = ["worker.channel@0", "worker.user@0", "worker.push@0"];
        for worker in workers.into_iter().cycle().take(self.rounds) {
            storm.node.kill_and_wait_ready(worker).await?;
            let acks = storm.recorder.wait_acks_since(storm.recorder.now_us(), ACK_TIMEOUT).await;
            acks.map_err(|sources| anyhow::anyhow!("sources {sources:?} get no acknowledgement"))?;
        }
        let node = self.finish_and_check(storm, &[], None).await?;
        let metrics = node.wkctl_ok(&["metrics"]).await?;
        let shed = metrics.lines().find(|line| line.starts_with("wk_gateway_sends_shed_total"));
        anyhow::ensure!(shed.is_some_and(|line| !line.ends_with(" 0")), "no SEND was shed: {shed:?}");
        node.wait_state("ready").await.map(drop)
    }

    /// Runs the load without injecting faults. A round is one second. Every source must get an acknowledgement within
    /// `ack_timeout`, and the memory of each process must stay bounded.
    async fn run_without_faults(&self, storm: Storm, label: &'static str, ack_timeout: Duration) -> anyhow::Result<()> {
        let before = storm.memory_kib().await?;
        let start_us = storm.recorder.now_us();
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        let mut failure = None;
        for _ in 0..=self.rounds {
            ticker.tick().await;
            let now = storm.recorder.now_us();
            if let Err(sources) = storm.recorder.wait_acks_since(now, ack_timeout).await {
                failure = Some(anyhow::anyhow!("sources {sources:?} get no acknowledgement for {ack_timeout:?}"));
                break;
            }
        }
        let after = storm.memory_kib().await?;
        for (name, kib) in after {
            let growth_kib = kib.saturating_sub(before.get(&name).copied().unwrap_or(kib));
            report::print_report(&format!("{name}: {kib} KiB, {growth_kib} KiB more than before"));
            if growth_kib > GROWTH_KIB_MAX && failure.is_none() {
                failure = Some(anyhow::anyhow!("{name} has grown by {growth_kib} KiB"));
            }
        }
        let end_us = storm.recorder.now_us();
        let entire_run =
            RecoveryTimes { fault: label.to_owned(), injected_us: start_us, ready_us: start_us, recovered_us: end_us };
        self.finish_and_check(storm, &[entire_run], failure).await.map(drop)
    }

    /// The backend accepts webhooks but never answers, and the api dies meanwhile. Then the backend answers again, and
    /// must get all messages.
    pub(crate) async fn hanging_sink(&self) -> anyhow::Result<()> {
        let mut rng = Rng::new(self.seed);
        let storm = self.start_storm(LoadPlan::new(self.seed), "").await?;
        storm.sink.set_hanging(true);
        let mut recoveries = Vec::new();
        let mut failure = None;
        for fault in self.pick_faults(&[Fault::Kill("api@0"), Fault::Kill("worker.channel@0")], &mut rng) {
            match inject_fault(&storm, fault, &mut rng).await {
                Ok(recovery) => recoveries.push(recovery),
                Err(err) => {
                    failure = Some(err);
                    break;
                }
            }
        }
        storm.sink.set_hanging(false);
        self.finish_and_check(storm, &recoveries, failure).await.map(drop)
    }
}

/// Allowed growth of a process during a run: the limits of its queues and the overhead of the allocator. Unit: KiB.
const GROWTH_KIB_MAX: u64 = 128 * 1024;
