//! A daemon that misbehaves on request, for tests. It implements all services of a daemon (health, lifecycle, admin).
//! It reads its faults from `$WK_FAULTS/<instance>`, as words separated by blanks, and writes the requests that it
//! receives to `$WK_FAULTS/events`, one per line. It passes the trial before a roll, with the version in
//! `$WK_FAULTS/version` if that file exists.
//!
//! | word | effect |
//! |---|---|
//! | `once` | the other words apply only to the first start (generation 1) |
//! | `log=TEXT` | writes TEXT (`_` is a blank) to standard error at the start |
//! | `clients=N` | has the metrics of a gateway with N clients that keep sending |
//! | `exit=CODE` | ends with this code before it serves anything |
//! | `exit-on-usr1=CODE` | on SIGUSR1, writes a line to its log and ends with this code |
//! | `crash=MS` | ends with code 1 this long after its activation |
//! | `never-ready` | accepts the activation, but never reports that it is ready |
//! | `waits=WHY` | after its activation, reports that it waits for WHY (`_` is a blank), until the word is removed |
//! | `slow-init=MS` | waits this long before it serves anything |
//! | `busy=MS` | uses the CPU for this long before it serves anything |
//! | `hang-on-usr1` | on SIGUSR1, blocks its executor forever |
//! | `health-closes-on-usr1` | on SIGUSR1, closes its health socket and keeps running |
//! | `flood=MIB` | writes this many MiB to standard error at the start |
//! | `unready-after=MS` | reports that it is ready, and this long afterwards that it is not |
//! | `ignore-term` | does not end on SIGTERM |
//! | `drain=MS` | needs this long to end |
//! | `holds` | does not end until the word is removed from its file; the word may be added while the daemon runs |
//! | `wrong-nonce` | answers health checks with the identity of another process |
//! | `grandchild` | starts a process in its own process group, and leaves it behind |
//! | `grandchild-session` | does the same, but the process has its own session |
//! | `grandchild-hidden` | does the same, and the process does not have the marker in its environment either |
//! | `orphan` | starts a process whose parent ends at once, and which ends soon afterwards |
//! | `daemonise` | leaves a process behind and ends with code 0 before it serves anything |
//! | `writes=PATH` | tries to create this file at the start, and records whether it could |
//! | `asks` | asks the supervisor for its status when it is ready, and records whether that was refused |
//! | `unsettled=N` | always reports this many unfinished items |
//! | `reexec=WHY` | refuses `Reexec` with the reason WHY (`_` is a blank); without this word the call is not
//! implemented | | `second-best=WHY` | reports that it uses a fallback mechanism named `less`, with the reason WHY |

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;
use wk_config::Env;
use wk_lifecycle::NamedFds;
use wk_proto::lifecycle::v1 as pb;
use wk_proto::lifecycle::v1::admin_server::{Admin, AdminServer};
use wk_proto::lifecycle::v1::lifecycle_server::{Lifecycle, LifecycleServer};
use wk_proto::supervisor::v1::StatusRequest;
use wk_proto::supervisor::v1::supervisor_client::SupervisorClient;

#[derive(Clone)]
struct FaultDaemon {
    instance: String,
    generation: String,
    faults_dir: PathBuf,
    faults: Arc<Vec<String>>,
    health: HealthReporter,
    activated: Arc<watch::Sender<bool>>,
    wait_reason: Arc<watch::Sender<String>>,
}

impl FaultDaemon {
    fn has_fault(&self, fault: &str) -> bool {
        self.faults.iter().any(|entry| entry == fault)
    }

    fn fault_value(&self, key: &str) -> Option<&str> {
        self.faults.iter().find_map(|entry| entry.strip_prefix(key)?.strip_prefix('='))
    }

    fn fault_duration(&self, key: &str) -> Option<Duration> {
        self.fault_value(key).map(|v| Duration::from_millis(v.parse().expect("a number of milliseconds")))
    }

    fn record_event(&self, event: &str) {
        let line = format!("{} {} {event}\n", self.instance, self.generation);
        let file = OpenOptions::new().create(true).append(true).open(self.faults_dir.join("events"));
        file.and_then(|mut f| f.write_all(line.as_bytes())).expect("the folder of faults can be written");
    }

    fn try_writes(&self) {
        for path in self.faults.iter().filter_map(|entry| entry.strip_prefix("writes=")) {
            let result = fs::write(path, "x");
            self.record_event(&format!("writes {path} {}", if result.is_ok() { "done" } else { "refused" }));
        }
    }

