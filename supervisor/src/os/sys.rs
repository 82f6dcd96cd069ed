//! The only unsafe code of the supervisor.

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::{LazyLock, OnceLock};

use nix::sys::signal::{SigSet, SigmaskHow};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, WaitId, WaitIdOptions, waitid};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::limits::RESERVED_LOW_FDS;

/// A program to execute in a child. Everything is prepared in advance, because until its exec the child shares the
/// supervisor's memory and may only make system calls.
#[derive(Debug)]
pub(crate) struct Program {
    /// Path of the program. `args` begins with the program's name.
    pub(crate) path: CString,
    pub(crate) args: Vec<CString>,
    /// Complete environment as `KEY=value`.
    pub(crate) env: Vec<CString>,
    /// Descriptors for the child, by their number there.
    pub(crate) fds: Vec<(i32, OwnedFd)>,
    /// `cgroup.procs` of its control group.
    pub(crate) cgroup_procs: Option<File>,
    /// Landlock rules for it and all processes that it starts.
    pub(crate) landlock_ruleset: Option<OwnedFd>,
    /// Limit of open files.
    pub(crate) files_max: Option<u64>,
    /// `oom_score_adj`: the process with the highest score is killed first when memory runs out. Raising the score
    /// needs no privilege. If lowering it is not allowed, it stays unchanged.
    pub(crate) oom_score: i16,
    /// Pid of its parent. If set, the kernel sends the child a SIGTERM when the thread that started it ends.
    pub(crate) parent_pid: Option<Pid>,
}

/// A step of the start failed. No process is left.
#[derive(Debug, thiserror::Error)]
#[error("{step}: {source}")]
pub(crate) struct LaunchError {
    pub(crate) step: &'static str,
    #[source]
    pub(crate) source: io::Error,
}

/// Name of the step that executes the program. Its error is about the file.
pub(crate) const EXEC_STEP: &str = "execve";

impl LaunchError {
    fn new(step: &'static str, source: impl Into<io::Error>) -> Self {
        Self { step, source: source.into() }
    }
}

impl Program {
    /// Executes the program in a child. The child gets a session of its own, so that the terminal's signals do not
    /// reach it and its process group can be killed as a whole. It joins its control group before it can start
    /// anything. Its number of open files is limited, all signals have their defaults, and it cannot gain privileges.
    /// Returns when the program runs. The pidfd is created together with the child, so the child can be watched from
    /// the beginning.
    ///
    /// The child borrows the supervisor's memory (`CLONE_VM`), and this thread sleeps meanwhile (`CLONE_VFORK`). A
    /// normal fork copies the page tables, which takes longer the more memory the supervisor uses.
    ///
    /// # Errors
    /// The first step that failed. No process is left.
    #[expect(unsafe_code, reason = "clone has no safe wrapper")]
    pub(crate) fn launch(mut self) -> Result<(Pid, OwnedFd), LaunchError> {
        for (_, fd) in self.fds.iter_mut().filter(|(_, fd)| fd.as_raw_fd() < RESERVED_LOW_FDS) {
            // Move the descriptor above the numbers that the child's descriptors get.
            *fd = rustix::io::fcntl_dupfd_cloexec(&*fd, RESERVED_LOW_FDS)
                .map_err(|e| LaunchError::new("descriptors", e))?;
        }
        let setup = ChildSetup {
            args: null_terminated(&self.args),
            env: null_terminated(&self.env),
            oom_score: self.oom_score.to_string(),
            ignored_signals: &IGNORED_SIGNALS,
            program: &self,
            failure: OnceLock::new(),
        };
        // The parent does not write to the stack, so pages that the child does not use cost nothing.
        let mut stack = Vec::<u128>::with_capacity(STACK_BYTES / size_of::<u128>());
        let mut raw_pidfd: libc::c_int = -1;
        let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::CLONE_PIDFD | libc::SIGCHLD;
        // A signal handler in the child would run on the supervisor's memory.
        let mask =
            SigSet::all().thread_swap_mask(SigmaskHow::SIG_SETMASK).map_err(|e| LaunchError::new("signal mask", e))?;
        // SAFETY: `child_main` gets `setup`, which nothing changes while the child runs on this memory, because this
        // thread sleeps until the child has executed a program or ended; the stack is aligned, lives as long, and is
        // the child's alone; `raw_pidfd` is writable.
        let pid = unsafe {
            let top = stack.spare_capacity_mut().as_mut_ptr_range().end;
            libc::clone(child_main, top.cast(), flags, (&raw const setup).cast_mut().cast(), &raw mut raw_pidfd)
        };
        let error = io::Error::last_os_error();
        mask.thread_set_mask().map_err(|e| LaunchError::new("signal mask", e))?;
        let pid = if pid > 0 { Pid::from_raw(pid) } else { None };
        let Some(pid) = pid else {
            return Err(LaunchError::new("clone", error));
        };
        // SAFETY: the kernel has just opened this pidfd for us, and nothing else owns it.
        let pidfd = unsafe { OwnedFd::from_raw_fd(raw_pidfd) };
        match setup.failure.into_inner() {
            None => Ok((pid, pidfd)),
            Some((step, errno)) => {
                let result = waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED);
                result.map_err(|e| LaunchError::new("waitid", e))?;
                Err(LaunchError::new(step, errno))
            }
        }
    }
}

