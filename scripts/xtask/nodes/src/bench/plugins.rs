//! Benchmark of the cost of plugins per message, with 0, 1 and 3 plugins in alternating runs. The first plugin sees
//! each message before it is stored. The second is notified of stored messages.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use wk_testkit::poll::{Attempt, Poller};
use xtask::e2e::prepare_plugins;
use xtask::steps::spinner;
use xtask::workspace::root;

use super::Bench;
use super::messages::Workload;
use super::node::BenchNode;
use super::series::Series;

/// Plugins of `daemons/shared/testkit/plugins`, built with the original's kit. Each run uses the first ones.
const PLUGINS: [&str; 3] = ["filter", "archive", "pages"];
/// Number of plugins in each run.
const PLUGIN_COUNTS: [usize; 3] = [0, 1, 3];
/// Longest wait until the plugins accept calls.
const START_TIMEOUT: Duration = Duration::from_secs(30);

impl Bench {
    pub(super) fn plugins(&self) -> anyhow::Result<()> {
        let programs = PathBuf::from(prepare_plugins(&root())?);
        let mut series = PLUGIN_COUNTS.map(|count| (count, Series::new(&format!("plugins-{count}"))));
        for run in 0..self.runs {
            for (count, series) in &mut series {
                let progress = spinner(&format!("{count} plugins, turn {} of {}", run + 1, self.runs));
                let names = PLUGINS.get(..*count).unwrap_or_default();
                let config = format!("{}\nplugin: {{warmup: 0s}}", self.config);
                let start = |dir: &Path| {
                    install(&programs, dir, names)?;
                    BenchNode::start(&self.bin_dir, dir, &config)
                };
                let measure = |node: &BenchNode| {
                    wait_running(node, names.len())?;
                    self.run_load(node, &Workload::SEND, "p")
                };
                let report = self.with_custom_node("plugins", measure, start);
                progress.finish_and_clear();
                series.add(report?)?;
            }
        }
        series.into_iter().try_for_each(|(_, series)| series.finish().map(drop))
    }
}

/// Copies plugins into the folder in which the node finds them.
fn install(programs: &Path, dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    let plugins_dir = dir.join("plugins");
    fs::create_dir_all(&plugins_dir)?;
    for name in names {
        fs::copy(programs.join(name), plugins_dir.join(format!("{name}.wkp")))
            .with_context(|| format!("copy the plugin {name}"))?;
    }
    Ok(())
}

/// Waits until this many plugins accept calls.
fn wait_running(node: &BenchNode, count: usize) -> anyhow::Result<()> {
    Poller::new(START_TIMEOUT).every(Duration::from_millis(100)).poll_blocking(|| {
        if node.running_plugins()? < count {
            return Ok(Attempt::Pending("not all plugins run".into()));
        }
        Ok(Attempt::Ready(()))
    })
}
