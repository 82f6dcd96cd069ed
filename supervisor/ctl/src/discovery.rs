//! Finds the node that a command is for, and the state that it is in (`docs/reference/configuration.md` §3).
//!
//! A node runs if a socket answers, a lock is held or a process lives. Folders and files that an earlier run has left
//! only say where to look.

mod advice;
mod evidence;

use std::fs;
use std::path::{Path, PathBuf};

use wk_config::{Config, Env, is_trusted_base, runtime_bases};
use wk_types::Exit;

pub(crate) use advice::{describe_daemons, owner_name, user_name};
pub use evidence::lock_holder;
pub(crate) use evidence::{Evidence, UnsupervisedDaemon, is_own, runs_a_node, runtime_dir_of_pid};

use crate::config_loading::ConfigSource;
use crate::failure::Failure;
use crate::installation::{self, RUNTIME_BASE};
use crate::start_record::{RecordDir, StartRecord};
use crate::systemd_mode::{SystemdMode, UnitStates};

pub(crate) const CONTROL_SOCKET: &str = "control.sock";
/// Symbolic link in a runtime folder to the logs of the node that was last started there.
pub const LOGS_LINK: &str = "logs";

/// The options `--runtime` and `--node`, and the environment of the caller.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeSelector<'a> {
    pub(crate) runtime: Option<&'a Path>,
    pub(crate) id: Option<u16>,
    pub(crate) env: &'a Env,
}

/// State of a node. `dir` is its runtime folder.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NodeState {
    Supervised {
        dir: PathBuf,
    },
    /// systemd runs each daemon as a unit. The units may be stopped.
    Units {
        dir: Option<PathBuf>,
    },
    /// The supervisor is dead, but these daemons still run.
    Unsupervised {
        dir: PathBuf,
        daemons: Vec<UnsupervisedDaemon>,
    },
    Stopped {
        logs_dir: PathBuf,
    },
    NeverStarted,
    /// It runs, but this user may not access it.
    Inaccessible {
        dir: PathBuf,
    },
}

