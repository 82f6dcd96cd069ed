//! Runs plugins that use the kit, some of them faulty. Each is a process of this test program, started by a script in the plugin folder.

use std::time::{Duration, Instant};

use wk_config::{ByteSize, Env};
use wk_plugin::{Host, Plugin, Request, Response};
use wk_proto::plugin::v1 as pb;

use crate::programs::Running;

/// Timeout of the tests. It must be longer than the 20 s that the host needs to detect a hung plugin.
const DEADLINE: Duration = Duration::from_secs(90);

impl Running {
    /// Adds a test plugin to the plugin folder. `kind` selects its behaviour in [`guest`].
    fn invite(&self, kind: &str) {
        let me = std::env::current_exe().unwrap();
        let script = format!(
            "GUEST={kind} SOCKET=\"$2\" FOLDER=\"$4\" exec {} --exact guests::guest --ignored --nocapture --test-threads 1",
            me.display()
        );
        self.put(&format!("{kind}.wkp"), &script);
    }

    async fn find(&mut self, no: &str, is_so: impl Fn(&pb::Plugin) -> bool) -> pb::Plugin {
        let began = Instant::now();
        loop {
            let found = self.host.list(pb::ListRequest { no: no.into() }).await.unwrap().into_inner().plugins.pop();
            if let Some(plugin) = found.clone().filter(&is_so) {
                return plugin;
            }
            assert!(began.elapsed() < DEADLINE, "{no}: {found:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Sends `GET path` to a plugin. Returns status and body.
    async fn get(&mut self, no: &str, path: &str) -> Result<(u32, String), tonic::Status> {
        let request = pb::RouteRequest { no: no.into(), method: "GET".into(), path: path.into(), ..pb::RouteRequest::default() };
        let reply = self.host.route(request).await?.into_inner();
        Ok((reply.status, String::from_utf8_lossy(&reply.body).into_owned()))
    }

    /// Like `get`, but retries after a timeout, because the machine may be busy.
    async fn get_patiently(&mut self, no: &str, path: &str) -> Result<(u32, String), tonic::Status> {
        let began = Instant::now();
        loop {
            match self.get(no, path).await {
                Err(late) if late.code() == tonic::Code::DeadlineExceeded && began.elapsed() < DEADLINE => {}
                answer => return answer,
            }
        }
    }
}

/// Main function of the test plugins. It is declared as a test only so that this binary can run it.
#[tokio::test]
#[ignore = "a process that the tests below start"]
async fn guest() {
    let env = Env::process();
    let kind = env.get("GUEST").unwrap().to_owned();
    let place = (env.get("SOCKET").unwrap().to_owned(), env.get("FOLDER").unwrap().to_owned());
    let config = serde_json::json!({"name": "nobody"});
    let plugin = Plugin::new(&format!("guest.{kind}")).place(place.0, place.1).config(&config, &[]).route("GET", "/name", name);
    let plugin = match kind.as_str() {
        "hangs" => plugin.route("GET", "/hang", |_, _| async { std::future::pending().await }).route("GET", "/stop", |_, _| async {
            // Stops the whole process, including its heartbeats.
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::STOP)?;
            // The signal may arrive a moment later.
            std::future::pending().await
        }),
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
            let eaten = vec![1_u8; 200 << 20];
            tokio::time::sleep(DEADLINE).await;
            Ok(Response::new("", eaten))
        }),
        _ => plugin,
    };
    plugin.run().await.unwrap();
}

async fn name(host: Host, _: Request) -> wk_plugin::Result<Response> {
    let config: serde_json::Value = host.config().unwrap_or_default();
    Ok(Response::new("text/plain", config["name"].as_str().unwrap_or_default()))
}

fn runs(plugin: &pb::Plugin) -> bool {
    plugin.status() == pb::Status::Running
}

