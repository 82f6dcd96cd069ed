//! Seeded model test of the list of chats (`docs/internals/develop.md`, "Model test of chats").
//!
//! A seed gives a list of `steps`. The `runner` applies each to real `nodes` and to the pure `model`, and compares
//! them. Many seeds run at once on the same nodes, each with its own `names`. `shrink` shortens a failed run.
//!
//! The central property: a `device` that applies live messages and incremental syncs ends with the same list as a fresh
//! device. That also holds if `conversation.userMaxCount` cuts the responses.
//!
//! Deliberately absent: channel types other than person and group, webhooks, and kills during a request.

mod device;
mod generate;
mod mismatch;
mod model;
mod names;
mod nodes;
mod outage;
mod runner;
mod settings;
mod shrink;
mod steps;

use std::cell::Cell;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};

use crate::nodes::Nodes;
use crate::settings::Settings;

/// Each seed that is a multiple of this runs on nodes that cut lists.
const CUT_SEED_EVERY: usize = 4;
/// `conversation.userMaxCount` of those nodes. A user has at most five chats.
const CUT_CHATS_MAX: usize = 1;

/// Runs all seeds, those with cuts beside the others.
#[tokio::test]
async fn chats_match_the_model() -> anyhow::Result<()> {
    let settings = Settings::from_env()?;
    let has_cuts = |seed: &usize| seed.is_multiple_of(CUT_SEED_EVERY);
    let (cut_seeds, other_seeds): (Vec<_>, Vec<_>) = settings.seeds.clone().partition(has_cuts);
    let (with_cuts, without_cuts) =
        tokio::join!(run_seeds(&settings, &cut_seeds, Some(CUT_CHATS_MAX)), run_seeds(&settings, &other_seeds, None),);
    without_cuts.and(with_cuts)
}

#[expect(clippy::print_stderr, reason = "report of a test")]
async fn run_seeds(settings: &Settings, seeds: &[usize], chats_max: Option<usize>) -> anyhow::Result<()> {
    if seeds.is_empty() {
        return Ok(());
    }
    let nodes = Nodes::start(settings.node_count, chats_max).await?;
    let started = Instant::now();
    let has_failed = Cell::new(false);
    let run_seed = async |seed| {
        let failure = runner::run(&nodes, &settings.steps(seed)).await.err()?;
        eprintln!("seed {seed}, after {} steps: {:#}", failure.steps.len(), failure.error);
        has_failed.set(true);
        Some((seed, failure))
    };
    // After a failure, running seeds go on to their end. Cancelling them could interrupt a kill.
    let started_seeds = seeds.iter().copied().take_while(|_| !has_failed.get());
    let results: Vec<_> = stream::iter(started_seeds).map(run_seed).buffer_unordered(settings.jobs).collect().await;
    if let Some((seed, failure)) = results.into_iter().flatten().min_by_key(|(_, failure)| failure.steps.len()) {
        let failure = shrink::shrink(&nodes, failure, settings.shrink_timeout).await;
        let command = settings.repeat_command(seed, &failure.steps);
        anyhow::bail!("seed {seed}: {failure}\nrepeat with: {command}");
    }
    eprintln!("{} seeds in {:.0?}: {}", seeds.len(), started.elapsed(), nodes.report());
    Ok(())
}
