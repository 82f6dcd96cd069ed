//! Metrics of the process itself, read from `/proc` at each scrape.

use std::fmt::{Display, Write as _};

use procfs::process::{LimitValue, Process};

/// Appends the metrics. Those that cannot be read are left out.
pub(crate) fn append_metrics(page: &mut String) {
    let Ok(process) = Process::myself() else { return };
    let mut write = |name: &str, kind: &str, help: &str, value: &dyn Display| {
        writeln!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}")
            .expect("writing to a string cannot fail");
    };
    if let Ok(stat) = process.stat() {
        write(
            "process_cpu_seconds_total",
            "counter",
            "User and system CPU time. Unit: s.",
            &seconds(stat.utime + stat.stime),
        );
        write("process_threads", "gauge", "Threads.", &stat.num_threads);
        if let Ok(boot_time_s) = procfs::boot_time_secs() {
            let start_time = seconds(boot_time_s * procfs::ticks_per_second() + stat.starttime);
            write("process_start_time_seconds", "gauge", "Time of its start. Unit: s since 1970.", &start_time);
        }
    }
    let memory_kib = process.status().ok().and_then(|status| status.vmsize.zip(status.vmrss));
    if let Some((virtual_kib, resident_kib)) = memory_kib {
        write("process_virtual_memory_bytes", "gauge", "Virtual memory. Unit: bytes.", &(virtual_kib * 1024));
        write("process_resident_memory_bytes", "gauge", "Resident memory. Unit: bytes.", &(resident_kib * 1024));
    }
    if let Ok(count) = process.fd_count() {
        // One of the descriptors belongs to `process`.
        write("process_open_fds", "gauge", "Open file descriptors.", &count.saturating_sub(1));
    }
    if let Ok(LimitValue::Value(max)) = process.limits().map(|limits| limits.max_open_files.soft_limit) {
        write("process_max_fds", "gauge", "Limit of open file descriptors.", &max);
    }
}

/// Formats clock ticks as seconds with two decimals.
fn seconds(ticks: u64) -> String {
    let hundredths = ticks * 100 / procfs::ticks_per_second();
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_all_metrics_of_this_process() {
        let mut page = String::new();
        append_metrics(&mut page);
        let value = |name: &str| -> f64 {
            page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("the metric exists")
        };
        let now_s = std::time::Duration::from_millis(wk_os::clock::unix_ms().unsigned_abs()).as_secs_f64();
        assert!((now_s - value("process_start_time_seconds")).abs() < 600.0, "{page}");
        assert!(value("process_cpu_seconds_total") < 600.0, "{page}");
        assert!(value("process_threads") >= 1.0, "{page}");
        assert!(
            (1e5..value("process_virtual_memory_bytes")).contains(&value("process_resident_memory_bytes")),
            "{page}"
        );
        assert!((3.0..value("process_max_fds")).contains(&value("process_open_fds")), "{page}");
    }
}
