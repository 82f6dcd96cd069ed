//! All limits and timeouts of the supervisor.

use std::time::Duration;

pub use wk_ctl::limits::{CALL_TIMEOUT, CLOSE_DEADLINE, QUIESCE_DEADLINE, SLOTS_MAX};
use wk_os::backoff::Backoff;

/// Backlog of the public listeners. It is large, so that clients can connect while the gateway does not accept yet.
pub const LISTEN_BACKLOG: i32 = 16_384;
/// Backlog of the sockets between the processes of a node.
pub const LINK_BACKLOG: i32 = 4_096;
/// Backlog of the supervisor's own sockets.
pub const CONTROL_BACKLOG: i32 = 128;
/// Backoff between attempts of the first start.
pub const START_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));
/// Interval at which the first start looks for an IP address that the machine does not have yet.
pub const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of crashes within [`CRASH_LOOP_WINDOW`] that count as a crash loop.
pub const CRASH_LOOP_COUNT: usize = 5;
/// Window of [`CRASH_LOOP_COUNT`].
pub const CRASH_LOOP_WINDOW: Duration = Duration::from_secs(60);
/// Maximum number of restarts within [`RESTART_WINDOW`], for all instances together. The first restart of an instance
/// does not count.
pub const RESTARTS_PER_WINDOW_MAX: usize = 10;
/// Window of [`RESTARTS_PER_WINDOW_MAX`].
pub const RESTART_WINDOW: Duration = Duration::from_secs(10);
/// After this many crashes before Ready, a start operation is rolled back.
pub const START_ATTEMPTS: u32 = 3;
/// A newly installed program is rejected when it has ended this often before it was ready.
pub const FALLBACK_EARLY_EXITS: u32 = 2;
const _: () = assert!(FALLBACK_EARLY_EXITS < START_ATTEMPTS, "the fallback comes before the rollback of a start");
/// A newly installed program is rejected when it has crashed this often before it was ready for `backoff.resetAfter`.
pub const FALLBACK_CRASHES: u32 = 3;
/// A failed roll waits at most this long for its instances to return to their previous programs. Then it ends, and they
/// continue to return.
pub const FALLBACK_WAIT_MAX: Duration = Duration::from_secs(120);
/// After the first failure, a start waits at most this long for daemons that are still starting, so that it can report
/// their failures too.
pub const START_FAILURE_GRACE: Duration = Duration::from_secs(3);
/// When the required daemons are ready, a start waits this long for optional daemons before it reports its result.
pub const OPTIONAL_DAEMON_GRACE: Duration = Duration::from_secs(2);
/// Time to write a core file between SIGABRT and SIGKILL.
pub const ABORT_GRACE: Duration = Duration::from_secs(5);
/// A process that still exists this long after SIGKILL is Stuck.
pub const KILL_GRACE: Duration = Duration::from_secs(10);
/// Deadline of every step after a second signal or `--fast`.
pub const FAST_STOP_DEADLINE: Duration = Duration::from_secs(1);
/// Deadline of a drain, from SIGTERM to exit.
pub const TERM_DEADLINE: Duration = Duration::from_secs(10);
/// Drain deadline of the cluster daemon, which flushes memory to disk.
pub const TERM_DEADLINE_CLUSTER: Duration = Duration::from_secs(30);
/// Drain deadline of the gateway, which waits for its clients. Source: config schema, `stopTimeout`.
pub const TERM_DEADLINE_GATEWAY: Duration = Duration::from_secs(45);
/// Time limit for a stop of the whole node. After it, each step gets only [`FAST_STOP_DEADLINE`]. Source: config
/// schema, `supervisor.stopTimeout`.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(75);
/// A lost health connection is retried for this long before it counts as a hang.
pub const HEALTH_GRACE: Duration = Duration::from_secs(5);
/// Delay before a lost health stream is opened again.
pub const HEALTH_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timeout of a call to a daemon's admin service: metrics, components, log filter.
pub const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between two checks for logs over `supervisor.logBytes`. A log can exceed this size by what is written in
/// between.
pub const LOG_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of commands that wait for the engine. More are refused with `RESOURCE_EXHAUSTED`.
pub const COMMANDS_MAX: usize = 64;
/// Process events queued from the watching tasks to the engine. A task waits when the queue is full.
pub const ENGINE_MESSAGES_MAX: usize = 1024;
/// Maximum number of events of one operation queued for a slow reader. Then the reader is dropped, and the operation
/// continues.
pub const OP_EVENTS_MAX: usize = 1024;
/// Maximum number of operations that wait for others. More are refused (exit code 75).
pub const OPS_WAITING_MAX: usize = 16;
/// Number of finished operations whose results are kept, for queries and for retries with the same idempotency key.
pub const OPS_DONE_MAX: usize = 64;
/// Past events of one operation that a later caller still receives.
pub const OP_HISTORY_MAX: usize = 64;
/// In a rolling restart, a new process must be Ready for this long before the next instance is replaced.
pub const MIN_READY_TIME: Duration = Duration::from_secs(2);
/// Number of past starts whose times are kept, to estimate the next one.
pub const START_HISTORY_MAX: usize = 5;
/// Events kept in memory.
pub const EVENT_RING_CAPACITY: usize = 4096;
/// Events queued from the engine to the control thread. More are dropped and counted.
pub const EVENTS_QUEUE_MAX: usize = 1024;
/// Maximum number of events by which a subscriber may lag. Beyond that, it is told how many it missed, and is
/// disconnected.
pub const EVENT_LAG_MAX: usize = 512;
/// The event file is moved to `.1` above this size. Unit: bytes.
pub const EVENT_FILE_BYTES_MAX: u64 = 16 << 20;
/// Forwarded calls and checks of one user that may be in progress. More are refused with `RESOURCE_EXHAUSTED`.
pub const SLOW_CALLS_PER_USER_MAX: usize = 16;
/// Repetitions of a forwarded call are recorded once in this time.
pub const FORWARDED_CALL_EVENT_INTERVAL: Duration = Duration::from_secs(600);
/// Messages of one event or log stream queued for its reader. The stream waits when the queue is full.
pub const STREAM_QUEUE_MAX: usize = 64;
/// A watcher of the status gets a new snapshot at least this often, because CPU, memory and binaries change without an
/// event.
pub const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Longest time between the clone of a child and its exec. During it the child has copies of the supervisor's
/// descriptors.
pub const FORK_TO_EXEC_TIMEOUT: Duration = Duration::from_secs(1);

