//! Measures CPU and memory of processes when a client asks. Results are reused for a moment, so that many clients cost
//! no more than one.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use procfs::process::LimitValue;
use wk_ctl::resource_usage::{ResourceUsage, read_usage};

use crate::os::proc;
use crate::process_table::State;

/// A measurement is reused for this long.
const CACHE_TTL: Duration = Duration::from_millis(500);
/// At this number of cached measurements, the expired ones are removed.
const CACHE_ENTRIES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    /// CPU time, memory, open files.
    pub usage: ResourceUsage,
    /// Limit of open files. 0: unknown.
    pub fds_max: u64,
    /// Memory limit of its control group or of one above it. 0: none. Unit: bytes.
    pub memory_max: u64,
}

/// Process id, incarnation and state. The state is part of the key because a process that has just been spawned has
/// almost no memory and no files, and these values must not be reported once it is ready.
type CacheKey = (u32, u64, State);

/// Recent measurements.
#[derive(Debug, Default)]
pub struct Sampler {
    cache: Mutex<HashMap<CacheKey, (Instant, Sample)>>,
}

impl Sampler {
    /// Measures a process. Empty for pid 0. `incarnation` distinguishes processes that had the same pid.
    #[must_use]
    pub fn sample(&self, pid: u32, incarnation: u64, state: State) -> Sample {
        if pid == 0 {
            return Sample::default();
        }
        let Ok(mut cache) = self.cache.lock() else { return read_sample(pid) };
        match cache.get(&(pid, incarnation, state)) {
            Some((at, sample)) if at.elapsed() < CACHE_TTL => *sample,
            _ => {
                if cache.len() >= CACHE_ENTRIES_MAX {
                    cache.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
                }
                let sample = read_sample(pid);
                cache.insert((pid, incarnation, state), (Instant::now(), sample));
                sample
            }
        }
    }
}

/// Whether the program file was replaced since the process started. False if it cannot be read, because the process may
/// be ending.
pub fn has_binary_changed(pid: u32, exe: &Path) -> bool {
    let running = file_id(Path::new(&format!("/proc/{pid}/exe")));
    let installed = file_id(exe);
    running.is_some() && installed.is_some() && running != installed
}

/// Device and inode of a file.
fn file_id(path: &Path) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|meta| (meta.dev(), meta.ino()))
}

fn read_sample(pid: u32) -> Sample {
    let limit = proc::process(pid).and_then(|process| Some(process.limits().ok()?.max_open_files.soft_limit));
    let fds_max = if let Some(LimitValue::Value(max)) = limit { max } else { 0 };
    let memory_max = wk_os::memory::cgroup_limit(pid).unwrap_or(0);
    Sample { usage: read_usage(pid), fds_max, memory_max }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_replaced_binary() {
        let own_pid = std::process::id();
        assert!(!has_binary_changed(own_pid, &fs::read_link("/proc/self/exe").unwrap()));
        assert!(has_binary_changed(own_pid, Path::new("/bin/sh")));
    }

    #[test]
    fn cache_is_keyed_by_process_and_state() {
        let own_pid = std::process::id();
        let sampler = Sampler::default();
        let fresh = (Instant::now() + Duration::from_secs(3600), Sample::default());
        sampler.cache.lock().unwrap().insert((own_pid, 1, State::Starting), fresh);
        assert_eq!(sampler.sample(own_pid, 1, State::Starting).fds_max, 0);
        assert!(sampler.sample(own_pid, 1, State::Ready).fds_max > 0);
        assert!(sampler.sample(own_pid, 2, State::Starting).fds_max > 0);
    }
}
