//! Kills processes, sends commands and re-executes the supervisor at random. Then checks the rules of
//! `docs/internals/supervisor.md` §1.
//!
//! Each daemon locks a file of its instance while it lives. It records an event if another process already has the
//! lock.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_config::Env;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::InstanceStatus;

use crate::harness::{NodeBuilder, TestNode};

/// Timeout of one command. The operation may continue after it.
const COMMAND_TIMEOUT: &str = "2s";
/// Longest wait until no instance is changing its state.
const STABLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, so that most kills hit a running daemon.
const SHORT_BACKOFF: &str = "{backoff: {base: 10ms, cap: 100ms}}";
const POOLS: [&str; 3] = ["worker.user", "worker.channel", "worker.push"];

/// Random numbers. The same seed gives the same sequence of steps.
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed ^ (mixed >> 31)
    }

    fn choose<T: Copy>(&mut self, list: &[T]) -> T {
        list[usize::try_from(self.next() % list.len() as u64).expect("a remainder of a length")]
    }
}

/// Possible commands. POOL, N and NAME are replaced at random.
const COMMANDS: [&str; 13] = [
    "start",
    "start",
    "scale POOL=N",
    "scale POOL=N",
    "scale POOL=N",
    "restart NAME",
    "restart NAME --cascade",
    "restart",
    "stop NAME",
    "stop",
    "stop --fast",
    "roll NAME --min-ready 20ms",
    "roll POOL --surge 1 --min-ready 20ms",
];

async fn run_random_command(node: &TestNode, rng: &mut SplitMix64) {
    let pool = rng.choose(&POOLS);
    let slots = rng.choose(&["=1", "=2", "=3"]);
    let name = if rng.next().is_multiple_of(4) { "plugin-host" } else { pool };
    let line = rng.choose(&COMMANDS).replace("NAME", name).replace("POOL", pool).replace("=N", slots);
    let words: Vec<&str> = line.split(' ').chain(["--timeout", COMMAND_TIMEOUT]).collect();
    let output = node.wkctl(&words).await;
    // The command may be refused, time out or be cancelled, but it must have a valid form.
    assert_ne!(output.status.code(), Some(2), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// True while the instance will enter another state without a command.
fn is_transitioning(instance: &InstanceStatus) -> bool {
    let state = instance.state();
    matches!(
        state,
        State::Spawning | State::Starting | State::Suspect | State::Backoff | State::Draining | State::Stopping
    )
}

async fn run_random_step(node: &mut TestNode, rng: &mut SplitMix64) {
    // Wait for a response first. Before that, the supervisor may not have installed its signal handlers.
    let status = node.wait_for_status("an answer", |_| true).await;
    match rng.next() % 14 {
        0..=3 => {
            let pids: Vec<i32> =
                status.instances.iter().filter_map(|i| i32::try_from(i.pid).ok()).filter(|pid| *pid > 0).collect();
            if !pids.is_empty() {
                // The error is ignored: the process may have ended already.
                kill(Pid::from_raw(rng.choose(&pids)), Signal::SIGKILL).ok();
            }
        }
        4 => node.kill_and_respawn_supervisor().await,
        5 => node.signal_supervisor(Signal::SIGUSR2),
        6 => node.signal_supervisor(Signal::SIGHUP),
        // Sometimes wait until no instance is changing its state, so that the next step does not always hit it during a
        // change.
        7 | 8 => drop(
            tokio::time::timeout(
                STABLE_TIMEOUT,
                node.wait_for_status("at rest", |s| !s.instances.iter().any(is_transitioning)),
            )
            .await,
        ),
        _ => run_random_command(node, rng).await,
    }
}

#[tokio::test]
async fn random_faults_leave_one_process_per_instance() {
    let env = Env::from_process();
    let env_number = |name: &str, default: u64| env.get(name).map_or(default, |n| n.parse().unwrap());
    let seed = env_number("WK_STORM_SEED", 1);
    let steps = env_number("WK_STORM_STEPS", 30);
    let mut rng = SplitMix64(seed);
    let daemons: String = ["cluster", "gateway", "api", "plugin-host"]
        .into_iter()
        .chain(POOLS)
        .map(|d| format!("    {d}: {SHORT_BACKOFF}\n"))
        .collect();
    let mut node = NodeBuilder::new(&format!("supervisor:\n  startTimeout: 10s\n  daemons:\n{daemons}")).spawn();
    node.wait_for_status("ready", |s| s.overall == "ready").await;
    for _ in 0..steps {
        run_random_step(&mut node, &mut rng).await;
    }
    // Repeat each command until it succeeds, because operations from before may still be running.
    let recover = async {
        while !node.wkctl(&["start"]).await.status.success() {}
        for pool in POOLS {
            while !node.wkctl(&["scale", &format!("{pool}=1")]).await.status.success() {}
        }
    };
    assert!(
        tokio::time::timeout(Duration::from_secs(120), recover).await.is_ok(),
        "seed {seed}: not healed\n{}",
        node.output()
    );
    let status = node.wait_for_status("ready", |s| s.overall == "ready" && s.instances.len() == 7).await;
    assert!(status.admitted, "seed {seed}: {status:?}");
    assert!(status.instances.iter().all(|instance| instance.state() == State::Ready), "seed {seed}: {status:?}");
    let expected: BTreeSet<u32> = status.instances.iter().map(|instance| instance.pid).collect();
    assert_eq!(node.processes().into_keys().collect::<BTreeSet<u32>>(), expected, "seed {seed}: {}", node.output());
    let events = node.daemon_events();
    let overlaps: Vec<_> = events.iter().filter(|(_, _, event)| event == "not alone").collect();
    assert!(overlaps.is_empty(), "seed {seed}: two at a time: {overlaps:?}\n{}", node.output());
    let spawns: Vec<_> = events
        .iter()
        .filter(|(_, _, event)| event.starts_with("spawn"))
        .map(|(instance, generation, _)| (instance, generation))
        .collect();
    assert_eq!(
        spawns.iter().collect::<BTreeSet<_>>().len(),
        spawns.len(),
        "seed {seed}: a generation was begun twice: {spawns:?}\n{}",
        node.output()
    );
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.wait_for_exit().await.code(), Some(0), "seed {seed}: {}", node.output());
    assert!(node.processes().is_empty(), "seed {seed}");
}
