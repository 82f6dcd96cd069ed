//! Kills processes, sends commands and exchanges the supervisor at random. Then checks the rules of `docs/supervisor.md` §1.
//!
//! Each daemon locks a file of its instance while it lives. It records an event if another process already has the lock.

use std::collections::BTreeSet;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use wk_config::Env;
use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::InstanceStatus;

use crate::node::{Node, Plan};

/// Timeout of one command. The operation may continue after it.
const CALL: &str = "2s";
/// Longest wait until no instance is changing its state.
const REST: Duration = Duration::from_secs(2);
/// Restart pauses. They are short, so that most kills hit a running daemon.
const PAUSES: &str = "{backoff: {base: 10ms, cap: 100ms}}";
const POOLS: [&str; 3] = ["worker.user", "worker.channel", "worker.push"];

/// Random numbers by SplitMix64. The same seed gives the same sequence of steps.
struct Dice(u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed ^ (mixed >> 31)
    }

    fn one_of<T: Copy>(&mut self, list: &[T]) -> T {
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

async fn command(node: &Node, dice: &mut Dice) {
    let (pool, slots) = (dice.one_of(&POOLS), dice.one_of(&["=1", "=2", "=3"]));
    let name = if dice.next().is_multiple_of(4) { "plugin-host" } else { pool };
    let line = dice.one_of(&COMMANDS).replace("NAME", name).replace("POOL", pool).replace("=N", slots);
    let words: Vec<&str> = line.split(' ').chain(["--timeout", CALL]).collect();
    let output = node.wkctl(&words).await;
    // The command may be refused, time out or be cancelled, but it must have a valid form.
    assert_ne!(output.status.code(), Some(2), "{line}: {}", String::from_utf8_lossy(&output.stderr));
}

/// True while the instance will enter another state without a command.
fn moves(instance: &InstanceStatus) -> bool {
    let state = instance.state();
    matches!(state, State::Spawning | State::Starting | State::Suspect | State::Backoff | State::Draining | State::Stopping)
}

async fn step(node: &mut Node, dice: &mut Dice) {
    // Wait for an answer first. Before that, the supervisor may not have installed its signal handlers.
    let status = node.wait("an answer", |_| true).await;
    match dice.next() % 14 {
        0..=3 => {
            let pids: Vec<i32> = status.instances.iter().filter_map(|i| i32::try_from(i.pid).ok()).filter(|pid| *pid > 0).collect();
            if !pids.is_empty() {
                // The process may have ended already.
                kill(Pid::from_raw(dice.one_of(&pids)), Signal::SIGKILL).unwrap_or_default();
            }
        }
        4 => node.replace_killed_supervisor().await,
        5 => node.signal_supervisor(Signal::SIGUSR2),
        6 => node.signal_supervisor(Signal::SIGHUP),
        // Sometimes wait until no instance is changing its state, so that the next step does not always hit it during a change.
        7 | 8 => drop(tokio::time::timeout(REST, node.wait("at rest", |s| !s.instances.iter().any(moves))).await),
        _ => command(node, dice).await,
    }
}

#[tokio::test]
async fn any_history_leaves_one_process_each_and_a_node_that_starts() {
    let env = Env::process();
    let number = |name: &str, otherwise: u64| env.get(name).map_or(otherwise, |n| n.parse().unwrap());
    let (seed, steps) = (number("WK_STORM_SEED", 1), number("WK_STORM_STEPS", 30));
    let mut dice = Dice(seed);
    let daemons: String =
        ["cluster", "gateway", "api", "plugin-host"].into_iter().chain(POOLS).map(|d| format!("    {d}: {PAUSES}\n")).collect();
    let mut node = Plan::new(&format!("supervisor:\n  startTimeout: 10s\n  daemons:\n{daemons}")).spawn();
    node.wait("ready", |s| s.overall == "ready").await;
    for _ in 0..steps {
        step(&mut node, &mut dice).await;
    }
    // Repeat each command until it succeeds, because operations from before may still be running.
    let heal = async {
        while !node.wkctl(&["start"]).await.status.success() {}
        for pool in POOLS {
            while !node.wkctl(&["scale", &format!("{pool}=1")]).await.status.success() {}
        }
    };
    assert!(tokio::time::timeout(Duration::from_secs(120), heal).await.is_ok(), "seed {seed}: not healed\n{}", node.out());
    let status = node.wait("ready", |s| s.overall == "ready" && s.instances.len() == 7).await;
    assert!(status.admitted && status.instances.iter().all(|i| i.state() == State::Ready), "seed {seed}: {status:?}");
    let wanted: BTreeSet<u32> = status.instances.iter().map(|i| i.pid).collect();
    assert_eq!(node.leftovers().into_keys().collect::<BTreeSet<u32>>(), wanted, "seed {seed}: {}", node.out());
    let events = node.events();
    let doubled: Vec<_> = events.iter().filter(|(_, _, what)| what == "not alone").collect();
    assert!(doubled.is_empty(), "seed {seed}: two at a time: {doubled:?}\n{}", node.out());
    let spawns: Vec<_> = events.iter().filter(|(_, _, what)| what.starts_with("spawn")).map(|(i, g, _)| (i, g)).collect();
    assert_eq!(
        spawns.iter().collect::<BTreeSet<_>>().len(),
        spawns.len(),
        "seed {seed}: a generation was begun twice: {spawns:?}\n{}",
        node.out()
    );
    node.signal_supervisor(Signal::SIGTERM);
    assert_eq!(node.exit().await.code(), Some(0), "seed {seed}: {}", node.out());
    assert!(node.leftovers().is_empty(), "seed {seed}");
}
