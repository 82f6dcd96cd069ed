//! CPU time, context switches and writes of processes, as the kernel counts them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use procfs::FromRead as _;
use procfs::process::{Process, Schedstat, Task};

/// Number of threads in a report.
const TOP_THREADS: usize = 8;

/// CPU time of a process so far: the sum over its threads. Unit: ns. 0: the process has ended.
pub(crate) fn process_cpu_ns(pid: u32) -> u64 {
    threads(pid).map(|thread| thread_cpu_ns(&thread)).sum()
}

fn process(pid: u32) -> Option<Process> {
    Process::new(pid.cast_signed()).ok()
}

/// Threads of a process. Empty: the process has ended.
fn threads(pid: u32) -> impl Iterator<Item = Task> {
    process(pid).and_then(|process| process.tasks().ok()).into_iter().flatten().flatten()
}

fn thread_cpu_ns(thread: &Task) -> u64 {
    thread.schedstat().map_or(0, |stat| stat.sum_exec_runtime)
}

/// Context switches of a process so far. Threads that have ended are not counted. 0: the process has ended.
fn context_switches(pid: u32) -> u64 {
    let statuses = threads(pid).flat_map(|thread| thread.status());
    statuses.flat_map(|status| [status.voluntary_ctxt_switches, status.nonvoluntary_ctxt_switches]).flatten().sum()
}

/// Counters of several processes at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ProcSnapshot {
    /// CPU time of each process. Unit: ns.
    cpu_ns: BTreeMap<String, u64>,
    /// Name and CPU time of each thread, by its id. The name begins with that of the process. Unit: ns.
    threads: BTreeMap<i32, (String, u64)>,
    /// Context switches of all processes.
    context_switches: u64,
    /// System calls of all processes that write to files, sockets and event descriptors. Writes through io_uring are
    /// not counted.
    writes: u64,
}

impl ProcSnapshot {
    /// Reads the current counters.
    pub(crate) fn read(pids: &[(String, u32)]) -> Self {
        Self {
            cpu_ns: pids.iter().map(|(name, pid)| (name.clone(), process_cpu_ns(*pid))).collect(),
            threads: pids.iter().flat_map(|(name, pid)| named_threads(name, *pid)).collect(),
            context_switches: pids.iter().map(|(_, pid)| context_switches(*pid)).sum(),
            writes: pids.iter().filter_map(|(_, pid)| process(*pid)?.io().ok()).map(|io| io.syscw).sum(),
        }
    }

    /// Context switches and writes per message since `before`.
    pub(crate) fn wakeups_per_message(&self, before: &Self, messages: u64) -> (f64, f64) {
        let per_message =
            |now: u64, before: u64| round_to_3_decimals(as_f64(now.saturating_sub(before)) / as_f64(messages.max(1)));
        (per_message(self.context_switches, before.context_switches), per_message(self.writes, before.writes))
    }

    /// CPU µs per message of the busiest threads since `before`, by process and name. If several threads have the same
    /// name, the busiest one counts.
    pub(crate) fn busiest_threads(&self, before: &Self, messages: u64) -> BTreeMap<String, f64> {
        let mut all = Vec::new();
        for (id, (name, ns)) in &self.threads {
            let before_ns = before.threads.get(id).map_or(0, |(_, ns)| *ns);
            all.push((ns.saturating_sub(before_ns), name.clone()));
        }
        all.sort_unstable();
        let first = all.len().saturating_sub(TOP_THREADS);
        all.drain(first..).map(|(ns, name)| (name, round_to_3_decimals(micros(ns) / as_f64(messages.max(1))))).collect()
    }

    /// CPU µs per message for each process since `before`.
    pub(crate) fn cpu_per_message(&self, before: &Self, messages: u64) -> BTreeMap<String, f64> {
        let messages = messages.max(1);
        self.cpu_ns
            .iter()
            .map(|(name, ns)| {
                let spent_ns = ns.saturating_sub(before.cpu_ns.get(name).copied().unwrap_or(0));
                (name.clone(), round_to_3_decimals(micros(spent_ns) / as_f64(messages)))
            })
            .collect()
    }
}

/// The id, the name and the CPU time in ns of each thread of a process.
fn named_threads(process_name: &str, pid: u32) -> Vec<(i32, (String, u64))> {
    let mut found = Vec::new();
    for thread in threads(pid) {
        if let Ok(stat) = thread.stat() {
            found.push((thread.tid, (format!("{process_name} {}", stat.comm), thread_cpu_ns(&thread))));
        }
    }
    found
}

/// Runs two busy threads for half a second, and returns the share of two cores that they got. 1.0: nothing else uses
/// the machine.
pub(crate) fn available_cpu_share() -> f64 {
    let shares = std::thread::scope(|scope| {
        let handles = [scope.spawn(spin), scope.spawn(spin)];
        handles.map(|handle| handle.join().unwrap_or(0.0))
    });
    round_to_3_decimals(shares.iter().sum::<f64>() / 2.0)
}

/// Keeps this thread busy, and returns the share of a core that it got.
fn spin() -> f64 {
    let start = Instant::now();
    let before = own_cpu_ns();
    let mut x = 0_u64;
    while start.elapsed() < Duration::from_millis(500) {
        x = std::hint::black_box(x.wrapping_add(1));
    }
    let cpu_ns = own_cpu_ns().saturating_sub(before);
    micros(cpu_ns) / (start.elapsed().as_secs_f64() * 1e6)
}

fn own_cpu_ns() -> u64 {
    Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.sum_exec_runtime)
}

/// Nanoseconds as microseconds.
fn micros(ns: u64) -> f64 {
    Duration::from_nanos(ns).as_secs_f64() * 1e6
}

#[expect(clippy::cast_precision_loss, reason = "counts of a benchmark run are far below 2^52")]
pub(crate) fn as_f64(n: u64) -> f64 {
    n as f64
}

/// Rounds to three decimals. The measurements are not more precise.
pub(crate) fn round_to_3_decimals(x: f64) -> f64 {
    (x * 1000.0).round() / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_busiest_thread_by_name() {
        let pids = [("me".to_owned(), std::process::id())];
        let before = ProcSnapshot::read(&pids);
        let spin = move || {
            let start = Instant::now();
            while start.elapsed() < Duration::from_millis(100) {
                std::hint::spin_loop();
            }
            // Read the counters in this thread, because it must still exist.
            ProcSnapshot::read(&pids).busiest_threads(&before, 1)
        };
        let busiest = std::thread::Builder::new().name("spins".to_owned()).spawn(spin).unwrap().join().unwrap();
        assert!(busiest.get("me spins").is_some_and(|us| *us > 0.0), "{busiest:?}");
    }
}
