//! Keeps the files of programs open, so that a daemon can fall back to one that an installation has replaced. The table
//! decides when it does.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use wk_rpc::table::FEATURE_LEVEL_FILE;
use wk_types::InstanceName;

use crate::config::Config;
use crate::os::program_file;
use crate::process_table::{ProcessTable, ProgramId};

#[derive(Debug, Default)]
pub(super) struct Programs {
    /// By the identity that each file had when it was opened.
    files: BTreeMap<ProgramId, File>,
}

impl Programs {
    /// Finds the programs of an earlier supervisor. After a reexec they are `inherited`. After a crash, only those are
    /// left that are installed or that a process runs.
    pub(super) fn adopt(&mut self, inherited: Vec<OwnedFd>, config: &Config, table: &mut ProcessTable) {
        for fd in inherited {
            self.keep(fd.into());
        }
        let mut running = Vec::new();
        for instance in table.instances() {
            self.open(&config.program_path(instance.name.daemon));
            if let Some(process) = &instance.process {
                running.push((instance.name, process.pid, instance.program));
            }
        }
        for (name, pid, recorded) in running {
            // The recorded program may be a script, which `/proc` does not show.
            if recorded.is_none_or(|id| !self.files.contains_key(&id))
                && let Some(id) = self.open(Path::new(&format!("/proc/{pid}/exe")))
            {
                table.adopt_program(name, id);
            }
        }
        self.refresh(config, table);
    }

    /// Tells the table which good programs it can no longer use, and closes the files that it does not need.
    pub(super) fn refresh(&mut self, config: &Config, table: &mut ProcessTable) {
        if let Some(level) = read_feature_level(config) {
            table.set_feature_level(level);
        }
        for id in table.good_programs() {
            // `cp` writes into the same file if no process runs it.
            if self.files.get(&id).and_then(current_id) != Some(id) {
                table.forget_program(id);
            }
        }
        self.close_unneeded(table);
    }

    pub(super) fn close_unneeded(&mut self, table: &ProcessTable) {
        let needed = table.needed_programs();
        self.files.retain(|id, _| needed.contains(id));
    }

    /// Chooses the program of a spawn or reexec. `None`: it is the installed one.
    pub(super) fn choose(
        &mut self,
        name: InstanceName,
        config: &Config,
        table: &mut ProcessTable,
    ) -> Option<ProgramId> {
        self.refresh(config, table);
        let path = config.program_path(name.daemon);
        let installed = self.open(&path).unwrap_or_else(|| program_file::id_at(&path));
        let chosen = table.choose_program(name, installed);
        (chosen != installed).then_some(chosen)
    }

    /// Chooses the program of a reexec, and returns its path as the daemon sees it. `Err`: the reason why a new process
    /// is needed.
    pub(super) fn choose_for_reexec(
        &mut self,
        name: InstanceName,
        config: &Config,
        table: &mut ProcessTable,
    ) -> Result<PathBuf, String> {
        let Some(previous) = self.choose(name, config, table) else { return Ok(config.program_path(name.daemon)) };
        // The sandbox keeps a daemon from the descriptors of the supervisor, so it needs one of its own.
        if let Some(process) = table.instances().find(|i| i.name == name).and_then(|i| i.process.as_ref()) {
            let fd = process.capabilities.previous_program_fd;
            if program_file::id_at(Path::new(&format!("/proc/{}/fd/{fd}", process.pid))) == previous {
                return Ok(format!("/proc/self/fd/{fd}").into());
            }
        }
        Err("this process did not run the previous program".into())
    }

    pub(super) fn fd(&self, id: ProgramId) -> Option<BorrowedFd<'_>> {
        self.files.get(&id).map(File::as_fd)
    }

    pub(super) fn fds(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.files.values().map(File::as_fd)
    }

    /// Keeps the file at this path. `None`: it is missing, or no descriptor is free.
    fn open(&mut self, path: &Path) -> Option<ProgramId> {
        // `O_PATH` needs no permission to read the file.
        self.keep(OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(path).ok()?)
    }

    fn keep(&mut self, file: File) -> Option<ProgramId> {
        let id = current_id(&file)?;
        self.files.entry(id).or_insert(file);
        Some(id)
    }
}

fn current_id(file: &File) -> Option<ProgramId> {
    file.metadata().ok().map(|metadata| program_file::id_from(&metadata))
}

/// Feature level that the cluster daemon has reported last. `None`: it has not yet, or it is of release 0.6.
fn read_feature_level(config: &Config) -> Option<u32> {
    fs::read_to_string(config.runtime_dir.join(FEATURE_LEVEL_FILE)).ok()?.trim().parse().ok()
}
