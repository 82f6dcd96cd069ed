//! `docs/operate/restic.md` with a real restic and a real S3 server. `scripts/test restic` installs them.
//!
//! Each call of restic spends half a second on its key, so all cases share one repository.

mod checks;
mod s3_server;

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use nix::sys::prctl::set_child_subreaper;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::NamedTempFile;
use tokio::process::{Child, Command};
use tokio::time::timeout;
use wk_config::Env;
use wk_testkit::node::{Node, NodeOptions, bin_dir};
use wk_testkit::{TEST_TIMEOUT, skip, wait_until};

use super::{assert_same_responses, populate, query_all};
use s3_server::{CREDENTIALS, S3Server};

const BACKUP: &str = r#"wkctl --runtime "$NODE" backup --restic"#;
/// Runs wkctl with a clock for which all locks are stale. It has no effect on restic, which is a Go program.
const AN_HOUR_LATER: &str =
    "env LD_PRELOAD='/usr/$LIB/faketime/libfaketimeMT.so.1' FAKETIME=+1h FAKETIME_DONT_FAKE_MONOTONIC=1";

#[derive(Debug, Clone, Copy)]
enum Victim {
    Wkctl,
    Restic,
    Node,
    Server,
}

#[derive(Debug, Clone, Copy)]
enum Moment {
    Midway,
    /// All data are uploaded, and only the snapshot is missing.
    End,
}

/// Running shell command.
struct Job {
    child: Child,
    output: NamedTempFile,
}

impl Job {
    fn pid(&self) -> anyhow::Result<Pid> {
        Ok(Pid::from_raw(self.child.id().context("it has ended")?.try_into()?))
    }

    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }

    async fn wait_output(&self, text: &str) -> anyhow::Result<()> {
        wait_until(text, async || Ok(self.output().contains(text).then_some(()))).await.with_context(|| self.output())
    }

    /// Returns the restic of this wkctl, if it uploads, and has read more than a megabyte.
    fn uploading_restic(&self) -> Option<Pid> {
        let pid = self.child.id()?;
        let restic = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).ok()?.trim().parse().ok()?;
        if !fs::read_to_string(format!("/proc/{restic}/cmdline")).ok()?.contains("--stdin") {
            return None;
        }
        let counters = fs::read_to_string(format!("/proc/{restic}/io")).ok()?;
        let read_bytes: u64 = counters.split_whitespace().nth(1)?.parse().ok()?;
        (read_bytes > 1 << 20).then(|| Pid::from_raw(restic))
    }

    /// Waits for this exit code, and returns the output.
    async fn expect_exit(mut self, code: i32) -> anyhow::Result<String> {
        let status = timeout(TEST_TIMEOUT * 2, self.child.wait()).await.with_context(|| self.output())??;
        ensure!(status.code() == Some(code), "{status} instead of {code}: {}", self.output());
        Ok(self.output())
    }
}

struct Setup {
    node: Node,
    repository: String,
    restic_dir: PathBuf,
    dir: tempfile::TempDir,
}

impl Setup {
    /// Starts a node that has this many random bytes to back up.
    async fn start(restic_dir: PathBuf, repository: String, data_bytes: u64) -> anyhow::Result<Self> {
        let node = Node::start(&NodeOptions::default()).await?;
        let plugin_data = node.dir().join("plugins/plugindata");
        fs::create_dir_all(&plugin_data)?;
        std::io::copy(
            &mut File::open("/dev/urandom")?.take(data_bytes),
            &mut File::create(plugin_data.join("large"))?,
        )?;
        Ok(Self { node, repository, restic_dir, dir: tempfile::tempdir()? })
    }

    fn spawn(&self, script: &str) -> anyhow::Result<Job> {
        let output = NamedTempFile::new()?;
        let mut command = Command::new("bash");
        command.args(["-ec", script]).current_dir(&self.dir).env_clear().envs(CREDENTIALS);
        command.env("PATH", format!("{}:{}:/usr/bin", bin_dir()?.display(), self.restic_dir.display()));
        command.env("RESTIC_REPOSITORY", &self.repository);
        command.env("RESTIC_PASSWORD", "right").env("HOME", self.dir.path()).env("NODE", self.node.runtime_dir());
        command.stdin(File::open("/dev/null")?);
        command.stdout(output.as_file().try_clone()?).stderr(output.as_file().try_clone()?);
        Ok(Job { child: command.kill_on_drop(true).spawn()?, output })
    }

