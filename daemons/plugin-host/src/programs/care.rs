//! The *caretaker* of a plugin program is the task that starts its process, watches it, stops it, and restarts it. Each program has its own
//! caretaker.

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
use wk_rpc::clock::unix_ms;

use super::exec::Start;
use super::pauses::Pauses;
use super::program::{Process, Program, Wish};
use super::{beside, folder, output, proc};
use crate::host::Host;
use crate::limits::{MEMORY_EVERY, OUTPUT_WITHIN, TERM_WITHIN};

/// The Go kit prints this text when a plugin is ready for calls.
const PREPARED: &str = "auth success";
/// The Go kit prints this text when it drops a message because too many are in progress.
const OVERFLOW: &str = "submit handleMessage error";

/// Operator's settings for programs.
#[derive(Debug, Clone)]
pub(crate) struct Rules {
    /// Folder with the programs.
    pub(crate) folder: PathBuf,
    /// Folder that contains a data folder for each plugin.
    pub(crate) data: PathBuf,
    /// True: a plugin can write only to its data folder.
    pub(crate) fenced: bool,
    /// Maximum time for a plugin to end.
    pub(crate) stop_within: Duration,
    /// Memory limit for each plugin, and exceptions by `plugin_no`.
    pub(crate) memory: (ByteSize, Vec<(String, ByteSize)>),
    /// Environment variables for all plugins.
    pub(crate) env: Vec<(String, String)>,
    /// Environment of the host.
    pub(crate) inherited: Env,
}

impl Rules {
    /// Returns the memory limit of a program. If its `plugin_no` is not known yet, the name of its file is used instead.
    fn memory_of(&self, program: &Program) -> ByteSize {
        let no = program.no();
        let no = no.as_deref().unwrap_or_else(|| folder::stem(&program.name));
        self.memory.1.iter().find(|(of, _)| of == no).map_or(self.memory.0, |(_, bytes)| *bytes)
    }
}

/// State that all caretakers share.
#[derive(Debug)]
pub(crate) struct Care {
    pub(crate) rules: Rules,
    pub(crate) host: Host,
    /// Address to which plugins connect.
    pub(crate) socket: String,
}

impl Care {
    /// Runs a program, and restarts it when needed, until its file is removed or the host stops.
    pub(crate) async fn look_after(&self, program: &Arc<Program>) {
        let mut wishes = program.wish.subscribe();
        let mut pauses = Pauses::default();
        loop {
            let wish = wishes.borrow_and_update().clone();
            let Some(stamp) = wish.stamp else { return };
            if let Some(why) = self.refuse(program, &wish, stamp.executable) {
                program.rests(why);
                // This never fails, because the sender is in `program`.
                wishes.changed().await.ok();
                pauses = Pauses::default();
                continue;
            }
            let began = Instant::now();
            let Some(why) = self.run(program, &wish, &mut wishes).await else {
                program.rests(String::new());
                pauses = Pauses::default();
                continue;
            };
            let (pause, loops) = pauses.after(began.elapsed(), Instant::now());
            tracing::warn!(program = program.name, why, again_after = ?pause, "plugin ended");
            let rests = loops.then(|| format!("crash loop: {why}; the next try comes after {} minutes", pause.as_secs() / 60));
            program.died(why, rests);
            // Cancel-safe: both futures only wait.
            tokio::select! {
                () = sleep(pause) => {}
                _ = wishes.changed() => {
                    pauses = Pauses::default();
                    // The program has changed, or an operator wants a restart. So the old error no longer matters.
                    program.rests(String::new());
                }
            }
        }
    }

    /// Returns the reason why a program cannot be started. The reason is empty if the program is disabled.
    fn refuse(&self, program: &Program, wish: &Wish, executable: bool) -> Option<String> {
        if !self.host.may_run(program.no().as_deref(), &program.name) {
            return Some(String::new());
        }
        let locked =
            || (!executable).then(|| format!("it is not executable: chmod +x {}", self.rules.folder.join(&program.name).display()));
        wish.held.clone().or_else(|| folder::misfit(&program.name)).or_else(locked)
    }

