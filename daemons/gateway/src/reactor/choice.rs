//! Chooses the driver: io_uring if it is available, otherwise epoll. After a fallback to epoll, it also reports the reason.

use std::fmt;
use std::fs;

use wk_config::Reactor;
use wk_lifecycle::{Exit, Failure};

use super::StartError;
use super::driver::{DriverError, Kind, Options};
use super::sys::RingError;

/// Driver that serves the sockets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Served {
    /// The driver of all reactors.
    pub by: Kind,
    /// Set after a fallback to epoll: why io_uring is not available, and how to fix that.
    pub instead: Option<String>,
}

impl fmt::Display for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.instead {
            Some(why) => write!(f, "{}: {why}", self.by),
            None => write!(f, "{}", self.by),
        }
    }
}

/// Starts the driver that the configuration requests.
pub(super) fn choose<T>(wanted: Reactor, start: impl Fn(Kind) -> Result<T, StartError>) -> Result<(T, Served), StartError> {
    let mut instead = None;
    if wanted != Reactor::Epoll {
        match start(Kind::IoUring) {
            Ok(started) => return Ok((started, Served { by: Kind::IoUring, instead })),
            Err(StartError::Driver(DriverError::Ring(source))) => {
                let cause = source.cause(fs::read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default().trim());
                if wanted == Reactor::IoUring {
                    return Err(StartError::Required { cause, source });
                }
                instead = Some(format!("{}; {cause}", Failure::from(source).chain()));
            }
            Err(err) => return Err(err),
        }
    }
    Ok((start(Kind::Epoll)?, Served { by: Kind::Epoll, instead }))
}

/// Checks whether the driver that the configuration requests can be started. Ignores temporary failures.
///
/// # Errors
/// The error with which the gateway would exit under this configuration.
pub fn try_out(wanted: Reactor) -> Result<(), StartError> {
    match choose(wanted, |kind| Ok(kind.driver(Options::of(true)).map(drop)?)) {
        Err(err) if err.exit() == Exit::Usage => Err(err),
        _ => Ok(()),
    }
}

impl StartError {
    /// True when there was not enough locked memory for the io_uring rings. This can be temporary: another program may be about to free some.
    pub(super) fn lacks_memory(&self) -> bool {
        matches!(self, Self::Driver(DriverError::Ring(err)) if err.errno() == Some(libc::ENOMEM))
    }

    /// Exit code. A restart can help when memory, descriptors or threads are short, but not when the kernel refuses io_uring.
    pub fn exit(&self) -> Exit {
        match self {
            Self::Required { source, .. } if source.is_lasting() => Exit::Usage,
            Self::Died => Exit::Bug,
            _ => Exit::Temporary,
        }
    }
}

impl RingError {
    fn errno(&self) -> Option<i32> {
        match self {
            Self::Setup(err) | Self::Probe(err) | Self::Buffers(err) => err.raw_os_error(),
            Self::Missing(_) => None,
        }
    }

    /// True when the error is permanent: the kernel lacks the needed io_uring features, or forbids io_uring for this process.
    fn is_lasting(&self) -> bool {
        matches!(self.errno(), None | Some(libc::EPERM | libc::EACCES | libc::ENOSYS | libc::EINVAL | libc::EOPNOTSUPP))
    }

    /// Cause of the error, and how to fix it. `disabled`: value of `kernel.io_uring_disabled`, empty if it cannot be read.
    fn cause(&self, disabled: &str) -> String {
        let text = match (self.errno(), disabled) {
            (Some(libc::EPERM | libc::EACCES), "2") => "kernel.io_uring_disabled is 2: sysctl -w kernel.io_uring_disabled=0",
            (Some(libc::EPERM | libc::EACCES), "1") => {
                "kernel.io_uring_disabled is 1: sysctl -w kernel.io_uring_disabled=0, or add the user to the group kernel.io_uring_group"
            }
            (Some(libc::EPERM | libc::EACCES), _) => {
                "a seccomp profile forbids it, as Docker's standard one does: allow io_uring_setup, io_uring_enter and io_uring_register in it"
            }
            (Some(libc::ENOMEM), _) => "locked memory is used up: raise LimitMEMLOCK= of the unit, or ulimit -l",
            (Some(libc::EMFILE | libc::ENFILE), _) => "too many open files: raise LimitNOFILE= of the unit, or ulimit -n",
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

    fn setup(errno: i32) -> RingError {
        RingError::Setup(io::Error::from_raw_os_error(errno))
    }

    /// Runs `choose` with an io_uring setup that fails with `errno` (0: it succeeds). Returns the drivers that were tried, and the result.
    fn start(wanted: Reactor, errno: i32) -> (Vec<Kind>, Result<Served, StartError>) {
        let tried = RefCell::new(Vec::new());
        let result = choose(wanted, |kind| {
            tried.borrow_mut().push(kind);
            if kind == Kind::IoUring && errno != 0 { Err(DriverError::Ring(setup(errno)).into()) } else { Ok(()) }
        });
        (tried.into_inner(), result.map(|((), served)| served))
    }

    #[test]
    fn epoll_serves_where_io_uring_is_not_to_be_had() {
        let (tried, served) = start(Reactor::Auto, 0);
        assert_eq!((tried, served.unwrap().to_string()), (vec![Kind::IoUring], "io_uring".to_owned()));
        for errno in [libc::EPERM, libc::ENOSYS, libc::ENOMEM] {
            let (tried, served) = start(Reactor::Auto, errno);
            let served = served.unwrap();
            assert_eq!((tried, served.by), (vec![Kind::IoUring, Kind::Epoll], Kind::Epoll));
            assert!(served.to_string().starts_with("epoll: io_uring cannot be set up: "), "{served}");
        }
        let (tried, served) = start(Reactor::Epoll, libc::EPERM);
        assert_eq!((tried, served.unwrap().to_string()), (vec![Kind::Epoll], "epoll".to_owned()), "it was asked for");
    }

    /// A lack of resources gives the exit code for temporary errors, because a restart can help. A refusal by the kernel is permanent.
    #[test]
    fn io_uring_alone_refuses_with_cause_and_cure() {
        for (errno, exit) in [
            (libc::EPERM, Exit::Usage),
            (libc::ENOSYS, Exit::Usage),
            (libc::ENOMEM, Exit::Temporary),
            (libc::EAGAIN, Exit::Temporary),
            (libc::EMFILE, Exit::Temporary),
        ] {
            let (tried, served) = start(Reactor::IoUring, errno);
            let err = served.unwrap_err();
            assert_eq!((tried, err.exit()), (vec![Kind::IoUring], exit), "{errno}");
            assert!(err.to_string().contains("gateway.reactor: auto"), "{err}");
        }
        assert_eq!(StartError::Thread(io::Error::from_raw_os_error(libc::EAGAIN)).exit(), Exit::Temporary);
    }

    #[test]
    fn the_cause_follows_the_value_of_the_kernel() {
        for (errno, disabled, word) in [
            (libc::EPERM, "2", "io_uring_disabled=0"),
            (libc::EPERM, "1", "io_uring_group"),
            (libc::EPERM, "0", "seccomp"),
            (libc::EPERM, "", "seccomp"),
            (libc::ENOMEM, "0", "LimitMEMLOCK="),
            (libc::ENOSYS, "", "Linux 6.0"),
        ] {
            let cause = setup(errno).cause(disabled);
            assert!(cause.contains(word), "{errno} {disabled}: {cause}");
        }
        assert!(RingError::Missing("multishot receive").cause("0").contains("Linux 6.0"));
    }
}
