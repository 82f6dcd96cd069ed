//! A user who floods the node is limited, and others are not affected.

use wk_testkit::client::{Client, Event, Login};
use wk_testkit::node::{Node, NodeOptions};
use wk_types::Reason;

#[tokio::test]
async fn flooding_user_is_rate_limited_and_others_are_not() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "limits: {messagesPerSecond: 1}".into() }).await?;
    let tcp = node.tcp_addr().await?;
    // Two devices of one user.
    let mut devices = [Client::connect(tcp, &Login::new("ann")).await?, {
        Client::connect(tcp, &Login { device_id: "other".into(), ..Login::with_flag("ann", 2) }).await?
    }];
    let mut reasons = Vec::new();
    let started_at = std::time::Instant::now();
    for n in 0..60_usize {
        let device = &mut devices[n % 2];
        let client_seq = device.send("ben", 1, &format!("n{n}"), b"{}").await?;
        reasons.push(device.wait_ack(client_seq).await?.reason);
    }
    let refused = reasons.iter().filter(|reason| **reason == Reason::RATE_LIMIT).count();
    // A burst of 20, and one for each second that this took.
    let allowed = 20..=21 + usize::try_from(started_at.elapsed().as_secs())?;
    assert!(allowed.contains(&(reasons.len() - refused)), "{reasons:?}");
    assert!(reasons[..20].iter().all(|reason| reason.is_success()), "{reasons:?}");
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    for n in 0..10 {
        let client_seq = ben.send("ann", 1, &format!("b{n}"), b"{}").await?;
        assert!(ben.wait_ack(client_seq).await?.reason.is_success());
    }
    Ok(())
}

#[tokio::test]
async fn oldest_connection_of_a_device_flag_is_closed_without_a_disconnect() -> anyhow::Result<()> {
    let node = Node::start(&NodeOptions { extra_yaml: "limits: {connectionsPerUser: 2}".into() }).await?;
    let tcp = node.tcp_addr().await?;
    let connect = async |device_id: &str, device_flag| {
        Client::connect(tcp, &Login { device_id: device_id.into(), ..Login::with_flag("ann", device_flag) }).await
    };
    let phone = connect("phone", 0).await?;
    let mut first_tab = connect("first", 1).await?;
    node.kill_and_wait_ready("worker.user@0").await?;
    let second_tab = connect("second", 1).await?;
    let third_tab = connect("third", 1).await?;
    let event = first_tab.next_event().await?;
    assert!(matches!(event, Event::Closed), "{event:?}");
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    ben.send("ann", 1, "n", b"hi").await?;
    for mut device in [phone, second_tab, third_tab] {
        assert_eq!(device.next_message().await?.payload, b"hi");
    }
    Ok(())
}

/// The smallest allowed `filesMax` is enough for a node in use.
#[tokio::test]
async fn node_serves_with_minimum_files_max() -> anyhow::Result<()> {
    let daemons = ["CLUSTER", "GATEWAY", "API", "WORKER_USER", "WORKER_CHANNEL", "WORKER_PUSH", "PLUGIN_HOST"];
    let env_names = daemons.map(|daemon| format!("WK_SUPERVISOR_DAEMONS_{daemon}_FILESMAX"));
    let node =
        Node::start_with_env(&NodeOptions::default(), &env_names.each_ref().map(|name| (name.as_str(), "64"))).await?;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.instance("gateway@0").await?.pid))?;
    let soft_limit =
        limits.lines().find(|line| line.starts_with("Max open files")).and_then(|line| line.split_whitespace().nth(3));
    assert_eq!(soft_limit, Some("64"), "{limits}");

    node.api().await?.create_group("g", &["ann", "ben"]).await?;
    let tcp = node.tcp_addr().await?;
    let mut ann = Client::connect(tcp, &Login::new("ann")).await?;
    let mut ben = Client::connect(tcp, &Login::new("ben")).await?;
    for n in 0..20 {
        let client_seq = ann.send("g", 2, &format!("n{n}"), b"hi").await?;
        assert!(ann.wait_ack(client_seq).await?.reason.is_success(), "{}", node.log_tail());
        assert_eq!(ben.next_message().await?.payload, b"hi");
    }
    assert_eq!(node.api().await?.history("ben", "g", 2).await?.len(), 20);
    Ok(())
}
