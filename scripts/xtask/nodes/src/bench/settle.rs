//! Waits for the background work after writes, such as deliveries and compactions, so that the next measurement does
//! not include its CPU time.

use std::time::Duration;

use anyhow::bail;

use super::node::BenchNode;
use super::procfs::total_cpu_ns;
use super::startup::sleep;

/// A node that uses less CPU time than this is idle.
const IDLE_CPU_NS_PER_S: u64 = 50_000_000;
const IDLE_TIMEOUT_S: u32 = 300;

pub(super) fn wait_until_idle(node: &BenchNode) -> anyhow::Result<()> {
    for _ in 0..IDLE_TIMEOUT_S {
        let before_ns = total_cpu_ns(&node.pids());
        sleep(Duration::from_secs(1));
        if total_cpu_ns(&node.pids()).saturating_sub(before_ns) < IDLE_CPU_NS_PER_S {
            return Ok(());
        }
    }
    bail!("the node is still busy {IDLE_TIMEOUT_S} s after the last message")
}
