//! What the assistant reads in a chat, and when it speaks.

use anyhow::ensure;
use serde_json::{Value, json};

use super::fixture::{Fixture, text};

const GROUP: (&str, u8) = ("g", 2);

impl Fixture {
    /// Asks a question, and returns what the model gets. Its answer is "ok".
    async fn context(&self, uid: &str, channel: (&str, u8), payload: &Value) -> anyhow::Result<Vec<String>> {
        self.send(uid, channel, payload).await?;
        let call = self.endpoint.next_call().await?;
        let messages = call.messages();
        call.answer("ok").await?;
        self.wait_status(&json!({"running": 0})).await?;
        Ok(messages)
    }

    async fn post_for(&self, (id, channel_type): (&str, u8), path: &str, mut body: Value) -> anyhow::Result<()> {
        (body["channel_id"], body["channel_type"]) = (id.into(), channel_type.into());
        self.api.post_ok(path, &body).await.map(drop)
    }
}

/// A reply as the SDKs write it.
fn reply(content: &str, from_uid: &str, seq: u32) -> Value {
    json!({"type": 1, "content": content, "reply": {"from_uid": from_uid, "message_seq": seq, "payload": text("copy")}})
}

#[tokio::test]
async fn model_gets_only_the_history_of_the_asker() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    let personal = ("bot", 1);
    let service = ("ann|shop", 3);
    fixture.api.create_group("g", &["ann", "bot"]).await?;
    fixture.post_for(service, "/channel", json!({"subscribers": ["bot"]})).await?;
    for channel in [GROUP, personal, service] {
        fixture.context("ann", channel, &text("@bot salary 91000")).await?;
    }
    fixture.post_for(GROUP, "/channel/subscriber_add", json!({"subscribers": ["eve"]})).await?;
    fixture.post_for(GROUP, "/conversations/delete", json!({"uid": "eve"})).await?;
    fixture.post_for(personal, "/conversations/delete", json!({"uid": "ann"})).await?;
    for (uid, channel) in [("eve", GROUP), ("ann", personal), ("eve", service)] {
        let context = fixture.context(uid, channel, &reply("@bot repeat", "ann", 1)).await?;
        ensure!(context == ["user: @bot repeat"], "{uid} in {channel:?}: {context:?}");
    }
    Ok(())
}

#[tokio::test]
async fn model_sees_quotes_and_tells_speakers_apart() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.api.create_group("g", &["ann", "ben", "bot"]).await?;
    let quoted = fixture.send("ben", GROUP, &text("bonjour")).await?;
    let context = fixture.context("ann", GROUP, &reply("@bot translate", "ben", 1)).await?;
    ensure!(context == ["user: > bonjour\n\n@bot translate"], "{context:?}");

    // The payload is `{"type":1999}`.
    let recall = json!({"message_id": quoted, "expected_version": "0", "payload": "eyJ0eXBlIjoxOTk5fQ=="});
    fixture.post_for(GROUP, "/message/update", recall).await?;
    let context = fixture.context("ben", GROUP, &reply("why?", "bot", 3)).await?;
    let (aliases, texts): (Vec<_>, Vec<_>) = context.iter().filter_map(|message| message.split_once("] ")).unzip();
    ensure!(texts == ["@bot translate", "> ok\n\nwhy?"] && aliases[0] != aliases[1], "{context:?}");
    ensure!(!context.concat().contains("ann") && !context.concat().contains("ben"), "{context:?}");
    Ok(())
}

#[tokio::test]
async fn denied_assistant_neither_asks_nor_writes() -> anyhow::Result<()> {
    let fixture = Fixture::start(&[]).await?;
    fixture.api.create_group("g", &["ann", "bot"]).await?;
    for (asked, channel, list_owner) in [(1, GROUP, GROUP), (2, ("bot", 1), ("ann", 1))] {
        fixture.send("ann", channel, &text("@bot runs")).await?;
        let mut call = fixture.endpoint.expect(&["user: @bot runs"]).await?;
        fixture.post_for(list_owner, "/channel/blacklist_add", json!({"uids": ["bot"]})).await?;
        fixture.send("ann", channel, &text("@bot waits")).await?;
        fixture.wait_status(&json!({"waiting": 1})).await?;
        call.begin("too late").await?;
        fixture.wait_status(&json!({"running": 0, "waiting": 0, "questions_today": asked})).await?;
        ensure!(fixture.api.history("ann", channel.0, channel.1).await?.len() == 2);
    }
    Ok(())
}
