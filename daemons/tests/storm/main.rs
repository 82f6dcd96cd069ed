//! A *storm* is a test that kills and stops real processes under load. Clients and backends record what they see, and a checker compares all records
//! with the log.
//!
//! Run by `cargo xtask storm [--seed N] [--rounds N] [--scenario NAME]`, which builds the binaries and sets `WK_BIN_DIR`, `WK_STORM_SEED`,
//! `WK_STORM_ROUNDS` and `WK_STORM_SCENARIO`. Without them, each scenario runs its default number of rounds with seed 1. A scenario whose faults
//! are also part of another scenario runs only when it is named. `nodes` and `original` need root, and take `--fault NAME` and `--limit MS`.
//!
//! Modules: `plan` generates all participants from the seed. `source` has the connections and backends that record what they see. `circles` has users
//! whose conversations are checked against a model. `load` runs all of these, and `field` holds their records. `faults` injects the faults, `check`
//! compares the records with the log, and `report` prints the result.
//!
//! Deliberately absent: any access to the internals of the daemons. The checks use only data that clients, backends and operators can see.

mod bugs;
mod check;
mod churn;
mod circles;
mod door;
mod exchanges;
mod faults;
mod field;
mod guests;
mod load;
mod nodes;
mod plan;
mod poison;
mod record;
mod report;
mod scenarios;
mod source;
mod storm;
mod streams;
mod texts;

use tokio::sync::Mutex;
use wk_config::Env;

use crate::scenarios::Run;

/// One storm at a time: each needs the whole machine.
static ALONE: Mutex<()> = Mutex::const_new(());

/// Reads a number from the environment, or returns `default`.
fn number(name: &str, default: u64) -> anyhow::Result<u64> {
    match Env::process().get(name) {
        Some(text) => text.parse().map_err(|e| anyhow::anyhow!("{name} is {text}: {e}")),
        None => Ok(default),
    }
}

/// Returns the run of a scenario. Returns `None` if another scenario was requested. If none was requested, also returns `None` for a scenario that is
/// part of the larger scenario `whole`.
fn run(scenario: &'static str, rounds: usize, whole: Option<&str>) -> anyhow::Result<Option<Run>> {
    let env = Env::process();
    let wanted = env.get("WK_STORM_SCENARIO").filter(|wanted| !wanted.is_empty());
    if wanted.map_or(whole.is_some(), |wanted| wanted != scenario) {
        return Ok(None);
    }
    let rounds = usize::try_from(number("WK_STORM_ROUNDS", rounds as u64)?)?;
    Ok(Some(Run { scenario, seed: number("WK_STORM_SEED", 1)?, rounds }))
}

macro_rules! scenario {
    ($name:ident, $rounds:expr) => {
        scenario!($name, $rounds, None);
    };
    ($name:ident, $rounds:expr, $whole:expr) => {
        #[tokio::test]
        async fn $name() -> anyhow::Result<()> {
            let Some(run) = run(stringify!($name), $rounds, $whole)? else { return Ok(()) };
            let _alone = ALONE.lock().await;
            run.$name().await.map_err(|e| e.context(format!("repeat with: {}", run.command())))
        }
    };
}

scenario!(deaths, 20);
scenario!(kills, 6, Some("deaths"));
scenario!(hangs, 6, Some("deaths"));
scenario!(doubles, 8, Some("deaths"));
scenario!(shares, 6);
scenario!(scale, 9);
scenario!(churn, 6);
scenario!(poison, 1);
scenario!(slow_receiver, 6);
scenario!(slow_writes, 4);
scenario!(bugs, 1);
scenario!(hanging_sink, 4);
scenario!(streams, 5);
scenario!(guests, 5);
scenario!(reexec, 5);
scenario!(nodes, 6);
scenario!(original, 3, Some("nodes"));
