//! A *storm* is a test that kills and stops real processes under load. Clients and backends record what they see, and a
//! checker compares all records with the history.
//!
//! Run by `cargo xtask storm [--seed N] [--rounds N] [--scenario NAME]`, which builds the binaries and sets
//! `WK_BIN_DIR`, `WK_STORM_SEED` and `WK_STORM_ROUNDS`. Without them, each scenario runs its default number of rounds
//! with seed 1. Scenarios with `#[ignore]` run only when they are named. `nodes`, `original`, `damage`, `half_broken`,
//! `delays`, `copies`, `replacement` and `growth` need root. All but the last two take `--fault NAME` and `--limit MS`.
//!
//! The load and its checker are [`wk_testkit::load`]. Beside it, `model_workload` has users whose conversations are
//! checked against a model, and `sink` records the webhooks. `faults` injects the faults, and `report` prints the
//! result.
//!
//! Deliberately absent: any access to the internals of the daemons. The checks use only data that clients, backends and
//! operators can see.

mod churn;
mod cluster;
mod edit_model;
mod faults;
mod fixtures;
mod hook_and_plugin;
mod injected_bugs;
mod model_workload;
mod muted_sender;
mod poison;
mod reexec_faults;
mod report;
mod scenarios;
mod single_node;
mod sink;
mod streams;

use wk_config::Env;

use crate::scenarios::ScenarioRun;

/// Reads a number from the environment, or returns `default`.
fn env_u64(name: &str, default: u64) -> anyhow::Result<u64> {
    match Env::from_process().get(name) {
        Some(text) => text.parse().map_err(|e| anyhow::anyhow!("{name} is {text}: {e}")),
        None => Ok(default),
    }
}

fn run_from_env(scenario: &'static str, default_rounds: u64) -> anyhow::Result<ScenarioRun> {
    let rounds = usize::try_from(env_u64("WK_STORM_ROUNDS", default_rounds)?)?;
    Ok(ScenarioRun { scenario, seed: env_u64("WK_STORM_SEED", 1)?, rounds })
}

macro_rules! scenario {
    ($name:ident, $rounds:expr $(, ignore = $reason:literal)?) => {
        #[tokio::test]
        $(#[ignore = $reason])?
        async fn $name() -> anyhow::Result<()> {
            let run = run_from_env(stringify!($name), $rounds)?;
            run.$name().await.map_err(|e| e.context(format!("repeat with: {}", run.repro_command())))
        }
    };
}

scenario!(process_faults, 20);
scenario!(kills, 6, ignore = "`process_faults` has these faults");
scenario!(hangs, 6, ignore = "`process_faults` has these faults");
scenario!(double_kills, 8, ignore = "`process_faults` has these faults");
scenario!(multi_worker, 6);
scenario!(scale, 9);
scenario!(churn, 6);
scenario!(poison, 1);
scenario!(slow_receiver, 6);
scenario!(slow_writes, 4);
scenario!(overload, 3);
scenario!(bugs, 1);
scenario!(hanging_sink, 4);
scenario!(streams, 5);
scenario!(hook_and_plugin, 6);
scenario!(reexec, 5);
scenario!(nodes, 6);
scenario!(original, 3, ignore = "runs in the part `long-storms`");
scenario!(damage, 3);
scenario!(half_broken, 3);
scenario!(delays, 4);
scenario!(replacement, 1);
scenario!(copies, 8, ignore = "runs in the part `long-storms`");
scenario!(growth, 1, ignore = "runs in the part `long-storms`");
