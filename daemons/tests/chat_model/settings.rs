//! Environment variables that select the runs. The defaults are the fixed seeds of `scripts/test`.

use std::ops::Range;
use std::time::Duration;

use anyhow::Context as _;
use wk_config::Env;

use crate::generate::generate;
use crate::steps::NumberedStep;

pub(crate) struct Settings {
    pub(crate) seeds: Range<usize>,
    pub(crate) node_count: usize,
    /// Number of seeds that run at the same time.
    pub(crate) jobs: usize,
    pub(crate) shrink_timeout: Duration,
    step_count: usize,
    /// Mean number of steps for each erasure or kill. 0: there are none.
    slow_every: usize,
    /// Numbers of the steps to run. `None`: all.
    only: Option<Vec<usize>>,
}

impl Settings {
    pub(crate) fn from_env() -> anyhow::Result<Self> {
        let env = Env::from_process();
        let number = |name: &'static str, default: usize| env.get(name).map_or(Ok(default), str::parse).context(name);
        let first_seed = number("WK_MODEL_SEED", 1)?;
        let only = env.get("WK_MODEL_ONLY").map(|list| list.split(',').map(str::parse).collect());
        Ok(Self {
            seeds: first_seed..first_seed + number("WK_MODEL_SEEDS", 24)?,
            node_count: number("WK_MODEL_NODES", 1)?.max(1),
            jobs: number("WK_MODEL_JOBS", 24)?.max(1),
            shrink_timeout: Duration::from_secs(number("WK_MODEL_SHRINK_SECONDS", 60)? as u64),
            step_count: number("WK_MODEL_STEPS", 250)?,
            slow_every: number("WK_MODEL_SLOW_EVERY", 600)?,
            only: only.transpose().context("WK_MODEL_ONLY")?,
        })
    }

    pub(crate) fn steps(&self, seed: usize) -> Vec<NumberedStep> {
        let steps = generate(seed as u64, self.slow_every).take(self.step_count).enumerate();
        steps.filter(|(number, _)| self.only.as_ref().is_none_or(|only| only.contains(number))).collect()
    }

    pub(crate) fn repeat_command(&self, seed: usize, steps: &[NumberedStep]) -> String {
        let Self { node_count, step_count, slow_every, .. } = self;
        let only = steps.iter().map(|(number, _)| number.to_string()).collect::<Vec<_>>().join(",");
        format!(
            "WK_MODEL_SEED={seed} WK_MODEL_SEEDS=1 WK_MODEL_STEPS={step_count} WK_MODEL_SLOW_EVERY={slow_every} \
             WK_MODEL_NODES={node_count} WK_MODEL_ONLY={only} WK_BIN_DIR={} {}",
            wk_testkit::node::bin_dir().unwrap_or_default().display(),
            std::env::current_exe().unwrap_or_default().display(),
        )
    }
}
