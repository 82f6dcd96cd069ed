//! SeaweedFS on loopback, behind a proxy that can hold back the last request of an upload.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;
use wk_testkit::reserved_port::ReservedPort;
use wk_testkit::wait_until;

/// Both programs read these variables. Without them, restic would ask a cloud's metadata service.
pub(super) const CREDENTIALS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "test"), ("AWS_SECRET_ACCESS_KEY", "secret")];

/// While it has a receiver, requests that would save a snapshot are reported to it, and are not forwarded.
type Hold = watch::Sender<()>;

pub(super) struct S3Server {
    pub(super) addr: SocketAddr,
    pub(super) process: Child,
    command: Command,
    /// The first one is that of S3.
    ports: Vec<ReservedPort>,
    hold: Hold,
    _proxy: JoinSet<()>,
    _dir: tempfile::TempDir,
}

impl S3Server {
    pub(super) async fn start(program: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let mut command = Command::new(program);
        command.args(["server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-master.peers=none", "-master.volumeSizeLimitMB=64", "-volume.max=50"]);
        command.args(["-s3", "-s3.port.iceberg=0", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        let mut ports = Vec::new();
        for service in ["s3", "master", "volume", "filer"] {
            for flag in ["port", "port.grpc"] {
                let port = ReservedPort::new()?;
                command.arg(format!("-{service}.{flag}={}", port.addr().port()));
                ports.push(port);
            }
        }
        let log = File::create(dir.path().join("log"))?;
        command.env_clear().envs(CREDENTIALS).env("TMPDIR", dir.path()).current_dir(&dir);
        let process = command.stdout(log.try_clone()?).stderr(log).kill_on_drop(true).spawn()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?;
        let hold = Hold::default();
        let mut proxy = JoinSet::new();
        proxy.spawn(accept(listener, ports[0].addr(), hold.clone()));
        let server = Self { addr, process, command, ports, hold, _proxy: proxy, _dir: dir };
        server.wait_listening().await?;
        Ok(server)
    }

    pub(super) async fn restart(&mut self) -> anyhow::Result<()> {
        self.process = self.command.spawn()?;
        self.wait_listening().await
    }

    async fn wait_listening(&self) -> anyhow::Result<()> {
        wait_until("the S3 server", async || Ok(TcpStream::connect(self.ports[0].addr()).await.ok().map(drop))).await
    }

    /// Lets no snapshot be saved while the receiver exists. It is notified of each attempt.
    pub(super) fn hold_snapshots(&self) -> watch::Receiver<()> {
        self.hold.subscribe()
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, hold: Hold) {
    let mut conns = JoinSet::new();
    while let Ok((client, _)) = listener.accept().await {
        conns.spawn(forward(client, server, hold.clone()));
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr, hold: Hold) -> std::io::Result<u64> {
    let (mut from_server, mut to_server) = TcpStream::connect(server).await?.into_split();
    let (mut from_client, mut to_client) = client.split();
    let requests = async {
        let mut buffer = vec![0; 64 << 10];
        while let count @ 1.. = from_client.read(&mut buffer).await? {
            if buffer[..count].starts_with(b"PUT /backups/snapshots/") && hold.send(()).is_ok() {
                hold.closed().await;
                break;
            }
            to_server.write_all(&buffer[..count]).await?;
        }
        Ok(0)
    };
    tokio::select! {
        result = requests => result,
        result = tokio::io::copy(&mut from_server, &mut to_client) => result,
    }
}
