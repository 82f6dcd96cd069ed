//! A wave of logins: all clients connect at once, and retry until they are logged in. Each then sends its HTTP
//! requests, which are called its sync here, and stays connected.
//!
//! The clients must be cheap, because they share the machine with the server. So they have one public key, and do not
//! compute their session keys.

use std::cell::RefCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet, yield_now};
use tokio::time::{Instant, sleep, sleep_until};
use wk_wire::crypto::KeyPair;

use crate::Options;
use crate::client::Login;
use crate::cpu::{as_f64, available_cpu_share, round_to_3_decimals};
use crate::http::ApiClient;
use crate::report::Measurement;
use senders::Senders;

mod senders;

/// Time in which the senders create their channels.
const WARM_UP: Duration = Duration::from_secs(2);
/// Time before the wave in which the server's CPU time for the senders alone is measured.
const BASELINE_TIME: Duration = Duration::from_secs(3);
/// Shortest time between the starts of two attempts of a client.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of clients that start before those in progress run again. If all started together, the first would be silent
/// for so long that the server closes their connections.
const START_BATCH: usize = 64;
/// Source address of the first client. Each client has its own, so that abandoned attempts cannot use up the ports.
const FIRST_SOURCE_IP: Ipv4Addr = Ipv4Addr::new(127, 1, 0, 1);

/// Progress of all clients in one step: the login, or the sync.
#[derive(Debug, Clone, Default)]
struct Progress {
    attempts: u64,
    timeouts: u64,
    /// Attempts that were refused, or whose connection failed.
    errors: u64,
    last_error: String,
    successes: usize,
    last_success: Duration,
}

/// State that the clients share.
struct Wave {
    options: Options,
    /// Timeout of one attempt. `None`: no limit.
    timeout: Option<Duration>,
    client_key: String,
    start: Instant,
    /// One permit for each HTTP connection. Syncs wait for one, as in the connection pool of a backend.
    api_permits: Semaphore,
    idle_api_clients: RefCell<Vec<ApiClient>>,
    logins: RefCell<Progress>,
    syncs: RefCell<Progress>,
}

impl Progress {
    /// Time until all `clients` had succeeded, or the whole time of the run if some have not.
    fn seconds(&self, clients: usize, run_time: Duration) -> f64 {
        let time = if self.successes == clients { self.last_success } else { run_time };
        round_to_3_decimals(time.as_secs_f64())
    }
}

impl Wave {
    /// Returns the connections when all clients are logged in and synced.
    async fn run_clients(self: Rc<Self>) -> anyhow::Result<Vec<Login>> {
        let mut tasks = JoinSet::new();
        for index in 0..self.options.connections {
            let source_ip = Ipv4Addr::from_bits(FIRST_SOURCE_IP.to_bits() + u32::try_from(index)?);
            tasks.spawn_local(Rc::clone(&self).run_client(index, source_ip));
            if (index + 1).is_multiple_of(START_BATCH) {
                yield_now().await;
            }
        }
        let mut logins = Vec::new();
        while let Some(task) = tasks.join_next().await {
            logins.push(task??);
        }
        Ok(logins)
    }

    async fn run_client(self: Rc<Self>, index: usize, source_ip: Ipv4Addr) -> anyhow::Result<Login> {
        let options = &self.options;
        let login = loop {
            let retry_at = Instant::now() + RETRY_INTERVAL;
            let work = Box::pin(Login::perform(options, index, options.web_socket, source_ip, self.client_key.clone()));
            if let Some(login) = self.attempt(&self.logins, work).await {
                break login;
            }
            sleep_until(retry_at).await;
        };
        loop {
            let permit = self.api_permits.acquire().await?;
            let retry_at = Instant::now() + RETRY_INTERVAL;
            if self.attempt(&self.syncs, self.sync(index)).await.is_some() {
                return Ok(login);
            }
            drop(permit);
            sleep_until(retry_at).await;
        }
    }

