//! A node for a benchmark. The kernel chooses its ports. Its start time is measured until the supervisor sends READY.

use std::fs::{self, File};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use xtask::steps::spinner;

use super::http::HttpClient;
use super::procfs::Pids;
use super::tokens::token_config;

/// Longest wait for a node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which to check whether a starting supervisor has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A running node. [`BenchNode::stop`] stops it. A drop does too, but reports no failure.
#[derive(Debug)]
pub(super) struct BenchNode {
    bin_dir: PathBuf,
    runtime_dir: PathBuf,
    supervisor: Child,
    /// Time from the spawn of the supervisor to READY.
    pub(super) startup_time: Duration,
    status: Value,
}

impl BenchNode {
    /// Starts a node with the data in `dir`, which may be empty. Returns when it is ready.
    pub(super) fn start(bin_dir: &Path, dir: &Path, extra_config: &str) -> anyhow::Result<Self> {
        fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
        // Socket paths must be short, so the runtime folder is not below the target folder. Nodes with other data can
        // run at the same time.
        let name = dir.file_name().context("the data folder has no name")?;
        let base = std::env::temp_dir().join(format!("wk-{}", name.display()));
        fs::create_dir_all(&base).with_context(|| format!("create {}", base.display()))?;
        let file = dir.join("wukongim.yaml");
        fs::write(&file, render_config(dir, extra_config)).with_context(|| format!("write {}", file.display()))?;
        let notify_path = base.join("notify");
        fs::remove_file(&notify_path).ok();
        let notify_socket = UnixDatagram::bind(&notify_path).context("bind the readiness socket")?;
        notify_socket.set_read_timeout(Some(POLL_INTERVAL))?;
        let log = File::create(dir.join("supervisor.out"))?;
        // Always use the programs that were built for the benchmark, even if the caller has set another folder.
        let mut command = Command::new(bin_dir.join("wksupervisor"));
        command
            .args(["run", "--config"])
            .arg(&file)
            .arg("--runtime")
            .arg(&base)
            .env("NOTIFY_SOCKET", &notify_path)
            .env("WK_BIN_DIR", bin_dir);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let start = Instant::now();
        let supervisor = command.spawn().context("start wksupervisor")?;
        let runtime_dir = base.join("1001");
        let mut node = Self {
            bin_dir: bin_dir.to_owned(),
            runtime_dir,
            supervisor,
            startup_time: Duration::ZERO,
            status: Value::Null,
        };
        let progress = spinner("start a node");
        let outcome = node.wait_ready(&notify_socket, start).and_then(|()| node.fetch_status());
        progress.finish_and_clear();
        match outcome {
            Ok(status) => node.status = status,
            Err(err) => {
                let log_text = fs::read_to_string(dir.join("supervisor.out")).unwrap_or_default();
                bail!("{err:#}\n{log_text}");
            }
        }
        Ok(node)
    }

    fn wait_ready(&mut self, notify_socket: &UnixDatagram, start: Instant) -> anyhow::Result<()> {
        let mut text = [0; 1024];
        while start.elapsed() < READY_TIMEOUT {
            // An error is a timeout. Then check whether the supervisor is still running.
            let len = notify_socket.recv(&mut text).unwrap_or(0);
            if text
                .get(..len)
                .is_some_and(|message| message.split(|byte| *byte == b'\n').any(|line| line == b"READY=1"))
            {
                self.startup_time = start.elapsed();
                return Ok(());
            }
            if let Some(status) = self.supervisor.try_wait()? {
                bail!("wksupervisor ended with {status}");
            }
        }
        bail!("the node is not ready after {} s", READY_TIMEOUT.as_secs())
    }

    /// `wkctl` with the option that chooses this node.
    pub(super) fn wkctl(&self) -> Command {
        let mut command = Command::new(self.bin_dir.join("wkctl"));
        command.arg("--runtime").arg(&self.runtime_dir);
        command
    }

    /// Number of plugins that accept calls.
    pub(super) fn running_plugins(&self) -> anyhow::Result<usize> {
        let output = self.wkctl().args(["plugins", "-o", "json"]).output().context("run wkctl")?;
        let list: Vec<Value> = serde_json::from_slice(&output.stdout).context("read the list of plugins")?;
        Ok(list.iter().filter(|plugin| plugin.get("state").and_then(Value::as_str) == Some("running")).count())
    }

    fn fetch_status(&self) -> anyhow::Result<Value> {
        let output = self.wkctl().args(["status", "-o", "json"]).output().context("run wkctl")?;
        serde_json::from_slice(&output.stdout).context("read the status")
    }

