//! Tests the whole path of a message with unusual settings. With send windows of one item, a possible deadlock between
//! processes would show. The other test runs all pools in one process.

use serde_json::json;
use wk_testkit::client::{Client, Login};
use wk_testkit::load::Load;
use wk_testkit::load::plan::LoadPlan;
use wk_testkit::node::{Node, NodeOptions};

const PAIRS: usize = 8;
const MEMBERS: usize = 24;
const GROUP_MESSAGES: usize = 20;

#[tokio::test]
async fn messages_flow_with_send_window_of_one() -> anyhow::Result<()> {
    assert_messages_flow("links: {batches: 1, batchItems: 1}\nworkers: {user: 2, channel: 2, push: 2}").await
}

#[tokio::test]
async fn messages_flow_with_all_pools_in_one_process() -> anyhow::Result<()> {
    assert_messages_flow("workers: {user: 2, oneProcess: true}").await
}

async fn assert_messages_flow(extra_yaml: &str) -> anyhow::Result<()> {
    let mut node = Node::start(&NodeOptions { extra_yaml: extra_yaml.into() }).await?;
    let tcp = node.tcp_addr().await?;
    let api = node.api().await?;
    let uids: Vec<String> = (0..MEMBERS).map(|n| format!("member{n}")).collect();
    api.create_group("crowd", &uids.iter().map(String::as_str).collect::<Vec<_>>()).await?;
    let mut members = Vec::new();
    for uid in &uids {
        members.push(Client::connect(tcp, &Login::new(uid)).await?);
    }
    let load = Load::on_node(LoadPlan::pairs(PAIRS), &node).await?;
    for n in 0..GROUP_MESSAGES {
        let body = json!({"from_uid": "backend", "channel_id": "crowd", "channel_type": 2, "payload": "aGk=",
            "client_msg_no": format!("n{n}")});
        api.post_ok("/message/send", &body).await?;
    }
    for member in &mut members {
        for seq in 1..=GROUP_MESSAGES {
            assert_eq!(member.next_message().await?.message_seq, seq as u64, "{}", node.log_tail());
        }
    }
    load.wait_more_acks(500).await?;
    let recording = load.finish().await;
    recording.check_history(&api).await?;
    assert_eq!(node.stop().await?, Some(0), "{}", node.log_tail());
    Ok(())
}
