//! Open-loop load: pairs of users send at random times, at a given total rate, whether the server responds or not.
//!
//! Latency counts from the time when a message was due, so it includes the time for which the server made the sender
//! wait. A run has three phases: warm-up, the measured time, and recovery. Only the second has `--rate`.
//!
//! Light users have their own thread. On the saturated main thread, they would measure the delays of this program.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use tokio::task::{JoinSet, LocalSet, spawn_blocking};
use tokio::time::{Instant, sleep_until};
use wk_types::ChannelType;
use wk_wire::{RecvRef, Recvack, Sendack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::cpu::{as_f64, available_cpu_share};
use crate::idle::connect_all;
use crate::report::{Measurement, Report};
use outcomes::{Outcomes, RESPONSE_DEADLINE};

mod outcomes;

const WARM_UP: Duration = Duration::from_secs(2);
/// Length of the first and the last phase, if `--normal-rate` is given. At that rate, it takes longer until all
/// channels exist.
const NORMAL_PHASE: Duration = Duration::from_secs(6);
const LIGHT_USER_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Longest wait for [`Traffic::is_complete`] after the last message. A SENDACK can take 30 s, and the server closes a
/// connection that is idle for 3 minutes.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(90);

/// Times of the phases, since the start of the run.
#[derive(Debug, Clone)]
struct Phases {
    measured: std::ops::Range<Duration>,
    end: Duration,
}

/// Chooses the receivers of a run, and can add other requests to it.
pub(crate) trait Traffic: Send + Sync {
    /// Channel id for message number `n` of a user.
    fn next_receiver(&self, options: &Options, index: usize, n: usize) -> String;
    /// The `client_seq` of `ack` is the number of the message.
    fn on_sendack(&self, _options: &Options, _index: usize, _ack: &Sendack<'_>) {}
    fn on_recv(&self, _options: &Options, _index: usize, _recv: &RecvRef<'_>) {}
    fn on_close(&self, _index: usize) {}
    /// While this is false, the connections stay open after the last message.
    fn is_complete(&self) -> bool {
        true
    }
}

/// Each user writes to one partner.
struct Pairs;

impl Traffic for Pairs {
    fn next_receiver(&self, options: &Options, index: usize, _: usize) -> String {
        format!("{}{}", options.prefix, index ^ 1)
    }
}

/// What the users of a run share.
struct Run {
    options: Options,
    traffic: Arc<dyn Traffic>,
    start: Instant,
    phases: Phases,
    outcomes: Mutex<Outcomes>,
}

pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    Ok(run_with(options, Arc::new(Pairs)).await?.0)
}

/// Also returns the start of the run, to which [`parse_due`] refers.
pub(crate) async fn run_with(options: &Options, traffic: Arc<dyn Traffic>) -> anyhow::Result<(Report, Instant)> {
    ensure!(options.rate > 0, "--rate is missing");
    ensure!(options.light_users < options.connections, "--light-users must be less than --connections");
    let cpu_share = available_cpu_share();
    let Options { first, connections, light_users, .. } = *options;
    let light_options = Options { connections: light_users, ..options.clone() };
    let heavy_options =
        Options { first: first + light_users, connections: connections - light_users, ..options.clone() };
    let clients = connect_all(&heavy_options).await?;
    let (warm_up, recovery) = options.normal_rate.map_or((WARM_UP, Duration::ZERO), |_| (NORMAL_PHASE, NORMAL_PHASE));
    let measured = warm_up..warm_up + options.duration();
    let end = measured.end + recovery;
    let phases = Phases { measured, end };
    let outcomes = Mutex::new(Outcomes::new(phases.measured.clone()));
    let run = Arc::new(Run { options: options.clone(), traffic, start: Instant::now(), phases, outcomes });
    let light_run = Arc::clone(&run);
    let light_thread = spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { anyhow::Ok(run_users(connect_all(&light_options).await?, 0, &light_run).await) })
    });
    let measure = async {
        sleep_until(run.start + run.phases.measured.start).await;
        Measurement::run(options, cpu_share, sleep_until(run.start + run.phases.measured.end)).await
    };
    let ((measurement, ()), heavy_closed) = tokio::join!(measure, run_users(clients, light_users, &run));
    let closed = heavy_closed + light_thread.await??;
    let (counts, mut details) = std::mem::take(&mut *run.outcomes.lock()).summarize(options.normal_rate.is_some());
    details.insert("closed", as_f64(closed as u64));
    Ok((Report { details, ..Report::new("rate", options.connections, 0, counts, &measurement) }, run.start))
}

