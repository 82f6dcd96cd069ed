//! Starts the binary as the supervisor would, and controls it through its sockets.

use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use command_fds::{CommandFdExt, FdMapping};
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use tempfile::TempDir;
use tokio::sync::watch;
use tonic::transport::Channel;
use wk_config::Config;
use wk_proto::lifecycle::v1 as pb;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::node::v1 as node;
use wk_proto::node::v1::{Instance, State};
use wk_rpc::{ApiHttpClient, NodeTableWatch, Table};
use wk_testkit::eventually;
use wk_testkit::http::Api;

use crate::fake_peers::FakePeers;

/// One api process with its fake peers.
pub(crate) struct ApiProcess {
    pub(crate) peers: FakePeers,
    pub(crate) http: Api,
    pub(crate) manager: Api,
    child: Child,
    lifecycle: LifecycleClient<Channel>,
    _listeners: [TcpListener; 2],
    dir: TempDir,
}

impl ApiProcess {
    /// Starts the fake peers and the process. The process is activated, but does not accept clients yet.
    pub(crate) async fn start(webhook_url: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let peers = FakePeers::start(dir.path());
        Self::start_with_peers(dir, peers, webhook_url).await
    }

    async fn start_with_peers(dir: TempDir, peers: FakePeers, webhook_url: &str) -> Self {
        let mut process = Self::spawn(dir, peers, webhook_url);
        process.lifecycle.activate(pb::ActivateRequest {}).await.unwrap();
        process
    }

    /// Starts a process with a webhook URL that it should refuse, and returns its exit code.
    pub(crate) async fn startup_exit_code(webhook_url: &str) -> Option<i32> {
        let dir = tempfile::tempdir().unwrap();
        let peers = FakePeers::start(dir.path());
        let mut process = Self::spawn(dir, peers, webhook_url);
        // The api may end before it has answered.
        drop(process.lifecycle.activate(pb::ActivateRequest {}).await);
        process.exit_code().await
    }

    fn spawn(dir: TempDir, peers: FakePeers, webhook_url: &str) -> Self {
        let mut config = Config { data_dir: dir.path().join("data").display().to_string(), ..Config::default() };
        config.external.tcp_addr = "1.2.3.4:5100".into();
        config.webhook.http_addr = webhook_url.into();
        config.trace.prometheus_api_url = webhook_url.into();
        config.auth.users = vec![wk_config::Secret::new("ann:pwd:*")];
        // The demo has a fixed port, which parallel tests cannot share.
        config.demo.on = false;
        config.webhook.msg_notify_event_push_interval = Duration::from_millis(20);
        let config_fd = memfd_create("config", MemfdFlags::ALLOW_SEALING | MemfdFlags::CLOEXEC).unwrap();
        rustix::io::write(&config_fd, config.to_json().as_bytes()).unwrap();
        fcntl_add_seals(&config_fd, SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL).unwrap();
        let bind_unix = |name: &str| UnixListener::bind(dir.path().join(name)).unwrap();
        let bind_tcp = || TcpListener::bind("127.0.0.1:0").unwrap();
        let http = bind_tcp();
        let manager = bind_tcp();
        let addr_of = |listener: &TcpListener| -> SocketAddr { listener.local_addr().unwrap() };
        let http_addr = addr_of(&http);
        let manager_addr = addr_of(&manager);
        let fds = [
            config_fd,
            bind_unix("api-health.sock").into(),
            bind_unix("api-link.sock").into(),
            http.try_clone().unwrap().into(),
            manager.try_clone().unwrap().into(),
        ];
        let mappings =
            fds.into_iter().zip(3..).map(|(parent_fd, child_fd)| FdMapping { parent_fd, child_fd }).collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_wk-api"));
        command
            .env_clear()
            .env("WK_INSTANCE", "api@0/1/00000000000000aa")
            .env("WK_LISTEN_FDS", "5")
            .env("WK_LISTEN_FDNAMES", "config:health:link:http:manager")
            .env("WK_RUNTIME", dir.path())
            .env("WK_SLOTS", "0")
            .env("WK_LOG", "warn,wk_api=info")
            // A machine without CA certificates.
            .env("SSL_CERT_FILE", "/dev/null")
            .fd_mappings(mappings)
            .unwrap();
        let child = command.spawn().unwrap();
        let lifecycle = LifecycleClient::new(wk_rpc::dial_lazy(dir.path().join("api-health.sock")));
        Self {
            peers,
            http: Api::new(format!("http://{http_addr}")).unwrap(),
            manager: Api::new(format!("http://{manager_addr}")).unwrap(),
            child,
            lifecycle,
            _listeners: [http, manager],
            dir,
        }
    }

    /// The table of a node on which this process is the only one.
    pub(crate) fn table(&self, node_id: u32) -> node::Table {
        let row = Instance {
            name: "api@0".into(),
            generation: 1,
            incarnation: 0xaa,
            state: State::Ready.into(),
            link_socket: self.dir.path().join("api-link.sock").display().to_string(),
            ..Default::default()
        };
        node::Table { epoch: 1, node_id, instances: vec![row], ..Default::default() }
    }

    /// The business port as other processes of the node reach it.
    pub(crate) fn internal_client(&self) -> ApiHttpClient {
        let table = Table::from(self.table(1));
        ApiHttpClient::new(NodeTableWatch::from_channel(watch::channel(Arc::new(table)).1))
    }

    pub(crate) async fn allow_clients(&mut self) {
        // This request waits until the process is ready. Only the probes are answered earlier.
        self.manager.get("/").await.unwrap();
        assert_eq!(self.manager.get("/readyz").await.unwrap().0, 503);
        self.lifecycle.admit(pb::AdmitRequest {}).await.unwrap();
        assert_eq!(self.manager.get("/readyz").await.unwrap().0, 200);
    }

    pub(crate) async fn quiesce(&mut self) {
        self.lifecycle.quiesce(pb::QuiesceRequest { deadline_ms: 60_000 }).await.unwrap();
    }

    pub(crate) async fn in_flight(&mut self) -> pb::InFlightReply {
        self.lifecycle.in_flight(pb::InFlightRequest {}).await.unwrap().into_inner()
    }

    pub(crate) fn terminate(&self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    }

    /// Waits for the exit code, at most for [`TEST_TIMEOUT`].
    pub(crate) async fn exit_code(&mut self) -> Option<i32> {
        eventually(|| self.child.try_wait().unwrap()).await.code()
    }

    /// Kills this process, and starts a new one with the same peers.
    pub(crate) async fn kill_and_restart(mut self, webhook_url: &str) -> Self {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        let Self { peers, .. } = &self;
        let peers = peers.clone();
        let dir = tempfile::tempdir().unwrap();
        peers.serve_in(dir.path());
        Self::start_with_peers(dir, peers, webhook_url).await
    }
}

impl Drop for ApiProcess {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
