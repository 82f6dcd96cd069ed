//! Checks ports before a start: which process uses them, and whether they can be bound. Binds them for a moment, but
//! never listens.

use std::fs;
use std::io;
use std::os::linux::fs::MetadataExt;
use std::path::Path;

use procfs::LockType;
use procfs::process::{FDTarget, Process};
use wk_ctl::installation::TARGET_UNIT;
use wk_types::Daemon;

use super::finding::{Finding, Level, error, passed, warning};
use super::run_as::RunAs;
use crate::config::{Config, PublicAddr};
use crate::limits::LISTEN_BACKLOG;
use crate::listeners::bind_socket;
use crate::os::proc;

const STOP_UNITS_ADVICE: &str = "systemctl stop wukongim.target; starting wukongim.service also stops it";

/// A process with a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PortHolder {
    pid: u32,
    comm: String,
    /// Systemd unit of the process.
    unit: Option<String>,
    /// Whether it is the supervisor or a daemon of this node.
    is_own: bool,
}

/// Checks all ports (row 16 of `supervisor/tests/faults.md`). Ports that this node holds under its supervisor are fine.
pub(super) fn check(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let supervisor_pid = lock_holder_pid(&config.runtime_dir);
    let is_own = |process: &Process| {
        (supervisor_pid.is_some() || is_child_of_a_supervisor(process))
            && has_node_lock_open(process, &config.runtime_dir)
    };
    let mut findings: Vec<Finding> = config.required_addrs().map(|addr| check_port(addr, run_as, is_own)).collect();
    findings.extend(demo_addr(config).map(|addr| downgrade_to_warning(check_port(&addr, run_as, is_own))));
    findings.extend(supervisor_pid.map(|pid| passed("ports", format!("a supervisor runs this node (pid {pid})"))));
    let backlog =
        fs::read_to_string("/proc/sys/net/core/somaxconn").ok().and_then(|t| t.trim().parse::<i32>().ok()).unwrap_or(0);
    if backlog < LISTEN_BACKLOG {
        let advice = format!("sysctl -w net.core.somaxconn={LISTEN_BACKLOG}");
        let text = format!(
            "net.core.somaxconn is {backlog}: only that many connections can queue during a restart, not \
             {LISTEN_BACKLOG}"
        );
        findings.push(warning("ports", text, advice));
    }
    findings
}

/// Whether the finding is about a port that a daemon's systemd unit holds.
pub fn is_port_of_units(finding: &Finding) -> bool {
    finding.advice == STOP_UNITS_ADVICE
}

/// Port of the chat demo, which the api opens itself.
fn demo_addr(config: &Config) -> Option<PublicAddr> {
    let demo = &config.settings.demo;
    if !demo.on {
        return None;
    }
    Some(PublicAddr { daemon: Daemon::Api, name: "demo", label: "chat demo", key: "demo.addr", addr: demo.addr.0 })
}

/// Turns an error into a warning: the node also runs without this port.
fn downgrade_to_warning(finding: Finding) -> Finding {
    Finding { level: finding.level.min(Level::Warning), ..finding }
}