    /// Runs a program until its process ends. Returns the reason for the end, or `None` if the host has stopped it on purpose.
    async fn run(&self, program: &Arc<Program>, wish: &Wish, wishes: &mut watch::Receiver<Wish>) -> Option<String> {
        let (mut child, pid, mut output) = match self.start(program) {
            Ok(started) => started,
            Err(err) => return Some(format!("it cannot be started: {err}")),
        };
        program.is_now(Some(Process { pid, started_at_ms: unix_ms() }));
        tracing::info!(program = program.name, pid, "plugin started");
        let ended = self.tend(program, wish, wishes, &mut child, pid).await;
        // Kill the whole process group, so that no child process of the plugin is left.
        proc::signal(pid, Signal::KILL);
        // Read the remaining output. All processes that could write to the pipe have ended.
        timeout(OUTPUT_WITHIN, async { while output.join_next().await.is_some() {} }).await.ok();
        program.is_now(None);
        ended
    }

    /// Starts a process, and the tasks that read its output.
    fn start(&self, program: &Arc<Program>) -> io::Result<(Child, u32, JoinSet<()>)> {
        let rules = &self.rules;
        let data = rules.data.join(program.no().as_deref().unwrap_or_else(|| folder::stem(&program.name)));
        fs::create_dir_all(&data)?;
        if let Err(err) = beside::link(&rules.folder, &rules.data, &data) {
            tracing::warn!(program = program.name, %err, "files next to the program cannot be linked into its data folder");
        }
        let start = Start {
            program: &rules.folder.join(&program.name),
            socket: &self.socket,
            data: &data,
            writes: rules.fenced.then_some(&rules.data),
            env: &rules.env,
        };
        let mut child = start.command(&rules.inherited).kill_on_drop(true).spawn()?;
        let pid = child.id().unwrap_or_default();
        let mut output = JoinSet::new();
        let heard = || {
            let (program, host) = (Arc::clone(program), self.host.clone());
            move |line: String| {
                if line.contains(PREPARED) {
                    host.warmed(pid);
                } else if line.contains(OVERFLOW) {
                    host.overflowed(pid);
                }
                program.said(line);
            }
        };
        if let Some(pipe) = child.stdout.take() {
            output.spawn(output::listen(pipe, heard()));
        }
        if let Some(pipe) = child.stderr.take() {
            output.spawn(output::listen(pipe, heard()));
        }
        Ok((child, pid, output))
    }

    /// Waits for the end of a process. Ends it if its program must stop, if it hangs, or if it uses too much memory.
    async fn tend(
        &self,
        program: &Program,
        wish: &Wish,
        wishes: &mut watch::Receiver<Wish>,
        child: &mut Child,
        pid: u32,
    ) -> Option<String> {
        let memory_max = self.rules.memory_of(program).0;
        loop {
            // Cancel-safe: all futures only wait.
            let why = tokio::select! {
                status = child.wait() => return Some(last_words(status)),
                _ = wishes.changed() => {
                    let next = wishes.borrow_and_update().clone();
                    if next.replaces(wish) {
                        self.stop(child, pid).await;
                        return None;
                    }
                    next.condemned.filter(|(of, _)| *of == pid).map(|(_, why)| why)
                }
                () = sleep(MEMORY_EVERY) => {
                    let used = proc::memory(pid);
                    (used > memory_max).then(|| format!("it took {} MB of memory, and plugin.memory allows {}", used >> 20, memory_max >> 20))
                }
            };
            if why.is_some() {
                proc::signal(pid, Signal::KILL);
                child.wait().await.ok();
                return why;
            }
        }
    }

    /// Stops a process. It may finish its calls, and then gets a `/stop` request. If it does not exit, it gets SIGTERM, and finally SIGKILL.
    async fn stop(&self, child: &mut Child, pid: u32) {
        let asked = self.host.retire(pid).await;
        if asked && timeout(self.rules.stop_within, child.wait()).await.is_ok() {
            return;
        }
        proc::signal(pid, Signal::TERM);
        if timeout(TERM_WITHIN, child.wait()).await.is_err() {
            tracing::warn!(pid, "plugin does not end: it is killed");
            proc::signal(pid, Signal::KILL);
            child.wait().await.ok();
        }
    }
}

/// Describes how a process ended unexpectedly.
fn last_words(status: io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("it ended with code {code}"),
            (None, signal) => format!("it was ended by signal {}", signal.unwrap_or_default()),
        },
        Err(err) => format!("its exit status cannot be read: {err}"),
    }
}
