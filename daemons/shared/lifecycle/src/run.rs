//! Common `main` of all daemons.

use std::io::Write;
use std::os::unix::net::UnixListener;
use std::process::ExitCode;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::exfiltrator::origin::WithOrigin;
use signal_hook_tokio::SignalsInfo;
use tokio::task::LocalSet;
use tokio_util::sync::CancellationToken;
use wk_config::Env;
use wk_rpc::ServeOptions;
use wk_types::Daemon;

use crate::args::Args;
use crate::context::{self, Context};
use crate::exit::{Exit, Failure, OrExit};
use crate::health::DRAIN_SERVICE;
use crate::launch::{Launch, record_exit};
use crate::log_file::follow_log_rotation;
use crate::membership::Membership;
use crate::reexec::ReexecStep;
use crate::{heap, panic, reexec, rpc};

/// Interval at which `wk.drain` is updated during the drain.
const DRAIN_TICK: Duration = Duration::from_millis(100);
/// Tasks that still run after the service function has returned get at least this time, even after the drain deadline.
const JOIN_GRACE: Duration = Duration::from_millis(200);

/// A worker that is asked to stop waits at most this long for others to take over its buckets, and then drains.
/// This time plus the stop timeout must be below the unit's `TimeoutStopSec=` (30 s).
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Service function of a daemon. It is boxed, so that the code around it is compiled once for all daemons.
type BoxedMain<'a> = Box<dyn FnOnce(Context) -> LocalBoxFuture<'a, Result<(), Failure>> + 'a>;

/// Description of a daemon's program.
#[derive(Debug, Clone, Copy)]
pub struct DaemonSpec {
    /// Daemon of this program. The supervisor must have launched the same one.
    pub daemon: Daemon,
    /// Health names of its parts: `wk.<daemon>.<part>`.
    pub components: &'static [&'static str],
}

/// Runs a daemon and returns its exit code. `main` gets the context. It must drain and return after
/// [`Context::shutdown_token`] was cancelled. It runs on a current-thread runtime inside a `LocalSet`, so `spawn_local`
/// works.
pub fn run<F, Fut>(spec: DaemonSpec, args: &Args, main: F) -> ExitCode
where
    F: FnOnce(Context) -> Fut,
    Fut: Future<Output = Result<(), Failure>>,
{
    match start(spec, args, Box::new(|context| Box::pin(main(context)))) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            // If no log subscriber exists yet, write to standard error.
            tracing::error!(err = failure.error_chain(), "{} failed", spec.daemon);
            if !tracing::enabled!(tracing::Level::ERROR) {
                print_stderr(&format!("{}: {}", spec.daemon, failure.error_chain()));
            }
            panic::run_fatal_hook(&failure.error_chain());
            failure.exit.into()
        }
    }
}

