//! Tests how the host runs the programs in the plugin folder. The programs are shell scripts, which never register as
//! plugins.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

use tempfile::TempDir;
use tonic::transport::Channel;
use wk_config::{ByteSize, Config, EnvVar, Secret};
use wk_proto::lifecycle::v1::ActivateRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;
use wk_testkit::poll::{Attempt, Poller};

use crate::launch::spawn_with_config;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A plugin host with a plugin folder.
pub(crate) struct Fixture {
    dir: TempDir,
    pub(crate) host: HostClient<Channel>,
    child: Child,
}

impl Fixture {
    pub(crate) async fn start(configure: impl FnOnce(&mut Config)) -> Self {
        // The path must have no capitals, because the Go kit converts it to lower case.
        let dir =
            tempfile::Builder::new().prefix("wk-programs-").rand_bytes(0).suffix(&unique_suffix()).tempdir().unwrap();
        let mut config = Config { root_dir: dir.path().display().to_string(), ..Config::default() };
        config.plugin.warmup = Duration::ZERO;
        configure(&mut config);
        let (child, health_socket) = spawn_with_config(dir.path(), Stdio::null(), &config);
        LifecycleClient::new(wk_rpc::dial(&health_socket).await.unwrap()).activate(ActivateRequest {}).await.unwrap();
        let host = HostClient::new(wk_rpc::dial(dir.path().join("l.sock")).await.unwrap());
        fs::create_dir_all(dir.path().join("plugins")).unwrap();
        Self { dir, host, child }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("plugins").join(name)
    }

