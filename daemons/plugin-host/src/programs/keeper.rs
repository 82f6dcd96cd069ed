//! Keeps the list of all programs in the plugin folder, and starts, stops, installs and removes them for the host and for operators.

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
use wk_proto::plugin::v1 as pb;

use super::care::{Care, Rules};
use super::folder::{Change, Stamp};
use super::follow::follow;
use super::install::{Source, install};
use super::program::{Program, Wish};
use super::{Programs, folder, proc};
use crate::host::Host;
use crate::limits::{RESTART_WITHIN, TERM_WITHIN};

#[derive(Debug)]
pub(crate) struct Keeper {
    rules: Rules,
    /// Programs by file name. Locked only briefly.
    programs: Mutex<BTreeMap<String, Arc<Program>>>,
    /// Programs of `plugin.install` that could not be downloaded, by file name, with the reason.
    not_fetched: Mutex<BTreeMap<String, String>>,
    /// One task for each program.
    tasks: TaskTracker,
    /// Set when programs may run.
    host: OnceLock<Host>,
}

impl Keeper {
    pub(crate) fn new(rules: Rules) -> Self {
        Self { rules, programs: Mutex::default(), not_fetched: Mutex::default(), tasks: TaskTracker::new(), host: OnceLock::new() }
    }

    /// Downloads missing programs from `addresses`, and runs all programs in the folder. With `further` it also runs programs that are added later.
    /// Never returns.
    pub(crate) async fn run(self: &Arc<Self>, host: Host, socket: String, further: bool, addresses: &[String]) {
        if let Err(err) = fs::create_dir_all(&self.rules.folder).await {
            tracing::error!(folder = %self.rules.folder.display(), %err, "the folder of plugins cannot be made");
        }
        let care = Arc::new(Care { rules: self.rules.clone(), host: host.clone(), socket });
        self.host.set(host).ok();
        let followed = follow(&self.rules.folder, further, |change| self.change(&care, change));
        tokio::join!(followed, self.fetch_missing(addresses));
        std::future::pending().await
    }