/// List of pointers in the form that `execve` takes.
fn null_terminated(texts: &[CString]) -> Vec<*const libc::c_char> {
    texts.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect()
}

/// Signals that the supervisor ignores. A program that it executes would ignore them too, because exec resets handlers
/// but not ignored signals. They were already ignored when the supervisor started, or the standard library ignores
/// them. If the set cannot be read, this lists all signals.
static IGNORED_SIGNALS: LazyLock<Vec<libc::c_int>> = LazyLock::new(|| {
    let mask =
        procfs::process::Process::myself().and_then(|myself| myself.status()).map_or(u64::MAX, |status| status.sigign);
    (1..=libc::SIGRTMAX()).filter(|signal| mask >> (signal - 1) & 1 == 1).collect()
});

/// Stack of the child. Enough for the calls of [`ChildSetup::prepare`].
const STACK_BYTES: usize = 32 << 10;

/// Data of the child, in the memory of its parent.
struct ChildSetup<'a> {
    program: &'a Program,
    args: Vec<*const libc::c_char>,
    env: Vec<*const libc::c_char>,
    oom_score: String,
    ignored_signals: &'a [libc::c_int],
    failure: OnceLock<(&'static str, Errno)>,
}

/// Runs in the child until the exec.
#[expect(unsafe_code, reason = "it runs on its parent's memory and ends without unwinding")]
extern "C" fn child_main(setup: *mut libc::c_void) -> libc::c_int {
    // SAFETY: the parent passed a `ChildSetup` that lives until we have left its memory.
    let setup = unsafe { &*setup.cast::<ChildSetup<'_>>() };
    if let Err(failure) = setup.prepare() {
        // The error is ignored: this cannot fail, because the value is set only here.
        setup.failure.set(failure).ok();
    }
    // SAFETY: ends only this process, and does not run the exit handlers of the parent.
    unsafe { libc::_exit(127) }
}

impl ChildSetup<'_> {
    /// Makes system calls only: it neither allocates nor takes a lock. Returns only on failure.
    #[expect(unsafe_code, reason = "sigaction, dup2 and execve have no safe wrappers that do not allocate")]
    fn prepare(&self) -> Result<(), (&'static str, Errno)> {
        for signal in self.ignored_signals {
            // SAFETY: the default action is valid for every signal.
            unsafe { libc::signal(*signal, libc::SIG_DFL) };
        }
        rustix::process::setsid().map_err(|e| ("setsid", e))?;
        if let Some(cgroup_procs) = &self.program.cgroup_procs {
            rustix::io::write(cgroup_procs, b"0").map_err(|e| ("control group", e))?;
        }
        if let Ok(oom_score) =
            rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty())
        {
            // The error is ignored: the process can run with the score that it has inherited.
            rustix::io::write(&oom_score, self.oom_score.as_bytes()).ok();
        }
        if let Some(max) = self.program.files_max {
            let limit = Rlimit { current: Some(max), maximum: Some(max) };
            rustix::process::setrlimit(Resource::Nofile, limit).map_err(|e| ("limit of descriptors", e))?;
        }
        if let Some(parent) = self.program.parent_pid {
            let result = nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGTERM);
            result.map_err(|e| ("signal of the parent's death", Errno::from_raw_os_error(e as i32)))?;
            // The parent may have died before this call, and then no signal would come.
            if rustix::process::getppid() != Some(parent) {
                return Err(("parent", Errno::SRCH));
            }
        }
        nix::sys::prctl::set_no_new_privs().map_err(|e| ("no_new_privs", Errno::from_raw_os_error(e as i32)))?;
        if let Some(landlock_ruleset) = &self.program.landlock_ruleset {
            // SAFETY: the arguments are plain numbers, and the kernel does not use the descriptor after the call.
            if unsafe { libc::syscall(libc::SYS_landlock_restrict_self, landlock_ruleset.as_raw_fd(), 0) } != 0 {
                return Err(("landlock", last_errno()));
            }
        }
        rustix::process::chdir(c"/").map_err(|e| ("chdir", e))?;
        for (raw_fd, fd) in &self.program.fds {
            // SAFETY: the child has its own descriptor table, and does not use the replaced descriptors afterwards.
            if unsafe { libc::dup2(fd.as_raw_fd(), *raw_fd) } < 0 {
                return Err(("dup2", last_errno()));
            }
        }
        SigSet::empty().thread_set_mask().map_err(|e| ("signal mask", Errno::from_raw_os_error(e as i32)))?;
        // SAFETY: both lists end with a null pointer and point to texts that live in the parent's memory.
        unsafe { libc::execve(self.program.path.as_ptr(), self.args.as_ptr(), self.env.as_ptr()) };
        Err((EXEC_STEP, last_errno()))
    }
}

