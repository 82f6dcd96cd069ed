//! The *runner* of a plugin program is the task that starts its process, watches it, stops it, and restarts it. Each
//! program has its own runner.

use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use wk_config::{ByteSize, Env};
use wk_os::clock::unix_ms;
use wk_proto::{Reason, reasons};

use super::backoff::RestartBackoff;
use super::exec::SpawnSpec;
use super::program::{DesiredState, Process, Program};
use super::{output, proc, scanner, symlinks};
use crate::host::Host;
use crate::limits::{MEMORY_CHECK_INTERVAL, OUTPUT_DRAIN_TIMEOUT, SIGTERM_TIMEOUT};

/// The Go kit prints this text when a plugin is ready for calls.
const READY_MARKER: &str = "auth success";
/// The Go kit prints this text when it drops a message because too many are in progress.
const OVERFLOW_MARKER: &str = "submit handleMessage error";

/// Operator's settings for programs.
#[derive(Debug, Clone)]
pub(crate) struct ProgramsConfig {
    /// Folder with the programs.
    pub(crate) programs_dir: PathBuf,
    /// Folder that contains a data folder for each plugin.
    pub(crate) data_root: PathBuf,
    /// True: a plugin can write only to its data folder.
    pub(crate) sandboxed: bool,
    /// Maximum time for a plugin to end.
    pub(crate) stop_timeout: Duration,
    /// Memory limit for each plugin, and exceptions by `plugin_no`.
    pub(crate) memory_limits: (ByteSize, Vec<(String, ByteSize)>),
    /// Environment variables for all plugins.
    pub(crate) env: Vec<(String, String)>,
    /// Environment of the host.
    pub(crate) inherited_env: Env,
}

impl ProgramsConfig {
    /// Returns the memory limit of a program. If its `plugin_no` is not known yet, the name of its file is used
    /// instead.
    fn memory_limit(&self, program: &Program) -> ByteSize {
        let plugin_no = program.plugin_no();
        let plugin_no = plugin_no.as_deref().unwrap_or_else(|| scanner::guess_plugin_no(&program.name));
        self.memory_limits.1.iter().find(|(key, _)| key == plugin_no).map_or(self.memory_limits.0, |(_, bytes)| *bytes)
    }
}

/// State that all runners share.
#[derive(Debug)]
pub(crate) struct ProgramRunner {
    pub(crate) config: ProgramsConfig,
    pub(crate) host: Host,
    /// Address to which plugins connect.
    pub(crate) socket: String,
}

impl ProgramRunner {
    /// Runs a program, and restarts it when needed, until its file is removed or the host stops.
    pub(crate) async fn supervise(&self, program: &Arc<Program>) {
        let mut desired_rx = program.desired.subscribe();
        let mut backoff = RestartBackoff::default();
        loop {
            let desired = desired_rx.borrow_and_update().clone();
            let Some(metadata) = desired.file_meta else { return };
            if let Some(reason) = self.reason_not_to_start(program, &desired, metadata.executable) {
                program.set_idle_reason(reason);
                // This never fails, because the sender is in `program`.
                desired_rx.changed().await.ok();
                backoff = RestartBackoff::default();
                continue;
            }
            let started_at = Instant::now();
            let Some(reason) = self.run_once(program, &desired, &mut desired_rx).await else {
                program.set_idle_reason(Reason::default());
                backoff = RestartBackoff::default();
                continue;
            };
            let (delay, is_crash_loop) = backoff.record_crash(started_at.elapsed(), Instant::now());
            tracing::warn!(program = program.name, reason = reason.text, retry_in = ?delay, "plugin ended");
            let crash_loop_message =
                is_crash_loop.then(|| reasons::plugin_crash_loop(reason.clone(), delay.as_secs() / 60));
            program.record_exit(reason, crash_loop_message);
            // Cancel-safe: both futures only wait.
            tokio::select! {
                () = sleep(delay) => {}
                _ = desired_rx.changed() => {
                    backoff = RestartBackoff::default();
                    // The program has changed, or an operator wants a restart. So the old error no longer matters.
                    program.set_idle_reason(Reason::default());
                }
            }
        }
    }

    /// Returns the reason why a program cannot be started. The reason is empty if the program is disabled.
    fn reason_not_to_start(&self, program: &Program, desired: &DesiredState, executable: bool) -> Option<Reason> {
        if !self.host.can_run(program.plugin_no().as_deref(), &program.name) {
            return Some(Reason::default());
        }
        if let Some(reason) = desired.blocked_reason.clone().or_else(|| scanner::platform_mismatch(&program.name)) {
            return Some(reason);
        }
        if !executable {
            return Some(reasons::plugin_not_executable(self.config.programs_dir.join(&program.name).display()));
        }
        None
    }

