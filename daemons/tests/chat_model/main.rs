//! Seeded model test of the list of chats (`docs/internals/develop.md`, "Model test of chats").
//!
//! A seed gives a list of `steps`. The `runner` applies each to real `nodes` and to the pure `model`, and compares
//! them. Many seeds run at once on the same nodes, each with its own `names`. `shrink` shortens a failed run.
//!
//! The central property, with `conversation.exact`: a `device` that applies live messages and incremental syncs ends
//! with the same list as a fresh device.
//!
//! Deliberately absent: channel types other than person and group, `conversation.userMaxCount`, webhooks, and kills
//! during a request.

mod device;
mod generate;
mod mismatch;
mod model;
mod names;
mod nodes;
mod runner;
mod settings;
mod shrink;
mod steps;

use std::cell::Cell;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};

use crate::model::Mode;
use crate::nodes::Nodes;
use crate::settings::Settings;
use crate::steps::Step;

#[tokio::test]
async fn default_mode() -> anyhow::Result<()> {
    run_seeds(Mode::Default, "default_mode").await
}

#[tokio::test]
async fn exact_mode() -> anyhow::Result<()> {
    run_seeds(Mode::Exact, "exact_mode").await
}

#[expect(clippy::print_stderr, reason = "report of a test")]
async fn run_seeds(mode: Mode, test_name: &str) -> anyhow::Result<()> {
    let settings = Settings::from_env()?;
    let nodes = Nodes::start(settings.node_count, mode).await?;
    let started = Instant::now();
    let has_failed = Cell::new(false);
    let run_seed = async |seed| {
        let failure = runner::run(&nodes, &settings.steps(seed)).await.err()?;
        eprintln!("seed {seed}, after {} steps: {:#}", failure.steps.len(), failure.error);
        has_failed.set(true);
        Some((seed, failure))
    };
    // After a failure, running seeds go on to their end. Cancelling them could interrupt a kill.
    let seeds = settings.seeds.clone().take_while(|_| !has_failed.get());
    let results: Vec<_> = stream::iter(seeds).map(run_seed).buffer_unordered(settings.jobs).collect().await;
    if let Some((seed, failure)) = results.into_iter().flatten().min_by_key(|(_, failure)| failure.steps.len()) {
        let failure = shrink::shrink(&nodes, failure, settings.shrink_timeout).await;
        let command = settings.repeat_command(test_name, seed, &failure.steps);
        anyhow::bail!("seed {seed}: {failure}\nrepeat with: {command}");
    }
    let steps: Vec<_> = settings.seeds.clone().flat_map(|seed| settings.steps(seed)).collect();
    let erasures = steps.iter().filter(|(_, step)| matches!(step, Step::Erase(_))).count();
    let kills = nodes.kill_count();
    eprintln!("{test_name}: {} steps, {erasures} erasures, {kills} kills in {:.0?}", steps.len(), started.elapsed());
    Ok(())
}