    async fn run(&self, script: &str, code: i32) -> anyhow::Result<String> {
        self.spawn(script)?.expect_exit(code).await.with_context(|| script.to_owned())
    }

    async fn last_backup_ms(&self) -> anyhow::Result<u64> {
        wait_until("the last backup in the status", async || {
            let status: Value = serde_json::from_slice(&self.node.wkctl(&["status", "-o", "json"]).await?.stdout)?;
            Ok(status["backup_ms"].as_u64())
        })
        .await
    }

    /// Ids of all snapshots, the oldest first.
    async fn snapshots(&self) -> anyhow::Result<Vec<String>> {
        let output = self.run("restic snapshots --no-lock --json", 0).await?;
        let snapshots: Vec<Value> =
            serde_json::from_str(output.lines().last().unwrap_or_default()).context(output.clone())?;
        Ok(snapshots.iter().filter_map(|snapshot| snapshot["id"].as_str().map(str::to_owned)).collect())
    }

    async fn interrupt_backup(&mut self, server: &mut S3Server, victim: Victim, moment: Moment) -> anyhow::Result<()> {
        let mut hold = matches!(moment, Moment::End).then(|| server.hold_snapshots());
        let limit = if hold.is_some() { "64MB" } else { "400KB" };
        let mut job = self.spawn(&format!("exec {BACKUP} --keep 1 --limit {limit}"))?;
        let restic =
            wait_until("the upload", async || Ok(job.uploading_restic())).await.with_context(|| job.output())?;
        if let Some(hold) = &mut hold {
            timeout(TEST_TIMEOUT, hold.changed()).await.with_context(|| job.output())??;
        }
        match victim {
            Victim::Wkctl => {
                // The first process of a container may leave a zombie, whose lock would not be stale.
                set_child_subreaper(true)?;
                job.child.kill().await?;
                set_child_subreaper(false)?;
                wait_until("the end of restic", async || {
                    Ok((waitpid(restic, Some(WaitPidFlag::WNOHANG))? != WaitStatus::StillAlive).then_some(()))
                })
                .await
            }
            Victim::Restic => {
                kill(restic, Signal::SIGKILL)?;
                job.expect_exit(5).await.map(drop)
            }
            Victim::Node => {
                self.node.kill_and_wait_ready("cluster@0").await?;
                job.expect_exit(69).await.map(drop)
            }
            Victim::Server => {
                server.process.kill().await?;
                // restic would retry for minutes.
                kill(job.pid()?, Signal::SIGTERM)?;
                job.expect_exit(7).await?;
                server.restart().await
            }
        }
    }

    /// Returns the id of the only snapshot that is left.
    async fn rotate_despite_stale_locks(&self) -> anyhow::Result<String> {
        let waiting = self.spawn(&format!("exec {BACKUP} --keep 1"))?;
        waiting.wait_output("waiting for the lock").await.context("a new lock must stay")?;
        kill(waiting.pid()?, Signal::SIGTERM)?;
        waiting.expect_exit(7).await?;
        let output = self.run(&format!("{AN_HOUR_LATER} {BACKUP} --keep 1 -o json"), 0).await?;
        let result: Value = serde_json::from_str(output.lines().last().unwrap_or_default())?;
        ensure!(result["deleted"].as_array().map(Vec::len) == Some(2), "{output}");
        ensure!(result["moment_ms"] == self.last_backup_ms().await?, "{output}");
        Ok(result["snapshot"].as_str().context(output)?.to_owned())
    }