    /// Ends all plugins in parallel and waits for them.
    pub(crate) async fn end(&self) {
        for program in self.programs.lock().values() {
            program.wish.send_modify(|wish| wish.stamp = None);
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn change(self: &Arc<Self>, care: &Arc<Care>, change: Change) {
        let mut programs = self.programs.lock();
        match change {
            Change::Put(name, stamp) => match programs.get(&name) {
                Some(program) => program.wish.send_modify(|wish| (wish.stamp, wish.held) = (Some(stamp), None)),
                None => drop(programs.insert(name.clone(), self.begin(care, name, stamp))),
            },
            Change::Gone(name) => {
                if let Some(program) = programs.get(&name) {
                    tracing::info!(program = name, "program removed");
                    program.wish.send_modify(|wish| wish.stamp = None);
                }
            }
        }
    }

    fn begin(self: &Arc<Self>, care: &Arc<Care>, name: String, stamp: Stamp) -> Arc<Program> {
        let program = Arc::new(Program::new(name));
        program.wish.send_modify(|wish| wish.stamp = Some(stamp));
        let keeper = Arc::clone(self);
        let care = Arc::clone(care);
        let cared = Arc::clone(&program);
        self.tasks.spawn(async move {
            // While the process was ending, a new file with the same name may have been added.
            while !keeper.is_over(&cared) {
                care.look_after(&cared).await;
            }
        });
        program
    }

    /// Returns true if the program must end permanently, and in that case removes it from the list.
    fn is_over(&self, program: &Program) -> bool {
        let mut programs = self.programs.lock();
        let over = program.wish.borrow().stamp.is_none();
        if over {
            programs.remove(&program.name);
            // Programs that were blocked because they have the same `plugin_no` as this one can start now. If they had been released before this
            // process ended, they would have been blocked again.
            for program in programs.values() {
                program.wish.send_if_modified(|wish| wish.held.take().is_some());
            }
        }
        over
    }

    async fn fetch_missing(&self, addresses: &[String]) {
        for address in addresses {
            let fetched = async {
                let source = Source::parse(address)?;
                if fs::try_exists(self.rules.folder.join(&source.name)).await? {
                    Ok(())
                } else {
                    install(&source, &self.rules.folder, &self.rules.env).await
                }
            };
            if let Err(err) = fetched.await {
                // Log only the file name, because an address may contain a password.
                let file = address.split(['?', '#']).next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
                tracing::error!(file, %err, "plugin was not installed");
                self.not_fetched.lock().insert(file.to_owned(), format!("it was not installed: {err}"));
            }
        }
    }

    /// Returns the program of a plugin, by `plugin_no` or by file name. If the program has not registered since the start of the host, its file name
    /// is taken from the record of the plugin.
    fn find(&self, no: &str) -> Option<Arc<Program>> {
        let file = self.host.get().and_then(|host| host.registry().get(no).map(|plugin| plugin.record.name.clone()));
        let programs = self.programs.lock();
        let called = |program: &&Arc<Program>| program.no().as_deref() == Some(no);
        let nameless = |file: &String| programs.get(file).filter(|program| program.no().is_none());
        programs.values().find(called).or_else(|| programs.get(no)).or_else(|| file.as_ref().and_then(nameless)).cloned()
    }

    fn of_process(&self, pid: u32) -> Option<Arc<Program>> {
        let leader = proc::leader(pid);
        let is_it = |program: &&Arc<Program>| program.pid().is_some_and(|of| of == pid || Some(of) == leader);
        self.programs.lock().values().find(is_it).cloned()
    }

    /// Returns the data folders of a plugin. One is named after its `plugin_no`. The other is named after its file, and was used before the first
    /// registration. The second folder is omitted if another plugin may use it.
    fn folders(&self, no: &str, file: Option<&str>) -> Vec<PathBuf> {
        let mut names = vec![no];
        if let Some((file, stem)) = file.map(|file| (file, folder::stem(file))) {
            let named = self.programs.lock().keys().any(|other| other != file && folder::stem(other) == stem);
            let called = self.host.get().is_some_and(|host| host.registry().get(stem).is_some());
            names.extend((stem != no && !named && !called).then_some(stem));
        }
        names.into_iter().map(|name| self.rules.data.join(name)).collect()
    }

    fn must_find(&self, no: &str) -> Result<Arc<Program>, Status> {
        let is_known = || self.host.get().is_some_and(|host| host.registry().get(no).is_some());
        self.find(no).ok_or_else(|| match is_known() {
            true => Status::failed_precondition("the plugin was started by hand: the host does not manage its process"),
            false => Status::not_found("plugin not found"),
        })
    }

    /// Handles a registration from a process that this host did not start. If the process runs a program from the plugin folder, it is left over from
    /// an earlier host, and is terminated. Otherwise somebody started it by hand, and it keeps running.
    fn stranger(&self, no: &str, pid: u32) {
        let ours = proc::program(pid).is_some_and(|program| program.parent() == Some(&self.rules.folder));
        if !ours {
            tracing::info!(no, pid, "plugin was started by hand");
            return;
        }
        let Some(process) = proc::open(pid) else { return };
        tracing::warn!(no, pid, "terminating a plugin that an earlier host has started");
        self.tasks.spawn(async move {
            // The error is ignored: it means that the process is gone.
            pidfd_send_signal(&process, Signal::TERM).ok();
            sleep(TERM_WITHIN).await;
            pidfd_send_signal(&process, Signal::KILL).ok();
        });
    }
}

#[tonic::async_trait]
impl Programs for Keeper {
    fn registered(&self, no: &str, pid: Option<u32>) {
        let Some(pid) = pid else { return };
        let Some(program) = self.of_process(pid) else { return self.stranger(no, pid) };
        let rival = self.find(no).filter(|rival| !Arc::ptr_eq(rival, &program) && rival.pid().is_some());
        match rival {
            Some(rival) => {
                let why = format!("{} runs and has the same number, {no}", rival.name);
                program.wish.send_modify(|wish| wish.held = Some(why));
            }
            None => program.is_called(no),
        }
    }

    fn hangs(&self, no: &str, pid: Option<u32>) {
        match pid.and_then(|pid| self.of_process(pid)) {
            Some(program) => {
                let condemned = program.pid().map(|pid| (pid, "it did not answer any more".to_owned()));
                program.wish.send_modify(|wish| wish.condemned = condemned);
            }
            None => tracing::warn!(no, pid, "plugin hangs: end its process"),
        }
    }

    fn describe(&self, plugins: &mut Vec<pb::Plugin>) {
        let programs = self.programs.lock();
        let mut others = programs.clone();
        for plugin in plugins.iter_mut() {
            let called = programs.values().find(|program| program.no().as_deref() == Some(&plugin.no));
            // If the program has not run since the start of the host, its file name is taken from the record.
            let named = || programs.get(&plugin.name).filter(|program| program.no().is_none() && program.wish.borrow().held.is_none());
            match called.or_else(named) {
                Some(program) => {
                    program.describe(plugin);
                    others.remove(&program.name);
                }
                None => plugin.external = plugin.pid != 0,
            }
        }
        plugins.extend(others.values().map(|program| {
            let mut plugin = pb::Plugin { enabled: true, status: pb::Status::Offline.into(), ..pb::Plugin::default() };
            program.describe(&mut plugin);
            plugin
        }));
        for (file, why) in self.not_fetched.lock().iter().filter(|(file, _)| !programs.contains_key(*file)) {
            match plugins.iter_mut().find(|plugin| plugin.name == *file) {
                Some(plugin) => plugin.last_error.clone_from(why),
                None => {
                    let (name, last_error) = (file.clone(), why.clone());
                    plugins.push(pb::Plugin { name, last_error, enabled: true, status: pb::Status::Error.into(), ..pb::Plugin::default() });
                }
            }
        }
    }

    async fn restart(&self, no: &str) -> Result<(), Status> {
        let program = self.must_find(no)?;
        let mut process = program.process.subscribe();
        let before = *process.borrow_and_update();
        let again = |wish: &mut Wish| (wish.round, wish.held) = (wish.round.wrapping_add(1), None);
        program.wish.send_modify(again);
        let began = process.wait_for(|now| now.is_some() && *now != before);
        let silent = || Status::deadline_exceeded(format!("the plugin does not start: {}", program.error()));
        timeout(RESTART_WITHIN, began).await.map_err(|_| silent()).map(drop)
    }

    async fn enabled(&self, no: &str) -> Result<(), Status> {
        // Increasing `round` wakes the program's task, which then checks whether the plugin is enabled.
        if let Some(program) = self.find(no) {
            program.wish.send_modify(|wish| wish.round = wish.round.wrapping_add(1));
        }
        Ok(())
    }

    async fn log(&self, no: &str, lines: usize) -> Result<Vec<String>, Status> {
        Ok(self.must_find(no)?.lines(lines))
    }

    async fn uninstall(&self, no: &str, purge: bool) -> Result<(), Status> {
        let failed = |what: &str, err: &io::Error| Status::internal(format!("{what} cannot be deleted: {err}"));
        let program = self.find(no);
        let name = program.as_ref().map(|program| program.name.clone());
        if let Some(program) = program {
            program.wish.send_modify(|wish| wish.stamp = None);
            // This wait is bounded, because each step of stopping a process has a timeout.
            program.process.subscribe().wait_for(Option::is_none).await.ok();
            let file = self.rules.folder.join(&program.name);
            fs::remove_file(&file).await.or_else(missing).map_err(|err| failed("its program", &err))?;
        }
        let folders = if purge { self.folders(no, name.as_deref()) } else { Vec::new() };
        for folder in folders {
            fs::remove_dir_all(folder).await.or_else(missing).map_err(|err| failed("its data", &err))?;
        }
        Ok(())
    }

    async fn install(&self, url: &str) -> Result<String, Status> {
        let refused = |err: super::install::InstallError| Status::invalid_argument(err.to_string());
        let source = Source::parse(url).map_err(refused)?;
        let name = source.name.clone();
        let folder = self.rules.folder.clone();
        let env = self.rules.env.clone();
        // A separate task, so that the installation continues even if the caller disconnects.
        let installed = tokio::spawn(async move { install(&source, &folder, &env).await });
        installed.await.map_err(|err| Status::internal(err.to_string()))?.map_err(refused)?;
        Ok(name)
    }
}

/// Ignores the error for a file that does not exist.
fn missing(err: io::Error) -> io::Result<()> {
    if err.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(err) }
}
