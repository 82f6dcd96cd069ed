//! Inherited descriptors by name.
#![expect(unsafe_code, reason = "taking over inherited descriptors has no safe form")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::fcntl::{FcntlArg, FdFlag, SealFlag, fcntl};
use nix::sys::socket::{SockaddrIn, SockaddrIn6, SockaddrStorage};
use rustix::fs::{MemfdFlags, SealFlags};
use rustix::io::FdFlags;

/// Number of the first passed descriptor, as with systemd.
const FIRST_FD: RawFd = 3;
/// Maximum number of passed descriptors.
const FDS_MAX: usize = 64;
/// Maximum size of a sealed configuration. Unit: bytes.
const SEALED_BYTES_MAX: usize = 4 << 20;

/// The passed descriptors cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum FdError {
    /// The number and the names do not match, a name is empty or occurs twice, or there are too many.
    #[error("descriptor names {names:?} do not fit the count {count:?}")]
    BadNames {
        /// Names as passed.
        names: String,
        /// Number as passed.
        count: String,
    },
    /// A passed descriptor is not open.
    #[error("descriptor {fd} ({name}) is not usable")]
    NotOpen {
        /// Number of the descriptor.
        fd: RawFd,
        /// Name of the descriptor.
        name: String,
        /// Error of the kernel.
        #[source]
        source: nix::Error,
    },
    /// The descriptors were taken before. Each one has a single owner.
    #[error("passed descriptors were taken twice")]
    AlreadyTaken,
    /// The memfd of the configuration is not sealed against writing.
    #[error("descriptor {0} is not sealed")]
    NotSealed(String),
    /// Reading the configuration failed.
    #[error("read the sealed text")]
    Read(#[source] io::Error),
    /// The configuration is too large or not UTF-8.
    #[error("sealed text is too large or not UTF-8")]
    BadText,
}

/// Owned descriptors by name.
#[derive(Debug, Default)]
pub struct NamedFds {
    fds: BTreeMap<String, OwnedFd>,
}

impl NamedFds {
    /// Takes over the inherited descriptors from number 3 on, as `count` and `names` (separated by colons) describe
    /// them. Sets close-on-exec on them, and closes every other inherited descriptor above 2. Call this once, before
    /// anything opens a descriptor and before a second thread exists.
    ///
    /// # Errors
    /// [`FdError`]. Then no descriptor is taken.
    pub fn inherit(count: &str, names: &str) -> Result<Self, FdError> {
        let (named, unnamed) = Self::inherit_all(count, names)?;
        unnamed.close();
        Ok(named)
    }

    /// Like [`NamedFds::inherit`], but keeps every other inherited descriptor open, so that the caller can take or
    /// close it.
    ///
    /// # Errors
    /// Those of [`NamedFds::inherit`].
    pub fn inherit_all(count: &str, names: &str) -> Result<(Self, UnnamedFds), FdError> {
        let list = parse_names(count, names)?;
        static TAKEN: AtomicBool = AtomicBool::new(false);
        if TAKEN.swap(true, Ordering::SeqCst) {
            return Err(FdError::AlreadyTaken);
        }
        let numbered = (FIRST_FD..).zip(&list);
        for (fd, name) in numbered.clone() {
            set_cloexec(fd).map_err(|source| FdError::NotOpen { fd, name: name.clone(), source })?;
        }
        // SAFETY: `set_cloexec` has just shown that the descriptor is open.
        // The launch contract gives this process its ownership, and `TAKEN` prevents a second owner.
        let fds = numbered.map(|(fd, name)| (name.clone(), unsafe { OwnedFd::from_raw_fd(fd) })).collect();
        Ok((Self { fds }, UnnamedFds(())))
    }

