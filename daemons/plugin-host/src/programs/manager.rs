//! Keeps the list of all programs in the plugin folder, and starts, stops, installs and removes them for the host and
//! for operators.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use rustix::process::{Signal, pidfd_send_signal};
use tokio::fs;
use tokio::time::{sleep, timeout};
use tokio_util::task::TaskTracker;
use tonic::Status;
use wk_config::SecretUrl;
use wk_os::file::ignore_not_found;
use wk_proto::plugin::v1 as pb;
use wk_proto::reasons;

use super::install::{ProgramSource, install};
use super::program::Program;
use super::runner::{ProgramRunner, ProgramsConfig};
use super::scanner::{FileChange, FileMeta};
use super::watcher::watch_dir;
use super::{Programs, proc, scanner};
use crate::host::Host;
use crate::limits::{RESTART_TIMEOUT, SIGTERM_TIMEOUT};

#[derive(Debug)]
pub(crate) struct ProgramManager {
    config: ProgramsConfig,
    /// Programs by file name. Locked only briefly.
    programs: Mutex<BTreeMap<String, Arc<Program>>>,
    /// Programs of `plugin.install` that could not be downloaded, by file name, with the reason.
    download_errors: Mutex<BTreeMap<String, String>>,
    /// One task for each program.
    tasks: TaskTracker,
    /// Set when programs may run.
    host: OnceLock<Host>,
}

impl ProgramManager {
    pub(crate) fn new(config: ProgramsConfig) -> Self {
        Self {
            config,
            programs: Mutex::default(),
            download_errors: Mutex::default(),
            tasks: TaskTracker::new(),
            host: OnceLock::new(),
        }
    }

    /// Downloads missing programs from `urls`, and runs all programs in the folder. With `keep_watching` it also runs
    /// programs that are added later. Never returns.
    pub(crate) async fn run(self: &Arc<Self>, host: Host, socket: String, keep_watching: bool, urls: &[SecretUrl]) {
        if let Err(err) = fs::create_dir_all(&self.config.programs_dir).await {
            tracing::error!(folder = %self.config.programs_dir.display(), %err, "cannot create the plugins folder");
        }
        let runner = Arc::new(ProgramRunner { config: self.config.clone(), host: host.clone(), socket });
        self.host.set(host).ok();
        let watch = watch_dir(&self.config.programs_dir, keep_watching, |change| self.apply_change(&runner, change));
        tokio::join!(watch, self.download_missing(urls));
        std::future::pending().await
    }

