//! Chooses the driver: io_uring if it is available, otherwise epoll. After a fallback to epoll, it also reports the
//! reason.

use std::fmt;
use std::fs;

use wk_config::Reactor;
use wk_lifecycle::{Exit, Failure};

use super::driver::DriverOptions;
use super::driver_kind::{DriverError, DriverKind};
use super::start_error::StartError;
use super::uring::UringError;

/// Driver that serves the sockets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriverSelection {
    /// The driver of all reactors.
    pub kind: DriverKind,
    /// Set after a fallback to epoll: why io_uring is not available, and how to fix that.
    pub fallback_reason: Option<String>,
}

impl fmt::Display for DriverSelection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.fallback_reason {
            Some(reason) => write!(f, "{}: {reason}", self.kind),
            None => write!(f, "{}", self.kind),
        }
    }
}

/// Starts the driver that the configuration requests.
pub(super) fn select_driver<T>(
    configured: Reactor,
    start: impl Fn(DriverKind) -> Result<T, StartError>,
) -> Result<(T, DriverSelection), StartError> {
    let mut fallback_reason = None;
    if configured != Reactor::Epoll {
        match start(DriverKind::IoUring) {
            Ok(started) => return Ok((started, DriverSelection { kind: DriverKind::IoUring, fallback_reason })),
            Err(StartError::Driver(DriverError::IoUring(source))) => {
                let cause = source.cause_and_remedy(
                    fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default().trim(),
                );
                if configured == Reactor::IoUring {
                    return Err(StartError::IoUringRequired { cause, source });
                }
                fallback_reason = Some(format!("{}; {cause}", Failure::from(source).error_chain()));
            }
            Err(err) => return Err(err),
        }
    }
    Ok((start(DriverKind::Epoll)?, DriverSelection { kind: DriverKind::Epoll, fallback_reason }))
}

/// Checks whether the driver that the configuration requests can be started. Ignores temporary failures.
///
/// # Errors
/// The error with which the gateway would exit under this configuration.
pub fn probe_driver(configured: Reactor) -> Result<(), StartError> {
    match select_driver(configured, |kind| Ok(kind.create_driver(DriverOptions::new(true)).map(drop)?)) {
        Err(err) if err.exit_code() == Exit::Usage => Err(err),
        _ => Ok(()),
    }
}

impl StartError {
    /// True when there was not enough locked memory for the io_uring rings. This can be temporary: another program may
    /// be about to free some.
    pub(super) fn is_out_of_memory(&self) -> bool {
        matches!(self, Self::Driver(DriverError::IoUring(err)) if err.errno() == Some(libc::ENOMEM))
    }

    /// Exit code. A restart can help when memory, descriptors or threads are short, but not when the kernel refuses
    /// io_uring.
    pub fn exit_code(&self) -> Exit {
        match self {
            Self::IoUringRequired { source, .. } if source.is_permanent() => Exit::Usage,
            Self::ThreadDied => Exit::Bug,
            _ => Exit::Temporary,
        }
    }
}

impl UringError {
    fn errno(&self) -> Option<i32> {
        match self {
            Self::Setup(err) | Self::Probe(err) | Self::Buffers(err) => err.raw_os_error(),
            Self::Unsupported(_) => None,
        }
    }

    /// True when the error is permanent: the kernel lacks the needed io_uring features, or forbids io_uring for this
    /// process.
    fn is_permanent(&self) -> bool {
        matches!(self.errno(), None | Some(libc::EPERM | libc::EACCES | libc::ENOSYS | libc::EINVAL | libc::EOPNOTSUPP))
    }