    /// Runs `work` until the timeout, and counts its outcome. A timeout drops it, which closes its connection.
    async fn attempt<T>(
        &self,
        progress: &RefCell<Progress>,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> Option<T> {
        progress.borrow_mut().attempts += 1;
        let outcome = match self.timeout {
            Some(timeout) => tokio::time::timeout(timeout, work).await.ok(),
            None => Some(work.await),
        };
        let mut progress = progress.borrow_mut();
        match outcome {
            Some(Ok(output)) => {
                progress.successes += 1;
                progress.last_success = self.start.elapsed();
                return Some(output);
            }
            Some(Err(err)) => {
                progress.errors += 1;
                progress.last_error = format!("{err:#}");
            }
            None => progress.timeouts += 1,
        }
        None
    }

    async fn sync(&self, index: usize) -> anyhow::Result<()> {
        let uid = format!("{}{index}", self.options.prefix);
        for (path, body) in &self.options.requests {
            let idle_client = self.idle_api_clients.borrow_mut().pop();
            let mut api = match idle_client {
                Some(api) => api,
                None => ApiClient::connect(&self.options, index).await?,
            };
            let is_ok = api.post(path, &body.replace("{uid}", &uid)).await?;
            self.idle_api_clients.borrow_mut().push(api);
            ensure!(is_ok, "{path} was refused");
        }
        Ok(())
    }
}

/// Prints the report. The senders are the users after the clients of the wave.
pub(crate) async fn run(options: &Options, sender_addr: SocketAddr, timeout: Option<Duration>) -> anyhow::Result<()> {
    let cpu_share = available_cpu_share();
    let clients = options.connections;
    let sender_options = Options {
        addrs: vec![sender_addr],
        first: clients,
        connections: options.senders,
        web_socket: false,
        tls: None,
        ..options.clone()
    };
    let senders = Senders::start(sender_options).await?;
    sleep(WARM_UP).await;
    let baseline_start = Instant::now();
    let (baseline, ()) = Measurement::run(options, cpu_share, sleep(BASELINE_TIME)).await;
    let wave = Rc::new(Wave {
        options: options.clone(),
        timeout,
        client_key: KeyPair::generate()?.public_b64(),
        start: Instant::now(),
        api_permits: Semaphore::new(options.in_flight),
        idle_api_clients: RefCell::default(),
        logins: RefCell::default(),
        syncs: RefCell::default(),
    });
    let local = LocalSet::new();
    let task = local.spawn_local(Rc::clone(&wave).run_clients());
    let work = local.run_until(tokio::time::timeout(options.duration(), task));
    let (measurement, outcome) = Measurement::run(options, cpu_share, work).await;
    let end = Instant::now();
    // The connections stay open until the senders have stopped, also those of unfinished tasks in `local`.
    let _connections = match outcome {
        Ok(task) => task.context("a client has panicked")??,
        Err(_) => Vec::new(),
    };
    let sends = senders.stop().await?;
    let logins = wave.logins.take();
    let syncs = wave.syncs.take();
    let login_s = logins.seconds(clients, measurement.elapsed);
    let report = json!({
        "clients": clients,
        "logged_in": logins.successes,
        "login_s": login_s,
        "rate_per_s": (as_f64(logins.successes as u64) / login_s).round(),
        "attempts": logins.attempts,
        "login_timeouts": logins.timeouts,
        "login_errors": logins.errors,
        "last_login_error": logins.last_error,
        "synced": syncs.successes,
        "sync_s": syncs.seconds(clients, measurement.elapsed),
        "syncs_failed": syncs.timeouts + syncs.errors,
        "last_sync_error": syncs.last_error,
        "sends": sends.count_due(wave.start..end),
        "send_share": sends.prompt_share(wave.start..end),
        "send_share_before": sends.prompt_share(baseline_start..wave.start),
        "senders_closed": sends.closed,
        "cpu_share": cpu_share,
    });
    let mut fields = report.as_object().cloned().unwrap_or_default();
    fields.extend(cpu_per_login(&measurement, &baseline, logins.successes).map(|(key, value)| (key.to_owned(), value)));
    crate::print_line(&serde_json::to_string(&fields)?);
    Ok(())
}

/// CPU time for each successful login with its sync. Except in `gross_cpu_us`, the server's share is reduced by what it
/// would have used for the senders alone. Unit: µs.
fn cpu_per_login(wave: &Measurement, baseline: &Measurement, logins: usize) -> [(&'static str, Value); 4] {
    let logins = logins.max(1) as u64;
    let baseline_us = baseline.after.cpu_per_message(&baseline.before, logins);
    let time_ratio = wave.elapsed.div_duration_f64(baseline.elapsed);
    let mut process_us = wave.after.cpu_per_message(&wave.before, logins);
    let gross_us: f64 = process_us.values().sum();
    for (name, us) in &mut process_us {
        let senders_us = baseline_us.get(name).copied().unwrap_or(0.0) * time_ratio;
        *us = round_to_3_decimals((*us - senders_us).max(0.0));
    }
    [
        ("server_cpu_us", json!(round_to_3_decimals(process_us.values().sum()))),
        ("gross_cpu_us", json!(round_to_3_decimals(gross_us))),
        ("process_cpu_us", json!(process_us)),
        ("client_cpu_us", json!(round_to_3_decimals(as_f64(wave.client_cpu_ns) / 1e3 / as_f64(logins)))),
    ]
}
