//! Looks up processes and sockets in `/proc`. Processes that are gone or not visible are left out.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use procfs::net::{TcpState, tcp, tcp6};
use procfs::process::{FDTarget, Process, Stat, all_processes};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

pub(crate) fn process(pid: u32) -> Option<Process> {
    Process::new(i32::try_from(pid).ok()?).ok()
}

pub(crate) fn stat(pid: u32) -> Option<Stat> {
    process(pid)?.stat().ok()
}

/// Opens a pidfd. It always refers to the process that has this pid now, even if the pid is reused later.
pub(crate) fn open_pidfd(pid: u32) -> Option<(Pid, OwnedFd)> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    Some((pid, pidfd_open(pid, PidfdFlags::empty()).ok()?))
}

/// Whether the process has not ended.
pub(crate) fn is_live(stat: &Stat) -> bool {
    !matches!(stat.state, 'Z' | 'X')
}

/// Children of the main thread, including orphans that the kernel has assigned to it. Empty if the kernel does not list
/// them.
pub(crate) fn children() -> Vec<u32> {
    Process::myself().and_then(|myself| myself.task_main_thread()?.children()).unwrap_or_default()
}

pub(crate) fn processes() -> impl Iterator<Item = Process> {
    all_processes().into_iter().flatten().flatten()
}

/// Processes that have one of these sockets open.
pub(crate) fn with_sockets(inodes: &[u64]) -> impl Iterator<Item = Process> {
    let is_match = |target: &FDTarget| matches!(target, FDTarget::Socket(inode) if inodes.contains(inode));
    processes().filter(move |process| process.fd().into_iter().flatten().flatten().any(|fd| is_match(&fd.target)))
}

/// Listening sockets that conflict with an address.
pub(crate) fn listening_inodes(addr: SocketAddr) -> Vec<u64> {
    let ip = addr.ip().to_canonical();
    let overlaps = |bound_ip: IpAddr| bound_ip == ip || bound_ip.is_unspecified() || ip.is_unspecified();
    let sockets = [tcp(), tcp6()].into_iter().flatten().flatten().filter(|row| row.state == TcpState::Listen);
    let conflicting = sockets
        .filter(|row| row.local_address.port() == addr.port() && overlaps(row.local_address.ip().to_canonical()));
    conflicting.map(|row| row.inode).collect()
}

/// Inode of a socket, as shown in `/proc/<pid>/fd`.
pub(crate) fn socket_inode(fd: &impl AsFd) -> Option<u64> {
    rustix::fs::fstat(fd).ok().map(|stat| stat.st_ino)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn finds_conflicting_listener_by_address_and_port() {
        for bound_addr in ["127.0.0.1:0", "[::ffff:127.0.0.1]:0", "0.0.0.0:0"] {
            let Ok(listener) = TcpListener::bind(bound_addr) else { continue };
            let port = listener.local_addr().unwrap().port();
            let found = |ip: &str| !listening_inodes(SocketAddr::new(ip.parse().unwrap(), port)).is_empty();
            assert_eq!(
                (found("0.0.0.0"), found("127.0.0.1"), found("10.0.0.9")),
                (true, true, bound_addr.starts_with('0')),
                "{bound_addr}"
            );
            let holders: Vec<i32> =
                with_sockets(&listening_inodes(listener.local_addr().unwrap())).map(|p| p.pid()).collect();
            assert!(holders.contains(&std::process::id().cast_signed()), "{holders:?}");
        }
    }
}
