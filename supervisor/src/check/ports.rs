//! Checks ports before a start: which process uses them, and whether they can be bound. Binds them for a moment, but never listens.

use std::fs;
use std::io;
use std::os::linux::fs::MetadataExt;
use std::path::Path;

use procfs::LockType;
use procfs::process::Process;
use wk_ctl::installed::TARGET;
use wk_types::Daemon;

use super::finding::{Finding, Level, error, fine, warning};
use super::run_as::RunAs;
use crate::config::{Config, PublicAddr};
use crate::engine::listeners::bound;
use crate::engine::proc;
use crate::limits::LISTEN_BACKLOG;

/// A process with a listening socket.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Holder {
    pid: u32,
    comm: String,
    /// Systemd unit of the process.
    unit: Option<String>,
    parent: u32,
}

/// Checks the public ports (row 16 of `docs/faults.md`). Ports that this node's own supervisor holds are fine.
pub(super) fn look(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let own = supervisor(&config.runtime_dir);
    let mut found: Vec<Finding> = config.public.iter().map(|addr| port(addr, run_as, own)).collect();
    found.extend(demo(config).map(|addr| optional(port(&addr, run_as, own))));
    found.extend(own.map(|pid| fine("ports", format!("a supervisor runs this node (pid {pid})"))));
    let backlog = fs::read_to_string("/proc/sys/net/core/somaxconn").ok().and_then(|t| t.trim().parse::<i32>().ok()).unwrap_or(0);
    if backlog < LISTEN_BACKLOG {
        let next = format!("sysctl -w net.core.somaxconn={LISTEN_BACKLOG}");
        let text = format!("net.core.somaxconn is {backlog}: only that many connections can queue during a restart, not {LISTEN_BACKLOG}");
        found.push(warning("ports", text, next));
    }
    found
}

/// Port of the chat demo, which the api opens itself.
fn demo(config: &Config) -> Option<PublicAddr> {
    let demo = &config.settings.demo;
    demo.on.then_some(PublicAddr { daemon: Daemon::Api, name: "demo", label: "chat demo", key: "demo.addr", addr: demo.addr.0 })
}

/// Turns an error into a warning: the node also runs without this port.
fn optional(found: Finding) -> Finding {
    Finding { level: found.level.min(Level::Warning), ..found }
}

fn port(wanted: &PublicAddr, run_as: &RunAs, own: Option<u32>) -> Finding {
    let head = format!("{}: {} = {}", wanted.daemon, wanted.key, wanted.addr);
    let inodes = proc::listening(wanted.addr);
    if !inodes.is_empty() && wanted.addr.port() != 0 {
        return taken(&head, wanted, &proc::with_sockets(&inodes).filter_map(|process| Holder::of(&process)).collect::<Vec<_>>(), own);
    }
    if !run_as.may_bind(wanted.addr.port()) {
        let next = format!(
            "AmbientCapabilities=CAP_NET_BIND_SERVICE and CapabilityBoundingSet=CAP_NET_BIND_SERVICE in the unit, or {} above 1023",
            wanted.key
        );
        return error("ports", format!("{head}: the unit gives no right to ports below 1024"), next);
    }
    match bound(wanted.addr, false) {
        Ok(_) => fine("ports", format!("{} {}", wanted.label, wanted.addr)),
        // The caller lacks the permission, but the unit has its own rights, which were checked above.
        Err(err) if err.kind() == io::ErrorKind::PermissionDenied && run_as.unit.is_some() => {
            fine("ports", format!("{} {}", wanted.label, wanted.addr))
        }
        Err(err) => {
            let next = match err.kind() {
                io::ErrorKind::AddrInUse => format!("end the process that has it, or set {} to another port", wanted.key),
                io::ErrorKind::PermissionDenied => format!("CAP_NET_BIND_SERVICE, or {} above 1023", wanted.key),
                _ => format!("set {} to an address of this machine", wanted.key),
            };
            error("ports", format!("{head} cannot be used: {err}"), next)
        }
    }
}

/// Reports a port on which a process listens.
fn taken(head: &str, wanted: &PublicAddr, holders: &[Holder], own: Option<u32>) -> Finding {
    if own.is_some() && holders.iter().any(|h| Some(h.pid) == own || Some(h.parent) == own) {
        return fine("ports", format!("{} {}, held by this node", wanted.label, wanted.addr));
    }
    let native = |h: &&Holder| h.unit.as_deref().is_some_and(|u| u.starts_with("wk-"));
    let daemon = holders.iter().find(native);
    if let Some(holder) = daemon {
        let unit = holder.unit.as_deref().unwrap_or_default();
        let text = format!("{head} is in use (held by pid {}, {} of the native set)", holder.pid, unit);
        return error("ports", text, format!("systemctl stop {TARGET}; starting wukongim.service also stops it"));
    }
    let names: Vec<String> = holders.iter().map(Holder::text).collect();
    let held = if names.is_empty() { "by a process that only root can see".to_owned() } else { format!("by {}", names.join(" and ")) };
    let next = match holders {
        [only] if only.pid == 1 => {
            format!("systemctl stop the socket unit that has it (systemctl list-sockets), {TARGET} when it is wk-*.socket")
        }
        _ => format!("end the process that has it, or set {} to another port", wanted.key),
    };
    error("ports", format!("{head} is in use (held {held})"), next)
}

