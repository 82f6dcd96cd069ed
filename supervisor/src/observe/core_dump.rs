//! Says where the core dump of a crashed process is, or why there is none. Source: core(5).
//!
//! It changes no setting: a core dump holds messages and secrets, so the operator decides whether there are any.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use procfs::process::LimitValue;
use rustix::fs::{Access, access};
use rustix::process::{getegid, geteuid, getgid, getuid};
use wk_proto::supervisor::v1 as pb;

use crate::os::proc;
use crate::process_table::cause::ProcessExit;

/// Signals whose default action is a core dump. Source: signal(7).
const DUMPING_SIGNALS: [i32; 10] = [
    libc::SIGABRT,
    libc::SIGBUS,
    libc::SIGFPE,
    libc::SIGILL,
    libc::SIGQUIT,
    libc::SIGSEGV,
    libc::SIGSYS,
    libc::SIGTRAP,
    libc::SIGXCPU,
    libc::SIGXFSZ,
];
/// Inode of the machine's own pid namespace. Source: `PROC_PID_INIT_INO` of the kernel.
const HOST_PID_NAMESPACE: u64 = 0xEFFF_FFFC;
const ZERO_LIMIT: &str =
    "none: the limit for core files is 0; raise it with `ulimit -c`, `LimitCORE=` or Docker's `--ulimit core=-1`";

/// Settings of the machine and of one process that decide about its core dump.
#[derive(Debug, Clone, Default)]
pub struct CoreSettings {
    pid: u32,
    /// `kernel.core_pattern`. `None`: it cannot be read.
    pattern: Option<String>,
    /// `kernel.core_uses_pid`
    appends_pid: bool,
    has_zero_limit: bool,
    is_undumpable: bool,
    is_sandboxed: bool,
    /// Whether the node has its own pid namespace. The kernel starts a handler of core dumps on the host.
    is_in_container: bool,
}

impl CoreSettings {
    /// Reads the settings. The limit of the process is only known until it is reaped.
    pub fn read(pid: u32, program: &Path, is_sandboxed: bool) -> Self {
        let limits = proc::process(pid).and_then(|process| process.limits().ok());
        // A process that has ended no longer shows whether it was dumpable, so look for the causes.
        let is_protected = access(program, Access::READ_OK) == Err(rustix::io::Errno::ACCESS)
            || getuid() != geteuid()
            || getgid() != getegid();
        Self {
            pid,
            pattern: read_sysctl("kernel/core_pattern"),
            appends_pid: read_sysctl("kernel/core_uses_pid").is_some_and(|value| value != "0"),
            has_zero_limit: limits.is_some_and(|l| matches!(l.max_core_file_size.soft_limit, LimitValue::Value(0))),
            is_undumpable: is_protected && read_sysctl("fs/suid_dumpable").is_some_and(|value| value == "0"),
            is_sandboxed,
            is_in_container: fs::metadata("/proc/self/ns/pid").is_ok_and(|meta| meta.ino() != HOST_PID_NAMESPACE),
        }
    }

    /// Describes the core dump of the process after this end.
    pub fn locate(&self, exit: ProcessExit) -> pb::CoreDump {
        let is_dumped = match exit {
            ProcessExit::Signal { signal, core } if DUMPING_SIGNALS.contains(&signal) => core,
            ProcessExit::Signal { .. } | ProcessExit::OutOfMemory => {
                return core_dump("none", "none: this signal leaves no core dump");
            }
            ProcessExit::Code(_) => return core_dump("none", "none: the process has exited by itself"),
            ProcessExit::Unknown => return core_dump("unknown", "unknown: the exit status is not known"),
        };
        let Some(pattern) = &self.pattern else {
            return core_dump("unknown", "unknown: /proc/sys/kernel/core_pattern cannot be read");
        };
        // `|` names a program, and `@` a socket.
        let handler = pattern.strip_prefix(['|', '@']).map(|rest| rest.trim_start_matches('@').trim_start());
        match (handler, is_dumped) {
            (Some(handler), true) => self.locate_at_handler(handler),
            (None, true) => {
                let path = self.file_path(pattern);
                pb::CoreDump { kind: "file".into(), text: path.clone(), path }
            }
            (_, false) if self.is_undumpable => core_dump(
                "none",
                "none: the process is not dumpable, because its user may not read the program, or the supervisor is \
                 setuid or setgid",
            ),
            (Some(handler), false) => {
                core_dump("none", &format!("none: the kernel could not pass it to {}; see `dmesg`", program(handler)))
            }
            (None, false) => core_dump("none", &self.why_no_file(pattern)),
        }
    }

    fn locate_at_handler(&self, handler: &str) -> pb::CoreDump {
        let program = program(handler);
        let place = if self.is_in_container { " on the host" } else { "" };
        if program.ends_with("systemd-coredump") || program.starts_with("/run/systemd/coredump") {
            // The kernel ignores the limit for a handler, but tells it in `%c`. Debian's pattern has no `%c`.
            if self.has_zero_limit && handler.contains("%c") {
                return core_dump("none", ZERO_LIMIT);
            }
            // The host knows the process by another pid.
            let command = if self.is_in_container { "list".to_owned() } else { format!("info {}", self.pid) };
            core_dump("systemd-coredump", &format!("passed to systemd-coredump{place}: `coredumpctl {command}`"))
        } else if program.ends_with("apport") {
            core_dump("apport", &format!("passed to apport{place}: see /var/crash and /var/log/apport.log"))
        } else {
            core_dump("handler", &format!("passed to {program}{place}"))
        }
    }

