//! Runs plugins that use the kit, some of them faulty. Each is a process of this test program, started by a script in
//! the plugin folder.

use std::time::{Duration, Instant};

use wk_config::{ByteSize, Env};
use wk_plugin::{Host, Plugin, Request, Response};
use wk_proto::plugin::v1 as pb;
use wk_testkit::poll::{Attempt, Poller};

use crate::programs::Fixture;

/// Timeout of the tests. It must be longer than the 20 s that the host needs to detect a hung plugin.
const TIMEOUT: Duration = Duration::from_secs(90);

impl Fixture {
    /// Adds a test plugin to the plugin folder. `kind` selects its behaviour in [`plugin_main`].
    fn install_test_plugin(&self, kind: &str) {
        let test_exe = std::env::current_exe().unwrap();
        let script = format!(
            "GUEST={kind} SOCKET=\"$2\" FOLDER=\"$4\" exec {} --exact kit_plugins::plugin_main --ignored --nocapture \
             --test-threads 1",
            test_exe.display()
        );
        self.install_script(&format!("{kind}.wkp"), &script);
    }

    async fn wait_for_plugin(&mut self, plugin_no: &str, predicate: impl Fn(&pb::Plugin) -> bool) -> pb::Plugin {
        let find = async || {
            let found = self.host.list(pb::ListRequest { no: plugin_no.into() }).await?.into_inner().plugins.pop();
            Ok(Attempt::from_option(found.clone().filter(&predicate), || format!("{plugin_no}: {found:?}")))
        };
        Poller::new(TIMEOUT).poll(find).await.unwrap()
    }

    /// Sends `GET path` to a plugin. Returns status and body.
    async fn get(&mut self, plugin_no: &str, path: &str) -> Result<(u32, String), tonic::Status> {
        let request = pb::RouteRequest {
            no: plugin_no.into(),
            method: "GET".into(),
            path: path.into(),
            ..pb::RouteRequest::default()
        };
        let reply = self.host.route(request).await?.into_inner();
        Ok((reply.status, String::from_utf8_lossy(&reply.body).into_owned()))
    }

    /// Like `get`, but retries after a timeout, because the machine may be busy.
    async fn get_with_retry(&mut self, plugin_no: &str, path: &str) -> Result<(u32, String), tonic::Status> {
        let started_at = Instant::now();
        loop {
            match self.get(plugin_no, path).await {
                Err(err) if err.code() == tonic::Code::DeadlineExceeded && started_at.elapsed() < TIMEOUT => {}
                response => return response,
            }
        }
    }
}

/// Main function of the test plugins. It is declared as a test only so that this binary can run it.
#[tokio::test]
#[ignore = "a process that the tests below start"]
async fn plugin_main() {
    let env = Env::from_process();
    let kind = env.get("GUEST").unwrap().to_owned();
    let paths = (env.get("SOCKET").unwrap().to_owned(), env.get("FOLDER").unwrap().to_owned());
    let config = serde_json::json!({"name": "nobody"});
    let plugin = Plugin::new(&format!("guest.{kind}")).place(paths.0, paths.1).config(&config, &[]).route(
        "GET",
        "/name",
        name_handler,
    );
    let plugin = match kind.as_str() {
        "hangs" => plugin.route("GET", "/hang", |_, _| async { std::future::pending().await }).route(
            "GET",
            "/stop",
            |_, _| async {
                // Stops the whole process, including its heartbeats.
                rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?;
                // The signal may arrive a moment later.
                std::future::pending().await
            },
        ),
        "panics" => plugin.route("GET", "/panic", |_, _| async { panic!("as a guest may") }),
        "floods" => plugin.setup(|_, ()| async {
            std::thread::spawn(|| {
                loop {
                    println!("{}", "flood ".repeat(1000));
                }
            });
            Ok(())
        }),
        "crashes" => plugin.setup(|_, ()| async { std::process::abort() }),
        "eats" => plugin.route("GET", "/eat", |_, _| async {
            let allocation = vec![1_u8; 200 << 20];
            tokio::time::sleep(TIMEOUT).await;
            Ok(Response::new("", allocation))
        }),
        _ => plugin,
    };
    plugin.run().await.unwrap();
}

async fn name_handler(host: Host, _: Request) -> wk_plugin::Result<Response> {
    let config: serde_json::Value = host.config().unwrap_or_default();
    Ok(Response::new("text/plain", config["name"].as_str().unwrap_or_default()))
}

fn is_running(plugin: &pb::Plugin) -> bool {
    plugin.status() == pb::Status::Running
}

