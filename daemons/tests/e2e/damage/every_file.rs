//! Removes, empties or halves each file of a data folder, or flips one of its bits, and starts the node.
//!
//! `WK_STORM_SEED` selects the bits and the order of the trials, and `WK_STORM_ROUNDS` how many of them run.
//! `scripts/test damage` runs all.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};

use futures_util::{StreamExt, stream};
use wk_config::{Env, ProtectionRecord};
use wk_testkit::crash_copy::copy_as_if_killed;
use wk_testkit::damage::{FileFault, is_table};
use wk_testkit::node::OLD_DATA_CONFIG;

use super::*;
use crate::backup::{populate, query_all};

const DEFAULT_ROUNDS: u64 = 12;
const CONCURRENT_TRIALS: usize = 3;

/// A data folder, and what its node has answered.
struct Original {
    name: &'static str,
    dir: tempfile::TempDir,
    answers: Vec<(String, Value)>,
}

struct Trial<'a> {
    original: &'a Original,
    /// Relative to the data folder.
    file: PathBuf,
    fault: FileFault,
}

fn env_number(name: &str, default: u64) -> anyhow::Result<u64> {
    Env::from_process().get(name).map_or(Ok(default), |text| text.parse().context(name.to_owned()))
}

fn random(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

/// Contents of all files with stored data. Locks, RocksDB's diagnostics, and the supervisor's record of starts are
/// left out.
fn data_files(data: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = read_files(data);
    files.retain(|path, _| {
        let name = file_name(path);
        !path.starts_with(data.join("supervisor")) && !name.starts_with("LOG") && !name.eq_ignore_ascii_case("lock")
    });
    files
}

/// Returns the folder of a node that was killed, with recent changes only in its write-ahead log, that of a node that
/// was stopped, and that of a node that was killed after a long run.
async fn create_originals() -> anyhow::Result<[Original; 3]> {
    let mut node = start_filled("").await?;
    node.wkctl_ok(&["scale", "worker.push=2"]).await?;
    node.wkctl_ok(&["verify"]).await?;
    create_backup(&node, &node.dir().join("backup.tar"), &[]).await?;
    node.stop().await?;
    node.restart().await?;
    populate(&node.api().await?).await?;
    let data = node.dir().join("data");
    let answers = query_all(&node.api().await?).await?;
    let killed = Original { name: "killed", dir: copy_as_if_killed(&data)?, answers: answers.clone() };
    node.stop().await?;
    let stopped = Original { name: "stopped", dir: copy_as_if_killed(&data)?, answers };
    let (node, _) = start_aged().await?;
    populate(&node.api().await?).await?;
    let answers = query_all(&node.api().await?).await?;
    Ok([killed, stopped, Original { name: "aged", dir: copy_as_if_killed(&node.dir().join("data"))?, answers }])
}

impl Trial<'_> {
    /// Whether the node may lack its newest changes, because a power failure leaves the same files. See
    /// `docs/internals/storage.md` §7.
    fn looks_like_power_failure(&self) -> anyhow::Result<bool> {
        // The largest record of this test is smaller.
        const LAST_RECORD_BYTES_MAX: u64 = 2_000;
        let bytes = self.original.dir.path().join(&self.file).metadata()?.len();
        let is_at_end = match self.fault {
            FileFault::Empty | FileFault::Halve => true,
            FileFault::FlipBit(bit) => bit / 8 % bytes.max(1) + LAST_RECORD_BYTES_MAX > bytes,
            FileFault::Remove => false,
        };
        Ok(self.is_newest_log() && bytes > 0 && is_at_end)
    }

    fn is_newest_log(&self) -> bool {
        let files = read_files(&self.original.dir.path().join("raft"));
        files.keys().rfind(|file| is_write_ahead_log(file)).is_some_and(|newest| newest.ends_with(&self.file))
    }

    /// Checks that the node has all data. If it is damaged, it may answer with server errors instead.
    async fn check_data(&self, node: &Node, is_damaged: bool) -> anyhow::Result<()> {
        let api = node.api().await?;
        // The workers may repeat the last changes.
        let mut difference = String::new();
        let is_equal = wait_until("the same answers", async || match query_all(&api).await {
            Ok(answers) => {
                let differing = answers.iter().zip(&self.original.answers).find(|(now, before)| now != before);
                difference = format!("{differing:?}");
                Ok(differing.is_none().then_some(()))
            }
            Err(err) if is_damaged && err.to_string().contains(" 500") => Ok(Some(())),
            Err(err) => Err(err),
        });
        is_equal.await.context(difference)?;
        ensure!(count_unreadable(&api).await? == 0 || is_damaged);
        Ok(())
    }

    /// Checks that a salvage gives a node that works, and that it has all data unless the file had rows.
    async fn check_salvage(&self, damaged: &Node) -> anyhow::Result<()> {
        let (new, report) = salvage(damaged).await?;
        // Data without a record of their protections look like those of an older release.
        let extra_yaml = if self.file == Path::new(ProtectionRecord::PATH) { OLD_DATA_CONFIG } else { "" }.to_owned();
        let node = Node::start_with_data(&new, &NodeOptions { extra_yaml }, &[]).await?;
        let api = node.api().await?;
        if is_table(&self.file) || is_write_ahead_log(&self.file) {
            ensure!(report["complete"] == false || count_unreadable(&api).await? == 0, "{report}");
        } else {
            self.check_data(&node, false).await.with_context(|| report.to_string())?;
        }
        api.create_group("new", &["ann"]).await?;
        ensure!(send(&api, "new", 1).await? == 200 && api.history("ann", "new", 2).await?.len() == 1);
        node.wkctl_ok(&["verify"]).await.map(drop)
    }

    async fn run(&self) -> anyhow::Result<()> {
        let dir = Node::create_dir_with_data(self.original.dir.path())?;
        let data = dir.path().join("data");
        let file = dir.path().join("data").join(&self.file);
        self.fault.apply(&file)?;
        let before = data_files(&data);
        let mut node = Node::spawn_in(dir, None, &NodeOptions::default(), &[])?;
        let outcome = async {
            if !node.wait_started().await? {
                let output = fs::read_to_string(node.dir().join("supervisor.out"))?;
                // Nothing says which number the missing log had.
                let is_log_missing = self.fault == FileFault::Remove && self.is_newest_log();
                let name = if is_log_missing { "*.log" } else { file_name(&file) };
                ensure!(output.contains(name), "the refusal does not name the file");
                ensure!(data_files(&data) == before, "the refused start has changed other files");
                self.check_salvage(&node).await.context("salvage")?;
            } else if self.looks_like_power_failure()? {
                return count_unreadable(&node.api().await?).await.map(drop);
            } else {
                let (code, report) = wkctl(&node, &["verify"]).await?;
                if code == Some(0) {
                    ensure!(!is_table(&file) || !file.exists(), "the damage is not found");
                    return self.check_data(&node, false).await;
                }
                ensure!(code == INCOMPLETE && report.contains(path_str(&file)?), "{report}");
                self.check_data(&node, true).await?;
                node.stop().await?;
            }
            fs::copy(self.original.dir.path().join(&self.file), &file)?;
            node.restart().await?;
            self.check_data(&node, false).await.context("after the file was put back")
        };
        let outcome = Box::pin(outcome).await;
        outcome.with_context(|| node.log_tail())
    }
}

