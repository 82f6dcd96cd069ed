//! Benchmark of the cost of plugins per message, with 0, 1 and 3 plugins in alternating runs. The first plugin sees each message before it
//! is stored. The second is notified of stored messages.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::Bench;
use super::messages::Load;
use super::node::BenchNode;
use super::report::Series;
use super::start::wait;
use crate::e2e::plugins;
use crate::steps::spinner;
use crate::workspace::root;

/// Plugins of `daemons/shared/testkit/plugins`, built with the original's kit. Each run uses the first ones.
const PLUGINS: [&str; 3] = ["filter", "archive", "pages"];
/// Number of plugins in each run.
const NUMBERS: [usize; 3] = [0, 1, 3];
/// Longest wait until the plugins accept calls.
const RUNNING_WITHIN: Duration = Duration::from_secs(30);

impl Bench {
    pub(super) fn plugins(&self) -> anyhow::Result<()> {
        let programs = PathBuf::from(plugins(&root())?);
        let mut series = NUMBERS.map(|number| (number, Series::new(&format!("plugins-{number}"))));
        for run in 0..self.runs {
            for (number, series) in &mut series {
                let bar = spinner(&format!("{number} plugins, turn {} of {}", run + 1, self.runs));
                let names = PLUGINS.get(..*number).unwrap_or_default();
                let config = format!("{}\nplugin: {{warmup: 0s}}", self.config);
                let start = |dir: &Path| {
                    install(&programs, dir, names)?;
                    BenchNode::start(&self.bin, dir, &config)
                };
                let measure = |node: &BenchNode| {
                    running(node, names.len())?;
                    self.load(node, &Load::SEND, "p")
                };
                let report = self.on("plugins", measure, start);
                bar.finish_and_clear();
                series.add(report?)?;
            }
        }
        series.into_iter().try_for_each(|(_, series)| series.finish().map(drop))
    }
}

/// Copies plugins into the folder in which the node finds them.
fn install(programs: &Path, dir: &Path, names: &[&str]) -> anyhow::Result<()> {
    let folder = dir.join("plugins");
    fs::create_dir_all(&folder)?;
    for name in names {
        fs::copy(programs.join(name), folder.join(format!("{name}.wkp"))).with_context(|| format!("copy the plugin {name}"))?;
    }
    Ok(())
}

/// Waits until this many plugins accept calls.
fn running(node: &BenchNode, number: usize) -> anyhow::Result<()> {
    let began = Instant::now();
    while node.running_plugins()? < number {
        ensure!(began.elapsed() < RUNNING_WITHIN, "not all plugins run");
        wait(Duration::from_millis(100));
    }
    Ok(())
}
