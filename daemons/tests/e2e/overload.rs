//! A node that cannot keep up: its responses are true, and its memory stays within its limit. The storm `overload`
//! tests the admission control of the gateway.

use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use wk_testkit::TEST_TIMEOUT;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::webhook_sink::WebhookSink;
use wk_types::Reason;

async fn stall_storage(node: &Node) -> anyhow::Result<()> {
    // The supervisor would replace a daemon that does not respond.
    for pid in [node.status().await?.supervisor_pid, node.instance("cluster@0").await?.pid] {
        kill(Pid::from_raw(i32::try_from(pid)?), Signal::SIGSTOP)?;
    }
    Ok(())
}

/// Starts a node, and freezes its cluster daemon with an append of the returned client in flight.
async fn freeze_append(extra_yaml: &str) -> anyhow::Result<(Node, Client, u32)> {
    let node = Node::start(&NodeOptions { extra_yaml: extra_yaml.into() }).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    // The first message fills the caches, so that the second needs no lookup.
    let first = ann.send("ben", 1, "first", b"1").await?;
    assert!(ann.wait_ack(first).await?.reason.is_success());
    stall_storage(&node).await?;
    let second = ann.send("ben", 1, "second", b"2").await?;
    Ok((node, ann, second))
}

#[tokio::test]
async fn send_with_unknown_outcome_gets_its_real_response_and_a_refused_one_is_not_stored() -> anyhow::Result<()> {
    let (node, mut ann, in_flight) = freeze_append("").await?;
    // The first append must be on its way, or both messages would share it.
    assert!(ann.next_event_within(Duration::from_secs(2)).await?.is_none());
    let queued = ann.send("ben", 1, "third", b"3").await?;
    let event = ann.next_event().await?;
    assert!(
        matches!(&event, Event::Ack(ack) if ack.client_seq == queued && ack.reason == Reason::SYSTEM_ERROR),
        "{event:?}"
    );
    node.signal_all(Signal::SIGCONT)?;
    let ack = ann.wait_ack(in_flight).await?;
    assert_eq!((ack.reason, ack.message_seq), (Reason::SUCCESS, 2));
    let last = ann.send("ben", 1, "fourth", b"4").await?;
    assert_eq!(ann.wait_ack(last).await?.message_seq, 3);
    Ok(())
}

#[tokio::test]
async fn connection_is_closed_without_a_frame_if_the_outcome_stays_unknown() -> anyhow::Result<()> {
    let (node, mut ann, _) = freeze_append("").await?;
    assert!(ann.next_event_within(Duration::from_secs(25)).await?.is_none());
    let event = ann.next_event().await?;
    assert!(matches!(event, Event::Closed), "{event:?}");
    node.signal_all(Signal::SIGCONT)?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let repeated = ann.send("ben", 1, "second", b"2").await?;
    let ack = ann.wait_ack(repeated).await?;
    assert_eq!((ack.reason, ack.message_seq), (Reason::SUCCESS, 2));
    assert_eq!(node.api().await?.history("ann", "ben", 1).await?.len(), 2);
    Ok(())
}

/// The SDK for Flutter does not notice a closed socket, so it would never try again.
#[tokio::test]
async fn first_login_waits_through_a_stall() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let addr = node.tcp_addr().await?;
    stall_storage(&node).await?;
    let phone = Login { version: 4, ..Login::new("ann") };
    let mut login = std::pin::pin!(Client::connect(addr, &phone));
    let early = tokio::time::timeout(Duration::from_secs(7), &mut login).await;
    node.signal_all(Signal::SIGCONT)?;
    assert!(early.is_err(), "the login has ended during the stall");
    login.await.map(drop)
}