#[tokio::test]
async fn a_plugin_is_configured_stopped_and_started_and_removed() {
    let mut running = Running::start(|_| {}).await;
    running.invite("good");
    let no = "guest.good";
    let first = running.find(no, runs).await;
    assert_eq!((first.name.as_str(), first.methods.as_slice(), first.external), ("good.wkp", &["Route".to_owned()][..], false));
    assert_eq!(running.get_patiently(no, "/name").await.unwrap(), (200, "nobody".into()));
    assert_eq!(running.get_patiently(no, "/nothing").await.unwrap().0, 404);
    let set = pb::ConfigureRequest { no: no.into(), config: r#"{"name": 5}"#.into() };
    assert!(running.host.configure(set).await.unwrap().into_inner().pushed);
    assert_eq!(running.get_patiently(no, "/name").await.unwrap().1, "5", "in the type that the plugin asks for");

    running.host.restart(pb::RestartRequest { no: no.into() }).await.unwrap();
    let second = running.find(no, |plugin| runs(plugin) && plugin.pid != first.pid).await;
    assert_eq!((running.get_patiently(no, "/name").await.unwrap().1.as_str(), second.restarts), ("5", 0));

    running.host.enable(pb::EnableRequest { no: no.into(), enabled: false }).await.unwrap();
    running.find(no, |plugin| plugin.status() == pb::Status::Disabled && plugin.pid == 0).await;
    running.host.enable(pb::EnableRequest { no: no.into(), enabled: true }).await.unwrap();
    running.find(no, runs).await;
    let folders = ["plugindata/guest.good", "plugindata/good"].map(|folder| running.path(folder));
    assert!(folders.iter().all(|folder| folder.exists()), "one by its number, one by its file");
    running.host.uninstall(pb::UninstallRequest { no: no.into(), purge: true }).await.unwrap();
    assert!(running.host.list(pb::ListRequest::default()).await.unwrap().into_inner().plugins.is_empty());
    assert!(!folders.iter().any(|folder| folder.exists()));
}

#[tokio::test]
async fn bad_guests_harm_only_themselves() {
    let mut running = Running::start(|config| config.plugin.memory = ByteSize::mib(128)).await;
    for kind in ["good", "hangs", "panics", "floods", "crashes", "eats"] {
        running.invite(kind);
    }
    for kind in ["good", "hangs", "panics", "floods", "eats"] {
        running.find(&format!("guest.{kind}"), runs).await;
    }
    running.find("guest.crashes", |plugin| plugin.restarts > 1 && plugin.last_error.contains("signal 6")).await;
    // The first panic reads the whole program for its backtrace, which takes time.
    let panic = running.get_patiently("guest.panics", "/panic").await.unwrap_err();
    assert!(panic.message().contains("panicked"), "{panic:?}");
    let mut other = running.host.clone();
    let hang = pb::RouteRequest { no: "guest.hangs".into(), method: "GET".into(), path: "/hang".into(), ..pb::RouteRequest::default() };
    let eat = pb::RouteRequest { no: "guest.eats".into(), path: "/eat".into(), ..hang.clone() };
    let mut third = other.clone();
    let (hung, eaten) = (tokio::spawn(async move { other.route(hang).await }), tokio::spawn(async move { third.route(eat).await }));
    assert_eq!(running.get("guest.good", "/name").await.unwrap().1, "nobody");
    assert!(!hung.is_finished(), "one guest waited for the other");
    for _ in 0..50 {
        assert_eq!(running.get_patiently("guest.good", "/name").await.unwrap().1, "nobody");
    }
    assert_eq!(hung.await.unwrap().unwrap_err().code(), tonic::Code::DeadlineExceeded);
    let silent = running.find("guest.hangs", runs).await;
    assert_eq!(silent.last_error, "Route: plugin does not answer in time");
    assert_eq!(running.get_patiently("guest.hangs", "/name").await.unwrap().1, "nobody", "one call hangs, the plugin does not");
    assert_eq!(eaten.await.unwrap().unwrap_err().code(), tonic::Code::Aborted);
    let eats = running.find("guest.eats", |plugin| plugin.restarts > 0 && runs(plugin)).await;
    assert!(eats.last_error.contains("of memory"), "{}", eats.last_error);
}

#[tokio::test]
async fn a_plugin_that_stands_still_is_ended_and_started_again() {
    let mut running = Running::start(|_| {}).await;
    running.invite("hangs");
    let first = running.find("guest.hangs", runs).await;
    assert!(running.get("guest.hangs", "/stop").await.is_err());
    let second = running.find("guest.hangs", |plugin| runs(plugin) && plugin.pid != first.pid).await;
    assert_eq!((second.restarts, second.last_error.as_str()), (1, "it did not answer any more"));
}

/// Two programs register with the same `plugin_no`. The first one keeps running. The second one takes over when the first file is removed.
#[tokio::test]
async fn of_two_programs_with_one_number_one_runs() {
    let mut running = Running::start(|_| {}).await;
    running.invite("good");
    let first = running.find("guest.good", runs).await;
    let script = std::fs::read_to_string(running.path("good.wkp")).unwrap();
    running.put("other.wkp", script.trim_start_matches("#!/bin/sh\n"));
    let held = running.find("other.wkp", |plugin| plugin.status() == pb::Status::Error).await;
    assert!(held.last_error.contains("good.wkp runs and has the same number"), "{}", held.last_error);
    assert_eq!(running.find("guest.good", runs).await.pid, first.pid);
    std::fs::remove_file(running.path("good.wkp")).unwrap();
    let second = running.find("guest.good", |plugin| runs(plugin) && plugin.pid != first.pid).await;
    assert_eq!(second.name, "other.wkp");
}
