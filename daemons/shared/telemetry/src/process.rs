//! Metrics of the process itself, read from `/proc` at each scrape.

use std::fmt::Write as _;
use std::fs;

/// Ticks per second of the times in `/proc/<pid>/stat`. The kernel interface (`USER_HZ`) fixes it on every supported
/// platform.
const TICKS_PER_SECOND: f64 = 100.0;

/// Appends the metrics. Those that cannot be read are left out.
pub(crate) fn append_metrics(page: &mut String) {
    let boot_time_s = fs::read_to_string("/proc/stat").ok().as_deref().and_then(parse_boot_time);
    if let Some((cpu_s, threads, started_s)) =
        fs::read_to_string("/proc/self/stat").ok().as_deref().and_then(parse_stat)
    {
        write_metric(
            page,
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time. Unit: s.",
            format_args!("{cpu_s:.2}"),
        );
        write_metric(page, "process_threads", "gauge", "Threads.", format_args!("{threads}"));
        if let Some(boot_time_s) = boot_time_s {
            let start_time_s = boot_time_s + started_s;
            write_metric(
                page,
                "process_start_time_seconds",
                "gauge",
                "Time of its start. Unit: s since 1970.",
                format_args!("{start_time_s:.2}"),
            );
        }
    }
    if let Some((virtual_bytes, resident_bytes)) =
        fs::read_to_string("/proc/self/status").ok().as_deref().and_then(parse_memory)
    {
        write_metric(
            page,
            "process_virtual_memory_bytes",
            "gauge",
            "Virtual memory. Unit: bytes.",
            format_args!("{virtual_bytes}"),
        );
        write_metric(
            page,
            "process_resident_memory_bytes",
            "gauge",
            "Resident memory. Unit: bytes.",
            format_args!("{resident_bytes}"),
        );
    }
    if let Ok(dir) = fs::read_dir("/proc/self/fd") {
        // One of the entries is the open directory itself.
        let open = dir.count().saturating_sub(1);
        write_metric(page, "process_open_fds", "gauge", "Open file descriptors.", format_args!("{open}"));
    }
    if let Some(max) = fs::read_to_string("/proc/self/limits").ok().as_deref().and_then(parse_max_fds) {
        write_metric(page, "process_max_fds", "gauge", "Limit of open file descriptors.", format_args!("{max}"));
    }
}

fn write_metric(page: &mut String, name: &str, kind: &str, help: &str, value: std::fmt::Arguments<'_>) {
    writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}")
        .expect("writing to a string cannot fail");
}

/// Parses the boot time from `/proc/stat`. Unit: s since 1970.
fn parse_boot_time(text: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix("btime "))?.trim().parse().ok()
}

/// Parses a `/proc/<pid>/stat` line: CPU seconds, threads, and start time in seconds after the boot. Fields are counted
/// after the command name, because that may contain spaces and brackets.
fn parse_stat(text: &str) -> Option<(f64, u64, f64)> {
    let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
    let user: u32 = fields.get(11)?.parse().ok()?;
    let system: u32 = fields.get(12)?.parse().ok()?;
    let threads = fields.get(17)?.parse().ok()?;
    let started: f64 = fields.get(19)?.parse().ok()?;
    Some(((f64::from(user) + f64::from(system)) / TICKS_PER_SECOND, threads, started / TICKS_PER_SECOND))
}

/// Parses `/proc/<pid>/status`: virtual and resident bytes. This file counts in KiB. `statm` counts in pages, whose
/// size differs between kernels.
fn parse_memory(text: &str) -> Option<(u64, u64)> {
    let kib = |name: &str| {
        text.lines().find_map(|line| line.strip_prefix(name))?.split_ascii_whitespace().next()?.parse::<u64>().ok()
    };
    Some((kib("VmSize:")? * 1024, kib("VmRSS:")? * 1024))
}

/// Soft limit of open files in `/proc/<pid>/limits`.
fn parse_max_fds(text: &str) -> Option<u64> {
    text.lines().find_map(|l| l.strip_prefix("Max open files"))?.split_ascii_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_files() {
        let line = "7 (a ) b) S 1 7 7 0 -1 4194560 1 0 0 0 150 50 0 0 20 0 3 0 99 1 1";
        assert_eq!(parse_stat(line), Some((2.0, 3, 0.99)));
        assert_eq!(parse_boot_time("cpu 1 2\nbtime 1700000000\n"), Some(1_700_000_000.0));
        assert_eq!(parse_memory("VmPeak:\t   48 kB\nVmSize:\t   40 kB\nVmRSS:\t    8 kB\n"), Some((40960, 8192)));
        assert_eq!(
            parse_max_fds("Max open files            1024                 4096                 files"),
            Some(1024)
        );
        assert_eq!(parse_stat("garbage"), None);
    }
}
