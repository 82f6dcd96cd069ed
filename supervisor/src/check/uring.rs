//! Checks io_uring, with which the gateway serves sockets: whether the user of the node can use it, and whether enough memory can be
//! locked.

use std::fs;

use wk_config::Reactor;
use wk_types::limits::RING_LOCKED_BYTES_MAX;

use super::finding::{Finding, error, fine, warning};
use super::run_as::{Judge, RunAs};
use crate::config::Config;
use crate::engine::sys;

/// First kernel with all io_uring features that the gateway needs. Source: `daemons/gateway/README.md`.
const COMPLETE: (u32, u32) = (6, 0);
/// From this kernel on, rings count against the locked memory limit of their user, except for root. Source: Linux, `io_uring/memmap.c`.
const CHARGED: (u32, u32) = (6, 14);
/// `DefaultLimitMEMLOCK=` of systemd. Unit: bytes. Source: systemd-system.conf(5).
const LOCKED_DEFAULT: u64 = 8 << 20;

/// io_uring settings of the kernel.
#[derive(Debug, Clone, Copy)]
struct Kernel {
    release: (u32, u32),
    /// `kernel.io_uring_disabled`. 0: enabled; 1: disabled for users outside the group; 2: disabled for all.
    disabled: u8,
    /// `kernel.io_uring_group`.
    group: Option<u32>,
    /// Whether the caller can create a ring.
    ours: bool,
}

impl Kernel {
    fn here() -> Self {
        let read = |name: &str| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default();
        Self {
            release: release(&read("osrelease")),
            disabled: read("io_uring_disabled").trim().parse().unwrap_or(0),
            group: read("io_uring_group").trim().parse().ok(),
            ours: sys::has_io_uring(),
        }
    }

    /// Reason why the user cannot create a ring, and what to do.
    fn refuses(self, judge: &Judge) -> Option<(String, String)> {
        let open = "sysctl -w kernel.io_uring_disabled=0";
        let member = judge.uid == 0 || self.group.is_some_and(|gid| judge.is_in(gid));
        match self.disabled {
            2.. => Some(("kernel.io_uring_disabled is 2".into(), open.into())),
            1 if !member => {
                let why = format!("kernel.io_uring_disabled is 1 and {} is not in the group kernel.io_uring_group", judge.name);
                Some((why, format!("{open}, or take {} into that group", judge.name)))
            }
            _ if self.release < COMPLETE => Some((format!("Linux {}.{}", self.release.0, self.release.1), "run Linux 6.0 or newer".into())),
            _ if !self.ours => {
                let next = "allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile of the container";
                Some(("a seccomp profile forbids it, as Docker's standard one does".into(), next.into()))
            }
            _ => None,
        }
    }
}

/// Parses a kernel release: `6.1.0-13-amd64` is 6.1.
fn release(text: &str) -> (u32, u32) {
    let mut numbers = text.split(['.', '-']).map(|n| n.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Checks permission and memory. Without a configuration, the defaults are used.
pub(super) fn look(config: Option<&Config>, run_as: &RunAs) -> Vec<Finding> {
    let config = config.map(|c| c.settings.clone()).unwrap_or_default();
    let subs = config.sub_reactors(std::thread::available_parallelism().map_or(1, usize::from));
    // With several reactors, one more ring accepts connections.
    let rings = if subs > 1 { subs + 1 } else { 1 };
    judge(config.gateway.reactor, rings, Kernel::here(), run_as)
}

fn judge(wanted: Reactor, rings: usize, kernel: Kernel, run_as: &RunAs) -> Vec<Finding> {
    match (wanted, kernel.refuses(&run_as.judge)) {
        (Reactor::Epoll, _) => vec![fine("kernel", "epoll serves clients, as gateway.reactor says")],
        (_, None) => std::iter::once(fine("kernel", "io_uring")).chain(locked(wanted, rings, kernel, run_as)).collect(),
        (Reactor::Auto, Some((why, next))) => {
            vec![warning("kernel", format!("no io_uring ({why}): the gateway serves clients through epoll, with a little more CPU"), next)]
        }
        (Reactor::IoUring, Some((why, next))) => {
            let text = format!("no io_uring ({why}), and gateway.reactor allows nothing else: the gateway cannot serve");
            vec![error("kernel", text, format!("{next}; or gateway.reactor: auto"))]
        }
    }
}

/// Checks the limit of locked memory. While a gateway is replaced, the rings of both processes count.
fn locked(wanted: Reactor, rings: usize, kernel: Kernel, run_as: &RunAs) -> Option<Finding> {
    if kernel.release < CHARGED || run_as.judge.uid == 0 {
        return None;
    }
    let need = rings as u64 * RING_LOCKED_BYTES_MAX;
    let own = || rustix::process::getrlimit(rustix::process::Resource::Memlock).current.unwrap_or(u64::MAX);
    let limit = run_as.locked_max(LOCKED_DEFAULT).unwrap_or_else(own);
    let mib = |bytes: u64| format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20));
    let text = format!("{rings} rings of the gateway lock {} of memory, twice that while it is replaced", mib(need));
    if limit >= need * 2 {
        return Some(fine("limits", text));
    }
    let text = format!("{text}; {} are allowed", mib(limit));
    let next = "LimitMEMLOCK=infinity in the unit, or ulimit -l unlimited";
    Some(if wanted == Reactor::IoUring && limit < need { error("limits", text, next) } else { warning("limits", text, next) })
}

