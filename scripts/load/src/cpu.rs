//! CPU time, context switches and writes of processes, as the kernel counts them.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Number of threads in a report.
const TOP_THREADS: usize = 8;

/// CPU time of a process so far: the sum over its threads. Unit: ns. 0: the process has ended.
pub(crate) fn process_cpu_ns(pid: u32) -> u64 {
    thread_cpu_ns(pid).iter().map(|(_, ns)| ns).sum()
}

/// Threads of a process with their CPU time so far, from `/proc/<pid>/task/*/schedstat`. Unit: ns. Empty: the process
/// has ended.
fn thread_cpu_ns(pid: u32) -> Vec<(PathBuf, u64)> {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return Vec::new() };
    tasks.flatten().map(|task| (task.path(), read_first_number(&task.path().join("schedstat")))).collect()
}

/// Context switches of a process so far. Threads that have ended are not counted. 0: the process has ended.
fn context_switches(pid: u32) -> u64 {
    let Ok(tasks) = fs::read_dir(format!("/proc/{pid}/task")) else { return 0 };
    tasks
        .flatten()
        .map(|task| {
            sum_of_fields(&task.path().join("status"), &["voluntary_ctxt_switches:", "nonvoluntary_ctxt_switches:"])
        })
        .sum()
}

/// Sum of the numbers after these names.
fn sum_of_fields(path: &std::path::Path, names: &[&str]) -> u64 {
    let text = fs::read_to_string(path).unwrap_or_default();
    let number = |line: &str| names.iter().find_map(|name| line.strip_prefix(name)?.trim().parse::<u64>().ok());
    text.lines().filter_map(number).sum()
}

fn read_first_number(path: &std::path::Path) -> u64 {
    fs::read_to_string(path)
        .ok()
        .and_then(|text| text.split_whitespace().next().and_then(|n| n.parse().ok()))
        .unwrap_or(0)
}

/// Counters of several processes at one moment.
#[derive(Debug, Clone)]
pub(crate) struct ProcSnapshot {
    /// CPU time of each process. Unit: ns.
    cpu_ns: BTreeMap<String, u64>,
    /// Name of the process and CPU time for each thread, by the thread's folder in `/proc`. Unit: ns.
    threads: BTreeMap<PathBuf, (String, u64)>,
    /// Context switches of all processes.
    context_switches: u64,
    /// System calls of all processes that write to files, sockets and event descriptors. Writes through io_uring are
    /// not counted.
    writes: u64,
}

impl ProcSnapshot {
    /// Reads the current counters.
    pub(crate) fn read(pids: &[(String, u32)]) -> Self {
        let named_threads = |(name, pid): &(String, u32)| {
            thread_cpu_ns(*pid).into_iter().map(|(path, ns)| (path, (name.clone(), ns))).collect::<Vec<_>>()
        };
        Self {
            cpu_ns: pids.iter().map(|(name, pid)| (name.clone(), process_cpu_ns(*pid))).collect(),
            threads: pids.iter().flat_map(named_threads).collect(),
            context_switches: pids.iter().map(|(_, pid)| context_switches(*pid)).sum(),
            writes: pids.iter().map(|(_, pid)| sum_of_fields(format!("/proc/{pid}/io").as_ref(), &["syscw:"])).sum(),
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
        let spent_ns = |(path, (process, ns)): (&PathBuf, &(String, u64))| {
            let spent_ns = ns.saturating_sub(before.threads.get(path).map_or(0, |(_, ns)| *ns));
            let thread = fs::read_to_string(path.join("comm")).unwrap_or_default();
            (spent_ns, format!("{process} {}", thread.trim()))
        };
        let mut all: Vec<(u64, String)> = self.threads.iter().map(spent_ns).collect();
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

/// Runs two busy threads for half a second, and returns the share of two cores that they got. 1.0: nothing else uses
/// the machine.
pub(crate) fn available_cpu_share() -> f64 {
    let spin = || {
        let start = Instant::now();
        let before = read_first_number(std::path::Path::new("/proc/thread-self/schedstat"));
        let mut x = 0_u64;
        while start.elapsed() < Duration::from_millis(500) {
            x = std::hint::black_box(x.wrapping_add(1));
        }
        let cpu_ns = read_first_number(std::path::Path::new("/proc/thread-self/schedstat")).saturating_sub(before);
        micros(cpu_ns) / (start.elapsed().as_secs_f64() * 1e6)
    };
    let shares = std::thread::scope(|scope| {
        let handles = [scope.spawn(spin), scope.spawn(spin)];
        handles.map(|handle| handle.join().unwrap_or(0.0))
    });
    round_to_3_decimals(shares.iter().sum::<f64>() / 2.0)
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