    /// Ends all plugins in parallel and waits for them.
    pub(crate) async fn stop_all(&self) {
        for program in self.programs.lock().values() {
            program.desired.send_modify(|desired| desired.file_meta = None);
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn apply_change(self: &Arc<Self>, runner: &Arc<ProgramRunner>, change: FileChange) {
        let mut programs = self.programs.lock();
        match change {
            FileChange::Updated(name, meta) => match programs.get(&name) {
                Some(program) => program
                    .desired
                    .send_modify(|desired| (desired.file_meta, desired.blocked_reason) = (Some(meta), None)),
                None => drop(programs.insert(name.clone(), self.spawn_runner(runner, name, meta))),
            },
            FileChange::Removed(name) => {
                if let Some(program) = programs.get(&name) {
                    tracing::info!(program = name, "program removed");
                    program.desired.send_modify(|desired| desired.file_meta = None);
                }
            }
        }
    }

    fn spawn_runner(self: &Arc<Self>, runner: &Arc<ProgramRunner>, name: String, meta: FileMeta) -> Arc<Program> {
        let program = Arc::new(Program::new(name));
        program.desired.send_modify(|desired| desired.file_meta = Some(meta));
        let manager = Arc::clone(self);
        let runner = Arc::clone(runner);
        let supervised = Arc::clone(&program);
        self.tasks.spawn(async move {
            // While the process was ending, a new file with the same name may have been added.
            while !manager.remove_if_finished(&supervised) {
                runner.supervise(&supervised).await;
            }
        });
        program
    }

    /// Returns true if the program must end permanently, and in that case removes it from the list.
    fn remove_if_finished(&self, program: &Program) -> bool {
        let mut programs = self.programs.lock();
        let is_finished = program.desired.borrow().file_meta.is_none();
        if is_finished {
            programs.remove(&program.name);
            // Programs that were blocked because they have the same `plugin_no` as this one can start now. If they had
            // been released before this process ended, they would have been blocked again.
            for program in programs.values() {
                program.desired.send_if_modified(|desired| desired.blocked_reason.take().is_some());
            }
        }
        is_finished
    }

    async fn download_missing(&self, urls: &[SecretUrl]) {
        for url in urls {
            let download = async {
                let source = ProgramSource::parse(url.expose())?;
                if fs::try_exists(self.config.programs_dir.join(&source.name)).await? {
                    Ok(())
                } else {
                    install(&source, &self.config.programs_dir, &self.config.env).await
                }
            };
            if let Err(err) = download.await {
                let file = ProgramSource::parse(url.expose()).map_or_else(|_| url.to_string(), |source| source.name);
                tracing::error!(file, %err, "plugin was not installed");
                self.download_errors.lock().insert(file, format!("it was not installed: {err}"));
            }
        }
    }

    /// Returns the program of a plugin, by `plugin_no` or by file name. If the program has not registered since the
    /// start of the host, its file name is taken from the record of the plugin.
    fn find(&self, plugin_no: &str) -> Option<Arc<Program>> {
        let file_name =
            self.host.get().and_then(|host| host.registry().get(plugin_no).map(|plugin| plugin.record.name.clone()));
        let programs = self.programs.lock();
        if let Some(program) = programs.values().find(|program| program.plugin_no().as_deref() == Some(plugin_no)) {
            return Some(Arc::clone(program));
        }
        if let Some(program) = programs.get(plugin_no) {
            return Some(Arc::clone(program));
        }
        programs.get(&file_name?).filter(|program| program.plugin_no().is_none()).cloned()
    }

    fn find_by_pid(&self, pid: u32) -> Option<Arc<Program>> {
        let leader = proc::group_leader(pid);
        let is_match = |program: &&Arc<Program>| {
            program.pid().is_some_and(|program_pid| program_pid == pid || Some(program_pid) == leader)
        };
        self.programs.lock().values().find(is_match).cloned()
    }

    /// Returns the data folders of a plugin. One is named after its `plugin_no`. The other is named after its file, and
    /// was used before the first registration. The second folder is omitted if another plugin may use it.
    fn data_dirs(&self, plugin_no: &str, file_name: Option<&str>) -> Vec<PathBuf> {
        let mut names = vec![plugin_no];
        if let Some((file_name, stem)) = file_name.map(|file_name| (file_name, scanner::guess_plugin_no(file_name))) {
            let used_by_program =
                self.programs.lock().keys().any(|other| other != file_name && scanner::guess_plugin_no(other) == stem);
            let used_by_plugin = self.host.get().is_some_and(|host| host.registry().get(stem).is_some());
            if stem != plugin_no && !used_by_program && !used_by_plugin {
                names.push(stem);
            }
        }
        names.into_iter().map(|name| self.config.data_root.join(name)).collect()
    }

    fn find_or_error(&self, plugin_no: &str) -> Result<Arc<Program>, Status> {
        if let Some(program) = self.find(plugin_no) {
            return Ok(program);
        }
        let is_known = self.host.get().is_some_and(|host| host.registry().get(plugin_no).is_some());
        if is_known {
            Err(Status::failed_precondition("the plugin was started by hand: the host does not manage its process"))
        } else {
            Err(Status::not_found("plugin not found"))
        }
    }

    /// Handles a registration from a process that this host did not start. If the process runs a program from the
    /// plugin folder, it is left over from an earlier host, and is terminated. Otherwise somebody started it by hand,
    /// and it keeps running.
    fn handle_foreign_process(&self, plugin_no: &str, pid: u32) {
        let is_leftover = proc::exe_path(pid).is_some_and(|exe| exe.parent() == Some(&self.config.programs_dir));
        if !is_leftover {
            tracing::info!(plugin_no, pid, "plugin was started by hand");
            return;
        }
        let Some(pidfd) = proc::open_pidfd(pid) else { return };
        tracing::warn!(plugin_no, pid, "terminating a plugin that an earlier host has started");
        self.tasks.spawn(async move {
            // The error is ignored: it means that the process is gone.
            pidfd_send_signal(&pidfd, Signal::TERM).ok();
            sleep(SIGTERM_TIMEOUT).await;
            pidfd_send_signal(&pidfd, Signal::KILL).ok();
        });
    }
}

#[tonic::async_trait]
impl Programs for ProgramManager {
    fn on_registered(&self, plugin_no: &str, pid: Option<u32>) {
        let Some(pid) = pid else { return };
        let Some(program) = self.find_by_pid(pid) else { return self.handle_foreign_process(plugin_no, pid) };
        let duplicate =
            self.find(plugin_no).filter(|duplicate| !Arc::ptr_eq(duplicate, &program) && duplicate.pid().is_some());
        match duplicate {
            Some(duplicate) => {
                let reason = reasons::plugin_duplicate(&duplicate.name, plugin_no);
                program.desired.send_modify(|desired| desired.blocked_reason = Some(reason));
            }
            None => program.set_plugin_no(plugin_no),
        }
    }

    fn on_hang(&self, plugin_no: &str, pid: Option<u32>) {
        match pid.and_then(|pid| self.find_by_pid(pid)) {
            Some(program) => {
                let kill_request = program.pid().map(|pid| (pid, reasons::plugin_hung()));
                program.desired.send_modify(|desired| desired.kill_request = kill_request);
            }
            None => tracing::warn!(plugin_no, pid, "plugin hangs: end its process"),
        }
    }

    fn describe(&self, plugins: &mut Vec<pb::Plugin>) {
        let programs = self.programs.lock();
        let mut unmatched = programs.clone();
        for plugin in plugins.iter_mut() {
            let by_plugin_no = programs.values().find(|program| program.plugin_no().as_deref() == Some(&plugin.no));
            // If the program has not run since the start of the host, its file name is taken from the record.
            let by_file_name = || {
                programs.get(&plugin.name).filter(|program| {
                    program.plugin_no().is_none() && program.desired.borrow().blocked_reason.is_none()
                })
            };
            match by_plugin_no.or_else(by_file_name) {
                Some(program) => {
                    program.describe(plugin);
                    unmatched.remove(&program.name);
                }
                None => plugin.external = plugin.pid != 0,
            }
        }
        plugins.extend(unmatched.values().map(|program| {
            let mut plugin = pb::Plugin { enabled: true, status: pb::Status::Offline.into(), ..pb::Plugin::default() };
            program.describe(&mut plugin);
            plugin
        }));
        for (file, reason) in self.download_errors.lock().iter().filter(|(file, _)| !programs.contains_key(*file)) {
            match plugins.iter_mut().find(|plugin| plugin.name == *file) {
                Some(plugin) => plugin.last_error.clone_from(reason),
                None => {
                    let name = file.clone();
                    let last_error = reason.clone();
                    plugins.push(pb::Plugin {
                        name,
                        last_error,
                        enabled: true,
                        status: pb::Status::Error.into(),
                        ..pb::Plugin::default()
                    });
                }
            }
        }
    }

    async fn restart(&self, plugin_no: &str) -> Result<(), Status> {
        let program = self.find_or_error(plugin_no)?;
        let mut process_rx = program.process.subscribe();
        let previous = *process_rx.borrow_and_update();
        program.desired.send_modify(|desired| {
            desired.restart_requests = desired.restart_requests.wrapping_add(1);
            desired.blocked_reason = None;
        });
        let started = process_rx.wait_for(|current| current.is_some() && *current != previous);
        if timeout(RESTART_TIMEOUT, started).await.is_err() {
            return Err(Status::deadline_exceeded(format!("the plugin does not start: {}", program.error())));
        }
        Ok(())
    }

    async fn on_enabled_changed(&self, plugin_no: &str) -> Result<(), Status> {
        // Increasing `restart_requests` wakes the program's task, which then checks whether the plugin is enabled.
        if let Some(program) = self.find(plugin_no) {
            program.desired.send_modify(|desired| desired.restart_requests = desired.restart_requests.wrapping_add(1));
        }
        Ok(())
    }

    async fn recent_output(&self, plugin_no: &str, lines: usize) -> Result<Vec<String>, Status> {
        Ok(self.find_or_error(plugin_no)?.last_lines(lines))
    }

    async fn uninstall(&self, plugin_no: &str, purge: bool) -> Result<(), Status> {
        let program = self.find(plugin_no);
        let name = program.as_ref().map(|program| program.name.clone());
        if let Some(program) = program {
            program.desired.send_modify(|desired| desired.file_meta = None);
            // This wait is bounded, because each step of stopping a process has a timeout.
            program.process.subscribe().wait_for(Option::is_none).await.ok();
            let file = self.config.programs_dir.join(&program.name);
            ignore_not_found(fs::remove_file(&file).await).map_err(|err| deletion_failed("its program", &err))?;
        }
        let data_dirs = if purge { self.data_dirs(plugin_no, name.as_deref()) } else { Vec::new() };
        for data_dir in data_dirs {
            ignore_not_found(fs::remove_dir_all(data_dir).await).map_err(|err| deletion_failed("its data", &err))?;
        }
        Ok(())
    }

    async fn install(&self, url: &str) -> Result<String, Status> {
        let to_status = |err: super::install::InstallError| Status::invalid_argument(err.to_string());
        let source = ProgramSource::parse(url).map_err(to_status)?;
        let name = source.name.clone();
        let programs_dir = self.config.programs_dir.clone();
        let env = self.config.env.clone();
        // A separate task, so that the installation continues even if the caller disconnects.
        let task = tokio::spawn(async move { install(&source, &programs_dir, &env).await });
        task.await.map_err(|err| Status::internal(err.to_string()))?.map_err(to_status)?;
        Ok(name)
    }
}

fn deletion_failed(what: &str, err: &io::Error) -> Status {
    Status::internal(format!("{what} cannot be deleted: {err}"))
}
