//! Phones store messages and request missing ones. If the sequences of a channel have a gap, they still find all messages, and miss no new one.

use anyhow::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use wk_testkit::http::Api;
use wk_testkit::node::{Node, Options};
use wk_testkit::original::Original;
use wk_testkit::phone::{Habit, Phone, REPETITIONS};

const USERS: [(Habit, &str); 2] = [(Habit::Android, "ann"), (Habit::Ios, "ian")];

/// Adds messages to the group, after `skipped` sequences without messages.
fn add(old: &Original, skipped: u64, messages: u64) -> anyhow::Result<()> {
    old.change(|data| {
        for log in data["logs"].as_array_mut().into_iter().flatten().filter(|log| log["channel_id"] == "g") {
            log["last_message_seq"] = (log["last_message_seq"].as_u64().unwrap_or(0) + skipped).into();
        }
    });
    (0..messages).try_for_each(|_| old.add("g", 2, &json!({"timestamp": 1_797_759_400})).map(drop))
}

/// Starts a node with a group that was imported from an original server. The users have read its first 60 messages. Each pair in `log` is a number of
/// sequences to skip, and a number of messages to add after them.
async fn moved(log: &[(u64, u64)]) -> anyhow::Result<Node> {
    let (old, node) = (Original::start("").await?, Node::start(&Options::default()).await?);
    log.iter().try_for_each(|(skipped, messages)| add(&old, *skipped, *messages))?;
    old.change(|data| {
        data["lists"]["g/2/subscribers"] = json!(["ann", "ian", "user01"]);
        let position =
            |(_, uid): (Habit, &str)| json!({"uid": uid, "type": 0, "channel_id": "g", "channel_type": 2, "readed_to_msg_seq": 60});
        data["conversations"].as_array_mut().into_iter().for_each(|rows| rows.extend(USERS.map(position)));
    });
    node.must_wkctl(&["import", &old.address()]).await.with_context(|| node.story())?;
    Ok(node)
}

async fn send(api: &Api, messages: usize) -> anyhow::Result<()> {
    let payload = STANDARD.encode("new");
    let body = json!({"header": {"red_dot": 1}, "from_uid": "user01", "channel_id": "g", "channel_type": 2, "payload": payload});
    for _ in 0..messages {
        api.must("/message/send", &body).await?;
    }
    Ok(())
}

/// Opens the group and scrolls up to its first message. All messages are shown once and in order. Also checks the number of requests: one for each
/// page, and at most `REPETITIONS` for each gap.
async fn read(phone: &mut Phone, habit: Habit, all: &[u64]) -> anyhow::Result<()> {
    let before = phone.questions();
    assert_eq!(phone.read("g", 2).await?, all, "{habit:?}");
    // Two additional requests: one for the newest page, and one that finds no more messages.
    let (pages, holes) = (all.len() / habit.page() + 2, all.windows(2).filter(|two| two[0] + 1 < two[1]).count());
    let questions = phone.questions() - before;
    assert!(questions <= pages + holes * REPETITIONS, "{habit:?}: {questions} for {pages} pages and {holes} holes");
    Ok(())
}

#[tokio::test]
async fn a_new_phone_scrolls_over_gaps_up_to_the_first_message() -> anyhow::Result<()> {
    let node = moved(&[(0, 70), (10_000, 40), (1_000_000, 35)]).await?;
    let api = node.api().await?;
    let deleted = json!({"login_uid": "ann", "channel_id": "g", "channel_type": 2, "message_seqs": [20, 30, 31, 1_010_140]});
    assert_eq!(api.must("/messages/delete", &deleted).await?["deleted"], 4);
    let history = api.history("ann", "g", 2).await?;
    let all: Vec<u64> = history.iter().filter_map(|message| message["message_seq"].as_u64()).collect();
    assert_eq!((all.len(), all.last()), (141, Some(&1_010_145)));
    for (habit, uid) in USERS {
        let mut phone = Phone::new(habit, uid);
        phone.connect(&node).await?;
        assert_eq!(phone.unread("g", 2), 10 + 40 + 34, "{habit:?}");
        read(&mut phone, habit, &all).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_phone_that_knows_more_than_the_server_misses_nothing_new() -> anyhow::Result<()> {
    let node = moved(&[(0, 70), (10_000, 1)]).await?;
    let api = node.api().await?;
    let mut phones = USERS.map(|(habit, uid)| (habit, Phone::new(habit, uid)));
    for (habit, phone) in &mut phones {
        // The newest message on the phone is in the gap.
        phone.remember("g", 2, 71..=100);
        phone.connect(&node).await?;
        assert_eq!((phone.newest("g", 2), phone.unread("g", 2)), (10_071, 11), "{habit:?}");
    }
    send(&api, 3).await?;
    for (habit, phone) in &mut phones {
        for seq in 10_072..=10_074 {
            assert_eq!(phone.receive().await?, seq, "{habit:?}");
        }
        assert_eq!(phone.unread("g", 2), 14, "{habit:?}");
        phone.leave();
    }
    // Send more messages than a phone fetches after a login. The phone then has a second gap, on the same page as the first gap.
    send(&api, 50).await?;
    for (habit, phone) in &mut phones {
        phone.connect(&node).await?;
        assert_eq!((phone.newest("g", 2), phone.unread("g", 2)), (10_124, 64), "{habit:?}");
    }
    send(&api, 1).await?;
    let all: Vec<u64> = (1..=100).chain(10_071..=10_125).collect();
    for (habit, phone) in &mut phones {
        // Earlier messages may still be on their way.
        while phone.receive().await? < 10_125 {}
        read(phone, *habit, &all).await?;
    }
    Ok(())
}