#[tokio::test]
async fn node_has_correct_data_or_names_the_file() -> anyhow::Result<()> {
    let seed = env_number("WK_STORM_SEED", 1)?;
    let rounds = env_number("WK_STORM_ROUNDS", DEFAULT_ROUNDS)?;
    let originals = create_originals().await?;
    let mut trials = Vec::new();
    for original in &originals {
        for file in read_files(original.dir.path()).into_keys() {
            let file = file.strip_prefix(original.dir.path())?;
            let flip = FileFault::FlipBit(random((seed, original.name, file)));
            let faults = [FileFault::Remove, FileFault::Empty, FileFault::Halve, flip];
            trials.extend(faults.map(|fault| Trial { original, file: file.into(), fault }));
        }
    }
    let describe = |trial: &Trial<'_>| format!("{:?} of {:?}, {}", trial.fault, trial.file, trial.original.name);
    trials.sort_by_cached_key(|trial| random((seed, describe(trial))));
    trials.truncate(rounds.try_into()?);
    let run = async |trial| Trial::run(trial).await.err().map(|err| (describe(trial), err));
    let failures: Vec<_> = stream::iter(&trials).map(run).buffer_unordered(CONCURRENT_TRIALS).collect().await;
    let failures = failures.iter().flatten();
    let details: String = failures.clone().take(3).map(|(trial, err)| format!("{trial}: {err:#}\n")).collect();
    let list: String =
        failures.map(|(trial, err)| format!("{trial}: {:.300}\n", err.root_cause().to_string())).collect();
    ensure!(list.is_empty(), "{details}\nOf {} trials with seed {seed}, these failed:\n{list}", trials.len());
    Ok(())
}