impl Holder {
    fn text(&self) -> String {
        let unit = self.unit.as_ref().map_or_else(String::new, |u| format!(" of {u}"));
        format!("pid {}, {}{unit}", self.pid, self.comm)
    }

    fn of(process: &Process) -> Option<Self> {
        let stat = process.stat().ok()?;
        let cgroup = fs::read_to_string(format!("/proc/{}/cgroup", stat.pid)).unwrap_or_default();
        Some(Self { pid: stat.pid.unsigned_abs(), comm: stat.comm, unit: unit_of(&cgroup), parent: stat.ppid.unsigned_abs() })
    }
}

/// Finds the systemd service of a process: the last part of its control group path that ends in `.service`.
fn unit_of(cgroup: &str) -> Option<String> {
    // With both cgroup versions mounted, only the hierarchies that systemd manages name the unit.
    let paths = cgroup.lines().filter(|l| l.starts_with("0::") || l.contains(":name=systemd:"));
    paths.flat_map(|path| path.rsplit('/')).find(|part| part.ends_with(".service")).map(str::to_owned)
}

/// Process that holds the lock of this node. It is looked up in `/proc`, because taking the lock for a moment could make a supervisor fail
/// if it starts at the same time.
pub(super) fn supervisor(dir: &Path) -> Option<u32> {
    let meta = fs::metadata(dir.join("lock")).ok()?;
    let file = (rustix::fs::major(meta.st_dev()), rustix::fs::minor(meta.st_dev()), meta.st_ino());
    let mut locks = procfs::locks().ok()?.into_iter().filter(|lock| matches!(lock.lock_type, LockType::FLock));
    locks.find(|lock| (lock.devmaj, lock.devmin, lock.inode) == file)?.pid.map(i32::unsigned_abs)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(pid: u32, parent: u32, unit: Option<&str>) -> Holder {
        Holder { pid, comm: "x".into(), unit: unit.map(str::to_owned), parent }
    }

    #[test]
    fn only_what_our_own_supervisor_holds_is_fine() {
        let wanted = PublicAddr { daemon: Daemon::Gateway, name: "tcp", label: "tcp", key: "addr", addr: "0.0.0.0:5100".parse().unwrap() };
        let taken = |holders: &[Holder], own| super::taken("gateway: addr", &wanted, holders, own);
        let ok = |f: Finding| f.next.is_empty();
        assert!(ok(taken(&[holder(70, 1, Some("wukongim.service"))], Some(70))));
        assert!(ok(taken(&[holder(71, 70, None)], Some(70))), "only its daemon has it");
        assert!(!ok(taken(&[holder(72, 1, Some("nginx.service"))], Some(70))), "the node is down, another program came");
        let native = taken(&[holder(1, 0, None), holder(80, 1, Some("wk-gateway.service"))], None);
        assert!(
            native.text.contains("wk-gateway.service of the native set") && native.next.starts_with("systemctl stop wukongim.target"),
            "{native:?}"
        );
        let other = taken(&[holder(72, 1, Some("nginx.service"))], None);
        assert!(other.text.contains("pid 72, x of nginx.service") && other.next.contains("addr"), "{other:?}");
        assert!(taken(&[holder(1, 0, None)], None).next.contains("socket unit"));
        assert!(taken(&[], None).text.contains("only root can see"));
    }

    #[test]
    fn the_unit_of_a_process_is_in_its_control_group() {
        assert_eq!(unit_of("0::/system.slice/nginx.service\n").as_deref(), Some("nginx.service"));
        assert_eq!(unit_of("0::/wukongim.slice/wukongim.service/api@0\n").as_deref(), Some("wukongim.service"));
        assert_eq!(unit_of("1:name=systemd:/\n0::/wukongim.slice/wk-api.service\n").as_deref(), Some("wk-api.service"));
        assert_eq!(unit_of("0::/user.slice/session-1.scope\n"), None);
    }

    #[test]
    fn the_holder_of_the_lock_is_read_and_the_lock_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(supervisor(dir.path()), None);
        let file = fs::File::create(dir.path().join("lock")).unwrap();
        assert_eq!(supervisor(dir.path()), None);
        file.try_lock().unwrap();
        assert_eq!(supervisor(dir.path()), Some(std::process::id()));
        // Unlock explicitly, because a child that another test is starting may have a copy of the descriptor.
        file.unlock().unwrap();
        assert_eq!(supervisor(dir.path()), None);
    }
}