/// Runs users on this thread until the run ends. Returns the number of connections that have failed.
async fn run_users(clients: Vec<Client>, first_index: usize, run: &Arc<Run>) -> usize {
    let local = LocalSet::new();
    let mut tasks = JoinSet::new();
    for (index, client) in (first_index..).zip(clients) {
        let run = Arc::clone(run);
        let user = async move {
            // A user ends only if its connection fails.
            run_user(client, index, &run).await.ok();
            run.traffic.on_close(index);
        };
        tasks.spawn_local_on(user, &local);
    }
    let wait_for_responses = async {
        sleep_until(run.start + run.phases.end).await;
        while run.outcomes.lock().unanswered() > 0 && run.start.elapsed() < run.phases.end + RESPONSE_DEADLINE {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        while !run.traffic.is_complete() && run.start.elapsed() < run.phases.end + COMPLETION_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    local.run_until(wait_for_responses).await;
    std::iter::from_fn(|| tasks.try_join_next()).count()
}

impl Run {
    /// Returns the time of a user's next message.
    fn next_due(&self, previous: Duration, is_light: bool) -> Duration {
        if is_light {
            return previous + LIGHT_USER_INTERVAL;
        }
        let Options { rate, normal_rate, connections, light_users, .. } = self.options;
        let measured = &self.phases.measured;
        let rate = if measured.contains(&previous) { rate } else { normal_rate.unwrap_or(rate) };
        let mean_s = as_f64((connections - light_users) as u64) / f64::from(rate);
        let due = previous + random_interval(mean_s);
        // The intervals have no memory, so a new one can begin where the rate changes.
        let rate_change = [measured.start, measured.end].into_iter().find(|time| previous < *time && *time <= due);
        rate_change.map_or(due, |time| self.next_due(time, false))
    }
}

/// Time between two events of a Poisson process.
pub(crate) fn random_interval(mean_s: f64) -> Duration {
    Duration::from_secs_f64(-(1.0 - fastrand::f64()).ln() * mean_s)
}

/// Returns the time when a received message was due. Its `client_msg_no` begins with it.
pub(crate) fn parse_due(client_msg_no: &str) -> anyhow::Result<Duration> {
    let micros = client_msg_no.split('-').next().and_then(|digits| digits.parse().ok());
    micros.map(Duration::from_micros).context("a message of another program")
}

async fn run_user(mut client: Client, index: usize, run: &Run) -> anyhow::Result<()> {
    let is_light = index < run.options.light_users;
    let payload = vec![b'x'; run.options.payload];
    let pid = std::process::id();
    let mut due =
        if is_light { LIGHT_USER_INTERVAL.mul_f64(fastrand::f64()) } else { run.next_due(Duration::ZERO, false) };
    // Time when each message was due, by its sequence. The first sequence is 1.
    let mut due_times = vec![Duration::ZERO];
    loop {
        while due <= run.start.elapsed() && due < run.phases.end {
            let client_msg_no = format!("{}-{pid:x}-{}", due.as_micros(), due_times.len());
            let peer_uid = run.traffic.next_receiver(&run.options, index, due_times.len());
            due_times.push(due);
            client.queue_send(&peer_uid, ChannelType::PERSON, &client_msg_no, &payload)?;
            run.outcomes.lock().on_send(due, is_light);
            due = run.next_due(due, is_light);
        }
        client.flush().await?;
        let read = client.read_frames(|frame, out| {
            let mut outcomes = run.outcomes.lock();
            match frame {
                ServerFrame::Sendack(ack) => {
                    let due = *due_times.get(ack.client_seq as usize).context("a SENDACK without a SEND")?;
                    outcomes.on_sendack(due, run.start.elapsed(), ack.reason.is_success(), is_light);
                    run.traffic.on_sendack(&run.options, index, &ack);
                }
                ServerFrame::Recv(recv) => {
                    outcomes.on_recv(parse_due(recv.client_msg_no)?, run.start.elapsed(), is_light);
                    run.traffic.on_recv(&run.options, index, &recv);
                    let receipt =
                        Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    encode::recvack(out, &receipt, VERSION);
                }
                _ => {}
            }
            Ok(())
        });
        tokio::select! {
            result = read => result?,
            () = sleep_until(run.start + due), if due < run.phases.end => {}
        }
    }
}