fn check_port(public_addr: &PublicAddr, run_as: &RunAs, is_own: impl Fn(&Process) -> bool) -> Finding {
    let prefix = format!("{}: {} = {}", public_addr.daemon, public_addr.key, public_addr.addr);
    let inodes = proc::listening_inodes(public_addr.addr);
    if !inodes.is_empty() && public_addr.addr.port() != 0 {
        let holders = proc::with_sockets(&inodes).filter_map(|process| PortHolder::new(&process, is_own(&process)));
        return port_in_use(&prefix, public_addr, &holders.collect::<Vec<_>>());
    }
    if !run_as.can_bind(public_addr.addr.port()) {
        let advice = format!(
            "AmbientCapabilities=CAP_NET_BIND_SERVICE and CapabilityBoundingSet=CAP_NET_BIND_SERVICE in the unit, or \
             {} above 1023",
            public_addr.key
        );
        return error("ports", format!("{prefix}: the unit does not permit ports below 1024"), advice);
    }
    match bind_socket(public_addr.addr, false) {
        Ok(_) => passed("ports", format!("{} {}", public_addr.label, public_addr.addr)),
        // The caller lacks the permission, but the unit has its own rights, which were checked above.
        Err(err) if err.kind() == io::ErrorKind::PermissionDenied && run_as.unit.is_some() => {
            passed("ports", format!("{} {}", public_addr.label, public_addr.addr))
        }
        Err(err) => {
            let advice = match err.kind() {
                io::ErrorKind::AddrInUse => {
                    format!("stop the process that uses the port, or set {} to another port", public_addr.key)
                }
                io::ErrorKind::PermissionDenied => format!("CAP_NET_BIND_SERVICE, or {} above 1023", public_addr.key),
                io::ErrorKind::AddrNotAvailable => {
                    format!(
                        "set {} to an address of this machine, or add that address: a start waits for it",
                        public_addr.key
                    )
                }
                _ => format!("set {} to an address of this machine", public_addr.key),
            };
            error("ports", format!("{prefix} cannot be used: {err}"), advice)
        }
    }
}

/// Reports a port on which a process listens.
fn port_in_use(prefix: &str, public_addr: &PublicAddr, holders: &[PortHolder]) -> Finding {
    if holders.iter().any(|holder| holder.is_own) {
        return passed("ports", format!("{} {}, held by this node", public_addr.label, public_addr.addr));
    }
    if let Some(holder) = holders.iter().find(|holder| holder.is_daemon_unit()) {
        let unit = holder.unit.as_deref().unwrap_or_default();
        let text = format!("{prefix} is in use (held by pid {}, {} of the native set)", holder.pid, unit);
        return error("ports", text, STOP_UNITS_ADVICE);
    }
    let names: Vec<String> = holders.iter().map(PortHolder::describe).collect();
    let held_by = if names.is_empty() {
        "by a process that only root can see".to_owned()
    } else {
        format!("by {}", names.join(" and "))
    };
    let advice = match holders {
        [only] if only.pid == 1 => {
            format!(
                "systemctl stop the socket unit that has it (systemctl list-sockets), {TARGET_UNIT} when it is \
                 wk-*.socket"
            )
        }
        _ => format!("stop the process that uses the port, or set {} to another port", public_addr.key),
    };
    error("ports", format!("{prefix} is in use (held {held_by})"), advice)
}

impl PortHolder {
    fn is_daemon_unit(&self) -> bool {
        self.unit.as_deref().is_some_and(|unit| unit.starts_with("wk-"))
    }

    fn describe(&self) -> String {
        let unit = self.unit.as_ref().map_or_else(String::new, |u| format!(" of {u}"));
        format!("pid {}, {}{unit}", self.pid, self.comm)
    }

    fn new(process: &Process, is_own: bool) -> Option<Self> {
        let stat = process.stat().ok()?;
        let cgroup = fs::read_to_string(format!("/proc/{}/cgroup", stat.pid)).unwrap_or_default();
        Some(Self { pid: stat.pid.unsigned_abs(), comm: stat.comm, unit: unit_from_cgroup(&cgroup), is_own })
    }
}

/// Whether a supervisor has started this process. The next one adopts it, with its ports.
fn is_child_of_a_supervisor(process: &Process) -> bool {
    process.environ().is_ok_and(|vars| wk_ctl::marker::parse_environment(&vars).is_some())
}

/// Whether a process has the lock file of this node's supervisor or of one of its daemons open. The parent would not
/// tell, because adopted daemons are not children of their supervisor.
fn has_node_lock_open(process: &Process, runtime_dir: &Path) -> bool {
    let Ok(dir) = runtime_dir.canonicalize() else { return false };
    let Ok(fds) = process.fd() else { return false };
    let is_lock = |path: &Path| path == dir.join("lock") || path.starts_with(dir.join("l"));
    fds.flatten().any(|fd| matches!(&fd.target, FDTarget::Path(path) if is_lock(path)))
}

