//! Starts a daemon's process: prepares listeners, configuration, lock and log, and runs the program in a child. Each
//! start is a *generation*.

use std::ffi::{CString, OsStr, OsString};
use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Seek, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::Errno;
use rustix::process::Pid;
use socket2::{Domain, SockAddr, Socket, Type};
use wk_config::Orphans;
use wk_ctl::log_files::LogPosition;
use wk_ctl::marker::EnvMarker;
use wk_types::{Daemon, InstanceName};

use crate::config::Config;
use crate::limits::LINK_BACKLOG;
use crate::listeners::ListenerFds;
use crate::os::cgroup::Cgroups;
use crate::os::sys::{EXEC_STEP, LaunchError, Program};
use crate::process_table::cause::FailureCause;
use crate::sandbox;
use crate::spec::DaemonSpec;
use crate::store_links;

/// When memory runs out, the kernel kills a trial before any daemon.
const TRIAL_OOM_SCORE: i16 = 1000;

/// A process that was just started.
#[derive(Debug)]
pub struct SpawnedProcess {
    /// Process id, which stays valid until the supervisor reaps the process.
    pub pid: Pid,
    /// Descriptor for signals and for waiting.
    pub pidfd: OwnedFd,
    /// Log position at which the lines of this process begin. `None`: they are in another log file.
    pub log_start: Option<LogPosition>,
    /// Time from the clone of the child until its program runs.
    pub exec_time: Duration,
}

/// Generation to start, and what it needs.
#[derive(Debug)]
pub struct SpawnRequest<'a> {
    pub config: &'a Config,
    /// Name and generation, and the identity with which it answers health checks.
    pub marker: &'a EnvMarker,
    /// Program of a fallback. `None`: the installed one runs.
    pub previous_program: Option<BorrowedFd<'a>>,
    /// Number of slots in its pool.
    pub slots: u16,
    /// Whether the last generation was killed from outside. If so, the daemon does not blame the item that it was
    /// handling.
    pub last_was_killed: bool,
    /// Public listeners by name.
    pub listeners: ListenerFds,
    /// Where to create its control group.
    pub cgroups: Option<&'a Cgroups>,
}

