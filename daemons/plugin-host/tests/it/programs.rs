//! Tests how the host runs the programs in the plugin folder. The programs are shell scripts, which never register as plugins.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tonic::transport::Channel;
use wk_config::{ByteSize, Config, Secret, Variable};
use wk_proto::lifecycle::v1::ActivateRequest;
use wk_proto::lifecycle::v1::lifecycle_client::LifecycleClient;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;

use crate::launch::configured;

const DEADLINE: Duration = Duration::from_secs(60);

/// A plugin host with a plugin folder.
pub(crate) struct Running {
    dir: TempDir,
    pub(crate) host: HostClient<Channel>,
    child: Child,
}

impl Running {
    pub(crate) async fn start(change: impl FnOnce(&mut Config)) -> Self {
        // The path must have no capitals, because the Go kit converts it to lower case.
        let dir = tempfile::Builder::new().prefix("wk-programs-").rand_bytes(0).suffix(&unique()).tempdir().unwrap();
        let mut config = Config { root_dir: dir.path().display().to_string(), ..Config::default() };
        config.plugin.warmup = Duration::ZERO;
        change(&mut config);
        let (child, health) = configured(dir.path(), Stdio::null(), &config);
        LifecycleClient::new(wk_rpc::dial(&health).await.unwrap()).activate(ActivateRequest {}).await.unwrap();
        let host = HostClient::new(wk_rpc::dial(dir.path().join("l.sock")).await.unwrap());
        fs::create_dir_all(dir.path().join("plugins")).unwrap();
        Self { dir, host, child }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("plugins").join(name)
    }

    /// Adds a script like an installer would: it is written to a temporary name, and then renamed.
    pub(crate) fn put(&self, name: &str, script: &str) {
        let draft = self.path(".draft");
        fs::write(&draft, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&draft, fs::Permissions::from_mode(0o755)).unwrap();
        fs::rename(draft, self.path(name)).unwrap();
    }

