//! A node in a container. runc starts it with Docker's restrictions, as `docker run` would.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::{Value, json};
use wk_testkit::network::{Machine, Network};
use wk_testkit::poll::{Attempt, Poller};

use super::docker_defaults;
use super::image::Image;

/// Folder for data and logs in the image.
const VOLUME: &str = "/root/wukongim";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for a start or an orderly stop on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(90);

/// Options as for `docker run`.
#[derive(Debug, Default, Clone)]
pub(crate) struct RunOptions {
    /// `-v FOLDER:/root/wukongim`
    pub(crate) volume: PathBuf,
    /// `-v FILE:/root/wukongim/wk.yaml:ro`
    pub(crate) config_file: Option<PathBuf>,
    /// `-e`: `NAME=value`
    pub(crate) env: Vec<String>,
    /// `--user`
    pub(crate) uid: u32,
    /// `--read-only`
    pub(crate) read_only: bool,
    /// Whether to allow io_uring. Docker's default profile forbids it.
    pub(crate) io_uring: bool,
    /// `--network`, and the number of this container in it. `None`: it is alone.
    pub(crate) network: Option<(Arc<Network>, u8)>,
    /// Names of other containers, as lines of `/etc/hosts`. Docker's name server would know them.
    pub(crate) extra_hosts: String,
}

/// A running container. It is ended on drop.
#[derive(Debug)]
pub(crate) struct ContainerNode {
    name: String,
    bundle: PathBuf,
    machine: Machine,
    /// Removed with the last of its containers.
    _network: Arc<Network>,
    process: Child,
    health_check: Vec<String>,
}

impl ContainerNode {
    /// Starts a container and waits until its health check passes.
    pub(crate) fn start(image: &Image, options: &RunOptions) -> anyhow::Result<Self> {
        let mut node = Self::spawn(image, options)?;
        node.wait_healthy()?;
        Ok(node)
    }

    /// Starts a container without waiting for its health check.
    pub(crate) fn spawn(image: &Image, options: &RunOptions) -> anyhow::Result<Self> {
        let (network, number) = match &options.network {
            Some((network, number)) => (Arc::clone(network), *number),
            None => (Arc::new(Network::new(1)?), 1),
        };
        let machine = network.machine(number);
        let name = format!("wukongim-{}-{number}", std::process::id());
        let bundle = options.volume.with_extension("bundle");
        fs::create_dir_all(&bundle)?;
        fs::create_dir_all(&options.volume)?;
        fs::write(bundle.join("config.json"), runc_config(image, options, &bundle, &machine)?)?;
        let log = File::options().create(true).append(true).open(bundle.join("log"))?;
        let mut run = runc(&bundle);
        run.args(["run", "--bundle"]).arg(&bundle).arg(&name).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = run.spawn().context("run runc (Debian package runc)")?;
        // The first word is CMD or CMD-SHELL, which says how to run the others.
        let health_check = image.config_list("/Healthcheck/Test").split_off(1);
        Ok(Self { name, bundle, machine, _network: network, process, health_check })
    }

    /// Waits until its health check passes.
    pub(crate) fn wait_healthy(&mut self) -> anyhow::Result<()> {
        self.wait_until("its health check passes", |node| Ok(node.exec(&node.health_check)?.status.success()))
    }

    /// Address of the container. The ports are those of the image.
    pub(crate) fn address(&self) -> Ipv4Addr {
        self.machine.ip
    }

    /// Output of the container, as `docker logs` shows it.
    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.bundle.join("log")).unwrap_or_default()).into_owned()
    }

    /// Runs a command in the container, like `docker exec`.
    pub(crate) fn exec(&self, command: &[impl AsRef<str>]) -> anyhow::Result<Output> {
        let args = command.iter().map(AsRef::as_ref);
        runc(&self.bundle).arg("exec").arg(&self.name).args(args).output().context("run runc")
    }

    /// Sends a signal like `docker kill -s`, then waits for the end of the container.
    pub(crate) fn kill_and_wait(&mut self, signal: &str) -> anyhow::Result<ExitStatus> {
        let output = runc(&self.bundle).args(["kill", &self.name, signal]).output().context("run runc")?;
        if !output.status.success() {
            bail!("the container has gone: {}", String::from_utf8_lossy(&output.stderr));
        }
        self.wait_exit()
    }

    /// Waits for the end of the container.
    pub(crate) fn wait_exit(&mut self) -> anyhow::Result<ExitStatus> {
        self.wait_until("it ends", |node| Ok(node.process.try_wait()?.is_some()))?;
        Ok(self.process.wait()?)
    }

    /// Waits until a condition is true.
    pub(crate) fn wait_until(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&mut Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        Poller::new(TIMEOUT).every(POLL_INTERVAL).poll_blocking(|| {
            if condition(self)? {
                return Ok(Attempt::Ready(()));
            }
            if let Some(status) = self.process.try_wait()? {
                bail!("the container ended with {status} before {what}\n{}", self.log());
            }
            Ok(Attempt::Pending(format!("{what}\n{}", self.log())))
        })
    }
}

impl Drop for ContainerNode {
    fn drop(&mut self) {
        drop(runc(&self.bundle).args(["delete", "--force", &self.name]).output());
        drop(self.process.wait());
    }
}

fn runc(bundle: &Path) -> Command {
    let mut command = Command::new("runc");
    command.arg("--root").arg(bundle.join("state"));
    command
}

/// Configuration of the container for runc.
fn runc_config(image: &Image, options: &RunOptions, bundle: &Path, machine: &Machine) -> anyhow::Result<String> {
    let mut mounts = docker_defaults::mounts();
    mounts.push(bind_mount(&options.volume, VOLUME, "rw"));
    mounts.extend(options.config_file.iter().map(|file| bind_mount(file, &format!("{VOLUME}/wk.yaml"), "ro")));
    let hosts = format!("127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost\n{}", options.extra_hosts);
    for (file, text) in [("hosts", hosts.as_str()), ("resolv.conf", ""), ("hostname", "wukongim\n")] {
        fs::write(bundle.join(file), text)?;
        mounts.push(bind_mount(&bundle.join(file), &format!("/etc/{file}"), "rw"));
    }
    let env: Vec<String> = image.config_list("/Env").into_iter().chain(options.env.iter().cloned()).collect();
    let config = json!({
        "ociVersion": "1.0.2",
        "hostname": "wukongim",
        "root": { "path": image.rootfs, "readonly": options.read_only },
        "process": {
            "user": { "uid": options.uid, "gid": options.uid },
            "args": image.config_list("/Entrypoint"),
            "env": env,
            "cwd": image.config_str("WorkingDir"),
            "capabilities": docker_defaults::capabilities(options.uid),
        },
        "mounts": mounts,
        "linux": docker_defaults::linux_config(&machine.namespace, options.io_uring),
    });
    Ok(config.to_string())
}

fn bind_mount(from: &Path, to: &str, mode: &str) -> Value {
    json!({ "destination": to, "type": "bind", "source": from,
        "options": ["rbind", "rprivate", mode] })
}