/// Prepares the resources of a generation and starts its process. Must run on the main thread, which lives as long as
/// the supervisor, because the kernel ends some daemons together with the thread that started them.
///
/// # Errors
/// [`FailureCause::Spawn`]. It is permanent if the daemon is not part of this node, an argument contains a zero byte,
/// or the binary cannot be executed. After any other error, a retry may succeed.
pub fn spawn(mut request: SpawnRequest<'_>) -> Result<SpawnedProcess, FailureCause> {
    let config = request.config;
    let name = request.marker.name;
    let generation = request.marker.generation;
    let spec = config
        .spec
        .daemons
        .get(&name.daemon)
        .ok_or_else(|| permanent_error(format!("{name}: not part of this node")))?;
    let exe = config.programs.path(spec.binary);
    if name.daemon == Daemon::Cluster {
        store_links::link_stores(config, Path::new(store_links::LEGACY_WORKING_DIR))
            .map_err(|e| transient_error("stores", &e))?;
    }
    let lock = take_lock(&config.runtime_dir.join("l").join(format!("{name}.lock")))?;
    let (health_socket, _) = config.socket_paths(name, generation);
    let mut fds: Vec<(String, OwnedFd)> = vec![
        (
            "log".into(),
            bind_unix(&config.log_socket_path(name, generation), Type::DGRAM)
                .map_err(|e| transient_error("log socket", &e))?
                .into(),
        ),
        ("config".into(), sealed_memfd(&config.json).map_err(|e| transient_error("configuration descriptor", &e))?),
        (
            "health".into(),
            listen_unix(&health_socket).map_err(|e| transient_error(&health_socket.display().to_string(), &e))?,
        ),
        ("lock".into(), lock.into()),
    ];
    for daemon in config.spec.daemons_in_process(name.daemon) {
        let (_, link_socket) = config.socket_paths(InstanceName { daemon, ..name }, generation);
        fds.push((
            link_name(spec, daemon),
            listen_unix(&link_socket).map_err(|e| transient_error(&link_socket.display().to_string(), &e))?,
        ));
    }
    fds.extend(std::mem::take(&mut request.listeners).into_iter().map(|(n, fd)| (n.to_owned(), fd)));
    let (log, log_start) =
        open_log(&config.log_path(name)).or_else(|e| fallback_log(name, &e)).map_err(|e| transient_error("log", &e))?;
    let stderr_log = log.try_clone().map_err(|e| transient_error("log", &e))?;
    let null = File::open("/dev/null").map_err(|e| transient_error("/dev/null", &e))?;
    let cgroup_procs = request
        .cgroups
        .map(|c| c.create_leaf(&c.leaf(name), &spec.policy))
        .transpose()
        .map_err(|e| transient_error("control group", &e))?;
    let argv = std::iter::once(exe.as_os_str()).chain(spec.args.iter().map(OsStr::new));
    let mut program = Program {
        path: c_string(exe.as_os_str())?,
        args: argv.map(c_string).collect::<Result<_, _>>()?,
        env: environment(&request, &fds).iter().map(|pair| c_string(pair)).collect::<Result<_, _>>()?,
        fds: (0..)
            .zip([null.into(), log.into(), stderr_log.into()].into_iter().chain(fds.into_iter().map(|(_, fd)| fd)))
            .collect(),
        cgroup_procs,
        landlock_ruleset: sandbox::ruleset_for(config, name.daemon)
            .map_err(|e| transient_error("rules for writing", &e))?,
        files_max: spec.policy.files_max,
        oom_score: spec.oom_score,
        parent_pid: (spec.policy.orphans == Orphans::Kill).then(rustix::process::getpid),
    };
    let exe = match request.previous_program {
        Some(fd) => use_previous_program(&mut program, fd)?,
        None => exe,
    };
    let started_at = Instant::now();
    let (pid, pidfd) = program.launch().map_err(|e| launch_error(&exe, &e))?;
    Ok(SpawnedProcess { pid, pidfd, log_start, exec_time: started_at.elapsed() })
}

/// Makes the child execute this descriptor, and returns its path there. The descriptor stays open for the interpreter
/// of a script. It has no name, so the daemon closes it.
fn use_previous_program(program: &mut Program, fd: BorrowedFd<'_>) -> Result<PathBuf, FailureCause> {
    let number = program.fds.last().map_or(0, |(last, _)| last + 1);
    program.fds.push((number, fd.try_clone_to_owned().map_err(|e| transient_error("previous program", &e))?));
    let path = PathBuf::from(format!("/proc/self/fd/{number}"));
    program.path = c_string(path.as_os_str())?;
    Ok(path)
}

/// Prepares a trial of `exe` with a flag such as `--check-config`. It gets the arguments, environment and configuration
/// of the daemon, but none of its sockets, locks and logs.
pub(crate) fn trial_program(config: &Config, daemon: Daemon, exe: &Path, flag: &str) -> io::Result<Program> {
    let spec = config.spec.daemons.get(&daemon).ok_or_else(|| io::Error::other("not part of this node"))?;
    let marker = EnvMarker { name: InstanceName { daemon, slot: 0 }, generation: 0, incarnation: nonce()? };
    let request = SpawnRequest {
        config,
        marker: &marker,
        previous_program: None,
        slots: 1,
        last_was_killed: false,
        listeners: Vec::new(),
        cgroups: None,
    };
    // A daemon requires the descriptor `health`, but does not use it for the check.
    let fds = [("config".into(), sealed_memfd(&config.json)?), ("health".into(), File::open("/dev/null")?.into())];
    let argv = [spec.binary, flag].into_iter().chain(spec.args.iter().copied());
    let env = environment(&request, &fds);
    let stdin = (0, File::open("/dev/null")?.into());
    Ok(Program {
        path: CString::new(exe.as_os_str().as_bytes())?,
        args: argv.map(CString::new).collect::<Result<_, _>>()?,
        env: env.iter().map(|pair| CString::new(pair.as_bytes())).collect::<Result<_, _>>()?,
        fds: (3..).zip(fds.map(|(_, fd)| fd)).chain([stdin]).collect(),
        cgroup_procs: None,
        landlock_ruleset: sandbox::ruleset_for_trial(config, daemon)?,
        files_max: spec.policy.files_max,
        oom_score: TRIAL_OOM_SCORE,
        parent_pid: Some(rustix::process::getpid()),
    })
}

