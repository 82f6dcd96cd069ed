//! Finds the parents of a process, to recognise processes that a daemon has started.

use crate::os::proc;

/// Maximum number of parents. A process with more may have created them to hide where it comes from.
const PARENTS_MAX: usize = 64;

/// Returns the pids of a peer, its parent, and so on. The list is empty if no daemon can have started the peer. If its
/// parents cannot be determined, the list ends with our own pid, so that the peer counts as a process of the node.
pub(super) fn ancestry(pid: u32, uid: u32) -> Vec<u32> {
    let own_pid = std::process::id();
    // Pid 0 means that the peer is in another container. A daemon never runs in another container, as another user, or
    // in our session.
    if pid == 0
        || uid != rustix::process::geteuid().as_raw()
        || session_id(pid).is_some_and(|peer_session| session_id(own_pid) == Some(peer_session))
    {
        return Vec::new();
    }
    let mut ancestors = Vec::new();
    let mut next = pid;
    for _ in 0..PARENTS_MAX {
        match (parent_pid(next), ancestors.last()) {
            (Some(0), _) => {
                ancestors.push(next);
                return ancestors;
            }
            (Some(ppid), _) => {
                ancestors.push(next);
                next = ppid;
            }
            // The peer itself has ended. Another process may still use its connection.
            (None, None) => break,
            // The parent may have ended. Then its child has a new parent, with which the search goes on. Otherwise the
            // parent is hidden from us, so it is not a daemon.
            (None, Some(child)) => match parent_pid(*child) {
                Some(new_parent) if new_parent != next => next = new_parent,
                _ => return ancestors,
            },
        }
    }
    ancestors.push(own_pid);
    ancestors
}

fn parent_pid(pid: u32) -> Option<u32> {
    proc::stat(pid).map(|stat| stat.ppid.unsigned_abs())
}

fn session_id(pid: u32) -> Option<i32> {
    proc::stat(pid).map(|stat| stat.session)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn finds_ancestors_across_sessions() {
        let own_pid = std::process::id();
        let uid = rustix::process::geteuid().as_raw();
        let mut shell = Command::new("sh")
            .args(["-c", "exec 3<&0; setsid sh -c 'echo $$; read line' <&3 & wait"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(shell.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let grandchild: u32 = line.trim().parse().unwrap();
        let found = ancestry(grandchild, uid);
        assert_eq!(found.get(..3), Some(&[grandchild, shell.id(), own_pid] as &[u32]), "{found:?}");
        assert_eq!(ancestry(shell.id(), uid), [] as [u32; 0], "it has our session");
        assert_eq!(ancestry(grandchild, uid + 1), [] as [u32; 0], "another user");
        drop(shell.stdin.take());
        shell.wait().unwrap();
        assert_eq!(ancestry(grandchild, uid), [own_pid], "it has ended");
    }
}
