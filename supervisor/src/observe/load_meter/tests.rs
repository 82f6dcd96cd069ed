use std::fs;

use wk_types::{Daemon, Pool};

use super::*;
use crate::process_table::pool_load::Bottleneck;

const PUSH: Daemon = Daemon::Worker(Pool::Push);

/// Files of a kernel. The worker of slot N has the pid N + 1.
struct Machine {
    dir: tempfile::TempDir,
    meter: LoadMeter,
    workers: Vec<(InstanceName, u32)>,
}

impl Machine {
    fn new(worker_count: u16) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let meter = LoadMeter::new(UsageReader::in_dir(dir.path()));
        let workers = (0..worker_count).map(|slot| (InstanceName { daemon: PUSH, slot }, u32::from(slot) + 1));
        let machine = Self { dir, meter, workers: workers.collect() };
        machine.write("proc/meminfo", "MemAvailable: 1000000 kB\n");
        machine
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Measures at a second. `times_ms`: how long each worker has run and waited since the start.
    fn measure(&mut self, second: u64, idle_ms: u64, times_ms: &[(u64, u64)]) -> LoadSample {
        for (index, (running, waiting)) in times_ms.iter().enumerate() {
            let text = format!("{} {} 7\n", (running + 1) * 1_000_000, waiting * 1_000_000);
            self.write(&format!("proc/{}/schedstat", index + 1), &text);
        }
        let idle = idle_ms * procfs::ticks_per_second() / 1000;
        let foreign = second * procfs::ticks_per_second();
        let stat = format!("cpu  1 1 1 {} 0\ncpu0 1 1 1 {idle} 0\ncpu2 1 1 1 {foreign} 0\nctxt 5\n", idle + foreign);
        self.write("proc/stat", &stat);
        self.meter.measure(Duration::from_secs(second), &self.workers)
    }

    fn measure_first_second(&mut self, idle_ms: u64, times_ms: &[(u64, u64)]) -> LoadSample {
        self.measure(0, 0, &vec![(0, 0); times_ms.len()]);
        self.measure(1, idle_ms, times_ms)
    }
}

#[test]
fn wait_for_a_cpu_counts_as_busy_and_is_told_apart() {
    let mut machine = Machine::new(2);
    machine.write("proc/1/statm", "900 30 1");
    machine.write("proc/2/statm", "900 20 1");
    let pool = machine.measure_first_second(0, &[(250, 250), (125, 125)]).pools[&PUSH];
    let worker_memory_bytes = 30 * procfs::page_size();
    let expected = PoolLoad {
        workers: 2,
        busy: 0.375,
        busiest: 0.5,
        cpu_wait: 0.1875,
        worker_memory_bytes,
        ..PoolLoad::default()
    };
    assert_eq!(pool, expected);
}

#[test]
fn bottleneck_follows_the_workers_and_the_allowed_cpus() {
    let bottleneck =
        |idle_ms, times_ms: [(u64, u64); 2]| Machine::new(2).measure_first_second(idle_ms, &times_ms).bottleneck(PUSH);
    assert_eq!(bottleneck(0, [(700, 50), (700, 50)]), Bottleneck::None);
    assert_eq!(bottleneck(900, [(950, 0), (800, 0)]), Bottleneck::Pool);
    assert_eq!(bottleneck(0, [(400, 550), (400, 550)]), Bottleneck::Machine);
    assert_eq!(bottleneck(900, [(950, 0), (200, 0)]), Bottleneck::HotChannel);
}

#[test]
fn own_quota_makes_the_pool_the_limit_unless_the_machine_is_full() {
    let v2 = [("cpu.max", "1000 20000\n")];
    let v1 = [("cpu.cfs_quota_us", "1000\n"), ("cpu.cfs_period_us", "20000\n")];
    for (cgroups, dir, files) in [("0::/own\n", "own", &v2[..]), ("1:cpu:/own\n0::/\n", "cpu/own", &v1[..])] {
        let mut machine = Machine::new(1);
        machine.write("proc/1/cgroup", cgroups);
        machine.write(&format!("cgroup/{dir}/cgroup.procs"), "1\n");
        for (file, text) in files {
            machine.write(&format!("cgroup/{dir}/{file}"), text);
        }
        let throttled = machine.measure_first_second(50, &[(50, 940)]);
        assert!(throttled.pools[&PUSH].is_throttled);
        assert_eq!(throttled.bottleneck(PUSH), Bottleneck::Pool);
        assert_eq!(machine.measure(2, 50, &[(100, 1880)]).bottleneck(PUSH), Bottleneck::Machine);
        let starved = machine.measure(3, 50, &[(110, 2870)]);
        assert!(!starved.pools[&PUSH].is_throttled, "the worker does not even get its quota");
    }
}

