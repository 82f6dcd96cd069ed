//! Benchmarks of reactions. The one in this file sends a burst of reactions to one message, and counts the notices that
//! an online member gets.

mod online;
mod totals;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde_json::{Value, json};
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::http::Api;

use super::Bench;
use super::http::HttpClient;
use super::node::BenchNode;
use super::procfs::total_cpu_ns;
use super::series::{as_f64, round};
use super::settle::wait_until_idle;
use super::startup::sleep;

/// One reaction is sent in each millisecond.
const REACTIONS: u32 = 1_000;
const CONNECTIONS: usize = 100;
/// After this time without a notice, no more are expected.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// Opens the client HTTP API, and keeps idle connections open.
const CLIENT_PORT_CONFIG: &str = "connIdleTime: 1h\nclients: {addr: '127.0.0.1:0', idleTimeout: 1h}\n";
const TOKEN: &str = "secret";

impl Bench {
    pub(super) fn reactions(&self) -> anyhow::Result<()> {
        self.run_series("reactions", |_| self.with_node("reactions", &self.config, measure))
    }
}

/// Gives the user a token, and returns the user's client of the client HTTP API.
fn log_in_to_client_port(node: &BenchNode, uid: &str) -> anyhow::Result<Api> {
    node.post("/user/token", &json!({"uid": uid, "token": TOKEN, "device_flag": 0, "device_level": 0}))?;
    Api::for_user(format!("http://{}", node.address("clients")?), uid, TOKEN)
}

fn measure(node: &BenchNode) -> anyhow::Result<Value> {
    node.create_group("fan", REACTIONS as usize + 1)?;
    let message = json!({"channel_id": "fan", "channel_type": 2, "payload": "aGk="});
    let message_id = serde_json::from_str::<Value>(&node.post("/message/send", &message)?)?["message_id"].take();
    let clients = (0..CONNECTIONS).map(|_| HttpClient::connect(&node.address("api")?));
    let clients: Vec<HttpClient> = clients.collect::<anyhow::Result<_>>()?;
    wait_until_idle(node)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let login = Login::new(&format!("fan{REACTIONS}"));
    let mut member = runtime.block_on(Client::connect(node.address("tcp")?.parse()?, &login))?;

    let cpu_before_ns = total_cpu_ns(&node.pids());
    let start = Instant::now();
    let send_share = |first: u32, mut http: HttpClient| {
        (first..REACTIONS).step_by(CONNECTIONS).try_for_each(|user| {
            sleep(Duration::from_millis(user.into()).saturating_sub(start.elapsed()));
            let reaction = json!({"login_uid": format!("fan{user}"), "channel_id": "fan", "channel_type": 2,
                "message_id": message_id, "emoji": "👍"});
            http.post("/message/react", &reaction).map(drop)
        })
    };
    thread::scope(|scope| {
        let senders: Vec<_> =
            (0..).zip(clients).map(|(first, http)| scope.spawn(move || send_share(first, http))).collect();
        senders.into_iter().try_for_each(|sender| sender.join().map_err(|_| anyhow!("a sender has panicked"))?)
    })?;
    let burst = start.elapsed();
    let cpu_ns = total_cpu_ns(&node.pids()) - cpu_before_ns;

    let mut notices = 0;
    while let Some(event) = runtime.block_on(member.next_event_within(QUIET_TIME))? {
        ensure!(matches!(event, Event::Message(_)), "the member got {event:?}");
        notices += 1;
    }
    Ok(json!({
        "notices": notices,
        "burst_ms": round(burst.as_secs_f64() * 1e3),
        "cpu_us": round(as_f64(cpu_ns) / f64::from(REACTIONS) / 1e3),
    }))
}