    /// Runs a program until its process ends. Returns the reason for the end, or `None` if the host has stopped it on
    /// purpose.
    async fn run_once(
        &self,
        program: &Arc<Program>,
        desired: &DesiredState,
        desired_rx: &mut watch::Receiver<DesiredState>,
    ) -> Option<Reason> {
        let (mut child, pid, mut output_tasks) = match self.spawn(program) {
            Ok(started) => started,
            Err(err) => return Some(reasons::plugin_spawn_failed(err.to_string())),
        };
        program.set_process(Some(Process { pid, started_at_ms: unix_ms() }));
        tracing::info!(program = program.name, pid, "plugin started");
        let exit_reason = self.monitor(program, desired, desired_rx, &mut child, pid).await;
        // Kill the whole process group, so that no child process of the plugin is left.
        proc::signal_group(pid, Signal::KILL);
        // Read the remaining output. All processes that could write to the pipe have ended.
        timeout(OUTPUT_DRAIN_TIMEOUT, async { while output_tasks.join_next().await.is_some() {} }).await.ok();
        program.set_process(None);
        exit_reason
    }

    /// Starts a process, and the tasks that read its output.
    fn spawn(&self, program: &Arc<Program>) -> io::Result<(Child, u32, JoinSet<()>)> {
        let config = &self.config;
        let data_dir = config
            .data_root
            .join(program.plugin_no().as_deref().unwrap_or_else(|| scanner::guess_plugin_no(&program.name)));
        fs::create_dir_all(&data_dir)?;
        if let Err(err) = symlinks::sync_links(&config.programs_dir, &config.data_root, &data_dir) {
            tracing::warn!(program = program.name, %err,
                "files next to the program cannot be linked into its data folder");
        }
        let spec = SpawnSpec {
            program: &config.programs_dir.join(&program.name),
            socket: &self.socket,
            data_dir: &data_dir,
            writable_dir: config.sandboxed.then_some(&config.data_root),
            env: &config.env,
        };
        let mut child = spec.command(&config.inherited_env).kill_on_drop(true).spawn()?;
        let pid = child.id().unwrap_or_default();
        let mut output_tasks = JoinSet::new();
        if let Some(pipe) = child.stdout.take() {
            output_tasks.spawn(output::read_lines(pipe, self.line_handler(program, pid)));
        }
        if let Some(pipe) = child.stderr.take() {
            output_tasks.spawn(output::read_lines(pipe, self.line_handler(program, pid)));
        }
        Ok((child, pid, output_tasks))
    }

    fn line_handler(&self, program: &Arc<Program>, pid: u32) -> impl Fn(String) + use<> {
        let program = Arc::clone(program);
        let host = self.host.clone();
        move |line: String| {
            if line.contains(READY_MARKER) {
                host.mark_warmed_up(pid);
            } else if line.contains(OVERFLOW_MARKER) {
                host.record_overflow(pid);
            }
            program.push_output_line(line);
        }
    }

    /// Waits for the end of a process. Ends it if its program must stop, if it hangs, or if it uses too much memory.
    async fn monitor(
        &self,
        program: &Program,
        desired: &DesiredState,
        desired_rx: &mut watch::Receiver<DesiredState>,
        child: &mut Child,
        pid: u32,
    ) -> Option<Reason> {
        let memory_bytes_max = self.config.memory_limit(program).0;
        loop {
            // Cancel-safe: all futures only wait.
            let reason = tokio::select! {
                status = child.wait() => return Some(describe_exit(status)),
                _ = desired_rx.changed() => {
                    let next = desired_rx.borrow_and_update().clone();
                    if next.requires_stop(desired) {
                        self.stop(child, pid).await;
                        return None;
                    }
                    next.kill_request.filter(|(target_pid, _)| *target_pid == pid).map(|(_, reason)| reason)
                }
                () = sleep(MEMORY_CHECK_INTERVAL) => {
                    let used_bytes = proc::tree_memory_bytes(pid);
                    if used_bytes > memory_bytes_max {
                        Some(reasons::plugin_memory(used_bytes >> 20, memory_bytes_max >> 20))
                    } else {
                        None
                    }
                }
            };
            if reason.is_some() {
                proc::signal_group(pid, Signal::KILL);
                child.wait().await.ok();
                return reason;
            }
        }
    }

    /// Stops a process. It may finish its calls, and then gets a `/stop` request. If it does not exit, it gets SIGTERM,
    /// and finally SIGKILL.
    async fn stop(&self, child: &mut Child, pid: u32) {
        let acknowledged = self.host.request_process_stop(pid).await;
        if acknowledged && timeout(self.config.stop_timeout, child.wait()).await.is_ok() {
            return;
        }
        proc::signal_group(pid, Signal::TERM);
        if timeout(SIGTERM_TIMEOUT, child.wait()).await.is_err() {
            tracing::warn!(pid, "plugin did not exit in time: killing it");
            proc::signal_group(pid, Signal::KILL);
            child.wait().await.ok();
        }
    }
}

/// Describes how a process ended unexpectedly.
fn describe_exit(status: io::Result<ExitStatus>) -> Reason {
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => reasons::plugin_exited(code),
            (None, signal) => reasons::plugin_killed(signal.unwrap_or_default()),
        },
        Err(err) => format!("its exit status cannot be read: {err}").into(),
    }
}