fn start(spec: DaemonSpec, args: &Args, main: BoxedMain<'_>) -> Result<Exit, Failure> {
    let env = Env::from_process();
    if args.ended {
        return record_exit(spec.daemon, args, &env)
            .map(|()| Exit::Success)
            .map_err(|e| Failure::new(e.exit_code(), e));
    }
    panic::install_hook();
    if spec.daemon == Daemon::Gateway {
        heap::limit_thread_heaps();
    }
    let launch = Launch::from_env(spec.daemon, args, &env).map_err(|e| Failure::new(e.exit_code(), e))?;
    reexec::inject_fault(ReexecStep::Start, launch.config.mode, &launch.reexec_state)?;
    if args.check_config {
        for warning in &launch.warnings {
            print_stderr(warning);
        }
        return Ok(Exit::Success);
    }
    let filter = env.get("WK_LOG").unwrap_or(launch.config.log_filter());
    let log_handle = wk_telemetry::init_logging(filter, wk_telemetry::LogFormat::from_name(env.get("WK_LOG_FORMAT")))
        .or_exit(Exit::BadConfig)?;
    wk_telemetry::trace::set_enabled(launch.config.trace.messages);
    let last_end = launch.last_exit;
    tracing::info!(instance = %launch.instance, generation = launch.generation, pid = std::process::id(), ?last_end,
        "starting");
    for warning in &launch.warnings {
        tracing::warn!(warning, "configuration");
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().or_exit(Exit::Temporary)?;
    let mut launch = launch;
    let own_sockets = launch.is_systemd_native.then(|| Launch::socket_paths(launch.instance, &launch.runtime_dir));
    // The cluster daemon hosts the node table. The other daemons get their spawn counter when they join.
    let membership = if launch.is_systemd_native && spec.daemon != Daemon::Cluster {
        Some(runtime.block_on(Membership::for_launch(&launch)))
    } else {
        None
    };
    if let Some(membership) = &membership {
        launch.generation = membership.generation();
    }
    let context = Context::new(launch, spec.components, Some(log_handle));
    let outcome = LocalSet::new().block_on(&runtime, run_in_runtime(context, membership, main));
    // Blocked threads must not delay the exit.
    runtime.shutdown_timeout(JOIN_GRACE);
    for path in own_sockets.into_iter().flat_map(|(health, link)| [health, link]) {
        // Nothing listens any more. If a file cannot be removed, the next run replaces it.
        drop(std::fs::remove_file(path));
    }
    outcome
}

/// Runs the process inside the runtime.
async fn run_in_runtime<F, Fut>(context: Context, membership: Option<Membership>, main: F) -> Result<Exit, Failure>
where
    F: FnOnce(Context) -> Fut,
    Fut: Future<Output = Result<(), Failure>>,
{
    let mut signals = SignalsInfo::<WithOrigin>::new([SIGTERM, SIGINT]).or_exit(Exit::Bug)?;
    crate::stop_signal::register(&[SIGTERM, SIGINT]).or_exit(Exit::Bug)?;
    let is_reexec = context.is_reexec_pending();
    if is_reexec {
        reexec::unblock_signals();
    }
    let health = context.take_listener("health").map(UnixListener::from);
    let health = health.ok_or_else(|| Failure::new(Exit::Usage, "descriptor health is missing"))?;
    let server_shutdown = CancellationToken::new();
    let options = ServeOptions { identity: Some(context.identity().to_owned()), raw_handlers: Vec::new() };
    let health_server =
        tokio::spawn(wk_rpc::serve(health, rpc::routes(&context), options, server_shutdown.clone().cancelled_owned()));
    let log_rotation = context.take_listener("log").map(|socket| tokio::spawn(follow_log_rotation(socket)));
    let watchdog = tokio::spawn(context.notifier().run_watchdog(context.inner.health.clone()));
    let heap_trim = tokio::spawn(heap::trim_periodically(context.instance().daemon));
    let membership = membership.map(|m| tokio::spawn(m.run(context.clone())));
    // After a reexec, the supervisor does not repeat `Activate` and `Admit`, because it already sent them to the
    // previous program.
    if is_reexec || (!context.is_supervised() && membership.is_none()) {
        context.tasks().spawn({
            let context = context.clone();
            async move { context.activate_and_allow_clients().await }
        });
    }
    let mut main = std::pin::pin!(main(context.clone()));
    let mut superseded = std::pin::pin!(context.wait_superseded());
    let mut leave_deadline = None;
    let shutdown = context.shutdown_token();
    let outcome = loop {
        // Cancel-safe: signals stay queued, the service future is polled in place, and the others are timers.
        tokio::select! {
            result = &mut main => break result.map(|()| Exit::Success),
            reason = &mut superseded => context::exit_superseded(reason),
            Some(signal) = signals.next() => {
                let from = signal.process.as_ref().map(|p| (p.pid, p.uid));
                if context.drain_deadline().is_some() {
                    tracing::warn!(signal = signal.signal, ?from, "second signal: stopping at once");
                    break Ok(Exit::Failed);
                }
                if leave_deadline.is_none() && context.can_leave_gracefully() {
                    tracing::info!(signal = signal.signal, ?from, "leaving");
                    context.inner.leave_token.cancel();
                    leave_deadline = Some(tokio::time::Instant::now() + LEAVE_TIMEOUT);
                    continue;
                }
                tracing::info!(signal = signal.signal, ?from, "draining");
                context.begin_drain();
            }
            () = sleep_until_opt(leave_deadline), if context.drain_deadline().is_none() => {
                tracing::warn!("the buckets were not moved in time: draining");
                context.begin_drain();
            }
            // Another task has begun the drain. Loop again to wait for its deadline.
            () = shutdown.cancelled(), if context.drain_deadline().is_none() => {}
            () = sleep_until_opt(context.drain_deadline()) => {
                let in_flight = context.in_flight();
                let err = format!("drain deadline passed with {} unsettled, {} connections", in_flight.unsettled,
                    in_flight.connections);
                break Err(Failure::new(Exit::Bug, err));
            }
            () = tokio::time::sleep(DRAIN_TICK), if context.drain_deadline().is_some() => {
                context.inner.health.set(DRAIN_SERVICE, context.in_flight() != crate::InFlight::default());
            }
        }
    };
    let outcome = outcome.inspect_err(|failure| panic::run_fatal_hook(&failure.error_chain()));
    context.begin_drain();
    join_tasks(&context).await;
    watchdog.abort();
    heap_trim.abort();
    log_rotation.iter().for_each(tokio::task::JoinHandle::abort);
    // The end of the stream tells the host that this process has left.
    membership.iter().for_each(tokio::task::JoinHandle::abort);
    server_shutdown.cancel();
    // Health watches of the supervisor never end, so the server is aborted.
    health_server.abort();
    let in_flight = context.in_flight();
    tracing::info!(
        unsettled = in_flight.unsettled,
        retry_entries = in_flight.retry_entries,
        clean = outcome.is_ok(),
        "stopped"
    );
    outcome
}

async fn sleep_until_opt(deadline: Option<tokio::time::Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Waits for the tracked tasks until the drain deadline, and at least for [`JOIN_GRACE`].
async fn join_tasks(context: &Context) {
    context.tasks().close();
    let grace = tokio::time::Instant::now() + JOIN_GRACE;
    let deadline = context.drain_deadline().map_or(grace, |drain_deadline| drain_deadline.max(grace));
    if tokio::time::timeout_at(deadline, context.tasks().wait()).await.is_err() {
        tracing::warn!(tasks = context.tasks().len(), "tasks did not end in time");
    }
}

/// Writes a line to standard error, while there is no log subscriber.
fn print_stderr(line: &str) {
    drop(writeln!(std::io::stderr(), "{line}"));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use wk_config::Config;

    use super::*;
    use crate::launch::Launch;

    async fn run_drain(flushes: bool, duration: Duration) -> Result<Exit, Failure> {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        let policy = &mut config.supervisor.daemons.cluster;
        (policy.stop_timeout, policy.hard_stop_timeout) = (Some(Duration::from_secs(1)), Some(Duration::from_secs(20)));
        let launch = Launch::in_dir("cluster@0".parse().unwrap(), Arc::new(config), dir.path()).unwrap();
        let context = Context::new(launch, &[], None);
        let main = |context: Context| async move {
            context.begin_drain();
            if flushes {
                context.set_flushing();
            }
            tokio::time::sleep(duration).await;
            Ok(())
        };
        run_in_runtime(context, None, main).await
    }

    /// Catalogue row 23.
    #[tokio::test(start_paused = true)]
    async fn flushing_extends_drain_to_hard_stop_timeout() {
        assert_eq!(run_drain(true, Duration::from_secs(10)).await.unwrap(), Exit::Success);
        for (flushes, duration) in [(false, 10), (true, 30)] {
            let failure = run_drain(flushes, Duration::from_secs(duration)).await.unwrap_err();
            assert!(failure.source.to_string().contains("drain deadline passed"), "{failure:?}");
        }
    }
}