/// Error of the last system call. Does not allocate.
fn last_errno() -> Errno {
    Errno::from_io_error(&io::Error::last_os_error()).unwrap_or(Errno::INVAL)
}

/// Takes over a descriptor that the caller of this program has opened (`--detach-notify-fd`), and closes it on exec.
///
/// # Errors
/// The number is not an open descriptor.
#[expect(unsafe_code, reason = "a number from the command line becomes an owned descriptor")]
pub(crate) fn take_inherited_fd(raw_fd: i32) -> io::Result<OwnedFd> {
    if !std::path::Path::new(&format!("/proc/self/fd/{raw_fd}")).exists() || raw_fd < 3 {
        return Err(io::Error::from(io::ErrorKind::NotFound));
    }
    // SAFETY: it is open (just checked), it is not one of the standard three, and this runs before anything else opens
    // or owns descriptors.
    let fd = unsafe { OwnedFd::from_raw_fd(raw_fd) };
    rustix::io::fcntl_setfd(&fd, rustix::io::FdFlags::CLOEXEC)?;
    Ok(fd)
}

/// Closes the inherited descriptors above 2. Those that are kept close on exec, so that daemons get only the
/// descriptors that are meant for them.
///
/// `close_range` can do this only from Linux 5.11 on. Call this before anything opens a descriptor or starts a thread.
#[expect(unsafe_code, reason = "inherited descriptors are known only by their numbers")]
pub(crate) fn close_inherited_fds(is_kept: impl Fn(i32) -> bool) -> io::Result<()> {
    let paths: Vec<_> =
        std::fs::read_dir("/proc/self/fd")?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    // The descriptor of the listing itself is closed by now.
    for path in paths.iter().filter(|path| path.is_symlink()) {
        let raw_fd: i32 = path.file_name().unwrap_or_default().to_string_lossy().parse().map_err(io::Error::other)?;
        if raw_fd <= 2 {
            continue;
        }
        if is_kept(raw_fd) {
            // SAFETY: the kernel has just listed this descriptor, and no other thread closes it.
            let fd = unsafe { BorrowedFd::borrow_raw(raw_fd) };
            rustix::io::fcntl_setfd(fd, rustix::io::FdFlags::CLOEXEC)?;
        } else {
            // SAFETY: the descriptor is open, and nothing in this process owns it.
            drop(unsafe { OwnedFd::from_raw_fd(raw_fd) });
        }
    }
    Ok(())
}

/// Supplementary groups of the process at the other end of a Unix socket, at the time when it connected
/// (`SO_PEERGROUPS`).
#[expect(unsafe_code, reason = "SO_PEERGROUPS has no safe wrapper")]
pub(crate) fn peer_groups(socket: BorrowedFd<'_>) -> io::Result<Vec<u32>> {
    let mut groups = vec![0u32; 64];
    loop {
        let mut bytes =
            libc::socklen_t::try_from(std::mem::size_of_val(groups.as_slice())).map_err(io::Error::other)?;
        let buffer = groups.as_mut_ptr().cast::<libc::c_void>();
        // SAFETY: `buffer` points to `bytes` writable bytes that live until the call returns, and `bytes` is a valid
        // length in and out.
        let ret = unsafe {
            libc::getsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, libc::SO_PEERGROUPS, buffer, &raw mut bytes)
        };
        let count = bytes as usize / size_of::<u32>();
        if ret == 0 {
            groups.truncate(count);
            return Ok(groups);
        }
        let error = io::Error::last_os_error();
        // The buffer is too small, and the kernel has returned the needed size.
        if error.raw_os_error() != Some(libc::ERANGE) || count <= groups.len() {
            return Err(error);
        }
        groups.resize(count, 0);
    }
}