    /// Duplicates all descriptors.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        let fds = self.fds.iter().map(|(name, fd)| Ok((name.clone(), fd.try_clone()?))).collect::<io::Result<_>>()?;
        Ok(Self { fds })
    }

    /// Duplicates one descriptor.
    ///
    /// # Errors
    /// The name does not exist, or the process has too many open descriptors.
    pub fn dup(&self, name: &str) -> io::Result<OwnedFd> {
        self.fds.get(name).ok_or_else(|| io::Error::other(format!("there is no descriptor {name}")))?.try_clone()
    }

    /// Sets whether the descriptors stay open when this process executes another program.
    pub(crate) fn set_inheritable(&self, inheritable: bool) -> io::Result<()> {
        let flags = if inheritable { FdFlags::empty() } else { FdFlags::CLOEXEC };
        self.fds.values().try_for_each(|fd| Ok(rustix::io::fcntl_setfd(fd, flags)?))
    }

    /// Makes the named descriptor refer to the file of `replacement`. Its number does not change.
    pub(crate) fn replace(&mut self, name: &str, replacement: &OwnedFd) -> io::Result<()> {
        let fd = self.fds.get_mut(name).ok_or_else(|| io::Error::other(format!("there is no descriptor {name}")))?;
        Ok(rustix::io::dup2(replacement, fd)?)
    }

    /// Adds a descriptor. An existing one with the same name is closed.
    pub fn insert(&mut self, name: &str, fd: impl Into<OwnedFd>) {
        self.fds.insert(name.to_owned(), fd.into());
    }

    /// Removes a descriptor and returns it.
    pub fn take(&mut self, name: &str) -> Option<OwnedFd> {
        self.fds.remove(name)
    }

    /// Returns the name of the listener on this TCP port.
    pub fn listening_on(&self, port: u16) -> Option<String> {
        self.fds.iter().find(|(_, fd)| local_port(fd) == Some(port)).map(|(name, _)| name.clone())
    }

    /// True when there is a descriptor with this name.
    pub fn contains(&self, name: &str) -> bool {
        self.fds.contains_key(name)
    }
}

/// Inherited descriptors that have no name in the launch contract. They are recognised by their missing close-on-exec
/// flag, which all other descriptors have. This avoids passing a list, whose cost would grow with the number of
/// clients.
#[derive(Debug)]
pub struct UnnamedFds(());

impl UnnamedFds {
    pub(crate) fn contains(&self, fd: RawFd) -> bool {
        fd > 2 && flags(fd) == Some(FdFlag::empty())
    }

    /// Takes a descriptor. It is closed at the next exec, unless the caller changes that.
    pub fn take(&mut self, fd: RawFd) -> Option<OwnedFd> {
        if !self.contains(fd) || set_cloexec(fd).is_err() {
            return None;
        }
        // SAFETY: the number is open and had no close-on-exec flag, unlike all descriptors that this program has opened
        // or taken. So it has no owner. Now it has the flag, so no second owner can be created.
        Some(unsafe { OwnedFd::from_raw_fd(fd) })
    }

    /// Closes all remaining inherited descriptors. If /proc is not mounted, they stay open.
    pub fn close(mut self) {
        let Ok(dir) = fs::read_dir("/proc/self/fd") else { return };
        let open: Vec<RawFd> = dir.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok()).collect();
        open.into_iter().for_each(|fd| drop(self.take(fd)));
    }
}

