//! Phones store messages and request missing ones. If the sequences of a channel have a gap, they still find all
//! messages, and miss no new one.

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, NodeOptions};
use wk_testkit::original::FakeOriginal;
use wk_testkit::phone::{MobileSdk, PAGE_REQUESTS_MAX, SimulatedPhone};

const USERS: [(MobileSdk, &str); 2] = [(MobileSdk::Android, "ann"), (MobileSdk::Ios, "ian")];

/// Adds messages to the group, after `skipped` sequences without messages.
fn add_messages(original: &FakeOriginal, skipped: u64, count: u64) -> anyhow::Result<()> {
    original.mutate(|data| {
        for channel_row in
            data["logs"].as_array_mut().into_iter().flatten().filter(|channel_row| channel_row["channel_id"] == "g")
        {
            channel_row["last_message_seq"] = (channel_row["last_message_seq"].as_u64().unwrap_or(0) + skipped).into();
        }
    });
    (0..count).try_for_each(|_| original.add_message("g", 2, &json!({"timestamp": 1_797_759_400})).map(drop))
}

/// Starts a node with a group that was imported from an original server. The users have read its first 60 messages.
/// Each pair in `segments` is a number of sequences to skip, and a number of messages to add after them.
async fn start_imported_node(segments: &[(u64, u64)]) -> anyhow::Result<Node> {
    let original = FakeOriginal::start("").await?;
    let node = Node::start(&NodeOptions::default()).await?;
    segments.iter().try_for_each(|(skipped, count)| add_messages(&original, *skipped, *count))?;
    original.mutate(|data| {
        data["lists"]["g/2/subscribers"] = json!(["ann", "ian", "user01"]);
        let conversation =
            |(_, uid): (MobileSdk,
                &str)| json!({"uid": uid, "type": 0, "channel_id": "g", "channel_type": 2, "readed_to_msg_seq": 60});
        data["conversations"].as_array_mut().into_iter().for_each(|rows| rows.extend(USERS.map(conversation)));
    });
    node.wkctl_ok(&["import", &original.url()]).await.with_context(|| node.log_tail())?;
    Ok(node)
}

async fn send(api: &Api, count: usize) -> anyhow::Result<()> {
    let payload = STANDARD.encode("new");
    let body = json!({"header": {"red_dot": 1}, "from_uid": "user01", "channel_id": "g", "channel_type": 2,
        "payload": payload});
    for _ in 0..count {
        api.post_ok("/message/send", &body).await?;
    }
    Ok(())
}

/// Opens the group and scrolls up to its first message. All messages are shown once and in order. Also checks the
/// number of requests: one for each page, and at most `PAGE_REQUESTS_MAX` for each gap.
async fn assert_history(phone: &mut SimulatedPhone, sdk: MobileSdk, expected_seqs: &[u64]) -> anyhow::Result<()> {
    let before = phone.request_count();
    assert_eq!(phone.scroll_history("g", 2).await?, expected_seqs, "{sdk:?}");
    // Two additional requests: one for the newest page, and one that finds no more messages.
    let pages = expected_seqs.len() / sdk.page_size() + 2;
    let gaps = expected_seqs.windows(2).filter(|pair| pair[0] + 1 < pair[1]).count();
    let requests = phone.request_count() - before;
    assert!(requests <= pages + gaps * PAGE_REQUESTS_MAX, "{sdk:?}: {requests} for {pages} pages and {gaps} holes");
    Ok(())
}

#[tokio::test]
async fn new_phone_scrolls_across_gaps_to_first_message() -> anyhow::Result<()> {
    let node = start_imported_node(&[(0, 70), (10_000, 40), (1_000_000, 35)]).await?;
    let api = node.api().await?;
    let delete_request =
        json!({"login_uid": "ann", "channel_id": "g", "channel_type": 2, "message_seqs": [20, 30, 31, 1_010_140]});
    assert_eq!(api.post_ok("/messages/delete", &delete_request).await?["deleted"], 4);
    let history = api.history("ann", "g", 2).await?;
    let expected_seqs: Vec<u64> = history.iter().filter_map(|message| message["message_seq"].as_u64()).collect();
    assert_eq!((expected_seqs.len(), expected_seqs.last()), (141, Some(&1_010_145)));
    for (sdk, uid) in USERS {
        let mut phone = SimulatedPhone::new(sdk, uid);
        phone.connect(&node).await?;
        assert_eq!(phone.unread("g", 2), 10 + 40 + 34, "{sdk:?}");
        assert_history(&mut phone, sdk, &expected_seqs).await?;
    }
    Ok(())
}

#[tokio::test]
async fn phone_ahead_of_server_misses_no_new_message() -> anyhow::Result<()> {
    let node = start_imported_node(&[(0, 70), (10_000, 1)]).await?;
    let api = node.api().await?;
    let mut phones = USERS.map(|(sdk, uid)| (sdk, SimulatedPhone::new(sdk, uid)));
    for (sdk, phone) in &mut phones {
        // The newest message on the phone is in the gap.
        phone.add_local_messages("g", 2, 71..=100);
        phone.connect(&node).await?;
        assert_eq!((phone.newest_seq("g", 2), phone.unread("g", 2)), (10_071, 11), "{sdk:?}");
    }
    send(&api, 3).await?;
    for (sdk, phone) in &mut phones {
        for seq in 10_072..=10_074 {
            assert_eq!(phone.receive().await?, seq, "{sdk:?}");
        }
        assert_eq!(phone.unread("g", 2), 14, "{sdk:?}");
        phone.disconnect();
    }
    // Send more messages than a phone fetches after a login. The phone then has a second gap, on the same page as the
    // first gap.
    send(&api, 50).await?;
    for (sdk, phone) in &mut phones {
        phone.connect(&node).await?;
        assert_eq!((phone.newest_seq("g", 2), phone.unread("g", 2)), (10_124, 64), "{sdk:?}");
    }
    send(&api, 1).await?;
    let expected_seqs: Vec<u64> = (1..=100).chain(10_071..=10_125).collect();
    for (sdk, phone) in &mut phones {
        // Earlier messages may still be on their way.
        while phone.receive().await? < 10_125 {}
        assert_history(phone, *sdk, &expected_seqs).await?;
    }
    Ok(())
}