    fn why_no_file(&self, pattern: &str) -> String {
        if pattern.is_empty() && !self.appends_pid {
            return "none: kernel.core_pattern is empty".to_owned();
        }
        if self.has_zero_limit {
            return ZERO_LIMIT.to_owned();
        }
        let obstacle = if self.is_sandboxed {
            "`supervisor.sandbox` lets a daemon write only its own folders"
        } else {
            "check that the folder exists, has space, and is writable, also with the unit's `ProtectSystem=`"
        };
        format!("none: {} could not be written; {obstacle}. systemd-coredump needs no folder", self.file_path(pattern))
    }

    /// Expands a pattern. Parts that only the kernel knows, such as the time or the name of the thread, become `*`.
    fn file_path(&self, pattern: &str) -> String {
        // The working folder of a daemon is `/`.
        let mut path = String::from("/");
        let mut has_pid = false;
        let mut chars = pattern.trim_start_matches('/').chars();
        while let Some(c) = chars.next() {
            if c != '%' {
                path.push(c);
                continue;
            }
            match chars.next() {
                Some('%') => path.push('%'),
                Some('p') => {
                    has_pid = true;
                    path += &self.pid.to_string();
                }
                Some('P') if !self.is_in_container => path += &self.pid.to_string(),
                Some(_) => path.push('*'),
                None => {}
            }
        }
        if self.appends_pid && !has_pid { format!("{path}.{}", self.pid) } else { path }
    }
}

fn core_dump(kind: &str, text: &str) -> pb::CoreDump {
    pb::CoreDump { kind: kind.to_owned(), path: String::new(), text: text.to_owned() }
}

/// A handler without its arguments.
fn program(handler: &str) -> &str {
    handler.split_whitespace().next().unwrap_or_default()
}

fn read_sysctl(name: &str) -> Option<String> {
    Some(fs::read_to_string(Path::new("/proc/sys").join(name)).ok()?.trim_end().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUMPED: ProcessExit = ProcessExit::Signal { signal: libc::SIGSEGV, core: true };
    const NOT_DUMPED: ProcessExit = ProcessExit::Signal { signal: libc::SIGABRT, core: false };
    const DEBIAN: &str = "|/lib/systemd/systemd-coredump %P %u %g %s %t 9223372036854775808 %h %d";
    const FEDORA: &str = "|/usr/lib/systemd/systemd-coredump %P %u %g %s %t %c %h";
    const UBUNTU: &str = "|/usr/share/apport/apport -p%p -s%s -c%c -d%d -P%P -u%u -g%g -- %E";

    fn with(pattern: &str) -> CoreSettings {
        CoreSettings { pid: 42, pattern: Some(pattern.to_owned()), ..CoreSettings::default() }
    }

    #[test]
    fn names_the_place_or_the_reason() {
        let zero_limit = |pattern| CoreSettings { has_zero_limit: true, ..with(pattern) };
        for (settings, exit, kind, text) in [
            (with(FEDORA), DUMPED, "systemd-coredump", "`coredumpctl info 42`"),
            (zero_limit(DEBIAN), DUMPED, "systemd-coredump", "`coredumpctl info 42`"),
            (zero_limit(FEDORA), DUMPED, "none", "limit for core files is 0"),
            (CoreSettings { is_in_container: true, ..with(DEBIAN) }, DUMPED, "systemd-coredump", "on the host"),
            (with("@@/run/systemd/coredump"), DUMPED, "systemd-coredump", "coredumpctl"),
            (zero_limit(UBUNTU), DUMPED, "apport", "/var/crash"),
            (with("| /bin/collect %p"), DUMPED, "handler", "passed to /bin/collect"),
            (zero_limit("|/bin/collect"), NOT_DUMPED, "none", "could not pass it to /bin/collect;"),
            (zero_limit("core"), NOT_DUMPED, "none", "limit for core files is 0"),
            (with("core"), NOT_DUMPED, "none", "/core could not be written; check"),
            (CoreSettings { is_sandboxed: true, ..with("core") }, NOT_DUMPED, "none", "supervisor.sandbox"),
            (CoreSettings { is_undumpable: true, ..with(DEBIAN) }, NOT_DUMPED, "none", "not dumpable"),
            (with(""), NOT_DUMPED, "none", "is empty"),
            (CoreSettings::default(), DUMPED, "unknown", "cannot be read"),
            (with(DEBIAN), ProcessExit::Signal { signal: libc::SIGKILL, core: false }, "none", "this signal"),
            (with(DEBIAN), ProcessExit::Code(70), "none", "exited by itself"),
        ] {
            let found = settings.locate(exit);
            assert_eq!(found.kind, kind, "{settings:?}");
            assert!(found.text.contains(text), "{settings:?}: {found:?}");
        }
    }

    #[test]
    fn expands_file_patterns() {
        for (pattern, appends_pid, path) in [
            ("core", false, "/core"),
            ("core", true, "/core.42"),
            ("/var/cores/%e-%p-%t", true, "/var/cores/*-42-*"),
            ("/100%%/%P%", false, "/100%/42"),
        ] {
            assert_eq!(CoreSettings { appends_pid, ..with(pattern) }.locate(DUMPED).path, path);
        }
    }
}