/// Whether the kernel has `pidfd_open`.
pub(crate) fn has_pidfd() -> bool {
    rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty()).is_ok()
}

/// Whether the kernel gives information about a process through its pidfd.
pub(crate) fn has_pidfd_info() -> bool {
    let myself = rustix::process::pidfd_open(rustix::process::getpid(), rustix::process::PidfdFlags::empty());
    myself.is_ok_and(|myself| pidfd_info(myself.as_fd()).is_some())
}

/// Whether io_uring can be used. The kernel, a container or a seccomp filter can forbid it.
#[expect(unsafe_code, reason = "io_uring_setup has no safe wrapper here")]
pub(crate) fn has_io_uring() -> bool {
    // SAFETY: with zero entries and no parameters the call fails and creates nothing. If io_uring is available, the
    // error is EINVAL or EFAULT.
    let ret = unsafe { libc::syscall(libc::SYS_io_uring_setup, 0, std::ptr::null_mut::<libc::c_void>()) };
    let errno = io::Error::last_os_error().raw_os_error();
    ret >= 0 || matches!(errno, Some(libc::EINVAL | libc::EFAULT))
}

/// Registers a descriptor (a pidfd), to wait until it is readable.
#[expect(unsafe_code, reason = "the runtime asks for a promise about the descriptor")]
pub(crate) fn register_readable(fd: BorrowedFd<'_>) -> io::Result<AsyncFd<BorrowedFd<'_>>> {
    // SAFETY: the borrow keeps the descriptor open for the life of the result, and a `BorrowedFd` always gives the same
    // number.
    let registered = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) };
    registered.map_err(io::Error::from)
}

/// Exit status of a process that is not a child, after its parent has reaped it. Needs Linux 6.15. `None`: not known
/// (yet).
pub(crate) fn exit_status(pidfd: BorrowedFd<'_>) -> Option<ExitStatus> {
    pidfd_info(pidfd).filter(|info| info.mask & PIDFD_INFO_EXIT != 0).map(|info| ExitStatus::from_raw(info.exit_code))
}

#[expect(unsafe_code, reason = "PIDFD_GET_INFO has no safe wrapper")]
fn pidfd_info(pidfd: BorrowedFd<'_>) -> Option<PidfdInfo> {
    let mut info = PidfdInfo { mask: PIDFD_INFO_EXIT, ..PidfdInfo::default() };
    // SAFETY: the request number carries the size of `PidfdInfo`, which is laid out as the kernel's; it lives until the
    // call returns.
    let ret = unsafe { libc::ioctl(pidfd.as_raw_fd(), PIDFD_GET_INFO, &raw mut info) };
    (ret == 0).then_some(info)
}

/// `struct pidfd_info` of `linux/pidfd.h`, in its first published size.
#[repr(C)]
#[derive(Debug, Default)]
struct PidfdInfo {
    mask: u64,
    cgroup: u64,
    ids: [u32; 11],
    exit_code: i32,
}

const PIDFD_INFO_EXIT: u64 = 1 << 3;
/// `_IOWR(0xFF, 11, struct pidfd_info)`.
const PIDFD_GET_INFO: libc::c_ulong = (3 << 30) | ((size_of::<PidfdInfo>() as libc::c_ulong) << 16) | (0xFF << 8) | 11;
const _: () = assert!(size_of::<PidfdInfo>() == 64, "PIDFD_INFO_SIZE_VER0");

#[cfg(test)]
mod tests {
    use std::io::{Read, Seek};

    use super::*;

    fn program(path: &str, args: &[&str]) -> (Program, File) {
        let text = |t: &str| CString::new(t).unwrap();
        let out = tempfile::tempfile().unwrap();
        let null = || OwnedFd::from(File::open("/dev/null").unwrap());
        let fds = vec![(0, null()), (1, out.try_clone().unwrap().into()), (2, null())];
        let args = std::iter::once(path).chain(args.iter().copied()).map(text).collect();
        (
            Program {
                path: text(path),
                args,
                env: vec![text("A=b")],
                fds,
                cgroup_procs: None,
                landlock_ruleset: None,
                files_max: Some(100),
                oom_score: 7,
                parent_pid: None,
            },
            out,
        )
    }