/// Descriptor numbers below this are reserved for those passed to a child. The supervisor moves its own above them
/// first.
pub const RESERVED_LOW_FDS: i32 = 32;
/// Soft limit of open files, which the supervisor sets for itself and its children.
pub const NOFILE_SOFT_LIMIT: u64 = 1 << 20;
/// Time from SIGTERM to SIGKILL for processes that a killed supervisor left.
pub const LEFTOVER_DEADLINE: Duration = Duration::from_secs(5);
/// Time from SIGTERM to SIGKILL for a cluster daemon that a killed supervisor left.
pub const LEFTOVER_DEADLINE_CLUSTER: Duration = Duration::from_secs(15);

const _: () = assert!(FAST_STOP_DEADLINE.as_millis() < TERM_DEADLINE.as_millis(), "fast shortens");
const _: () =
    assert!(TERM_DEADLINE.as_millis() <= TERM_DEADLINE_CLUSTER.as_millis(), "the store gets the longest time");
/// Longest wait until the processes that a dead daemon left in its control group have ended. The kernel needs 2 ms.
pub const CGROUP_EMPTY_TIMEOUT: Duration = Duration::from_millis(500);
/// After a takeover, the old node table stays published until the adopted processes answer health checks, but at most
/// this long.
pub const ADOPT_CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait for a process that a killed supervisor had just forked. It can only be identified after its exec.
pub const SPAWN_INTENT_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for the exit status of a process that is not our child. Its parent has to reap it first.
pub const EXIT_STATUS_TIMEOUT: Duration = Duration::from_millis(200);
/// Timeout of the trial run of a new supervisor binary.
pub const REEXEC_TRIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the trials of all programs before a roll, which is refused then. It is below the 5 s for which `wkctl`
/// waits for a response.
pub const PROGRAM_TRIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Size of each output of a trial. Further writes of the program fail. Unit: bytes.
pub const TRIAL_OUTPUT_BYTES_MAX: u64 = 64 << 10;
/// Part of the output of a trial that a refusal quotes. Unit: characters.
pub const TRIAL_QUOTE_CHARS_MAX: usize = 4096;
/// Timeout for the reexec of a daemon: a trial of 5 s, 5 s for temporary obstacles, and the reexec itself.
pub const REEXEC_TIMEOUT: Duration = Duration::from_secs(15);
/// Steps of a reexec that take longer with more sockets: freeze, save, load, and load again after a rollback.
pub const REEXEC_SLOW_STEPS: u32 = 4;
/// Descriptors kept in reserve for the moment when no others are free. Source: `supervisor/tests/faults.md`, row 29.
pub const SPARE_FDS: usize = 16;
/// Descriptors that the supervisor needs for each instance: pidfd, two connections and their halves, and those of its
/// spawn.
pub const FDS_PER_INSTANCE: usize = 8;
/// Interval between measurements of a process whose deadline is extended while it makes progress.
pub const ACTIVITY_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Units of activity (1 ms of CPU, 64 KiB of input or output) within [`ACTIVITY_SAMPLE_INTERVAL`] that count as
/// progress. An idle daemon does one or two.
pub const ACTIVITY_UNITS_MIN: u64 = 20;
/// Progress older than this no longer counts.
pub const ACTIVITY_WINDOW: Duration = Duration::from_millis(2500);
/// Interval between two messages about a start that waits for other machines.
pub const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Longest time from spawn to ready for a daemon that makes progress.
pub const START_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Longest time to ready for the first start after a restore, which may repair the whole data. A start that is killed
/// earlier would have to begin again.
pub const FIRST_START_TIMEOUT_MAX: Duration = Duration::from_secs(86_400);
/// A cluster daemon that is still flushing is killed after this time.
pub const HARD_STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// Interval between two checks for missing sockets in the runtime folder. The check of the logs has the same period, so
/// that an idle control thread wakes only once for both.
pub const SOCKET_CHECK_INTERVAL: Duration = wk_ctl::limits::SOCKET_CHECK_INTERVAL;
const _: () = assert!(SOCKET_CHECK_INTERVAL.as_millis() == LOG_CHECK_INTERVAL.as_millis());
/// Longest restart delay that an operator can set when killing a process. For a longer delay, stop the instance.
pub const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);
/// Delay after a failed accept. The usual cause is that no descriptors are free.
pub const ACCEPT_ERROR_BACKOFF: Duration = Duration::from_millis(50);
/// A pool grows when its saturated load samples outnumber the others by this count.
pub const GROW_AFTER_SAMPLES: u32 = 4;
/// Least memory that is planned for a new worker.
pub const WORKER_MEMORY_BYTES_MIN: u64 = 64 << 20;
/// A pool shrinks only to a size at which no worker would be busier than this, even in the busiest seconds.
pub const SHRINK_BUSY_SHARE: f64 = 0.75;
/// Time for which fewer workers must suffice before a pool shrinks. It doubles with each premature shrink.
pub const SHRINK_DELAY: Backoff = Backoff::new(Duration::from_secs(180), Duration::from_secs(3_600));
/// After a shrink, the workers are busier while they load their new users and channels. No scale begins for this time.
pub const SHRINK_WARM_UP: Duration = Duration::from_secs(12);
/// A shrink was premature if the pool has to grow again within this time.
pub const PREMATURE_SHRINK_WINDOW: Duration = Duration::from_secs(1_800);
/// An automatic growth is given up if its buckets have not moved in this time.
pub const GROW_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for an automatic shrink. It is not urgent, so it may hold messages back only briefly.
pub const SHRINK_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after an automatic scale that was given up.
pub const AUTOSCALE_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// No automatic scale begins for this time after a change in the cluster, because a drain moves shards in steps.
pub const CLUSTER_SETTLE_TIME: Duration = Duration::from_secs(5);
