//! Tests changes of members while stored messages wait for their delivery.

use nix::sys::signal::Signal;
use wk_testkit::client::{Client, Login};

use super::*;

/// The push worker is paused, so no message is settled, and the next channel worker has to deliver all of them again.
#[tokio::test]
async fn backlog_keeps_its_receivers_across_a_rejoin_and_a_crash() -> anyhow::Result<()> {
    let (node, api) = start("workers: {channel: 1, push: 1}").await?;
    api.create_group("team", &["ben"]).await?;
    let mut ben = Client::connect(node.tcp_addr().await?, &Login::new("ben")).await?;
    let mut eve = Client::connect(node.tcp_addr().await?, &Login::new("eve")).await?;
    node.signal("worker.push@0", Signal::SIGSTOP).await?;
    for (route, uid) in [("remove", "ben"), ("add", "eve"), ("add", "ben")] {
        send(&api, "ann", TEAM).await?;
        send_command(&api, TEAM).await?;
        post(&api, &format!("/channel/subscriber_{route}"), TEAM, json!({"subscribers": [uid]})).await?;
    }
    assert_eq!(commands(&api, "ben").await?, [1]);
    assert_eq!(commands(&api, "eve").await?, [3]);
    node.signal("worker.channel@0", Signal::SIGKILL).await?;
    node.kill_and_wait_ready("worker.push@0").await?;
    node.wait_state("ready").await?;
    send(&api, "ann", TEAM).await?;
    send_command(&api, TEAM).await?;
    // Messages and commands each have the sequences 1 to 4.
    for (client, expected) in [(&mut ben, [1, 1, 4, 4]), (&mut eve, [3, 3, 4, 4])] {
        let mut received = Vec::new();
        while !received.ends_with(&[4, 4]) {
            received.push(client.next_message().await?.message_seq);
            received.sort_unstable();
        }
        assert_eq!(received, expected);
    }
    Ok(())
}
