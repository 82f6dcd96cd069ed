//! Looks up processes and sockets in `/proc`. Processes that are gone or not visible are left out.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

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
pub(crate) fn handle(pid: u32) -> Option<(Pid, OwnedFd)> {
    let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
    Some((pid, pidfd_open(pid, PidfdFlags::empty()).ok()?))
}

/// Whether the process has not ended.
pub(crate) fn is_live(stat: &Stat) -> bool {
    !matches!(stat.state, 'Z' | 'X')
}

/// Children of the main thread, including orphans that the kernel has assigned to it. Empty if the kernel does not list them.
pub(crate) fn children() -> Vec<u32> {
    Process::myself().and_then(|own| own.task_main_thread()?.children()).unwrap_or_default()
}

pub(crate) fn all() -> impl Iterator<Item = Process> {
    all_processes().into_iter().flatten().flatten()
}

/// Processes that have one of these sockets open.
pub(crate) fn with_sockets(inodes: &[u64]) -> impl Iterator<Item = Process> {
    let ours = |target: &FDTarget| matches!(target, FDTarget::Socket(inode) if inodes.contains(inode));
    all().filter(move |process| process.fd().into_iter().flatten().flatten().any(|fd| ours(&fd.target)))
}

/// Listening sockets that conflict with an address.
pub(crate) fn listening(wanted: SocketAddr) -> Vec<u64> {
    let ip = wanted.ip().to_canonical();
    let overlaps = |held: IpAddr| held == ip || held.is_unspecified() || ip.is_unspecified();
    let all = [tcp(), tcp6()].into_iter().flatten().flatten().filter(|row| row.state == TcpState::Listen);
    let here = all.filter(|row| row.local_address.port() == wanted.port() && overlaps(row.local_address.ip().to_canonical()));
    here.map(|row| row.inode).collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_in_the_way_is_found_by_address_and_port() {
        for held in ["127.0.0.1:0", "[::ffff:127.0.0.1]:0", "0.0.0.0:0"] {
            let Ok(listener) = TcpListener::bind(held) else { continue };
            let port = listener.local_addr().unwrap().port();
            let found = |ip: &str| !listening(SocketAddr::new(ip.parse().unwrap(), port)).is_empty();
            assert_eq!((found("0.0.0.0"), found("127.0.0.1"), found("10.0.0.9")), (true, true, held.starts_with('0')), "{held}");
            let holders: Vec<i32> = with_sockets(&listening(listener.local_addr().unwrap())).map(|p| p.pid()).collect();
            assert!(holders.contains(&std::process::id().cast_signed()), "{holders:?}");
        }
    }
}