    fn wait_exit_code(pidfd: &OwnedFd) -> Option<i32> {
        waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED).unwrap().unwrap().exit_status()
    }

    fn read_output(mut out: File) -> String {
        let mut text = String::new();
        out.rewind().unwrap();
        out.read_to_string(&mut text).unwrap();
        text
    }

    #[test]
    fn child_gets_only_its_configured_environment() {
        // Use `exec`, because the shell blocks signals for a moment while it starts a child.
        let script = "echo $A $$ $(cut -d' ' -f6 /proc/$$/stat) $(ulimit -n) $(cat /proc/$$/oom_score_adj) $PWD $HOME; \
                      [ /proc/$$/fd/3 -ef /proc/$$/fd/1 ] && echo passed; exec grep -E 'NoNewPrivs|SigBlk|SigIgn' \
                      /proc/self/status";
        let (mut program, out) = program("/bin/sh", &["-c", script]);
        // Pass a descriptor with a low number, which could collide with the numbers that the child gets.
        let low = rustix::io::fcntl_dupfd_cloexec(&out, 3).unwrap();
        program.fds.push((3, low));
        let (pid, pidfd) = program.launch().unwrap();
        assert_eq!(wait_exit_code(&pidfd), Some(0));
        let text = read_output(out);
        let raw_pid = pid.as_raw_nonzero();
        assert!(text.starts_with(&format!("b {raw_pid} {raw_pid} 100 7 /\npassed\n")), "{text}");
        let field = |name: &str| {
            u64::from_str_radix(text.lines().find_map(|l| l.strip_prefix(name)).unwrap().trim(), 16).unwrap()
        };
        let pipe = 1 << (libc::SIGPIPE - 1);
        assert_eq!((field("NoNewPrivs:"), field("SigBlk:"), field("SigIgn:") & pipe), (1, 0, 0), "{text}");
    }

    #[test]
    fn launch_error_names_the_failed_step() {
        let (missing, _out) = program("/nowhere/at/all", &[]);
        let failure = missing.launch().unwrap_err();
        assert_eq!((failure.step, failure.source.raw_os_error()), (EXEC_STEP, Some(libc::ENOENT)));
        let (mut in_cgroup, _out) = program("/bin/true", &[]);
        in_cgroup.cgroup_procs = Some(File::open("/dev/null").unwrap());
        assert_eq!(in_cgroup.launch().unwrap_err().step, "control group", "not open for writing");
    }

    #[test]
    fn landlock_limits_writes_of_child_and_descendants() {
        let inside = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let script = "sh -c 'echo a > $0/sub/a && mv $0/sub/a $0/b && echo moved' $0; echo a > $1/a || echo outside; \
                      mv $0/b $1/b || echo kept; cat $0/b; ls -d $1; echo gone > /dev/null && echo null";
        let paths = [inside.path(), outside.path()].map(|p| p.to_str().unwrap());
        let (mut program, out) = program("/bin/sh", &["-c", script, paths[0], paths[1]]);
        program.landlock_ruleset = crate::sandbox::build_ruleset(
            &[inside.path().join("sub"), inside.path().to_owned()],
            &["/dev/null".as_ref()],
        )
        .unwrap();
        if program.landlock_ruleset.is_none() {
            return eprintln!("skipped: this kernel has no Landlock");
        }
        let (_, pidfd) = program.launch().unwrap();
        assert_eq!(wait_exit_code(&pidfd), Some(0));
        assert_eq!(read_output(out), format!("moved\noutside\nkept\na\n{}\nnull\n", paths[1]));
    }

    #[test]
    fn fault_31_launch_returns_usable_pidfd() {
        let (sleeper, _out) = program("/bin/sleep", &["1000"]);
        let (_, pidfd) = sleeper.launch().unwrap();
        rustix::process::pidfd_send_signal(&pidfd, rustix::process::Signal::KILL).unwrap();
        assert_eq!(
            waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED).unwrap().unwrap().terminating_signal(),
            Some(libc::SIGKILL)
        );
    }

    #[test]
    fn fault_41_child_gets_sigterm_when_parent_thread_exits() {
        let myself = rustix::process::getpid();
        let (program, _out) = program("/bin/sleep", &["1000"]);
        let parent_thread =
            std::thread::spawn(move || Program { parent_pid: Some(myself), ..program }.launch().unwrap());
        let (_, pidfd) = parent_thread.join().unwrap();
        let status = waitid(WaitId::PidFd(pidfd.as_fd()), WaitIdOptions::EXITED).unwrap().unwrap();
        assert_eq!(status.terminating_signal(), Some(libc::SIGTERM));
    }

    #[test]
    fn fault_41_launch_fails_if_parent_already_exited() {
        let (program, _out) = program("/bin/sleep", &["1000"]);
        let failure = Program { parent_pid: Some(Pid::INIT), ..program }.launch().unwrap_err();
        assert_eq!((failure.step, failure.source.raw_os_error()), ("parent", Some(libc::ESRCH)));
    }
}