impl NodeSelector<'_> {
    /// # Errors
    /// Several nodes run, and the options do not choose one.
    pub(crate) fn find(&self) -> Result<NodeState, Failure> {
        let evidence = Evidence::default();
        let usual_dirs = self.usual_dirs();
        if let Some(state) = find_running(&usual_dirs, &evidence)? {
            return Ok(state);
        }
        if self.is_default() && UnitStates::query().effective_mode() == SystemdMode::UnitPerDaemon {
            return Ok(NodeState::Units { dir: usual_dirs.into_iter().find(|dir| may_have_node_table(dir)) });
        }
        let records = self.records();
        if let Some(state) = find_running(&own_runtime_dirs(&records), &evidence)? {
            return Ok(state);
        }
        if let Some(dir) = usual_dirs.iter().find(|dir| evidence.is_inaccessible(dir)) {
            return Ok(NodeState::Inaccessible { dir: dir.clone() });
        }
        Ok(match self.last_logs_dir(&usual_dirs, &records) {
            Some(logs_dir) => NodeState::Stopped { logs_dir },
            None => NodeState::NeverStarted,
        })
    }

    /// Whether the command is for the node of the installed units.
    pub(crate) fn is_for_installation(&self) -> bool {
        installation::is_installed() && self.runtime.is_none_or(|dir| dir.starts_with(RUNTIME_BASE))
    }

    fn is_default(&self) -> bool {
        self.runtime.is_none() && self.id.is_none()
    }

    /// Whether the options allow the node of this runtime folder.
    pub(crate) fn selects(&self, dir: &Path) -> bool {
        self.has_id(dir) && self.runtime.is_none_or(|runtime| is_in_runtime(dir, runtime))
    }

    pub(crate) fn has_id(&self, dir: &Path) -> bool {
        self.id.is_none_or(|id| dir.ends_with(id.to_string()) || wk_config::assigned_node_id(dir) == Some(id))
    }

    /// The folder of `--runtime`, or else the default bases of this user.
    fn bases(&self) -> Vec<PathBuf> {
        if let Some(dir) = self.runtime {
            return vec![std::path::absolute(dir).unwrap_or_default()];
        }
        let uid = rustix::process::geteuid().as_raw();
        let mut bases = runtime_bases(&Config::default(), self.env, uid);
        // In a container there are no other users than root and that of the node, so all folders can be trusted.
        bases.retain(|base| installation::is_container(self.env) || is_trusted_base(base, uid));
        bases
    }

    /// The folders in the bases. A base counts itself if it is a runtime folder, or if it cannot be listed.
    fn usual_dirs(&self) -> Vec<PathBuf> {
        let mut dirs = Vec::new();
        for base in self.bases() {
            let is_runtime_dir =
                self.runtime.is_some() && ["lock", CONTROL_SOCKET].iter().any(|n| base.join(n).exists());
            match fs::read_dir(&base) {
                Ok(entries) if !is_runtime_dir => {
                    let paths = entries.flatten().map(|entry| entry.path());
                    dirs.extend(paths.filter(|dir| dir.is_dir() && self.has_id(dir)));
                }
                _ => dirs.push(base),
            }
        }
        dirs.sort();
        dirs.dedup();
        dirs
    }

    /// Starts of this user that the options allow: the successful ones, the latest first, and then the last attempt.
    pub(crate) fn records(&self) -> Vec<StartRecord> {
        let Some(dir) = RecordDir::of_user(self.env) else { return Vec::new() };
        // A second node beside the installed one must be named.
        if self.is_for_installation() {
            return Vec::new();
        }
        let mut starts = dir.starts().unwrap_or_default();
        // So must a node that was started with `--runtime`, once another one has been started.
        if self.is_default() && !starts.is_empty() {
            let earlier = starts.split_off(1);
            starts.extend(earlier.into_iter().filter(|start| start.paths.runtime.is_none()));
        }
        let records = starts.into_iter().chain(dir.attempt());
        records.filter(|record| self.selects(&record.runtime_dir)).collect()
    }

    /// Logs of the node that has run last, or has last failed to start.
    fn last_logs_dir(&self, usual_dirs: &[PathBuf], records: &[StartRecord]) -> Option<PathBuf> {
        let mut logs_dirs: Vec<PathBuf> = usual_dirs.iter().filter_map(|dir| logs_dir_of(dir)).collect();
        logs_dirs.extend(records.iter().filter_map(|record| record.logs_dir(self.env)));
        let written_at = |dir: &PathBuf| dir.join(crate::event_file::NAME).metadata().and_then(|m| m.modified()).ok();
        if self.is_default() {
            let loaded = if installation::is_installed() {
                installation::load()
            } else {
                ConfigSource::default().with_found_file(self.env).and_then(|source| source.load(self.env, &[]))
            };
            let configured = loaded.ok().map(|loaded| loaded.values.config.logs_path());
            logs_dirs.extend(configured.filter(|dir| written_at(dir).is_some()));
        }
        logs_dirs.into_iter().max_by_key(written_at)
    }
}

fn may_have_node_table(dir: &Path) -> bool {
    !matches!(dir.join(wk_rpc::table::NODE_SOCKET).try_exists(), Ok(false))
}

fn is_in_runtime(dir: &Path, runtime: &Path) -> bool {
    let runtime = std::path::absolute(runtime).unwrap_or_default();
    dir == runtime || dir.parent() == Some(&runtime)
}

/// Logs of the node that was last started in this runtime folder.
pub(crate) fn logs_dir_of(dir: &Path) -> Option<PathBuf> {
    fs::read_link(dir.join(LOGS_LINK)).ok()
}

