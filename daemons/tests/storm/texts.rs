//! Tracks the expected texts of the messages of a circle (see `circles.rs`), whose users edit them while processes die. Each edit is repeated until
//! it is answered, so the newest text of each message is known.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_types::ChannelKey;

/// Value of `expected_content_epoch` on a node that was never restored.
const EPOCH: &str = "0";

/// A message.
#[derive(Debug)]
struct Text {
    channel: ChannelKey,
    id: String,
    /// Base64.
    payload: String,
    /// Number of edits.
    version: u32,
}

/// All messages of a circle, in the order in which they were sent.
#[derive(Debug, Default)]
pub(crate) struct Texts(Vec<Text>);

impl Texts {
    /// Adds a message. `answer` is the answer of `/message/send`.
    pub(crate) fn sent(&mut self, channel: &ChannelKey, payload: &str, answer: &Value) -> anyhow::Result<()> {
        let id = answer["data"]["message_id"].as_i64().with_context(|| format!("no message id: {answer}"))?;
        self.0.push(Text { channel: channel.clone(), id: id.to_string(), payload: payload.to_owned(), version: 0 });
        Ok(())
    }

    /// Picks a message to edit with the random `number`. Returns its index and channel.
    pub(crate) fn any(&self, number: usize) -> Option<(usize, ChannelKey)> {
        let place = number.checked_rem(self.0.len())?;
        Some((place, self.0[place].channel.clone()))
    }

    /// Returns the request that gives a message the text `words`, without user and channel.
    pub(crate) fn edit(&self, place: usize, words: &str) -> Value {
        let Text { id, version, .. } = &self.0[place];
        json!({
            "message_id": id, "expected_version": version.to_string(), "expected_content_epoch": EPOCH, "request_id": words,
            "payload": STANDARD.encode(words),
        })
    }

    /// Notes the text of an answered request.
    pub(crate) fn edited(&mut self, place: usize, request: &Value, answer: &Value) -> anyhow::Result<()> {
        let text = &mut self.0[place];
        text.version += 1;
        ensure!(answer["data"]["version"].as_str() == Some(&text.version.to_string()), "edit {} of {request} is {answer}", text.version);
        text.payload = request["payload"].as_str().unwrap_or_default().to_owned();
        Ok(())
    }

    /// Returns channels with messages, each once.
    pub(crate) fn channels(&self) -> Vec<ChannelKey> {
        let mut channels: Vec<ChannelKey> = self.0.iter().map(|text| text.channel.clone()).collect();
        channels.sort_unstable();
        channels.dedup();
        channels
    }

    /// Returns (id, payload, number of edits) of the messages of a channel, sorted. `only_edited`: without those that were never edited.
    pub(crate) fn of(&self, channel: &ChannelKey, only_edited: bool) -> Vec<Value> {
        let own = self.0.iter().filter(|text| text.channel == *channel && (!only_edited || text.version > 0));
        sorted(own.map(|text| json!([text.id, text.payload, text.version.to_string()])))
    }
}

/// Returns (id, payload, number of edits) of the messages in an answer, sorted.
pub(crate) fn shown(messages: &[Value]) -> Vec<Value> {
    let version = |message: &Value| message["version"].as_str().unwrap_or("0").to_owned();
    sorted(messages.iter().map(|message| json!([message["message_idstr"], message["payload"], version(message)])))
}

fn sorted(all: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut all: Vec<Value> = all.collect();
    all.sort_unstable_by_key(Value::to_string);
    all
}