    /// Takes a lock that is held while this process lives. If another process of the instance holds it, records that
    /// two are running at the same time.
    fn lock_instance(&self) -> anyhow::Result<fs::File> {
        let file = fs::File::create(self.faults_dir.join(format!("{}.alone", self.instance)))?;
        if let Err(fs::TryLockError::WouldBlock) = file.try_lock() {
            self.record_event("not alone");
        }
        Ok(file)
    }

    async fn set_ready(&self, ready: bool) {
        let status = if ready { ServingStatus::Serving } else { ServingStatus::NotServing };
        self.health.set_service_status("wk.ready", status).await;
    }

    /// Waits for the activation, then applies the faults that come after it.
    async fn run_after_activation(&self) {
        let mut activated = self.activated.subscribe();
        activated.wait_for(|a| *a).await.expect("the sender is our own");
        if let Some(reason) = self.fault_value("waits") {
            self.wait_reason.send_replace(reason.replace('_', " "));
            while read_faults(&self.faults_dir, &self.instance, &self.generation)
                .iter()
                .any(|entry| entry.starts_with("waits="))
            {
                // Poll, because nothing signals a change of the file.
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            self.wait_reason.send_replace(String::new());
        }
        if !self.has_fault("never-ready") {
            self.set_ready(true).await;
        }
        if self.has_fault("asks") {
            self.record_event(if self.can_call_supervisor().await { "asks answered" } else { "asks refused" });
        }
        if let Some(after) = self.fault_duration("unready-after") {
            tokio::time::sleep(after).await;
            self.set_ready(false).await;
        }
        if let Some(after) = self.fault_duration("crash") {
            tokio::time::sleep(after).await;
            std::process::exit(1);
        }
    }

    async fn can_call_supervisor(&self) -> bool {
        let runtime_dir = self.faults_dir.parent().expect("the folder of faults is in the runtime folder");
        let channel = wk_rpc::dial(runtime_dir.join("control.sock")).await.expect("the supervisor listens");
        match SupervisorClient::new(channel).status(StatusRequest::default()).await {
            Err(status) if status.code() == tonic::Code::PermissionDenied => false,
            response => response.map(|_| true).expect("an answer"),
        }
    }

    fn spawn_grandchildren(&self) -> anyhow::Result<()> {
        let start =
            |program: &str, args: &[&str]| anyhow::Ok(std::process::Command::new(program).args(args).spawn()?.id());
        if self.has_fault("grandchild") {
            self.record_event(&format!("grandchild {}", start("sleep", &["1000"])?));
        }
        if self.has_fault("grandchild-session") {
            self.record_event(&format!("grandchild {}", start("setsid", &["sleep", "1000"])?));
        }
        if self.has_fault("grandchild-hidden") {
            let hidden = std::process::Command::new("setsid").args(["sleep", "1000"]).env_clear().spawn()?;
            self.record_event(&format!("grandchild {}", hidden.id()));
        }
        if self.has_fault("orphan") {
            start("sh", &["-c", "(sleep 0.1; exit 3) & exit 0"])?;
        }
        if self.has_fault("daemonise") {
            self.record_event(&format!("grandchild {}", start("setsid", &["sleep", "1000"])?));
            std::process::exit(0);
        }
        Ok(())
    }

    fn burn_cpu(&self) {
        let until = std::time::Instant::now() + self.fault_duration("busy").unwrap_or_default();
        while std::time::Instant::now() < until {
            std::hint::spin_loop();
        }
    }

    fn flood_stderr(&self) -> anyhow::Result<()> {
        let Some(mib) = self.fault_value("flood") else { return Ok(()) };
        let line = [b'x'; 1023];
        for _ in 0..mib.parse::<u32>()? * 1024 {
            std::io::stderr().write_all(&line)?;
            std::io::stderr().write_all(b"\n")?;
        }
        Ok(())
    }

    async fn wait_for_health_close(&self) {
        if !self.has_fault("health-closes-on-usr1") {
            std::future::pending::<()>().await;
        }
        signal(SignalKind::user_defined1()).expect("a handler for SIGUSR1").recv().await;
    }

    fn hang_on_usr1(&self) -> anyhow::Result<()> {
        if self.has_fault("hang-on-usr1") {
            let mut usr1 = signal(SignalKind::user_defined1())?;
            let daemon = self.clone();
            tokio::spawn(async move {
                usr1.recv().await;
                daemon.record_event("hangs");
                loop {
                    std::thread::park();
                }
            });
        }
        Ok(())
    }

    fn exit_on_usr1(&self) -> anyhow::Result<()> {
        if let Some(code) = self.fault_value("exit-on-usr1") {
            let code: i32 = code.parse()?;
            let mut usr1 = signal(SignalKind::user_defined1())?;
            tokio::spawn(async move {
                usr1.recv().await;
                drop(writeln!(std::io::stderr(), "the last word: {code}"));
                std::process::exit(code);
            });
        }
        Ok(())
    }

    async fn wait_for_shutdown(&self) {
        let mut term = signal(SignalKind::terminate()).expect("a handler for SIGTERM");
        while term.recv().await.is_some() {
            self.record_event("term");
            if !self.has_fault("ignore-term") {
                break;
            }
        }
        self.set_ready(false).await;
        tokio::time::sleep(self.fault_duration("drain").unwrap_or_default()).await;
        while read_faults(&self.faults_dir, &self.instance, &self.generation).iter().any(|entry| entry == "holds") {
            // Poll, because nothing signals a change of the file.
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        self.record_event("end");
    }
}

#[tonic::async_trait]
impl Lifecycle for FaultDaemon {
    async fn activate(&self, _: Request<pb::ActivateRequest>) -> Result<Response<pb::ActivateReply>, Status> {
        self.record_event("activate");
        self.activated.send_replace(true);
        let fallback = |reason: &str| pb::ActivateReply {
            mechanism: "less".into(),
            fallback_reason: reason.into(),
            ..Default::default()
        };
        let reply = self.fault_value("second-best").map(fallback).unwrap_or_default();
        Ok(Response::new(pb::ActivateReply { supports_reexec: self.fault_value("reexec").is_some(), ..reply }))
    }

    async fn admit(&self, _: Request<pb::AdmitRequest>) -> Result<Response<pb::AdmitReply>, Status> {
        self.record_event("admit");
        Ok(Response::new(pb::AdmitReply {}))
    }

    async fn quiesce(&self, _: Request<pb::QuiesceRequest>) -> Result<Response<pb::QuiesceReply>, Status> {
        self.record_event("quiesce");
        Ok(Response::new(pb::QuiesceReply {}))
    }

    async fn reexec(&self, _: Request<pb::ReexecRequest>) -> Result<Response<pb::ReexecReply>, Status> {
        self.record_event("reexec");
        let reason = self.fault_value("reexec").ok_or_else(|| Status::unimplemented("of an earlier release"))?;
        Ok(Response::new(pb::ReexecReply { why: reason.replace('_', " "), restart: false }))
    }

    async fn waits(&self, request: Request<pb::WaitsRequest>) -> Result<Response<pb::WaitsReply>, Status> {
        let mut wait_reason = self.wait_reason.subscribe();
        let reason = wait_reason
            .wait_for(|reason| *reason != request.get_ref().known)
            .await
            .expect("the sender is our own")
            .clone();
        Ok(Response::new(pb::WaitsReply { why: reason }))
    }

    async fn in_flight(&self, _: Request<pb::InFlightRequest>) -> Result<Response<pb::InFlightReply>, Status> {
        let unsettled = self.fault_value("unsettled").map_or(0, |v| v.parse().expect("a number"));
        Ok(Response::new(pb::InFlightReply { unsettled, ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Admin for FaultDaemon {
    async fn metrics(&self, _: Request<pb::MetricsRequest>) -> Result<Response<pb::MetricsReply>, Status> {
        let mut text = "# HELP fault_up Text.\n# TYPE fault_up gauge\nfault_up 1\n".to_owned();
        if let Some(clients) = self.fault_value("clients") {
            text += &format!(
                "app_conn_count_total {clients}\nwk_gateway_send_packets_total {}\n",
                wk_os::clock::monotonic_us()
            );
        }
        Ok(Response::new(pb::MetricsReply { text }))
    }

    async fn components(&self, _: Request<pb::ComponentsRequest>) -> Result<Response<pb::ComponentsReply>, Status> {
        let components = vec![pb::Component { name: "wk.fault.part".into(), serving: true, ..Default::default() }];
        Ok(Response::new(pb::ComponentsReply { components }))
    }

    async fn reread(&self, _: Request<pb::RereadRequest>) -> Result<Response<pb::RereadReply>, Status> {
        Ok(Response::new(pb::RereadReply {}))
    }

    async fn hops(&self, _: Request<pb::TraceRequest>) -> Result<Response<pb::TraceReply>, Status> {
        Ok(Response::new(pb::TraceReply::default()))
    }

    async fn set_log_filter(
        &self,
        _: Request<pb::SetLogFilterRequest>,
    ) -> Result<Response<pb::SetLogFilterReply>, Status> {
        Ok(Response::new(pb::SetLogFilterReply {}))
    }
}

fn read_faults(faults_dir: &std::path::Path, instance: &str, generation: &str) -> Vec<String> {
    let text = fs::read_to_string(faults_dir.join(instance)).unwrap_or_default();
    let faults: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
    if faults.iter().any(|entry| entry == "once") && generation != "1" { Vec::new() } else { faults }
}

fn main() -> anyhow::Result<()> {
    let env = Env::from_process();
    let var = |name: &str| env.get(name).map(str::to_owned).ok_or_else(|| anyhow::anyhow!("{name} is missing"));
    match std::env::args().nth(1).as_deref() {
        Some("--version") => {
            let version = fs::read_to_string(PathBuf::from(var("WK_FAULTS")?).join("version"));
            let version = version.as_deref().unwrap_or(env!("CARGO_PKG_VERSION"));
            return Ok(writeln!(std::io::stdout(), "wk-fault-child {version}")?);
        }
        // This daemon has no data, so it names no feature level.
        Some("--check-config" | "--features") => return Ok(()),
        _ => {}
    }
    let mut fds = NamedFds::inherit(&var("WK_LISTEN_FDS")?, &var("WK_LISTEN_FDNAMES")?)?;
    let identity = var("WK_INSTANCE")?;
    let mut parts = identity.split('/').map(str::to_owned);
    let instance = parts.next().unwrap_or_default();
    let generation = parts.next().unwrap_or_default();
    let incarnation = u64::from_str_radix(&parts.next().unwrap_or_default(), 16)?;
    let node_sock = PathBuf::from(var("WK_RUNTIME")?).join(wk_rpc::table::NODE_SOCKET);
    let faults_dir = PathBuf::from(var("WK_FAULTS")?);
    let faults = read_faults(&faults_dir, &instance, &generation);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        // This daemon has no connections to others, so it acknowledges each node table as soon as it arrives.
        let _table = wk_rpc::table::watch(node_sock, &instance, incarnation);
        let (health, health_service) = tonic_health::server::health_reporter();
        let daemon = FaultDaemon {
            instance,
            generation,
            faults_dir,
            faults: Arc::new(faults),
            health,
            activated: Arc::default(),
            wait_reason: Arc::default(),
        };
        daemon.record_event(&format!("spawn {} {}", std::process::id(), var("WK_LISTEN_FDNAMES")?));
        let _instance_lock = daemon.lock_instance()?;
        if let Some(text) = daemon.fault_value("log") {
            writeln!(std::io::stderr(), "{}", text.replace('_', " "))?;
        }
        let _log = fds.take("log").map(|socket| tokio::spawn(wk_lifecycle::follow_log_rotation(socket)));
        daemon.try_writes();
        if let Some(code) = daemon.fault_value("exit") {
            std::process::exit(code.parse()?);
        }
        daemon.flood_stderr()?;
        daemon.spawn_grandchildren()?;
        daemon.burn_cpu();
        daemon.hang_on_usr1()?;
        tokio::time::sleep(daemon.fault_duration("slow-init").unwrap_or_default()).await;
        daemon.set_ready(false).await;
        daemon.health.set_service_status("wk.live", ServingStatus::Serving).await;
        let identity = if daemon.has_fault("wrong-nonce") { "somebody/1/else".to_owned() } else { identity };
        let routes = Routes::new(health_service)
            .add_service(LifecycleServer::new(daemon.clone()))
            .add_service(AdminServer::new(daemon.clone()));
        let listener = fds.take("health").ok_or_else(|| anyhow::anyhow!("no health listener"))?;
        daemon.exit_on_usr1()?;
        let options = wk_rpc::ServeOptions { identity: Some(identity), raw_handlers: Vec::new() };
        let serve = wk_rpc::serve(listener.into(), routes, options, std::future::pending());
        let serve = async {
            tokio::select! {
                served = serve => served,
                () = daemon.wait_for_health_close() => {
                    // Close all health connections, because each is served by its own task.
                    for fd in 3..1024 {
                        let name = nix::sys::socket::getsockname::<nix::sys::socket::UnixAddr>(fd);
                        if name.is_ok_and(|n| n.path().is_some_and(|p| p.components().any(|c| c.as_os_str() == "h"))) {
                            // The error is ignored: the socket may be closed already.
                            nix::sys::socket::shutdown(fd, nix::sys::socket::Shutdown::Both).ok();
                        }
                    }
                    std::future::pending().await
                }
            }
        };
        let run = async {
            daemon.run_after_activation().await;
            std::future::pending::<()>().await;
        };
        tokio::select! {
            served = serve => served.map_err(Into::into),
            () = run => Ok(()),
            () = daemon.wait_for_shutdown() => Ok(()),
        }
    })
}