    /// Adds a script like an installer would: it is written to a temporary name, and then renamed.
    pub(crate) fn install_script(&self, name: &str, script: &str) {
        let temp_path = self.path(".draft");
        fs::write(&temp_path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o755)).unwrap();
        fs::rename(temp_path, self.path(name)).unwrap();
    }

    /// Waits until `predicate` is true for a plugin, and returns that plugin.
    pub(crate) async fn wait_until(&mut self, predicate: impl Fn(&pb::Plugin) -> bool) -> pb::Plugin {
        let find = async || {
            let plugins = self.host.list(pb::ListRequest::default()).await?.into_inner().plugins;
            Ok(Attempt::from_option(plugins.iter().find(|plugin| predicate(plugin)).cloned(), || {
                format!("{plugins:?}")
            }))
        };
        Poller::new(TIMEOUT).every(Duration::from_millis(10)).poll(find).await.unwrap()
    }

    /// Waits until a program has printed this many lines, and returns them.
    async fn wait_for_lines(&mut self, name: &str, count: usize) -> Vec<String> {
        let read = async || {
            let lines = self.host.log(pb::LogRequest { no: name.into(), lines: 0 }).await?.into_inner().lines;
            Ok(if lines.len() >= count { Attempt::Ready(lines) } else { Attempt::Pending(format!("{lines:?}")) })
        };
        Poller::new(TIMEOUT).poll(read).await.unwrap()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn unique_suffix() -> String {
    use std::sync::atomic::{AtomicU32, Ordering};
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

fn is_alive(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"))
}

async fn wait_exit(pid: u32) {
    Poller::new(TIMEOUT).assert(&format!("the end of process {pid}"), async || !is_alive(pid)).await;
}

#[tokio::test]
async fn program_runs_while_its_file_exists() {
    let mut fixture = Fixture::start(|_| {}).await;
    fixture.install_script(
        "a.wkp",
        "echo one \"$@\"; ls -l /proc/self/fd | grep -c -e socket -e memfd; env | grep -c ^WK_; exec sleep 1000",
    );
    let first = fixture.wait_until(|plugin| plugin.pid != 0).await;
    assert_eq!(
        (first.name.as_str(), first.no.as_str(), first.status(), first.external),
        ("a.wkp", "", pb::Status::Starting, false)
    );

    fixture.wait_for_lines("a.wkp", 3).await;
    fixture.install_script("a.wkp", "echo two; (sleep 1000 & echo $!); touch $4/mine && touch $0.not; exec sleep 1000");
    let second = fixture.wait_until(|plugin| plugin.pid != 0 && plugin.pid != first.pid).await;
    assert_eq!((second.restarts, is_alive(first.pid)), (0, false), "a replacement does not count as a crash");
    let lines = fixture.wait_for_lines("a.wkp", 6).await;
    let dir = fixture.dir.path().display();
    assert_eq!(
        lines[..4],
        [
            format!("one --socket {dir}/plugin.sock --sandbox {dir}/plugins/plugindata/a"),
            "0".into(),
            "0".into(),
            "two".into()
        ]
    );
    assert!(fixture.path("plugindata/a/mine").exists());
    // The write outside the data folder is denied only if the kernel supports Landlock, so accept both results.
    assert_eq!(fixture.path("a.wkp.not").exists(), !lines[5].contains("Permission denied"), "{lines:?}");

    fs::remove_file(fixture.path("a.wkp")).unwrap();
    wait_exit(second.pid).await;
    wait_exit(lines[4].parse().unwrap()).await;
    let wait_unlisted = async {
        while !fixture.host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins.is_empty() {}
    };
    tokio::time::timeout(TIMEOUT, wait_unlisted).await.unwrap();
}

#[tokio::test]
async fn unrunnable_program_reports_the_reason() {
    let mut fixture = Fixture::start(|_| {}).await;
    fs::write(fixture.path("a.wkp"), "#!/bin/sh\nexec sleep 1000\n").unwrap();
    let not_executable = fixture.wait_until(|plugin| plugin.status() == pb::Status::Error).await;
    assert!(not_executable.last_error.contains("chmod +x"), "{}", not_executable.last_error);
    fs::set_permissions(fixture.path("a.wkp"), fs::Permissions::from_mode(0o755)).unwrap();
    fixture.wait_until(|plugin| plugin.pid != 0).await;
    fs::rename(fixture.path("a.wkp"), fixture.path("a-darwin-arm64.wkp")).unwrap();
    fixture
        .wait_until(|plugin| plugin.name.contains("darwin") && plugin.last_error.contains("built for darwin-arm64"))
        .await;
    fs::rename(fixture.path("a-darwin-arm64.wkp"), fixture.path(".a")).unwrap();
    fixture.install_script("b.wkp", "echo bad luck >&2; exit 3");
    // Poll for the error status, because each restart attempt changes the status for a moment.
    let crashed = fixture.wait_until(|plugin| plugin.restarts > 0 && plugin.status() == pb::Status::Error).await;
    assert_eq!(crashed.last_error, "it ended with code 3");
    assert_eq!(fixture.wait_for_lines("b.wkp", 1).await[0], "bad luck");
    fixture.wait_until(|plugin| plugin.restarts > 1).await;
}

#[tokio::test]
async fn program_over_memory_limit_is_killed() {
    let mut fixture = Fixture::start(|config| config.plugin.memory = ByteSize::mib(16)).await;
    // The memory of child processes counts too.
    fixture.install_script("a.wkp", "dd if=/dev/zero bs=64M | sleep 1000 & wait");
    let killed = fixture.wait_until(|plugin| plugin.restarts > 0).await;
    assert!(killed.last_error.contains("of memory, and plugin.memory allows 16"), "{}", killed.last_error);
    fixture.install_script("a.wkp", "exec sleep 1000");
    fixture.wait_until(|plugin| plugin.pid != 0 && plugin.status() == pb::Status::Starting).await;
}

/// The old error disappears when the program runs again.
#[tokio::test]
async fn successful_start_clears_last_error() {
    let mut fixture = Fixture::start(|_| {}).await;
    fs::write(fixture.path("a.wkp"), "#!/bin/sh\nexec sleep 1000\n").unwrap();
    fixture.wait_until(|plugin| plugin.last_error.contains("chmod +x")).await;
    fs::set_permissions(fixture.path("a.wkp"), fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(fixture.wait_until(|plugin| plugin.pid != 0).await.last_error, "");
    let script = format!("test -e {0} && exec sleep 1000; exit 3", fixture.path("good").display());
    fixture.install_script("a.wkp", &script);
    fixture.wait_until(|plugin| plugin.last_error.contains("crash loop")).await;
    fs::write(fixture.path("good"), "").unwrap();
    fixture.host.restart(pb::RestartRequest { no: "a.wkp".into() }).await.unwrap();
    assert_eq!(fixture.wait_until(|plugin| plugin.pid != 0).await.last_error, "");
}

/// The plugin can read files next to its program by a relative path, as with the original WuKongIM server.
#[tokio::test]
async fn program_writes_to_data_dir_and_reads_sibling_files() {
    let mut fixture = Fixture::start(|_| {}).await;
    fs::write(fixture.path("words.txt"), "beside\n").unwrap();
    fixture.install_script("a.wkp", "cat words.txt; echo mine > out.txt && cat out.txt; exec sleep 1000");
    fixture.wait_until(|plugin| plugin.pid != 0).await;
    assert_eq!(fixture.wait_for_lines("a.wkp", 2).await, ["beside", "mine"]);
    assert!(fixture.path("plugindata/a/out.txt").exists());
}

/// Starts an HTTP server that returns a program for this machine, or 404 if the path contains `none`. Returns its URL.
fn spawn_http_server() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let mut request = [0; 4096];
            let len = stream.read(&mut request).unwrap();
            // A client may open a connection without using it.
            let Some(path) = String::from_utf8_lossy(&request[..len]).split(' ').nth(1).map(str::to_owned) else {
                continue;
            };
            let body = if path.contains("page") { b"<html>".to_vec() } else { fs::read("/bin/true").unwrap() };
            let status = if path.contains("none") { "404 Not Found" } else { "200 OK" };
            let header = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            // Ignore write errors: the client may disconnect as soon as it has read an error status.
            drop(stream.write_all(header.as_bytes()).and_then(|()| stream.write_all(&body)));
        }
    });
    format!("http://{address}")
}

