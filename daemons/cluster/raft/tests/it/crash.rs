//! Kills a process while it writes. Everything that it has acknowledged must exist afterwards.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use wk_raft::{GroupId, ProposeCallback};
use wk_types::NodeId;

use crate::state_machine::{Node, RowPerCommandMachine, applied_commands, block_on};

const GROUP: GroupId = GroupId(5);
const DIR_ENV: &str = "WK_RAFT_CRASH_DIR";
/// Number of acknowledgements after which the parent kills the child.
const ACKS_BEFORE_KILL: usize = 3_000;

/// Child process: proposes ascending numbers for ever, prints each acknowledged one, and sometimes flushes and purges.
#[test]
#[ignore = "run by the parent test, which kills it"]
#[expect(clippy::disallowed_methods, reason = "the parent test can only pass the folder in a variable")]
fn child() {
    let Ok(dir) = std::env::var(DIR_ENV) else { return };
    block_on(async {
        let node = Node::open_single(std::path::Path::new(&dir));
        let group = node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        if group.is_pristine() {
            group.initialize(&[NodeId(1)]).await.unwrap();
        }
        let permits = Arc::new(tokio::sync::Semaphore::new(64));
        for number in 0..u64::MAX {
            let permit = Arc::clone(&permits).acquire_owned().await.unwrap();
            let done: ProposeCallback = Box::new(move |outcome| {
                if outcome.is_ok() {
                    let mut out = std::io::stdout();
                    // The parent may be gone already.
                    writeln!(out, "ack {number}").and_then(|()| out.flush()).ok();
                }
                drop(permit);
            });
            group.propose_with(Bytes::copy_from_slice(&number.to_be_bytes()), done);
            if number % 700 == 699 {
                node.flush().await;
            }
        }
    });
}

fn kill_after_acks(dir: &std::path::Path) -> Vec<u64> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "crash::child", "--ignored", "--nocapture"])
        .env(DIR_ENV, dir)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut acked = Vec::new();
    let parse_ack = |line: &str| line.split("ack ").nth(1)?.parse::<u64>().ok();
    for line in BufReader::new(child.stdout.take().unwrap()).lines() {
        acked.extend(parse_ack(&line.unwrap()));
        if acked.len() == ACKS_BEFORE_KILL {
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    acked
}

#[test]
fn acknowledged_proposals_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = 0;
    for _ in 0..2 {
        let acked = kill_after_acks(dir.path());
        assert!(acked.len() >= ACKS_BEFORE_KILL);
        expected += acked.len();
    }
    let node = Node::open_single(dir.path());
    block_on(async {
        node.groups.open(GROUP, RowPerCommandMachine::boxed(&node.data, GROUP)).await.unwrap();
        let found = applied_commands(&node.data, GROUP);
        assert!(found.len() >= expected, "{} of {expected}", found.len());
        // There must be two runs of consecutive numbers from zero: nothing is lost, and nothing appears twice.
        let numbers: Vec<u64> = found.iter().map(|row| u64::from_be_bytes(row.as_ref().try_into().unwrap())).collect();
        let second_start = numbers.iter().skip(1).position(|number| *number == 0).unwrap() + 1;
        let (first_run, second_run) = numbers.split_at(second_start);
        assert!(first_run.iter().copied().eq(0..first_run.len() as u64));
        assert!(first_run.len() >= ACKS_BEFORE_KILL);
        assert!(second_run.iter().copied().eq(0..second_run.len() as u64));
        assert!(second_run.len() >= ACKS_BEFORE_KILL);
        node.groups.shutdown().await;
    });
}
