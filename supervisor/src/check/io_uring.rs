//! Checks io_uring, with which the gateway serves sockets: whether the user of the node can use it, and whether enough
//! memory can be locked.

use std::fs;

use wk_config::Reactor;
use wk_types::limits::IO_URING_LOCKED_BYTES_MAX;

use super::finding::{Finding, error, passed, warning};
use super::run_as::{Account, RunAs};
use crate::config::Config;
use crate::os::sys;

/// First kernel with all io_uring features that the gateway needs. Source: `daemons/gateway/README.md`.
const KERNEL_MIN: (u32, u32) = (6, 0);
/// From this kernel on, rings count against the locked memory limit of their user, except for root. Source: Linux,
/// `io_uring/memmap.c`.
const MEMLOCK_CHARGED_SINCE: (u32, u32) = (6, 14);
/// `DefaultLimitMEMLOCK=` of systemd. Unit: bytes. Source: systemd-system.conf(5).
const MEMLOCK_DEFAULT_BYTES: u64 = 8 << 20;

/// io_uring settings of the kernel.
#[derive(Debug, Clone, Copy)]
struct KernelSupport {
    release: (u32, u32),
    /// `kernel.io_uring_disabled`. 0: enabled; 1: disabled for users outside the group; 2: disabled for all.
    disabled: u8,
    /// `kernel.io_uring_group`.
    group: Option<u32>,
    /// Whether the caller can create a ring.
    caller_has_access: bool,
}

impl KernelSupport {
    fn detect() -> Self {
        Self {
            release: parse_release(&read_kernel_setting("osrelease")),
            disabled: read_kernel_setting("io_uring_disabled").trim().parse().unwrap_or(0),
            group: read_kernel_setting("io_uring_group").trim().parse().ok(),
            caller_has_access: sys::has_io_uring(),
        }
    }

    /// Reason why the user cannot create a ring, and what to do.
    fn unavailable_reason(self, account: &Account) -> Option<(String, String)> {
        let enable_command = "sysctl -w kernel.io_uring_disabled=0";
        let is_member = account.uid == 0 || self.group.is_some_and(|gid| account.is_in_group(gid));
        match self.disabled {
            2.. => Some(("kernel.io_uring_disabled is 2".into(), enable_command.into())),
            1 if !is_member => {
                let reason = format!(
                    "kernel.io_uring_disabled is 1 and {} is not in the group kernel.io_uring_group",
                    account.name
                );
                Some((reason, format!("{enable_command}, or add {} to that group", account.name)))
            }
            _ if self.release < KERNEL_MIN => {
                Some((format!("Linux {}.{}", self.release.0, self.release.1), "run Linux 6.0 or newer".into()))
            }
            _ if !self.caller_has_access => {
                let advice = "allow io_uring_setup, io_uring_enter and io_uring_register in the seccomp profile of the \
                    container";
                Some(("a seccomp profile forbids it, as Docker's default profile does".into(), advice.into()))
            }
            _ => None,
        }
    }
}

fn read_kernel_setting(name: &str) -> String {
    fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default()
}

/// Parses a kernel release: `6.1.0-13-amd64` is 6.1.
fn parse_release(text: &str) -> (u32, u32) {
    let mut numbers = text.split(['.', '-']).map(|n| n.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Checks permission and memory. Without a configuration, the defaults are used.
pub(super) fn check(config: Option<&Config>, run_as: &RunAs) -> Vec<Finding> {
    let config = config.map(|c| c.settings.clone()).unwrap_or_default();
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let sub_reactors = config.sub_reactors(cores, run_as.usable_memory());
    // With several reactors, one more ring accepts connections.
    let rings = if sub_reactors > 1 { sub_reactors + 1 } else { 1 };
    evaluate(config.gateway.reactor, rings, KernelSupport::detect(), run_as)
}

fn evaluate(reactor: Reactor, rings: usize, kernel: KernelSupport, run_as: &RunAs) -> Vec<Finding> {
    match (reactor, kernel.unavailable_reason(&run_as.account)) {
        (Reactor::Epoll, _) => vec![passed("kernel", "epoll serves clients, as set in gateway.reactor")],
        (_, None) => {
            std::iter::once(passed("kernel", "io_uring")).chain(check_memlock(reactor, rings, kernel, run_as)).collect()
        }
        (Reactor::Auto, Some((reason, advice))) => {
            vec![warning(
                "kernel",
                format!("no io_uring ({reason}): the gateway serves clients through epoll, with a little more CPU"),
                advice,
            )]
        }
        (Reactor::IoUring, Some((reason, advice))) => {
            let text =
                format!("no io_uring ({reason}), and gateway.reactor allows nothing else: the gateway cannot serve");
            vec![error("kernel", text, format!("{advice}; or gateway.reactor: auto"))]
        }
    }
}

/// Checks the limit of locked memory. While a gateway is replaced, the rings of both processes count.
fn check_memlock(reactor: Reactor, rings: usize, kernel: KernelSupport, run_as: &RunAs) -> Option<Finding> {
    if kernel.release < MEMLOCK_CHARGED_SINCE || run_as.account.uid == 0 {
        return None;
    }
    let needed = rings as u64 * IO_URING_LOCKED_BYTES_MAX;
    let limit = run_as.memlock_limit(MEMLOCK_DEFAULT_BYTES).unwrap_or_else(caller_memlock_limit);
    let text =
        format!("{rings} rings of the gateway lock {} of memory, twice that during a reexec", format_mib(needed));
    if limit >= needed * 2 {
        return Some(passed("limits", text));
    }
    let text = format!("{text}; {} are allowed", format_mib(limit));
    let advice = "LimitMEMLOCK=infinity in the unit, or ulimit -l unlimited";
    Some(if reactor == Reactor::IoUring && limit < needed {
        error("limits", text, advice)
    } else {
        warning("limits", text, advice)
    })
}

fn caller_memlock_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Memlock).current.unwrap_or(u64::MAX)
}

fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::super::{Level, run_as};
    use super::*;

    const UNRESTRICTED: KernelSupport =
        KernelSupport { release: (6, 18), disabled: 0, group: None, caller_has_access: true };

    /// Finding about io_uring for a node that runs in this unit.
    fn first_finding(reactor: Reactor, kernel: KernelSupport, unit: &str) -> Finding {
        evaluate(reactor, 1, kernel, &run_as::tests::run_as(unit)).swap_remove(0)
    }

    /// The check is for the user of the unit, not for the caller. Root may do things that this user may not.
    #[test]
    fn io_uring_access_is_checked_for_the_unit_user() {
        let unit = "LimitMEMLOCK=infinity\n";
        for (kernel, level, word) in [
            (UNRESTRICTED, Level::Ok, "io_uring"),
            (KernelSupport { disabled: 1, ..UNRESTRICTED }, Level::Warning, "im is not in the group"),
            (KernelSupport { disabled: 1, group: Some(4712), ..UNRESTRICTED }, Level::Ok, "io_uring"),
            (
                KernelSupport { disabled: 2, group: Some(4712), ..UNRESTRICTED },
                Level::Warning,
                "io_uring_disabled is 2",
            ),
            (KernelSupport { release: (5, 15), ..UNRESTRICTED }, Level::Warning, "Linux 5.15"),
            (KernelSupport { caller_has_access: false, ..UNRESTRICTED }, Level::Warning, "seccomp"),
        ] {
            let finding = first_finding(Reactor::Auto, kernel, unit);
            assert!(finding.level == level, "{finding:?}");
            assert!(finding.text.contains(word), "{finding:?}");
            assert!(level == Level::Ok || finding.text.contains("epoll"), "{finding:?}");
            let finding = first_finding(Reactor::IoUring, kernel, unit);
            assert_eq!(finding.level == Level::Error, level == Level::Warning, "{finding:?}");
            assert_eq!(first_finding(Reactor::Epoll, kernel, unit).level, Level::Ok);
        }
    }

    /// Row 79 of `faults.md` on a large machine: rings are available, but not enough memory can be locked.
    #[test]
    fn memlock_limit_is_checked_against_ring_count() {
        let memlock_finding = |reactor, rings, kernel, unit: &str| {
            evaluate(reactor, rings, kernel, &run_as::tests::run_as(unit)).into_iter().nth(1)
        };
        let level = |rings, unit| memlock_finding(Reactor::IoUring, rings, UNRESTRICTED, unit).unwrap().level;
        assert_eq!(level(3, ""), Level::Ok);
        assert_eq!(level(8, ""), Level::Warning, "8 MiB do not hold the rings of two gateways");
        assert_eq!(level(33, ""), Level::Error);
        assert_eq!(level(33, "LimitMEMLOCK=infinity\n"), Level::Ok);
        assert_eq!(level(33, "LimitMEMLOCK=64M\n"), Level::Ok);
        assert_eq!(level(3, "LimitMEMLOCK=1M:64M\n"), Level::Error);
        assert_eq!(
            memlock_finding(Reactor::Auto, 33, UNRESTRICTED, "").unwrap().level,
            Level::Warning,
            "epoll takes over"
        );
        assert_eq!(
            memlock_finding(Reactor::Auto, 33, KernelSupport { release: (6, 1), ..UNRESTRICTED }, ""),
            None,
            "this kernel does not count rings as locked memory"
        );
        assert_eq!(level(256, include_str!("../../../systemd/wukongim.service")), Level::Ok);
    }

    #[test]
    fn parses_kernel_release() {
        assert_eq!(
            [parse_release("6.1.0-13-amd64\n"), parse_release("5.15.167.4-microsoft"), parse_release("")],
            [(6, 1), (5, 15), (0, 0)]
        );
    }
}