#[tokio::test]
async fn download_is_verified_and_atomic() {
    let base_url = spawn_http_server();
    let startup_url = format!("{base_url}/first.wkp");
    let mut fixture = Fixture::start(|config| {
        config.plugin.install = vec![format!("{base_url}/none.wkp").into(), startup_url.into()]
    })
    .await;
    fixture.wait_until(|plugin| plugin.name == "none.wkp" && plugin.last_error.contains("404")).await;
    // This program ends at once, which does not matter here.
    fixture.wait_until(|plugin| plugin.name == "first.wkp" && plugin.restarts > 0).await;
    fs::remove_file(fixture.path("first.wkp")).unwrap();
    let mut install = async |path: &str| {
        let response = fixture.host.install(pb::InstallRequest { url: format!("{base_url}/{path}") }).await;
        response.map(|reply| reply.into_inner().name).map_err(|err| err.message().to_owned())
    };
    assert_eq!(
        install("new-${os}-${arch}.wkp").await,
        Ok(format!("new-linux-{}.wkp", if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" }))
    );
    assert!(install("none.wkp").await.unwrap_err().contains("404"));
    assert!(install("page.wkp").await.unwrap_err().contains("not a program for this machine"));
    assert!(install("sum.wkp#sha256=00").await.unwrap_err().contains("checksum"));
    let remaining: Vec<_> = fs::read_dir(fixture.path("")).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert!(
        remaining.iter().all(|name| name == "plugindata" || name.to_string_lossy().starts_with("new-")),
        "{remaining:?}"
    );
}

#[tokio::test]
async fn download_uses_proxy_from_plugin_env() {
    // Nobody listens on this port, so the download works only through the proxy.
    let unused_socket = tokio::net::TcpSocket::new_v4().unwrap();
    unused_socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let unused_addr = unused_socket.local_addr().unwrap();
    let fetch = async |env: &[(&str, String)]| {
        let env =
            env.iter().map(|(name, value)| EnvVar { name: (*name).to_owned(), value: Secret::new(value) }).collect();
        let mut fixture = Fixture::start(|config| config.plugin.env = env).await;
        let response = fixture.host.install(pb::InstallRequest { url: format!("http://{unused_addr}/a.wkp") }).await;
        response.map(|reply| reply.into_inner().name).map_err(|err| err.message().to_owned())
    };
    assert_eq!(fetch(&[("HTTP_PROXY", spawn_http_server())]).await, Ok("a.wkp".to_owned()));
    let direct_error = fetch(&[]).await.unwrap_err();
    assert!(direct_error.contains("plugin.env: [HTTPS_PROXY="), "{direct_error}");
    let proxy_error = fetch(&[("http_proxy", format!("http://{unused_addr}"))]).await.unwrap_err();
    assert!(proxy_error.contains("through the proxy that http_proxy in plugin.env names"), "{proxy_error}");
}

#[tokio::test]
async fn plugins_die_when_host_is_killed() {
    let mut fixture = Fixture::start(|_| {}).await;
    fixture.install_script("a.wkp", "exec sleep 1000");
    let plugin = fixture.wait_until(|plugin| plugin.pid != 0).await;
    fixture.child.kill().unwrap();
    wait_exit(plugin.pid).await;
}
