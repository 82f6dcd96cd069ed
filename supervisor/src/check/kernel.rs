//! Checks the features of the processor, and the features and limits of the kernel.

use super::finding::{Finding, error, passed, warning};
use super::run_as::RunAs;
use crate::limits::NOFILE_SOFT_LIMIT;
use crate::os::{cpu, sys};

/// An open file limit below this causes a warning.
const OPEN_FILES_WARN_BELOW: u64 = 65_536;

/// Checks that the cluster daemon can run on this processor.
pub(super) fn check_processor() -> Finding {
    match cpu::check() {
        Ok(()) => passed("processor", "has all features that the programs need"),
        Err(missing) => error("processor", missing.to_string(), cpu::ADVICE),
    }
}

/// Checks the open file limit. Every connection needs a descriptor.
pub(super) fn check_open_files(run_as: &RunAs) -> Finding {
    let limit = run_as.nofile_limit().unwrap_or_else(caller_nofile_limit);
    if limit >= OPEN_FILES_WARN_BELOW {
        return passed(
            "limits",
            if limit == u64::MAX { "any number of open files".to_owned() } else { format!("{limit} open files") },
        );
    }
    warning(
        "limits",
        format!("at most {limit} open files, for all connections"),
        format!("LimitNOFILE={NOFILE_SOFT_LIMIT} in the unit, or ulimit -n"),
    )
}

fn caller_nofile_limit() -> u64 {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum.unwrap_or(NOFILE_SOFT_LIMIT)
}

/// Checks optional kernel features, and says what each missing one means (row 79 of `supervisor/tests/faults.md`).
pub(super) fn check_kernel() -> Vec<Finding> {
    let upgrade = "run Linux 5.10 or newer";
    let has_pidfd = sys::has_pidfd();
    let has_pidfd_info = has_pidfd && sys::has_pidfd_info();
    vec![
        require(has_pidfd, "pidfd_open", error("kernel", "no pidfd_open: processes cannot be watched", upgrade)),
        require(
            has_pidfd_info,
            "exit status by pidfd (PIDFD_GET_INFO)",
            warning(
                "kernel",
                "no PIDFD_GET_INFO: the exit status of adopted processes is unknown",
                "Linux 6.15 has it; everything else works",
            ),
        ),
        require(
            crate::sandbox::is_available(),
            "landlock",
            warning(
                "kernel",
                "no Landlock: daemons can write wherever their user can",
                "Linux 5.13 with lsm=landlock,...; everything else works",
            ),
        ),
    ]
}

fn require(is_present: bool, feature: &str, if_missing: Finding) -> Finding {
    if is_present { passed("kernel", feature) } else { if_missing }
}