#[cfg(test)]
mod tests {
    use super::super::{Level, run_as};
    use super::*;

    const OPEN: Kernel = Kernel { release: (6, 18), disabled: 0, group: None, ours: true };

    /// Finding about io_uring for a node that runs in this unit.
    fn row(wanted: Reactor, kernel: Kernel, unit: &str) -> Finding {
        judge(wanted, 1, kernel, &run_as::tests::run_as(unit)).swap_remove(0)
    }

    /// The check is for the user of the unit, not for the caller. Root may do things that this user may not.
    #[test]
    fn the_value_of_the_kernel_is_judged_for_the_user_of_the_node() {
        let unit = "LimitMEMLOCK=infinity\n";
        for (kernel, level, word) in [
            (OPEN, Level::Fine, "io_uring"),
            (Kernel { disabled: 1, ..OPEN }, Level::Warning, "im is not in the group"),
            (Kernel { disabled: 1, group: Some(4712), ..OPEN }, Level::Fine, "io_uring"),
            (Kernel { disabled: 2, group: Some(4712), ..OPEN }, Level::Warning, "io_uring_disabled is 2"),
            (Kernel { release: (5, 15), ..OPEN }, Level::Warning, "Linux 5.15"),
            (Kernel { ours: false, ..OPEN }, Level::Warning, "seccomp"),
        ] {
            let found = row(Reactor::Auto, kernel, unit);
            assert!(found.level == level && found.text.contains(word), "{found:?}");
            assert!(level == Level::Fine || found.text.contains("epoll"), "{found:?}");
            let found = row(Reactor::IoUring, kernel, unit);
            assert_eq!(found.level == Level::Error, level == Level::Warning, "{found:?}");
            assert_eq!(row(Reactor::Epoll, kernel, unit).level, Level::Fine);
        }
    }

    /// Row 79 of `docs/faults.md` on a large machine: rings are available, but not enough memory can be locked.
    #[test]
    fn locked_memory_is_compared_with_the_rings() {
        let found = |wanted, rings, kernel, unit: &str| judge(wanted, rings, kernel, &run_as::tests::run_as(unit)).into_iter().nth(1);
        let level = |rings, unit| found(Reactor::IoUring, rings, OPEN, unit).unwrap().level;
        assert_eq!(level(3, ""), Level::Fine);
        assert_eq!(level(8, ""), Level::Warning, "8 MiB do not hold the rings of two gateways");
        assert_eq!(level(33, ""), Level::Error);
        assert_eq!(level(33, "LimitMEMLOCK=infinity\n"), Level::Fine);
        assert_eq!(level(33, "LimitMEMLOCK=64M\n"), Level::Fine);
        assert_eq!(level(3, "LimitMEMLOCK=1M:64M\n"), Level::Error);
        assert_eq!(found(Reactor::Auto, 33, OPEN, "").unwrap().level, Level::Warning, "epoll takes over");
        assert_eq!(found(Reactor::Auto, 33, Kernel { release: (6, 1), ..OPEN }, ""), None, "not counted there");
        assert_eq!(level(256, include_str!("../../../systemd/wukongim.service")), Level::Fine);
    }

    #[test]
    fn releases_are_compared_by_number() {
        assert_eq!([release("6.1.0-13-amd64\n"), release("5.15.167.4-microsoft"), release("")], [(6, 1), (5, 15), (0, 0)]);
    }
}
