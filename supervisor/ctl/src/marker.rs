//! Markers in the environment of all processes of a node (`WK_INSTANCE`, `WK_RUNTIME`), and the search for these
//! processes.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use procfs::ProcError;
use rustix::fs::{Mode, OFlags, ResolveFlags, fstat, open, openat2};
use wk_types::InstanceName;

/// Marker in the environment of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvMarker {
    pub name: InstanceName,
    pub generation: u64,
    /// Random identity.
    pub incarnation: u64,
}

impl EnvMarker {
    /// The marker as the value of `WK_INSTANCE`.
    pub fn identity(&self) -> String {
        format!("{}/{}/{:016x}", self.name, self.generation, self.incarnation)
    }

    /// Parses the value of `WK_INSTANCE`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('/');
        let marker = Self {
            name: parts.next()?.parse().ok()?,
            generation: parts.next()?.parse().ok()?,
            incarnation: u64::from_str_radix(parts.next()?, 16).ok()?,
        };
        if parts.next().is_some() {
            return None;
        }
        Some(marker)
    }
}

/// A process with the marker of a node.
#[derive(Debug, Clone)]
pub struct MarkedProcess {
    pub pid: u32,
    pub marker: EnvMarker,
    /// Runtime folder of its node.
    runtime_dir: PathBuf,
    /// Whether it is a session leader. If so, it is a daemon and not a process that a daemon has started.
    pub is_session_leader: bool,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// All visible processes of the machine that carry a marker. Reading an environment takes 15 µs, so all callers share
/// one search.
#[derive(Debug)]
pub struct MarkerScan(Vec<MarkedProcess>);

impl MarkerScan {
    /// Searches all processes.
    pub fn scan() -> Self {
        Self(
            procfs::process::all_processes()
                .into_iter()
                .flatten()
                .flatten()
                .filter_map(|process| inspect_process(&process))
                .collect(),
        )
    }

    /// Runtime folders of the nodes to which these processes belong.
    pub fn runtime_dirs(&self) -> BTreeSet<&Path> {
        self.0.iter().map(|s| s.runtime_dir.as_path()).collect()
    }

    /// Processes of the node whose runtime folder is `dir`. In a container, the same path may be the folder of another
    /// node. Anybody can give a process a marker, so only those of the folder's owner count.
    pub fn for_node(&self, dir: &Path) -> Vec<MarkedProcess> {
        let own_dir_id = dir_id("self", dir);
        let owner = dir.metadata().map_or_else(|_| rustix::process::geteuid().as_raw(), |metadata| metadata.uid());
        let belongs = |process: &&MarkedProcess| {
            process.runtime_dir == dir && process.uid == owner && dir_id(&process.pid.to_string(), dir) == own_dir_id
        };
        self.0.iter().filter(belongs).cloned().collect()
    }
}

fn inspect_process(process: &procfs::process::Process) -> Option<MarkedProcess> {
    let (marker, runtime_dir) = parse_environment(&process.environ().ok()?)?;
    let status = process.status().ok()?;
    Some(MarkedProcess {
        uid: status.ruid,
        gid: status.rgid,
        pid: process.pid().unsigned_abs(),
        marker,
        runtime_dir,
        is_session_leader: process.stat().ok()?.session == process.pid(),
    })
}

/// Device and inode of a folder, as a process sees it. `None`: the folder does not exist there, or the kernel is too
/// old to tell (before Linux 5.6).
fn dir_id(process: &str, path: &Path) -> Option<(u64, u64)> {
    let root =
        open(Path::new("/proc").join(process).join("root"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let dir = openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::IN_ROOT).ok()?;
    fstat(dir).ok().map(|stat| (stat.st_dev, stat.st_ino))
}

pub type Environment = HashMap<OsString, OsString>;

/// Marker in an environment, and the runtime folder of the node.
pub fn parse_environment(vars: &Environment) -> Option<(EnvMarker, PathBuf)> {
    let marker = EnvMarker::parse(vars.get(OsStr::new("WK_INSTANCE"))?.to_str()?)?;
    Some((marker, vars.get(OsStr::new("WK_RUNTIME"))?.into()))
}

/// # Errors
/// The process has ended, or hides its environment.
pub fn environment(pid: u32) -> Result<Environment, ProcError> {
    procfs::process::Process::new(pid.cast_signed())?.environ()
}

/// Whether the process has this marker.
pub fn has_marker(pid: u32, identity: &str) -> bool {
    environment(pid).is_ok_and(|vars| vars.get(OsStr::new("WK_INSTANCE")).is_some_and(|marker| marker == identity))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Starts a process with a marker. It prints a line after it has run the commands in `setup`.
    fn spawn_marked(program: &str, args: &[&str], setup: &str, dir: &Path) -> (Child, String) {
        let script = format!("{setup} echo ready || exit; exec cat");
        let mut command = Command::new(program);
        command
            .args(args)
            .args(["sh", "-c", &script])
            .env("WK_INSTANCE", "api@0/1/00000000000000ab")
            .env("WK_RUNTIME", dir);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        (child, line)
    }

    /// Two nodes with the same runtime path, one of them in a container that shares the host's PID namespace.
    #[test]
    fn process_in_other_mount_namespace_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let (mut local, _) = spawn_marked("env", &[], "", dir.path());
        let unshare_flag = if rustix::process::getuid().is_root() { "--mount" } else { "-rm" };
        let (mut other, ready) =
            spawn_marked("unshare", &[unshare_flag], "mount -t tmpfs none \"$WK_RUNTIME\" &&", dir.path());
        let found: Vec<u32> = MarkerScan::scan().for_node(dir.path()).iter().map(|process| process.pid).collect();
        let expected = vec![local.id()];
        for child in [&mut local, &mut other] {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        assert_eq!(ready, "ready\n", "no mount namespaces here");
        assert_eq!(found, expected);
    }

    #[test]
    fn marker_round_trips_and_rejects_malformed_text() {
        let marker = EnvMarker { name: "worker.user@3".parse().unwrap(), generation: 7, incarnation: 0xab };
        assert_eq!(EnvMarker::parse(&marker.identity()), Some(marker));
        for text in ["", "worker.user@3", "worker.user@3/7", "worker.user@3/7/xyz", "x@1/1/1", "api@0/1/1/1"] {
            assert_eq!(EnvMarker::parse(text), None, "{text}");
        }
    }
}