    /// Cause of the error, and how to fix it. `io_uring_disabled`: value of `kernel.io_uring_disabled`, empty if it
    /// cannot be read.
    fn cause_and_remedy(&self, io_uring_disabled: &str) -> String {
        let text = match (self.errno(), io_uring_disabled) {
            (Some(libc::EPERM | libc::EACCES), "2") => {
                "kernel.io_uring_disabled is 2: sysctl -w kernel.io_uring_disabled=0"
            }
            (Some(libc::EPERM | libc::EACCES), "1") => {
                "kernel.io_uring_disabled is 1: sysctl -w kernel.io_uring_disabled=0, or add the user to the group \
                 kernel.io_uring_group"
            }
            (Some(libc::EPERM | libc::EACCES), _) => {
                "a seccomp profile forbids it, as Docker's default profile does: allow io_uring_setup, io_uring_enter \
                 and io_uring_register in it"
            }
            (Some(libc::ENOMEM), _) => "locked memory is used up: raise LimitMEMLOCK= of the unit, or ulimit -l",
            (Some(libc::EMFILE | libc::ENFILE), _) => {
                "too many open files: raise LimitNOFILE= of the unit, or ulimit -n"
            }
            _ => "run Linux 6.0 or newer",
        };
        text.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io;

    use super::*;

    fn setup_error(errno: i32) -> UringError {
        UringError::Setup(io::Error::from_raw_os_error(errno))
    }

    /// Runs `select_driver` with an io_uring setup that fails with `errno` (0: it succeeds). Returns the drivers that
    /// were tried, and the result.
    fn start(configured: Reactor, errno: i32) -> (Vec<DriverKind>, Result<DriverSelection, StartError>) {
        let tried = RefCell::new(Vec::new());
        let result = select_driver(configured, |driver_kind| {
            tried.borrow_mut().push(driver_kind);
            if driver_kind == DriverKind::IoUring && errno != 0 {
                Err(DriverError::IoUring(setup_error(errno)).into())
            } else {
                Ok(())
            }
        });
        (tried.into_inner(), result.map(|((), selection)| selection))
    }

    #[test]
    fn falls_back_to_epoll_when_io_uring_is_unavailable() {
        let (tried, selection) = start(Reactor::Auto, 0);
        assert_eq!((tried, selection.unwrap().to_string()), (vec![DriverKind::IoUring], "io_uring".to_owned()));
        for errno in [libc::EPERM, libc::ENOSYS, libc::ENOMEM] {
            let (tried, selection) = start(Reactor::Auto, errno);
            let selection = selection.unwrap();
            assert_eq!((tried, selection.kind), (vec![DriverKind::IoUring, DriverKind::Epoll], DriverKind::Epoll));
            assert!(selection.to_string().starts_with("epoll: io_uring cannot be set up: "), "{selection}");
        }
        let (tried, selection) = start(Reactor::Epoll, libc::EPERM);
        assert_eq!(
            (tried, selection.unwrap().to_string()),
            (vec![DriverKind::Epoll], "epoll".to_owned()),
            "it was asked for"
        );
    }

    /// A lack of resources gives the exit code for temporary errors, because a restart can help. A refusal by the
    /// kernel is permanent.
    #[test]
    fn required_io_uring_fails_with_cause_and_remedy() {
        for (errno, exit) in [
            (libc::EPERM, Exit::Usage),
            (libc::ENOSYS, Exit::Usage),
            (libc::ENOMEM, Exit::Temporary),
            (libc::EAGAIN, Exit::Temporary),
            (libc::EMFILE, Exit::Temporary),
        ] {
            let (tried, selection) = start(Reactor::IoUring, errno);
            let err = selection.unwrap_err();
            assert_eq!((tried, err.exit_code()), (vec![DriverKind::IoUring], exit), "{errno}");
            assert!(err.to_string().contains("gateway.reactor: auto"), "{err}");
        }
        assert_eq!(StartError::Thread(io::Error::from_raw_os_error(libc::EAGAIN)).exit_code(), Exit::Temporary);
    }

    #[test]
    fn cause_depends_on_errno_and_sysctl_value() {
        for (errno, io_uring_disabled, expected) in [
            (libc::EPERM, "2", "io_uring_disabled=0"),
            (libc::EPERM, "1", "io_uring_group"),
            (libc::EPERM, "0", "seccomp"),
            (libc::EPERM, "", "seccomp"),
            (libc::ENOMEM, "0", "LimitMEMLOCK="),
            (libc::ENOSYS, "", "Linux 6.0"),
        ] {
            let cause = setup_error(errno).cause_and_remedy(io_uring_disabled);
            assert!(cause.contains(expected), "{errno} {io_uring_disabled}: {cause}");
        }
        assert!(UringError::Unsupported("multishot receive").cause_and_remedy("0").contains("Linux 6.0"));
    }
}