/// Environment as `KEY=value`: inherited variables, and those that every daemon expects from its supervisor.
fn environment(request: &SpawnRequest<'_>, fds: &[(String, OwnedFd)]) -> Vec<OsString> {
    let mut vars: Vec<OsString> =
        request.config.child_env.iter().map(|(key, value)| format!("{key}={value}").into()).collect();
    if request.last_was_killed {
        vars.push("WK_LAST_END=killed".into());
    }
    // A backup includes the configuration file.
    if request.marker.name.daemon == Daemon::Cluster
        && let Some(file) = &request.config.source.file
        && let Ok(file) = std::path::absolute(file)
    {
        let mut var = OsString::from("WK_CONFIG_FILE=");
        var.push(file);
        vars.push(var);
    }
    let names: Vec<&str> = fds.iter().map(|(n, _)| n.as_str()).collect();
    let mut runtime = OsString::from("WK_RUNTIME=");
    runtime.push(&request.config.runtime_dir);
    vars.extend([
        runtime,
        format!("WK_INSTANCE={}", request.marker.identity()).into(),
        format!("WK_SLOTS={}", request.slots).into(),
        format!("WK_LISTEN_FDS={}", fds.len()).into(),
        format!("WK_LISTEN_FDNAMES={}", names.join(":")).into(),
    ]);
    vars
}

fn c_string(text: &OsStr) -> Result<CString, FailureCause> {
    CString::new(text.as_bytes()).map_err(|_| permanent_error(format!("{} holds a zero byte", text.display())))
}

/// Name of the socket on which other daemons connect: `link`, or `link.<pool>` in a process with several pools.
fn link_name(spec: &DaemonSpec, daemon: Daemon) -> String {
    match daemon {
        Daemon::Worker(pool) if !spec.hosted.is_empty() => format!("link.{}", pool.name()),
        _ => "link".into(),
    }
}

fn permanent_error(text: String) -> FailureCause {
    FailureCause::Spawn { text, permanent: true }
}

/// Failure of a step that may succeed later.
pub fn transient_error(step: &str, error: &io::Error) -> FailureCause {
    let text = match Errno::from_io_error(error) {
        Some(Errno::MFILE | Errno::NFILE) => {
            format!("spawn:EMFILE: no more descriptors (RLIMIT_NOFILE, fs.file-max): {step}: {error}")
        }
        _ => format!("{step}: {error}"),
    };
    FailureCause::Spawn { text, permanent: false }
}

fn launch_error(exe: &Path, error: &LaunchError) -> FailureCause {
    let step = error.step;
    let error = &error.source;
    let errno = Errno::from_io_error(error);
    let text = match errno {
        Some(Errno::AGAIN) => {
            format!("spawn:EAGAIN: no more processes (pids.max of the cgroup, RLIMIT_NPROC, kernel.pid_max): {error}")
        }
        Some(Errno::NOMEM) => {
            format!("spawn:ENOMEM: no memory for a process (memory.max of the cgroup, overcommit): {error}")
        }
        _ if step == EXEC_STEP => format!("cannot execute {}: {error}", exe.display()),
        _ => return transient_error(step, error),
    };
    let permanent = step == EXEC_STEP
        && matches!(
            errno,
            Some(
                Errno::NOENT
                    | Errno::ACCESS
                    | Errno::NOEXEC
                    | Errno::NOTDIR
                    | Errno::ISDIR
                    | Errno::LOOP
                    | Errno::LIBBAD
            )
        );
    FailureCause::Spawn { text, permanent }
}