/// Creates a sealed (read-only) memfd with this text.
pub(crate) fn sealed_memfd(text: &str) -> io::Result<OwnedFd> {
    let mut file = File::from(rustix::fs::memfd_create("wk-config", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
    file.write_all(text.as_bytes())?;
    rustix::fs::fcntl_add_seals(&file, SealFlags::SEAL | SealFlags::SHRINK | SealFlags::GROW | SealFlags::WRITE)?;
    Ok(file.into())
}

/// Reads the whole text of a sealed memfd from its start, whatever the shared file offset is.
///
/// # Errors
/// [`FdError`] when it is not sealed against writes, too large or not UTF-8.
pub fn read_sealed(fd: OwnedFd, name: &str) -> Result<String, FdError> {
    let seals = fcntl(&fd, FcntlArg::F_GET_SEALS).map_err(|_| FdError::NotSealed(name.to_owned()))?;
    if !SealFlag::from_bits_truncate(seals).contains(SealFlag::F_SEAL_WRITE) {
        return Err(FdError::NotSealed(name.to_owned()));
    }
    let file = File::from(fd);
    let size = file.metadata().map_err(FdError::Read)?.len();
    let size = usize::try_from(size).ok().filter(|s| *s <= SEALED_BYTES_MAX).ok_or(FdError::BadText)?;
    let mut bytes = vec![0; size];
    file.read_exact_at(&mut bytes, 0).map_err(FdError::Read)?;
    String::from_utf8(bytes).map_err(|_| FdError::BadText)
}

fn local_port(fd: &OwnedFd) -> Option<u16> {
    let addr = nix::sys::socket::getsockname::<SockaddrStorage>(fd.as_raw_fd()).ok()?;
    addr.as_sockaddr_in().map(SockaddrIn::port).or_else(|| addr.as_sockaddr_in6().map(SockaddrIn6::port))
}

fn parse_names(count: &str, names: &str) -> Result<Vec<String>, FdError> {
    let list: Vec<String> = if names.is_empty() { Vec::new() } else { names.split(':').map(str::to_owned).collect() };
    let distinct: BTreeSet<&String> = list.iter().collect();
    if count.parse::<usize>() != Ok(list.len())
        || list.len() > FDS_MAX
        || distinct.len() != list.len()
        || list.iter().any(String::is_empty)
    {
        return Err(FdError::BadNames { names: names.to_owned(), count: count.to_owned() });
    }
    Ok(list)
}

fn set_cloexec(fd: RawFd) -> nix::Result<()> {
    // SAFETY: the borrow lasts for one `fcntl` call, which only returns an error if the descriptor is not open.
    let borrowed = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    fcntl(borrowed, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).map(drop)
}

/// Returns the flags of a descriptor. `None`: it is not open.
fn flags(fd: RawFd) -> Option<FdFlag> {
    // SAFETY: the borrow lasts for one `fcntl` call, which only returns an error if the descriptor is not open.
    let borrowed = unsafe { std::os::fd::BorrowedFd::borrow_raw(fd) };
    fcntl(borrowed, FcntlArg::F_GETFD).ok().map(FdFlag::from_bits_truncate)
}

impl NamedFds {
    /// Name and number of each descriptor.
    pub fn raw_fds(&self) -> Vec<(&str, RawFd)> {
        self.fds.iter().map(|(n, fd)| (n.as_str(), fd.as_raw_fd())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_must_match_the_count() {
        assert_eq!(parse_names("2", "a:b").unwrap(), ["a", "b"]);
        assert_eq!(parse_names("0", "").unwrap().len(), 0);
        for (count, names) in [("1", "a:b"), ("2", "a:a"), ("x", "a"), ("2", "a:"), ("-1", "")] {
            assert!(parse_names(count, names).is_err(), "{count} {names}");
        }
        assert!(parse_names("65", &vec!["n"; 65].join(":")).is_err());
    }

    #[test]
    fn reads_only_sealed_memfd() {
        use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
        use std::io::Write;
        let memfd = |seal: bool| {
            let fd = memfd_create("t", MemfdFlags::ALLOW_SEALING).unwrap();
            let mut file = File::from(fd);
            file.write_all(b"hello").unwrap();
            if seal {
                fcntl_add_seals(&file, SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
                    .unwrap();
            }
            OwnedFd::from(file)
        };
        assert_eq!(read_sealed(memfd(true), "config").unwrap(), "hello");
        assert!(matches!(read_sealed(memfd(false), "config"), Err(FdError::NotSealed(_))));
    }
}
