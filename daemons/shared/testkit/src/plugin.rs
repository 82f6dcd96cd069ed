//! Starts test plugins next to a node. They are built with the original's published plugin development kit.

use std::path::PathBuf;
use std::process::Stdio;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, waitid};
use nix::unistd::Pid;
use tokio::process::{Child, Command};
use tonic::transport::Channel;
use wk_config::Env;
use wk_proto::plugin::v1::host_client::HostClient;
use wk_proto::plugin::v1::{ListRequest, Plugin as PluginInfo, Status};
use wk_types::{Daemon, InstanceName};

use crate::TEST_TIMEOUT;
use crate::node::Node;
use crate::poll::Poller;

/// Process of a plugin. Dropping it kills the process.
#[derive(Debug)]
pub struct PluginProcess {
    plugin_no: String,
    child: Child,
}

/// Returns the program of the plugin `name` of `daemons/shared/testkit/plugins`.
///
/// # Errors
/// `WK_PLUGINS_DIR` is not set (run `scripts/plugins`).
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    let dir = Env::from_process().get("WK_PLUGINS_DIR").map(PathBuf::from);
    Ok(dir.context("WK_PLUGINS_DIR is not set: eval \"$(scripts/plugins)\" first")?.join(name))
}

/// Connects to the plugin host of a node.
///
/// # Errors
/// The plugin host does not start.
pub async fn connect_host(node: &Node) -> anyhow::Result<HostClient<Channel>> {
    let name = InstanceName { daemon: Daemon::PluginHost, slot: 0 };
    let mut table = wk_rpc::table::watch(node.runtime_dir().join("node.sock"), "test", 0);
    let socket =
        table.wait_for(|table| table.instance(name).filter(|row| row.is_dialable()).map(|row| row.link_socket.clone()));
    let socket = tokio::time::timeout(TEST_TIMEOUT, socket).await.context("the plugin host has no socket")?;
    Ok(HostClient::new(wk_rpc::dial(socket).await?))
}

/// Waits until the host's entry for a plugin satisfies `predicate`, and returns it.
///
/// # Errors
/// The condition is not met within [`TEST_TIMEOUT`].
pub async fn wait_plugin(
    node: &Node,
    plugin_no: &str,
    predicate: impl Fn(&PluginInfo) -> bool,
) -> anyhow::Result<PluginInfo> {
    let find = async || {
        let plugins = connect_host(node).await?.list(ListRequest { no: plugin_no.into() }).await?.into_inner().plugins;
        plugins.into_iter().find(&predicate).with_context(|| format!("{plugin_no} is not as it should be"))
    };
    Poller::DEFAULT.retry(find).await.with_context(|| node.log_tail())
}

impl PluginProcess {
    /// Starts the plugin `name` of `daemons/shared/testkit/plugins`, and waits until it is ready for calls.
    ///
    /// # Errors
    /// `WK_PLUGINS_DIR` is not set (run `scripts/plugins`), or the plugin does not register.
    pub async fn start(node: &Node, name: &str) -> anyhow::Result<Self> {
        let program = program(name)?;
        let socket = connect_host(node).await?.list(ListRequest::default()).await?.into_inner().socket;
        let child = Command::new(program)
            .args(["--socket", &socket, "--sandbox"])
            .arg(node.dir().join("sandbox"))
            // The plugin kit writes a log into the current folder.
            .current_dir(node.dir())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("start the plugin {name}"))?;
        let plugin = Self { plugin_no: format!("wk.plugin.{name}"), child };
        wait_plugin(node, &plugin.plugin_no, |info| {
            info.status() == Status::Running && Some(info.pid) == plugin.child.id()
        })
        .await?;
        Ok(plugin)
    }

    /// Returns the id ("number") of the plugin.
    pub fn plugin_no(&self) -> &str {
        &self.plugin_no
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The process has ended.
    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = self.child.id().context("the plugin has ended")?;
        Ok(kill(Pid::from_raw(i32::try_from(pid)?), signal)?)
    }

    /// Stops all threads of the process, and waits until they are stopped.
    ///
    /// # Errors
    /// The process has ended.
    pub fn freeze(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        let pid = self.child.id().context("the plugin has ended")?;
        let stopped_or_ended = WaitPidFlag::WSTOPPED | WaitPidFlag::WEXITED | WaitPidFlag::WNOWAIT;
        waitid(Id::Pid(Pid::from_raw(i32::try_from(pid)?)), stopped_or_ended)?;
        Ok(())
    }

    /// Waits until the process ends, and returns its exit code.
    ///
    /// # Errors
    /// The process does not end within [`TEST_TIMEOUT`].
    pub async fn wait_exit(&mut self) -> anyhow::Result<Option<i32>> {
        Ok(tokio::time::timeout(TEST_TIMEOUT, self.child.wait()).await.context("the plugin does not end")??.code())
    }
}
