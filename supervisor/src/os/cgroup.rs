//! Control groups (v2). Each instance has its own group, called its *leaf*. A leaf lists all processes of the instance,
//! kills them with one write, and limits memory, processes and CPU.
//!
//! They are used if systemd delegates a subtree to the supervisor (`Delegate=`), or if `supervisor.cgroup` names one.
//! Otherwise the supervisor tracks process groups and orphans ([`crate::os::process`]), and the status says so.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use wk_config::DaemonPolicy;
use wk_os::file::ignore_not_found;
use wk_types::InstanceName;

use crate::limits::CGROUP_EMPTY_TIMEOUT;

mod delegation;

pub use delegation::disable_controllers;

/// Controllers that limit a leaf.
const CONTROLLERS: [&str; 3] = ["memory", "pids", "cpu"];

/// Value of `supervisor.cgroup`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CgroupMode {
    /// Use the delegated group, if there is one.
    Auto,
    /// Use no control groups.
    Off,
    /// Use this folder of the tree.
    Dir(PathBuf),
}

impl CgroupMode {
    /// Reads `auto`, `off`, or a path.
    pub fn parse(text: &str) -> Self {
        match text {
            "auto" | "" => Self::Auto,
            "off" => Self::Off,
            path => Self::Dir(path.into()),
        }
    }

    /// Folder of the chosen group.
    fn base_dir(&self) -> Result<PathBuf, String> {
        match self {
            Self::Off => Err("switched off".into()),
            Self::Dir(dir) => Ok(dir.clone()),
            Self::Auto => delegation::delegated_group(),
        }
    }
}

/// The part of the tree that the supervisor manages.
#[derive(Debug, Clone)]
pub struct Cgroups {
    base: PathBuf,
    controllers: Vec<String>,
    /// Whether a controller had to be enabled again. Then existing leaves have lost their limits.
    limits_were_reset: bool,
}

impl Cgroups {
    /// Opens the part of the tree that the supervisor may use.
    ///
    /// # Errors
    /// The reason why no control groups can be used, as text. Then processes are tracked by other means.
    pub fn open(mode: &CgroupMode) -> Result<Self, String> {
        let base = mode.base_dir()?;
        fs::create_dir_all(&base).map_err(|e| format!("create {}: {e}", base.display()))?;
        if !base.join("cgroup.kill").exists() {
            return Err(format!("{} is not a group of version 2 with cgroup.kill (Linux 5.14)", base.display()));
        }
        let vacated = if *mode == CgroupMode::Auto { delegation::move_self_to_leaf(&base) } else { Ok(()) };
        if let Err(err) = &vacated {
            tracing::warn!(%err, group = %base.display(),
                "cannot leave the delegated control group: its child groups get no limits");
        }
        let available = read_words(&base.join("cgroup.controllers"));
        let enabled_before = read_words(&base.join("cgroup.subtree_control"));
        let mut controllers = Vec::new();
        for name in CONTROLLERS.iter().filter(|c| vacated.is_ok() && available.iter().any(|o| o == *c)) {
            match fs::write(base.join("cgroup.subtree_control"), format!("+{name}")) {
                Ok(()) => controllers.push((*name).to_owned()),
                Err(err) => tracing::warn!(%err, controller = name, "controller not enabled for the daemons"),
            }
        }
        let limits_were_reset = controllers.iter().any(|c| !enabled_before.contains(c));
        Ok(Self { base, controllers, limits_were_reset })
    }

    /// Folder that [`Self::open`] would use, and the controllers available there. The folder need not exist. Changes
    /// nothing.
    pub fn probe(mode: &CgroupMode) -> Result<(PathBuf, Vec<String>), String> {
        let base = mode.base_dir()?;
        let existing = base.ancestors().find(|p| p.exists()).unwrap_or(&base);
        let is_writable = rustix::fs::access(existing, rustix::fs::Access::WRITE_OK).is_ok()
            && existing.join("cgroup.procs").exists();
        if !is_writable {
            return Err(format!("{} is not writable by the supervisor", base.display()));
        }
        let controllers = read_words(&existing.join("cgroup.controllers"));
        Ok((base, controllers))
    }

    /// Folder and controllers, as text for the status.
    pub fn describe(&self) -> String {
        let list = if self.controllers.is_empty() { "none".into() } else { self.controllers.join(", ") };
        format!("cgroup {}, limits by: {list}", self.base.display())
    }

    /// Leaf of an instance. It need not exist.
    pub fn leaf(&self, name: InstanceName) -> LeafCgroup {
        LeafCgroup { dir: self.base.join(name.to_string()) }
    }

    /// Existing leaves.
    pub fn leaves(&self) -> Vec<(InstanceName, LeafCgroup)> {
        leaves(&self.base)
    }

    /// Existing leaves in the folder that [`Self::open`] would use. Changes nothing.
    pub fn existing_leaves(mode: &CgroupMode) -> Vec<(InstanceName, LeafCgroup)> {
        mode.base_dir().map_or_else(|_| Vec::new(), |dir| leaves(&dir))
    }

    /// Creates an empty leaf with these limits. Returns its `cgroup.procs`: a process that writes `0` to it moves into
    /// the leaf.
    ///
    /// If processes from the previous start are still in the leaf, kills them and fails, so that a later attempt
    /// succeeds. Also fails if the kernel refuses. Limits whose controller is not available are ignored.
    pub fn create_leaf(&self, leaf: &LeafCgroup, limits: &DaemonPolicy) -> io::Result<File> {
        // Create the leaf anew, so that its counters start at 0 for each new process.
        if let Err(busy) = leaf.remove() {
            leaf.kill()?;
            return Err(busy);
        }
        fs::create_dir(&leaf.dir)?;
        self.apply_limits(leaf, limits)?;
        OpenOptions::new().write(true).open(leaf.dir.join("cgroup.procs"))
    }