#[tokio::test]
async fn overloaded_api_refuses_with_retry_after_and_stores_nothing() -> anyhow::Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    // The channel stores at most 50 messages a second.
    let options = NodeOptions { extra_yaml: "mode: test\nchannelRuntime: {batchMessages: 1}".into() };
    let node = Node::start_with_env(&options, &[("WK_FAULT_WRITE_DELAY_MS", "20")]).await?;
    let api = node.api().await?;
    let addr = node.listener_addr("api").await?;
    let mut requests = JoinSet::new();
    let mut ticker = tokio::time::interval(Duration::from_millis(4));
    let overload = async {
        for number in 0_u32.. {
            ticker.tick().await;
            requests.spawn(post_message(addr.clone(), number));
            while let Some(result) = requests.try_join_next() {
                let (number, response) = result??;
                if response.starts_with("HTTP/1.1 503") {
                    return Ok((number, response));
                }
            }
        }
        anyhow::bail!("no refusal")
    };
    let (refused, response) = tokio::time::timeout(TEST_TIMEOUT, overload).await??;
    assert!(response.to_lowercase().contains("\r\nretry-after: 1\r\n"), "{response}");
    node.wait_status("overloaded", |status| status.instances.iter().any(|i| i.why.contains("overloaded"))).await?;
    requests.join_all().await;
    // Messages are stored in order, so an accepted one would be in front of this one.
    let store_last = async || Ok((api.post("/message/send", &message(u32::MAX)).await?.0 == 200).then_some(()));
    wk_testkit::wait_until("the end of the overload", store_last).await?;
    let history = api.history("ann", "ben", 1).await?;
    let refused = json!(refused.to_string());
    assert!(history.len() > 1);
    assert!(history.iter().all(|stored| stored["client_msg_no"] != refused));
    Ok(())
}

#[tokio::test]
async fn status_names_a_delivery_backlog_until_it_is_delivered() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions::default()).await?;
    let api = node.api().await?;
    api.create_group("news", &["ann", "ben"]).await?;
    let mut ann = Client::connect(node.tcp_addr().await?, &Login::new("ann")).await?;
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;
    node.wkctl_ok(&["stop", "worker.push", "--force-alone"]).await?;
    let client_seq = ann.send("news", 2, "n", b"late").await?;
    assert!(ann.wait_ack(client_seq).await?.reason.is_success());
    let names_backlog = |why: &str| why.contains("for delivery, the oldest in channel \"news\"");
    node.wait_status("a backlog", |status| status.instances.iter().any(|i| names_backlog(&i.why))).await?;
    let metrics = node.wkctl_ok(&["metrics"]).await?;
    let sample = metrics.lines().find(|line| line.starts_with("wk_worker_channel_backlog_age_seconds"));
    assert!(sample.and_then(|line| line.rsplit(' ').next()?.parse::<u32>().ok()) > Some(0), "{sample:?}");
    node.wkctl_ok(&["start", "worker.push"]).await?;
    assert_eq!(ben.next_message().await?.payload, b"late");
    node.wait_status("no backlog", |status| !status.instances.iter().any(|i| names_backlog(&i.why))).await.map(drop)
}

#[tokio::test]
async fn status_counts_a_wave_of_logins_and_nobody_is_refused() -> anyhow::Result<()> {
    let (_, files_max) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, files_max, files_max)?;
    let node = Node::start(&NodeOptions::default()).await?;
    let addr = node.tcp_addr().await?;
    node.wkctl_ok(&["stop", "worker.user", "--force-alone"]).await?;
    let mut logins = JoinSet::new();
    for number in 0..2_000 {
        logins.spawn(async move { Client::connect(addr, &Login::new(&format!("user{number}"))).await });
    }
    let names_wave = |why: &str| why.contains("a wave of logins: ");
    node.wait_status("a wave", |status| status.instances.iter().any(|i| names_wave(&i.why))).await?;
    node.wkctl_ok(&["start", "worker.user"]).await?;
    for login in logins.join_all().await {
        login?;
    }
    node.wait_status("no wave", |status| !status.instances.iter().any(|i| names_wave(&i.why))).await.map(drop)
}

#[tokio::test]
async fn wave_of_logins_survives_a_reexec_a_scale_and_a_hanging_webhook() -> anyhow::Result<()> {
    const USERS: usize = 600;
    let sink = WebhookSink::start().await?;
    sink.set_hanging(true);
    let node = Node::start(&NodeOptions { extra_yaml: format!("webhook: {{httpAddr: '{}'}}", sink.url()) }).await?;
    let addr = node.tcp_addr().await?;
    node.wkctl_ok(&["stop", "worker.user", "--force-alone"]).await?;
    let mut logins = JoinSet::new();
    for number in 0..USERS {
        let login = Login::new(&format!("user{number}"));
        logins.spawn(async move {
            // Each attempt of a reexec closes the queued logins.
            loop {
                let client = Client::try_connect(addr, &login).await?;
                if client.connack.reason != Reason::SYSTEM_ERROR {
                    return anyhow::Ok(client);
                }
            }
        });
    }
    node.wait_status("a wave", |status| status.instances.iter().any(|i| i.why.contains("a wave of logins: "))).await?;
    node.wkctl_ok(&["roll", "gateway"]).await?;
    node.wkctl_ok(&["start", "worker.user"]).await?;
    node.wkctl_ok(&["scale", "worker.user=2"]).await?;
    let mut clients = logins.join_all().await.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let seq = clients[0].send("ben", 1, "n1", b"hi").await?;
    assert_eq!(clients[0].wait_ack(seq).await?.reason, Reason::SUCCESS);
    sink.set_hanging(false);
    let online_count = |events: &[Value]| {
        let uids = events.iter().filter_map(|event| event.as_str()?.split('-').next());
        uids.collect::<std::collections::BTreeSet<_>>().len()
    };
    sink.wait_events("user.onlinestatus", |events| online_count(events) == USERS).await.map(drop)
}

