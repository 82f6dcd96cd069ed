//! Tracks the expected texts of the messages of a model workload (see `model_workload.rs`), whose users edit them while
//! processes die. Each edit is repeated until it is answered, so the newest text of each message is known.

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use wk_types::ChannelKey;

/// Value of `expected_content_epoch` on a node that was never restored.
const CONTENT_EPOCH: &str = "0";

/// A message.
#[derive(Debug)]
struct TrackedMessage {
    channel: ChannelKey,
    id: String,
    /// Base64.
    payload: String,
    /// Number of edits.
    version: u32,
}

/// All messages of a model workload, in the order in which they were sent.
#[derive(Debug, Default)]
pub(crate) struct EditModel(Vec<TrackedMessage>);

impl EditModel {
    /// Adds a message. `response` is the answer of `/message/send`.
    pub(crate) fn record_sent(&mut self, channel: &ChannelKey, payload: &str, response: &Value) -> anyhow::Result<()> {
        let id = response["data"]["message_id"].as_i64().with_context(|| format!("no message id: {response}"))?;
        self.0.push(TrackedMessage {
            channel: channel.clone(),
            id: id.to_string(),
            payload: payload.to_owned(),
            version: 0,
        });
        Ok(())
    }

    /// Picks a message to edit, using a random number. Returns its index and channel.
    pub(crate) fn pick(&self, random: usize) -> Option<(usize, ChannelKey)> {
        let index = random.checked_rem(self.0.len())?;
        Some((index, self.0[index].channel.clone()))
    }

    /// Returns the request that gives a message the text `new_text`, without user and channel.
    pub(crate) fn edit_request(&self, index: usize, new_text: &str) -> Value {
        let TrackedMessage { id, version, .. } = &self.0[index];
        json!({
            "message_id": id, "expected_version": version.to_string(), "expected_content_epoch": CONTENT_EPOCH,
                "request_id": new_text,
            "payload": STANDARD.encode(new_text),
        })
    }

    /// Records the text of an answered request.
    pub(crate) fn record_edit(&mut self, index: usize, request: &Value, response: &Value) -> anyhow::Result<()> {
        let message = &mut self.0[index];
        message.version += 1;
        ensure!(
            response["data"]["version"].as_str() == Some(&message.version.to_string()),
            "edit {} of {request} is {response}",
            message.version
        );
        message.payload = request["payload"].as_str().unwrap_or_default().to_owned();
        Ok(())
    }

    /// Returns channels with messages, each once.
    pub(crate) fn channels(&self) -> Vec<ChannelKey> {
        let mut channels: Vec<ChannelKey> = self.0.iter().map(|message| message.channel.clone()).collect();
        channels.sort_unstable();
        channels.dedup();
        channels
    }

    /// Returns (id, payload, number of edits) of the messages of a channel, sorted. `only_edited`: without those that
    /// were never edited.
    pub(crate) fn expected_texts(&self, channel: &ChannelKey, only_edited: bool) -> Vec<Value> {
        let matching =
            self.0.iter().filter(|message| message.channel == *channel && (!only_edited || message.version > 0));
        sorted(matching.map(|message| json!([message.id, message.payload, message.version.to_string()])))
    }
}

/// Returns (id, payload, number of edits) of the messages in an answer, sorted.
pub(crate) fn actual_texts(messages: &[Value]) -> Vec<Value> {
    let version = |message: &Value| message["version"].as_str().unwrap_or("0").to_owned();
    sorted(messages.iter().map(|message| json!([message["message_idstr"], message["payload"], version(message)])))
}

fn sorted(values: impl Iterator<Item = Value>) -> Vec<Value> {
    let mut values: Vec<Value> = values.collect();
    values.sort_unstable_by_key(Value::to_string);
    values
}