    /// Waits until `is_so` is true for a plugin, and returns that plugin.
    pub(crate) async fn wait(&mut self, is_so: impl Fn(&pb::Plugin) -> bool) -> pb::Plugin {
        let began = Instant::now();
        loop {
            let plugins = self.host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins;
            if let Some(plugin) = plugins.iter().find(|plugin| is_so(plugin)) {
                return plugin.clone();
            }
            assert!(began.elapsed() < DEADLINE, "{plugins:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until a program has printed this many lines, and returns them.
    async fn lines(&mut self, name: &str, count: usize) -> Vec<String> {
        let began = Instant::now();
        loop {
            let lines = self.host.log(pb::LogRequest { no: name.into(), lines: 0 }).await.unwrap().into_inner().lines;
            if lines.len() >= count {
                return lines;
            }
            assert!(began.elapsed() < DEADLINE, "{lines:?}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

fn unique() -> String {
    use std::sync::atomic::{AtomicU32, Ordering};
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

fn lives(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| !stat.contains(") Z"))
}

async fn is_gone(pid: u32) {
    let began = Instant::now();
    while lives(pid) {
        assert!(began.elapsed() < DEADLINE, "process {pid} does not end");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_program_runs_as_long_as_its_file_is_there() {
    let mut running = Running::start(|_| {}).await;
    running.put("a.wkp", "echo one \"$@\"; ls -l /proc/self/fd | grep -c -e socket -e memfd; env | grep -c ^WK_; exec sleep 1000");
    let first = running.wait(|plugin| plugin.pid != 0).await;
    assert_eq!((first.name.as_str(), first.no.as_str(), first.status(), first.external), ("a.wkp", "", pb::Status::Starting, false));

    running.lines("a.wkp", 3).await;
    running.put("a.wkp", "echo two; (sleep 1000 & echo $!); touch $4/mine && touch $0.not; exec sleep 1000");
    let second = running.wait(|plugin| plugin.pid != 0 && plugin.pid != first.pid).await;
    assert_eq!((second.restarts, lives(first.pid)), (0, false), "it was exchanged and did not crash");
    let lines = running.lines("a.wkp", 6).await;
    let dir = running.dir.path().display();
    assert_eq!(
        lines[..4],
        [format!("one --socket {dir}/plugin.sock --sandbox {dir}/plugins/plugindata/a"), "0".into(), "0".into(), "two".into()]
    );
    assert!(running.path("plugindata/a/mine").exists());
    // The write outside the data folder is denied only if the kernel supports Landlock, so accept both results.
    assert_eq!(running.path("a.wkp.not").exists(), !lines[5].contains("Permission denied"), "{lines:?}");

    fs::remove_file(running.path("a.wkp")).unwrap();
    is_gone(second.pid).await;
    is_gone(lines[4].parse().unwrap()).await;
    let forgotten = async { while !running.host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins.is_empty() {} };
    tokio::time::timeout(DEADLINE, forgotten).await.unwrap();
}

#[tokio::test]
async fn a_program_that_cannot_run_says_why() {
    let mut running = Running::start(|_| {}).await;
    fs::write(running.path("a.wkp"), "#!/bin/sh\nexec sleep 1000\n").unwrap();
    let locked = running.wait(|plugin| plugin.status() == pb::Status::Error).await;
    assert!(locked.last_error.contains("chmod +x"), "{}", locked.last_error);
    fs::set_permissions(running.path("a.wkp"), fs::Permissions::from_mode(0o755)).unwrap();
    running.wait(|plugin| plugin.pid != 0).await;
    fs::rename(running.path("a.wkp"), running.path("a-darwin-arm64.wkp")).unwrap();
    running.wait(|plugin| plugin.name.contains("darwin") && plugin.last_error.contains("made for darwin-arm64")).await;
    fs::rename(running.path("a-darwin-arm64.wkp"), running.path(".a")).unwrap();
    running.put("b.wkp", "echo bad luck >&2; exit 3");
    // Poll for the error status, because each restart attempt changes the status for a moment.
    let crashed = running.wait(|plugin| plugin.restarts > 0 && plugin.status() == pb::Status::Error).await;
    assert_eq!(crashed.last_error, "it ended with code 3");
    assert_eq!(running.lines("b.wkp", 1).await[0], "bad luck");
    running.wait(|plugin| plugin.restarts > 1).await;
}

#[tokio::test]
async fn a_program_that_eats_memory_is_ended() {
    let mut running = Running::start(|config| config.plugin.memory = ByteSize::mib(16)).await;
    // The memory of child processes counts too.
    running.put("a.wkp", "dd if=/dev/zero bs=64M | sleep 1000 & wait");
    let ended = running.wait(|plugin| plugin.restarts > 0).await;
    assert!(ended.last_error.contains("of memory, and plugin.memory allows 16"), "{}", ended.last_error);
    running.put("a.wkp", "exec sleep 1000");
    running.wait(|plugin| plugin.pid != 0 && plugin.status() == pb::Status::Starting).await;
}

/// The old error disappears when the program runs again.
#[tokio::test]
async fn a_program_that_runs_again_has_no_old_reason() {
    let mut running = Running::start(|_| {}).await;
    fs::write(running.path("a.wkp"), "#!/bin/sh\nexec sleep 1000\n").unwrap();
    running.wait(|plugin| plugin.last_error.contains("chmod +x")).await;
    fs::set_permissions(running.path("a.wkp"), fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(running.wait(|plugin| plugin.pid != 0).await.last_error, "");
    let script = format!("test -e {0} && exec sleep 1000; exit 3", running.path("good").display());
    running.put("a.wkp", &script);
    running.wait(|plugin| plugin.last_error.contains("crash loop")).await;
    fs::write(running.path("good"), "").unwrap();
    running.host.restart(pb::RestartRequest { no: "a.wkp".into() }).await.unwrap();
    assert_eq!(running.wait(|plugin| plugin.pid != 0).await.last_error, "");
}

/// The plugin can read files next to its program by a relative path, as with the original WuKongIM server.
#[tokio::test]
async fn a_program_writes_where_it_works_and_reads_what_lies_beside_it() {
    let mut running = Running::start(|_| {}).await;
    fs::write(running.path("words.txt"), "beside\n").unwrap();
    running.put("a.wkp", "cat words.txt; echo mine > out.txt && cat out.txt; exec sleep 1000");
    running.wait(|plugin| plugin.pid != 0).await;
    assert_eq!(running.lines("a.wkp", 2).await, ["beside", "mine"]);
    assert!(running.path("plugindata/a/out.txt").exists());
}

/// Starts an HTTP server that returns a program for this machine, or 404 if the path contains `none`. Returns its URL.
fn server() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let (mut stream, mut request) = (stream.unwrap(), [0; 4096]);
            let read = stream.read(&mut request).unwrap();
            // A client may open a connection without using it.
            let Some(path) = String::from_utf8_lossy(&request[..read]).split(' ').nth(1).map(str::to_owned) else { continue };
            let body = if path.contains("page") { b"<html>".to_vec() } else { fs::read("/bin/true").unwrap() };
            let status = if path.contains("none") { "404 Not Found" } else { "200 OK" };
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n\r\n", body.len());
            // Ignore write errors: the client may disconnect as soon as it has read an error status.
            drop(stream.write_all(head.as_bytes()).and_then(|()| stream.write_all(&body)));
        }
    });
    format!("http://{address}")
}

#[tokio::test]
async fn a_program_is_fetched_whole_and_checked_or_not_at_all() {
    let server = server();
    let at_start = format!("{server}/first.wkp");
    let mut running = Running::start(|config| config.plugin.install = vec![format!("{server}/none.wkp"), at_start]).await;
    running.wait(|plugin| plugin.name == "none.wkp" && plugin.last_error.contains("404")).await;
    // This program ends at once, which does not matter here.
    running.wait(|plugin| plugin.name == "first.wkp" && plugin.restarts > 0).await;
    fs::remove_file(running.path("first.wkp")).unwrap();
    let mut install = async |path: &str| {
        let answer = running.host.install(pb::InstallRequest { url: format!("{server}/{path}") }).await;
        answer.map(|reply| reply.into_inner().name).map_err(|err| err.message().to_owned())
    };
    assert_eq!(
        install("new-${os}-${arch}.wkp").await,
        Ok(format!("new-linux-{}.wkp", if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" }))
    );
    assert!(install("none.wkp").await.unwrap_err().contains("404"));
    assert!(install("page.wkp").await.unwrap_err().contains("not a program for this machine"));
    assert!(install("sum.wkp#sha256=00").await.unwrap_err().contains("checksum"));
    let left: Vec<_> = fs::read_dir(running.path("")).unwrap().map(|file| file.unwrap().file_name()).collect();
    assert!(left.iter().all(|name| name == "plugindata" || name.to_string_lossy().starts_with("new-")), "{left:?}");
}

#[tokio::test]
async fn a_program_is_fetched_through_the_proxy_of_plugins() {
    // Nobody listens on this port, so the download works only through the proxy.
    let silent = tokio::net::TcpSocket::new_v4().unwrap();
    silent.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let nowhere = silent.local_addr().unwrap();
    let fetch = async |env: &[(&str, String)]| {
        let env = env.iter().map(|(name, value)| Variable { name: (*name).to_owned(), value: Secret::new(value) }).collect();
        let mut running = Running::start(|config| config.plugin.env = env).await;
        let answer = running.host.install(pb::InstallRequest { url: format!("http://{nowhere}/a.wkp") }).await;
        answer.map(|reply| reply.into_inner().name).map_err(|err| err.message().to_owned())
    };
    assert_eq!(fetch(&[("HTTP_PROXY", server())]).await, Ok("a.wkp".to_owned()));
    let direct = fetch(&[]).await.unwrap_err();
    assert!(direct.contains("plugin.env: [HTTPS_PROXY="), "{direct}");
    let broken = fetch(&[("http_proxy", format!("http://{nowhere}"))]).await.unwrap_err();
    assert!(broken.contains("through the proxy that http_proxy in plugin.env names"), "{broken}");
}

#[tokio::test]
async fn plugins_end_with_their_host_however_it_ends() {
    let mut running = Running::start(|_| {}).await;
    running.put("a.wkp", "exec sleep 1000");
    let plugin = running.wait(|plugin| plugin.pid != 0).await;
    running.child.kill().unwrap();
    is_gone(plugin.pid).await;
}