/// Finds the systemd service of a process: the last part of its control group path that ends in `.service`.
fn unit_from_cgroup(cgroup: &str) -> Option<String> {
    // With both cgroup versions mounted, only the hierarchies that systemd manages name the unit.
    let paths = cgroup.lines().filter(|l| l.starts_with("0::") || l.contains(":name=systemd:"));
    paths.flat_map(|path| path.rsplit('/')).find(|part| part.ends_with(".service")).map(str::to_owned)
}

/// Process that holds the lock of this node. It is looked up in `/proc`, because taking the lock for a moment could
/// make a supervisor fail if it starts at the same time.
pub(super) fn lock_holder_pid(dir: &Path) -> Option<u32> {
    let meta = fs::metadata(dir.join("lock")).ok()?;
    let file_id = (rustix::fs::major(meta.st_dev()), rustix::fs::minor(meta.st_dev()), meta.st_ino());
    let mut locks = procfs::locks().ok()?.into_iter().filter(|lock| matches!(lock.lock_type, LockType::FLock));
    locks.find(|lock| (lock.devmaj, lock.devmin, lock.inode) == file_id)?.pid.map(i32::unsigned_abs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(pid: u32, unit: Option<&str>) -> PortHolder {
        PortHolder { pid, comm: "x".into(), unit: unit.map(str::to_owned), is_own: false }
    }

    #[test]
    fn port_is_ok_only_if_held_by_own_supervisor() {
        let public_addr = PublicAddr {
            daemon: Daemon::Gateway,
            name: "tcp",
            label: "tcp",
            key: "addr",
            addr: "0.0.0.0:5100".parse().unwrap(),
        };
        let check = |holders: &[PortHolder]| port_in_use("gateway: addr", &public_addr, holders);
        assert_eq!(check(&[holder(1, None), PortHolder { is_own: true, ..holder(70, None) }]).level, Level::Ok);
        assert_eq!(check(&[holder(72, None)]).level, Level::Error);
        let unit_finding = check(&[holder(1, None), holder(80, Some("wk-gateway.service"))]);
        assert!(unit_finding.text.contains("wk-gateway.service of the native set"), "{unit_finding:?}");
        assert!(unit_finding.advice.starts_with("systemctl stop wukongim.target"), "{unit_finding:?}");
        let other = check(&[holder(72, Some("nginx.service"))]);
        assert!(other.text.contains("pid 72, x of nginx.service"), "{other:?}");
        assert!(other.advice.contains("addr"), "{other:?}");
        assert!(check(&[holder(1, None)]).advice.contains("socket unit"));
        assert!(check(&[]).text.contains("only root can see"));
    }

    #[test]
    fn finds_unit_in_cgroup_path() {
        assert_eq!(unit_from_cgroup("0::/system.slice/nginx.service\n").as_deref(), Some("nginx.service"));
        assert_eq!(
            unit_from_cgroup("0::/wukongim.slice/wukongim.service/api@0\n").as_deref(),
            Some("wukongim.service")
        );
        assert_eq!(
            unit_from_cgroup("1:name=systemd:/\n0::/wukongim.slice/wk-api.service\n").as_deref(),
            Some("wk-api.service")
        );
        assert_eq!(unit_from_cgroup("0::/user.slice/session-1.scope\n"), None);
    }

    #[test]
    fn finds_lock_holder_without_locking() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(lock_holder_pid(dir.path()), None);
        let file = fs::File::create(dir.path().join("lock")).unwrap();
        assert_eq!(lock_holder_pid(dir.path()), None);
        file.try_lock().unwrap();
        assert_eq!(lock_holder_pid(dir.path()), Some(std::process::id()));
        // Unlock explicitly, because a child that another test is starting may have a copy of the descriptor.
        file.unlock().unwrap();
        assert_eq!(lock_holder_pid(dir.path()), None);
    }
}