#[test]
fn quota_of_the_node_limits_its_idle_cpus() {
    let mut machine = Machine::new(1);
    machine.write("proc/1/cgroup", "0::/node/worker.push@0\n");
    machine.write("cgroup/node/worker.push@0/cpu.max", "max 100000\n");
    machine.write("cgroup/node/cpu.max", "50000 100000\n");
    machine.write("cgroup/node/cpu.stat", "usage_usec 0\n");
    machine.measure(0, 0, &[(0, 0)]);
    machine.write("cgroup/node/cpu.stat", "usage_usec 375000\n");
    let sample = machine.measure(1, 1000, &[(300, 650)]);
    assert_eq!(sample.node.idle_cpus, 0.125);
    assert_eq!(sample.bottleneck(PUSH), Bottleneck::Machine);
}

#[test]
fn throttled_node_without_cpu_accounting_has_no_idle_cpus() {
    let mut machine = Machine::new(1);
    machine.write("proc/1/cgroup", "1:cpu:/node\n");
    machine.write("cgroup/cpu/node/cgroup.procs", "1\n2\n");
    machine.write("cgroup/cpu/node/cpu.cfs_quota_us", "10000\n");
    machine.write("cgroup/cpu/node/cpu.cfs_period_us", "20000\n");
    assert_eq!(machine.measure_first_second(1000, &[(0, 0)]).node.idle_cpus, 0.5);
    machine.write("cgroup/cpu/node/cpu.stat", "nr_periods 50\nnr_throttled 40\n");
    assert_eq!(machine.measure(2, 2000, &[(0, 0)]).node.idle_cpus, 0.0);
}

#[test]
fn free_memory_is_within_the_limit_of_the_node_and_includes_its_page_cache() {
    let mut machine = Machine::new(1);
    machine.write("proc/meminfo", "MemFree: 1 kB\nMemAvailable:    4 kB\n");
    assert_eq!(machine.measure_first_second(0, &[(0, 0)]).node.free_memory_bytes, 4096);
    machine.write("proc/1/cgroup", "0::/node/worker.push@0\n");
    machine.write("cgroup/node/worker.push@0/cgroup.procs", "1\n");
    machine.write("cgroup/node/worker.push@0/memory.max", "100\n");
    machine.write("cgroup/node/memory.max", "3000\n");
    machine.write("cgroup/node/memory.current", "2900\n");
    machine.write("cgroup/node/memory.stat", "inactive_file 500\nactive_file 400\n");
    assert_eq!(machine.measure(2, 0, &[(0, 0)]).node.free_memory_bytes, 1000);
}

#[test]
fn disk_is_the_limit_of_channel_workers_only_while_cpus_are_idle() {
    let channel = Daemon::Worker(Pool::Channel);
    let mut machine = Machine::new(1);
    machine.workers[0].0.daemon = channel;
    machine.measure(0, 0, &[(0, 0)]);
    machine.write("disk", "1 0 8 1 9 0 72 5 0 950 6\n");
    assert_eq!(machine.measure(1, 900, &[(100, 0)]).bottleneck(channel), Bottleneck::Disk);
    machine.write("disk", "1 0 8 1 9 0 72 5 0 1900 6\n");
    assert_eq!(machine.measure(2, 900, &[(200, 0)]).bottleneck(channel), Bottleneck::None);
}

#[test]
fn new_process_is_measured_after_a_whole_interval() {
    let mut machine = Machine::new(1);
    machine.measure(0, 0, &[(0, 0)]);
    machine.workers[0].1 = 2;
    assert_eq!(machine.measure(1, 0, &[(0, 0), (900, 0)]), LoadSample::default());
    assert_eq!(machine.measure(2, 0, &[(0, 0), (1400, 0)]).pools[&PUSH].busy, 0.5);
}

#[test]
fn running_time_is_measured_without_schedstat() {
    let mut machine = Machine::new(1);
    let stat = |ticks: u64| format!("1 (a) b) R 0 1 1 0 -1 4 9 9 9 9 {ticks} {ticks} 7 7\n");
    machine.write("proc/1/task/1/stat", &stat(0));
    machine.measure(0, 0, &[]);
    machine.write("proc/1/task/1/stat", &stat(procfs::ticks_per_second()));
    assert_eq!(machine.measure(4, 0, &[]).pools[&PUSH].busy, 0.5);
}

#[test]
fn late_measurement_is_not_followed_by_a_short_interval() {
    let mut machine = Machine::new(0);
    machine.meter.measure(Duration::from_millis(1002), &[]);
    assert_eq!(machine.meter.next_due(), Duration::from_secs(2));
    machine.meter.measure(Duration::from_millis(2900), &[]);
    assert_eq!(machine.meter.next_due(), Duration::from_secs(4));
}