    /// Replaces the node by one that the command of the manual restores.
    async fn restore(&mut self, id: &str) -> anyhow::Result<()> {
        let restore = format!("id={id}; {} --data data", manual_command("| wkctl restore -\n")?);
        self.run(&format!("RESTIC_PASSWORD=wrong; {restore}"), 5).await?;
        self.run(&restore, 0).await?;
        self.node = Node::start_with_data(&self.dir.path().join("data"), &NodeOptions::default(), &[]).await?;
        Ok(())
    }
}

/// Returns the first command of the manual that contains this text.
fn manual_command(text: &str) -> anyhow::Result<String> {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operate/restic.md"))?;
    let code = page.split("```").skip(1).step_by(2).collect::<String>().replace("\\\n", "");
    let line = code.split_inclusive('\n').find(|line| line.contains(text));
    Ok(line.with_context(|| format!("the manual has no command with {text}"))?.trim().to_owned())
}

/// Folder with the programs of `scripts/restic`. `None`: the test is skipped.
fn tools_dir() -> Option<PathBuf> {
    let dir = Env::from_process().get("RESTIC_TEST_TOOLS").map(PathBuf::from);
    if dir.is_none() {
        skip("run `scripts/test restic`");
    }
    dir
}

/// `restic_dir`: `None` means the restic of `scripts/restic`.
async fn check_recipe(restic_dir: Option<&str>, faults: &[(Victim, Moment)]) -> anyhow::Result<()> {
    let Some(tools) = tools_dir() else { return Ok(()) };
    let mut server = S3Server::start(&tools.join("weed")).await?;
    let repository = format!("s3:http://{}/backups", server.addr);
    let mut setup = Setup::start(restic_dir.map_or(tools, PathBuf::from), repository, 12 << 20).await?;
    setup.run("restic init", 0).await?;
    let output = setup.run(&format!("RESTIC_PASSWORD=wrong {BACKUP}"), 5).await?;
    ensure!(output.contains("wrong password"), "{output}");
    ensure!(setup.last_backup_ms().await? == 0);

    setup.run(BACKUP, 0).await?;
    let last_ms = setup.last_backup_ms().await?;
    ensure!(last_ms > 0);
    for (victim, moment) in faults {
        setup
            .interrupt_backup(&mut server, *victim, *moment)
            .await
            .with_context(|| format!("{victim:?}, {moment:?}"))?;
        ensure!(setup.last_backup_ms().await? == last_ms, "it counts as a backup: {victim:?}, {moment:?}");
    }
    ensure!(setup.snapshots().await?.len() == 1, "an interrupted backup has left a snapshot");

    let api = setup.node.api().await?;
    populate(&api).await?;
    let before = query_all(&api).await?;
    let id = setup.rotate_despite_stale_locks().await?;
    setup.restore(&id).await?;
    assert_same_responses(&setup.node, &before).await?;

    // The restored node is another cluster, with the same host name and node id. It has no backup, so one is due.
    let daily = setup.spawn(&format!("exec {BACKUP} --keep 1 --daily 03:00"))?;
    daily.wait_output("all data as of").await?;
    kill(daily.pid()?, Signal::SIGTERM)?;
    daily.expect_exit(0).await?;
    let snapshots = setup.snapshots().await?;
    ensure!(snapshots.len() == 2, "{snapshots:?}");
    ensure!(snapshots.iter().any(|other| other.starts_with(&id)), "the backup of another cluster is deleted");
    Ok(())
}

#[tokio::test]
async fn restic_of_debian_stores_only_complete_backups() -> anyhow::Result<()> {
    let faults = [
        (Victim::Wkctl, Moment::Midway),
        (Victim::Node, Moment::Midway),
        (Victim::Restic, Moment::End),
        (Victim::Server, Moment::End),
    ];
    Box::pin(check_recipe(Some("/usr/bin"), &faults)).await
}

#[tokio::test]
async fn recent_restic_stores_only_complete_backups() -> anyhow::Result<()> {
    let faults = [
        (Victim::Wkctl, Moment::Midway),
        (Victim::Node, Moment::Midway),
        (Victim::Restic, Moment::Midway),
        (Victim::Wkctl, Moment::End),
    ];
    Box::pin(check_recipe(None, &faults)).await
}