    /// Address on which the node listens for `kind`: `tcp`, `ws`, `api`.
    pub(super) fn address(&self, kind: &str) -> anyhow::Result<String> {
        address(&self.status, kind).with_context(|| format!("the node names no {kind} address"))
    }

    pub(super) fn pids(&self) -> Pids {
        pids(&self.status)
    }

    /// Creates a group with the members `<prefix>0..` through `POST /channel`.
    pub(super) fn create_group(&self, prefix: &str, members: usize) -> anyhow::Result<()> {
        let uids: Vec<String> = (0..members).map(|n| format!("{prefix}{n}")).collect();
        self.post("/channel", &json!({"channel_id": prefix, "channel_type": 2, "subscribers": uids})).map(drop)
    }

    /// Sends a request that must be answered with 200. Returns the response body.
    pub(super) fn post(&self, path: &str, body: &Value) -> anyhow::Result<String> {
        HttpClient::connect(&self.address("api")?)?.post(path, body)
    }

    /// Stops the node and waits for its end.
    pub(super) fn stop(mut self) -> anyhow::Result<()> {
        let progress = spinner("stop the node");
        let stop_status = self.wkctl().args(["stop", "--supervisor"]).stdout(Stdio::null()).status();
        let clean = stop_status.is_ok_and(|status| status.success());
        if !clean {
            self.supervisor.kill().ok();
        }
        self.supervisor.wait().context("wait for wksupervisor")?;
        progress.finish_and_clear();
        ensure!(clean, "the node did not stop cleanly");
        Ok(())
    }
}

impl Drop for BenchNode {
    fn drop(&mut self) {
        if matches!(self.supervisor.try_wait(), Ok(None)) {
            // Stop the daemons too. They would outlive a killed supervisor, and disturb later measurements.
            self.wkctl().args(["stop", "--supervisor"]).stdout(Stdio::null()).status().ok();
            self.supervisor.kill().ok();
            self.supervisor.wait().ok();
        }
    }
}

fn render_config(dir: &Path, extra_config: &str) -> String {
    let data = dir.display();
    // A YAML key can occur only once, so an extra `cluster:` replaces the default one.
    let cluster = if extra_config.contains("cluster:") { "" } else { "cluster: {addr: \"127.0.0.1:0\"}\n" };
    let tokens = token_config(extra_config);
    format!(
        "mode: release\nrootDir: {data}\ndataDir: {data}/data\naddr: 127.0.0.1:0\nwsAddr: 127.0.0.1:0\n\
         httpAddr: 127.0.0.1:0\n\
         manager: {{addr: \"127.0.0.1:0\"}}\n{cluster}{tokens}{extra_config}\n"
    )
}

/// Address of one kind in the status, such as "tcp 127.0.0.1:5100".
fn address(status: &Value, kind: &str) -> Option<String> {
    let all = status.get("addresses")?.as_array()?.iter().filter_map(Value::as_str);
    all.filter_map(|entry| entry.split_once(' '))
        .find(|(entry_kind, _)| *entry_kind == kind)
        .map(|(_, address)| address.trim().to_owned())
}

/// Processes whose CPU time is measured, by instance.
fn pids(status: &Value) -> Pids {
    let instances = status.get("instances").and_then(Value::as_array).cloned().unwrap_or_default();
    let mut pids: Pids = instances.iter().filter_map(name_and_pid).collect();
    pids.extend(status.get("supervisor_pid").and_then(Value::as_u64).map(|id| ("supervisor".to_owned(), id)));
    pids
}

fn name_and_pid(instance: &Value) -> Option<(String, u64)> {
    Some((instance.get("name")?.as_str()?.to_owned(), instance.get("pid")?.as_u64().filter(|id| *id != 0)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses_and_pids_from_status() {
        let status = json!({"addresses": ["tcp 127.0.0.1:1", "api 127.0.0.1:2"], "supervisor_pid": 5,
            "instances": [{"name": "cluster@0", "pid": 7}, {"name": "api@0", "pid": 0}]});
        assert_eq!(address(&status, "api").as_deref(), Some("127.0.0.1:2"));
        assert_eq!(
            pids(&status).into_iter().collect::<Vec<_>>(),
            [("cluster@0".to_owned(), 7), ("supervisor".to_owned(), 5)]
        );
    }

    #[test]
    fn extra_cluster_section_replaces_default() {
        let dir = Path::new("/d");
        assert_eq!(render_config(dir, "").matches("cluster:").count(), 1);
        assert_eq!(render_config(dir, "cluster: {slotGroupCount: 4}").matches("cluster:").count(), 1);
    }
}