/// Runtime folders of the records. After a reboot, another user can have created one with the same name.
fn own_runtime_dirs(records: &[StartRecord]) -> Vec<PathBuf> {
    let uid = rustix::process::geteuid().as_raw();
    let mut dirs: Vec<PathBuf> = records.iter().map(|record| record.runtime_dir.clone()).collect();
    dirs.retain(|dir| is_own(dir) && dir.parent().is_some_and(|base| is_trusted_base(base, uid)));
    dirs.sort();
    dirs.dedup();
    dirs
}

/// The only node that has a supervisor in these folders, or else the only one that has daemons.
fn find_running(dirs: &[PathBuf], evidence: &Evidence) -> Result<Option<NodeState>, Failure> {
    if let Some(dir) = choose_one(dirs.iter().filter(|dir| evidence::has_supervisor(dir)).collect())? {
        return Ok(Some(NodeState::Supervised { dir }));
    }
    let dir = choose_one(dirs.iter().filter(|dir| !evidence.daemons(dir).is_empty()).collect())?;
    let Some(dir) = dir else { return Ok(None) };
    if evidence::has_supervisor_without_dir(&dir) {
        return Ok(Some(NodeState::Supervised { dir }));
    }
    let daemons = evidence.daemons(&dir);
    Ok(daemons.first().map(|daemon| daemon.dir.clone()).map(|dir| NodeState::Unsupervised { dir, daemons }))
}

fn choose_one(dirs: Vec<&PathBuf>) -> Result<Option<PathBuf>, Failure> {
    if dirs.len() > 1 {
        let list: Vec<String> = dirs.iter().map(|dir| dir.display().to_string()).collect();
        let text = format!("several nodes run, choose one with --node or --runtime: {}", list.join(", "));
        return Err(Failure::new(Exit::Usage, text));
    }
    Ok(dirs.first().copied().cloned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn chooses_the_only_node_and_lists_several() {
        let base = tempfile::tempdir().unwrap();
        let env = Env::default();
        let find = |runtime: &Path, id| NodeSelector { runtime: Some(runtime), id, env: &env }.find();
        let supervised = |id| NodeState::Supervised { dir: base.path().join(id) };
        let listen = |id| UnixListener::bind(base.path().join(id).join(CONTROL_SOCKET)).unwrap();
        for id in ["1001", "1002"] {
            fs::create_dir(base.path().join(id)).unwrap();
        }
        assert_eq!(find(base.path(), None).unwrap(), NodeState::NeverStarted);
        drop(listen("1002"));
        let _first = listen("1001");
        assert_eq!(find(base.path(), None).unwrap(), supervised("1001"));
        assert_eq!(find(&base.path().join("1001"), None).unwrap(), supervised("1001"));
        fs::remove_file(base.path().join("1002").join(CONTROL_SOCKET)).unwrap();
        let _second = listen("1002");
        let ambiguous = find(base.path(), None).unwrap_err();
        assert_eq!(ambiguous.code, Exit::Usage.code());
        assert!(ambiguous.message.contains("1001, "), "{ambiguous}");
        assert!(ambiguous.message.ends_with("1002"), "{ambiguous}");
        assert_eq!(find(base.path(), Some(1002)).unwrap(), supervised("1002"));
        assert_eq!(find(base.path(), Some(7)).unwrap(), NodeState::NeverStarted);
    }

    #[test]
    fn leftover_files_are_a_stopped_node() {
        let base = tempfile::tempdir().unwrap();
        let dir = base.path().join("1001");
        fs::create_dir(&dir).unwrap();
        // The pid belongs to another program by now.
        fs::write(dir.join("lock"), format!("pid {}\n", std::process::id())).unwrap();
        std::os::unix::fs::symlink("/srv/logs", dir.join(LOGS_LINK)).unwrap();
        let selector = NodeSelector { runtime: Some(base.path()), id: None, env: &Env::default() };
        assert_eq!(selector.find().unwrap(), NodeState::Stopped { logs_dir: "/srv/logs".into() });
    }
}