/// Takes the lock of an instance. It is released when the last process that inherited it has ended.
fn take_lock(path: &Path) -> Result<File, FailureCause> {
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path)
        .map_err(|e| transient_error(&path.display().to_string(), &e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(FailureCause::Spawn {
            text: format!("{} is held by another process of this instance", path.display()),
            permanent: false,
        }),
        Err(TryLockError::Error(e)) => Err(transient_error(&path.display().to_string(), &e)),
    }
}

/// Random identity of a process, never 0.
pub fn nonce() -> io::Result<u64> {
    let mut bytes = [0u8; 8];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(u64::from_le_bytes(bytes).max(1))
}

/// Creates a sealed (read-only) memfd with this text.
fn sealed_memfd(text: &str) -> io::Result<OwnedFd> {
    let fd = rustix::fs::memfd_create("wk-config", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
    let mut file = File::from(fd);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE)?;
    Ok(file.into())
}

/// Creates a socket for this generation. Only the child accepts on it, so no other process can respond.
fn listen_unix(path: &Path) -> io::Result<OwnedFd> {
    let socket = bind_unix(path, Type::STREAM)?;
    socket.listen(LINK_BACKLOG)?;
    Ok(socket.into())
}

/// Binds a socket, and replaces one that an earlier supervisor left there.
fn bind_unix(path: &Path, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, kind.nonblocking(), None)?;
    let addr = SockAddr::unix(path)?;
    match socket.bind(&addr) {
        Err(e) if e.kind() == io::ErrorKind::AddrInUse => {
            fs::remove_file(path)?;
            socket.bind(&addr)?;
        }
        result => result?,
    }
    Ok(socket)
}

/// Falls back to the supervisor's log, because a missing log folder must not keep a daemon from starting.
fn fallback_log(name: InstanceName, error: &io::Error) -> io::Result<(File, Option<LogPosition>)> {
    tracing::warn!(%name, err = error as &dyn std::error::Error, "log cannot be opened, using the supervisor's log");
    Ok((File::from(rustix::io::fcntl_dupfd_cloexec(io::stderr(), 0)?), None))
}

/// Opens a log to append to it. Also returns the position at which the new lines begin.
fn open_log(path: &Path) -> io::Result<(File, Option<LogPosition>)> {
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let start = LogPosition::end_of(&file)?;
    Ok((file, Some(start)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn launch_failure(step: &'static str, errno: i32) -> FailureCause {
        launch_error(Path::new("/x/wk-api"), &LaunchError { step, source: io::Error::from_raw_os_error(errno) })
    }

    #[test]
    fn fault_30_failed_fork_is_transient_and_names_the_limit() {
        let cause = |errno| launch_failure("clone", errno);
        for (errno, name) in
            [(libc::EAGAIN, "spawn:EAGAIN"), (libc::ENOMEM, "spawn:ENOMEM"), (libc::EMFILE, "spawn:EMFILE")]
        {
            let cause = cause(errno);
            assert!(!cause.is_permanent(), "{cause}");
            assert!(cause.to_string().starts_with(name), "{cause}");
        }
        assert!(cause(libc::EAGAIN).to_string().contains("pids.max"), "{}", cause(libc::EAGAIN));
    }

    #[test]
    fn fault_7_exec_failure_is_permanent() {
        for errno in [libc::ENOENT, libc::EACCES, libc::ENOEXEC, libc::ELIBBAD] {
            let cause = launch_failure(EXEC_STEP, errno);
            assert!(cause.is_permanent(), "{cause}");
            assert!(cause.to_string().contains("/x/wk-api"), "{cause}");
        }
    }
}