fn message(number: u32) -> Value {
    json!({
        "from_uid": "ann", "channel_id": "ben", "channel_type": 1, "payload": "aGk=", "client_msg_no": number.to_string(),
    })
}

/// Sends a message on a new connection. Returns its number and the whole response.
async fn post_message(addr: String, number: u32) -> anyhow::Result<(u32, String)> {
    let mut stream = TcpStream::connect(addr).await?;
    let body = message(number).to_string();
    let mut response = String::new();
    let head = format!("POST /message/send HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\nContent-Type: application/json\r\n\r\n{body}").as_bytes()).await?;
    stream.read_to_string(&mut response).await?;
    Ok((number, response))
}

/// Memory of all processes of a node that the kernel cannot reclaim. Unit: MiB.
fn anonymous_mib(pids: &[u32]) -> anyhow::Result<u64> {
    let kib = |pid: &u32| -> anyhow::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let value = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap_or_default();
        Ok(value.trim_end_matches("kB").trim().parse()?)
    };
    Ok(pids.iter().map(kib).sum::<anyhow::Result<u64>>()? / 1024)
}

/// True when the kernel still holds bytes that clients have written to this port.
fn has_unread_input(port: u16) -> anyhow::Result<bool> {
    const ESTABLISHED: &str = "01";
    let port = format!(":{port:04X}");
    Ok(std::fs::read_to_string("/proc/net/tcp")?.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, ESTABLISHED, send_and_receive_queue, ..] = fields[..] else { return false };
        remote.ends_with(&port) && !send_and_receive_queue.starts_with("00000000")
            || local.ends_with(&port) && !send_and_receive_queue.ends_with("00000000")
    }))
}

#[tokio::test]
async fn slow_clients_take_less_than_half_of_a_small_memory_limit() -> anyhow::Result<()> {
    if !nix::unistd::geteuid().is_root() {
        wk_testkit::skip("a mount namespace needs root");
        return Ok(());
    }
    let options = NodeOptions { extra_yaml: "disableEncryption: true".into() };
    let node = Node::spawn_in(Node::create_dir_with_memory_limit(512 << 20)?, None, &options, &[])?;
    node.wait_state("ready").await?;
    let tcp = node.tcp_addr().await?;
    let pids = node.running_pids()?;
    let payload = vec![b'x'; 1_000_000];
    let uids: Vec<String> = (0..340).map(|n| format!("u{n}")).collect();
    let mut clients = Vec::new();
    let mut peak_mib = 0;
    for uid in &uids {
        clients.push(Client::connect(tcp, &Login::new(uid)).await?);
    }
    // 300 clients stop in the middle of a large message. The write fails if the gateway has closed the connection.
    for client in &mut clients[40..] {
        let frame = client.encode_next_send("nobody", 1, "large", &payload)?;
        client.write_raw(&frame[..frame.len() - 1]).await.ok();
        peak_mib = peak_mib.max(anonymous_mib(&pids)?);
    }
    // Until the gateway has read their bytes, it cannot tell these clients from the one that sends next.
    wk_testkit::wait_until("the gateway has read all input", async || {
        peak_mib = peak_mib.max(anonymous_mib(&pids)?);
        Ok((!has_unread_input(tcp.port())?).then_some(()))
    })
    .await?;
    // The others do not read their messages.
    node.api().await?.create_group("g", &uids[..40].iter().map(String::as_str).collect::<Vec<_>>()).await?;
    for n in 0..16 {
        let client_seq = clients[0].send("g", 2, &format!("n{n}"), &payload[..500_000]).await?;
        assert!(clients[0].wait_ack(client_seq).await?.reason.is_success(), "{}", node.log_tail());
        peak_mib = peak_mib.max(anonymous_mib(&pids)?);
    }
    assert!(peak_mib < 256, "{peak_mib} MiB");
    Ok(())
}