#[tokio::test]
async fn plugin_is_configured_restarted_disabled_and_uninstalled() {
    let mut fixture = Fixture::start(|_| {}).await;
    fixture.install_test_plugin("good");
    let plugin_no = "guest.good";
    let first = fixture.wait_for_plugin(plugin_no, is_running).await;
    assert_eq!(
        (first.name.as_str(), first.methods.as_slice(), first.external),
        ("good.wkp", &["Route".to_owned()][..], false)
    );
    assert_eq!(fixture.get_with_retry(plugin_no, "/name").await.unwrap(), (200, "nobody".into()));
    assert_eq!(fixture.get_with_retry(plugin_no, "/nothing").await.unwrap().0, 404);
    let request =
        pb::ConfigureRequest { no: plugin_no.into(), config: r#"{"name": 5}"#.into(), texts_forbidden: false };
    assert!(fixture.host.configure(request).await.unwrap().into_inner().pushed);
    assert_eq!(
        fixture.get_with_retry(plugin_no, "/name").await.unwrap().1,
        "5",
        "in the type that the plugin asks for"
    );

    fixture.host.restart(pb::RestartRequest { no: plugin_no.into() }).await.unwrap();
    let second = fixture.wait_for_plugin(plugin_no, |plugin| is_running(plugin) && plugin.pid != first.pid).await;
    assert_eq!((fixture.get_with_retry(plugin_no, "/name").await.unwrap().1.as_str(), second.restarts), ("5", 0));

    fixture.host.enable(pb::EnableRequest { no: plugin_no.into(), enabled: false }).await.unwrap();
    fixture.wait_for_plugin(plugin_no, |plugin| plugin.status() == pb::Status::Disabled && plugin.pid == 0).await;
    fixture.host.enable(pb::EnableRequest { no: plugin_no.into(), enabled: true }).await.unwrap();
    fixture.wait_for_plugin(plugin_no, is_running).await;
    let dirs = ["plugindata/guest.good", "plugindata/good"].map(|dir| fixture.path(dir));
    assert!(dirs.iter().all(|dir| dir.exists()), "one is named after the plugin_no, one after the file");
    fixture.host.uninstall(pb::UninstallRequest { no: plugin_no.into(), purge: true }).await.unwrap();
    assert!(fixture.host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins.is_empty());
    assert!(!dirs.iter().any(|dir| dir.exists()));
}

#[tokio::test]
async fn faulty_plugins_do_not_affect_others() {
    let mut fixture = Fixture::start(|config| config.plugin.memory = ByteSize::mib(128)).await;
    for kind in ["good", "hangs", "panics", "floods", "crashes", "eats"] {
        fixture.install_test_plugin(kind);
    }
    for kind in ["good", "hangs", "panics", "floods", "eats"] {
        fixture.wait_for_plugin(&format!("guest.{kind}"), is_running).await;
    }
    fixture
        .wait_for_plugin("guest.crashes", |plugin| plugin.restarts > 1 && plugin.last_error.contains("signal 6"))
        .await;
    // The first panic reads the whole program for its backtrace, which takes time.
    let panic = fixture.get_with_retry("guest.panics", "/panic").await.unwrap_err();
    assert!(panic.message().contains("panicked"), "{panic:?}");
    let mut hang_client = fixture.host.clone();
    let hang_request = pb::RouteRequest {
        no: "guest.hangs".into(),
        method: "GET".into(),
        path: "/hang".into(),
        ..pb::RouteRequest::default()
    };
    let alloc_request = pb::RouteRequest { no: "guest.eats".into(), path: "/eat".into(), ..hang_request.clone() };
    let mut alloc_client = hang_client.clone();
    let hang_call = tokio::spawn(async move { hang_client.route(hang_request).await });
    let alloc_call = tokio::spawn(async move { alloc_client.route(alloc_request).await });
    assert_eq!(fixture.get("guest.good", "/name").await.unwrap().1, "nobody");
    assert!(!hang_call.is_finished(), "one guest waited for the other");
    for _ in 0..50 {
        assert_eq!(fixture.get_with_retry("guest.good", "/name").await.unwrap().1, "nobody");
    }
    assert_eq!(hang_call.await.unwrap().unwrap_err().code(), tonic::Code::DeadlineExceeded);
    let hanging = fixture.wait_for_plugin("guest.hangs", is_running).await;
    assert_eq!(hanging.last_error, "Route: plugin does not answer in time");
    assert_eq!(
        fixture.get_with_retry("guest.hangs", "/name").await.unwrap().1,
        "nobody",
        "one call hangs, the plugin does not"
    );
    assert_eq!(alloc_call.await.unwrap().unwrap_err().code(), tonic::Code::Aborted);
    let restarted = fixture.wait_for_plugin("guest.eats", |plugin| plugin.restarts > 0 && is_running(plugin)).await;
    assert!(restarted.last_error.contains("of memory"), "{}", restarted.last_error);
}

#[tokio::test]
async fn frozen_plugin_is_killed_and_restarted() {
    let mut fixture = Fixture::start(|_| {}).await;
    fixture.install_test_plugin("hangs");
    let first = fixture.wait_for_plugin("guest.hangs", is_running).await;
    assert!(fixture.get("guest.hangs", "/stop").await.is_err());
    let second = fixture.wait_for_plugin("guest.hangs", |plugin| is_running(plugin) && plugin.pid != first.pid).await;
    assert_eq!((second.restarts, second.last_error.as_str()), (1, "it did not answer any more"));
}

/// Two programs register with the same `plugin_no`. The first one keeps running. The second one takes over when the
/// first file is removed.
#[tokio::test]
async fn only_one_of_two_programs_with_same_plugin_no_runs() {
    let mut fixture = Fixture::start(|_| {}).await;
    fixture.install_test_plugin("good");
    let first = fixture.wait_for_plugin("guest.good", is_running).await;
    let script = std::fs::read_to_string(fixture.path("good.wkp")).unwrap();
    fixture.install_script("other.wkp", script.trim_start_matches("#!/bin/sh\n"));
    let blocked = fixture.wait_for_plugin("other.wkp", |plugin| plugin.status() == pb::Status::Error).await;
    assert!(
        blocked.last_error.contains("good.wkp is already running with the same plugin id"),
        "{}",
        blocked.last_error
    );
    assert_eq!(fixture.wait_for_plugin("guest.good", is_running).await.pid, first.pid);
    std::fs::remove_file(fixture.path("good.wkp")).unwrap();
    let second = fixture.wait_for_plugin("guest.good", |plugin| is_running(plugin) && plugin.pid != first.pid).await;
    assert_eq!(second.name, "other.wkp");
}