    /// Sets the limits of an existing leaf again, if they were lost because the controllers were disabled in the
    /// meantime.
    pub fn restore_limits(&self, leaf: &LeafCgroup, limits: &DaemonPolicy) -> io::Result<()> {
        if self.limits_were_reset { self.apply_limits(leaf, limits) } else { Ok(()) }
    }

    fn apply_limits(&self, leaf: &LeafCgroup, limits: &DaemonPolicy) -> io::Result<()> {
        let has_controller = |c: &str| self.controllers.iter().any(|controller| controller == c);
        let mut settings = Vec::new();
        if has_controller("memory") {
            settings.extend(limits.memory_max.map(|max| ("memory.max", max.0.to_string())));
            settings.push(("memory.oom.group", "1".into()));
        }
        if has_controller("pids") {
            settings.extend(limits.pids_max.map(|max| ("pids.max", max.to_string())));
        }
        if has_controller("cpu") {
            settings.extend(limits.cpu_weight.map(|weight| ("cpu.weight", weight.to_string())));
        }
        for (file, value) in settings {
            fs::write(leaf.dir.join(file), value)?;
        }
        Ok(())
    }
}

fn leaves(base: &Path) -> Vec<(InstanceName, LeafCgroup)> {
    let entries = fs::read_dir(base).into_iter().flatten().flatten();
    entries.filter_map(|e| Some((e.file_name().to_str()?.parse().ok()?, LeafCgroup { dir: e.path() }))).collect()
}

/// Control group of one instance.
#[derive(Debug, Clone)]
pub struct LeafCgroup {
    dir: PathBuf,
}

impl LeafCgroup {
    /// Number of processes in the leaf, without zombies.
    pub fn process_count(&self) -> usize {
        fs::read_to_string(self.dir.join("cgroup.procs")).map_or(0, |text| text.lines().count())
    }

    /// Whether this process is in the leaf.
    pub fn contains(&self, pid: u32) -> bool {
        let text = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        text.lines().any(|line| line.parse() == Ok(pid))
    }

    /// Whether any process is in the leaf or below it.
    pub fn is_populated(&self) -> bool {
        read_counter(&self.dir.join("cgroup.events"), "populated") > 0
    }

    /// Kills all processes in the leaf.
    pub fn kill(&self) -> io::Result<()> {
        fs::write(self.dir.join("cgroup.kill"), "1")
    }

    /// Kills all processes in the leaf, waits a moment until they have ended, and removes the leaf. Returns whether
    /// there were any.
    ///
    /// # Errors
    /// The kernel refuses, or a process does not end.
    pub fn kill_and_remove(&self) -> io::Result<bool> {
        let was_populated = self.is_populated();
        if was_populated {
            self.kill()?;
            let deadline = Instant::now() + CGROUP_EMPTY_TIMEOUT;
            while self.is_populated() && Instant::now() < deadline {
                std::thread::park_timeout(CGROUP_EMPTY_TIMEOUT / 500);
            }
        }
        self.remove().map(|()| was_populated)
    }

    /// Number of processes in the leaf that the kernel killed because memory ran out.
    pub fn oom_kills(&self) -> u64 {
        read_counter(&self.dir.join("memory.events"), "oom_kill")
    }

    /// Removes the leaf. A leaf that does not exist is not an error.
    ///
    /// # Errors
    /// A process is in the leaf.
    pub fn remove(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir(&self.dir))
    }
}

/// Words of a kernel file. Empty if it cannot be read.
pub(crate) fn read_words(path: &Path) -> Vec<String> {
    fs::read_to_string(path).unwrap_or_default().split_whitespace().map(str::to_owned).collect()
}

/// Value of a key in a kernel file. 0 if it is missing.
fn read_counter(path: &Path, key: &str) -> u64 {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().find_map(|l| l.strip_prefix(key)?.strip_prefix(' ')?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_79_missing_cgroup_tree_is_reported() {
        assert_eq!(Cgroups::open(&CgroupMode::Off).unwrap_err(), "switched off");
        let dir = tempfile::tempdir().unwrap();
        let error = Cgroups::open(&CgroupMode::Dir(dir.path().into())).unwrap_err();
        assert!(error.contains("is not a group of version 2"), "{error}");
        assert_eq!(
            (CgroupMode::parse("auto"), CgroupMode::parse("/x")),
            (CgroupMode::Auto, CgroupMode::Dir("/x".into()))
        );
    }

    #[test]
    fn probe_uses_controllers_of_existing_ancestor() {
        let dir = tempfile::tempdir().unwrap();
        let nested = dir.path().join("cgroup wukongim/a");
        assert!(Cgroups::probe(&CgroupMode::Dir(nested.clone())).unwrap_err().contains("is not writable"), "no group");
        fs::write(dir.path().join("cgroup.procs"), "").unwrap();
        fs::write(dir.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        let found = Cgroups::probe(&CgroupMode::Dir(nested.clone())).unwrap();
        assert_eq!(found, (nested, vec!["cpu".to_owned(), "memory".to_owned()]));
    }

    #[test]
    fn fault_6_oom_kills_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let leaf = LeafCgroup { dir: dir.path().into() };
        assert_eq!((leaf.oom_kills(), leaf.is_populated()), (0, false));
        fs::write(dir.path().join("memory.events"), "low 0\nhigh 3\nmax 9\noom 2\noom_kill 4\noom_group_kill 1\n")
            .unwrap();
        fs::write(dir.path().join("cgroup.events"), "populated 1\nfrozen 0\n").unwrap();
        assert_eq!((leaf.oom_kills(), leaf.is_populated()), (4, true));
    }
}
