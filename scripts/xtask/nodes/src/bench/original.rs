//! Runs the original server, for comparisons.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use serde_json::json;

use super::http::{HttpClient, READY_POLLER};
use super::procfs::Pids;

/// Enough users that each of the original's 64 slots is likely to have one.
const PROBE_USERS: usize = 256;

/// A running original server. A drop ends it and removes its data.
pub(super) struct OriginalServer {
    process: Child,
    dir: PathBuf,
    pub(super) api: String,
    pub(super) tcp: String,
    pub(super) ws: String,
}

impl OriginalServer {
    /// Returns when the server accepts writes.
    pub(super) fn start(program: &Path, dir: PathBuf, extra_config: &str) -> anyhow::Result<Self> {
        fs::create_dir_all(&dir)?;
        // The listeners are closed at the end of this line, so the ports are free again.
        let ports = [(); 5]
            .map(|()| TcpListener::bind("127.0.0.1:0"))
            .into_iter()
            .map(|port| anyhow::Ok(port?.local_addr()?.to_string()));
        let ports: Vec<String> = ports.collect::<anyhow::Result<_>>()?;
        let [tcp, ws, api, manager, cluster] = &ports[..] else { unreachable!("five ports") };
        let file = dir.join("wk.yaml");
        let data = dir.display();
        let config = format!(
            "mode: release\nrootDir: {data}\ndataDir: {data}/data\naddr: tcp://{tcp}\nwsAddr: ws://{ws}\n\
             httpAddr: {api}\n\
             manager: {{on: true, addr: \"{manager}\"}}\ndemo: {{on: false}}\n\
             cluster: {{nodeId: 1, addr: \"tcp://{cluster}\", serverAddr: \"{cluster}\"}}\n{extra_config}"
        );
        fs::write(&file, config)?;
        let log = File::create(dir.join("output.log"))?;
        // A relative path would be resolved in `dir`.
        let mut command = Command::new(std::path::absolute(program)?);
        command.arg("--config").arg(&file).arg("--noStdout").current_dir(&dir).env("HOME", &dir);
        let process =
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn().context("start the original")?;
        let this = Self { process, dir, api: api.clone(), tcp: tcp.clone(), ws: ws.clone() };
        let mut api = READY_POLLER
            .poll_blocking(|| Ok(HttpClient::connect(&this.api).into()))
            .context("the original does not listen")?;
        // Its groups elect their leaders after it has begun to listen.
        for n in 0..PROBE_USERS {
            api.post_with_retry("/user/token", &json!({"uid": format!("probe{n}"), "token": "t"}))?;
        }
        Ok(this)
    }

    pub(super) fn pids(&self) -> Pids {
        Pids::from([("original".to_owned(), self.process.id().into())])
    }
}

impl Drop for OriginalServer {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
        fs::remove_dir_all(&self.dir).ok();
    }
}
