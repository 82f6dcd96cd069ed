//! Compares the stored messages with the acknowledged ones.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde::Deserialize;
use serde_json::json;

use super::api::Api;

const PAGE_MESSAGES: usize = 1000;

/// A message as a sender knows it after the acknowledgement, or as the history has it.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Message {
    pub(super) client_msg_no: String,
    #[serde(rename = "message_idstr")]
    pub(super) id: String,
}

#[derive(Debug, Deserialize)]
struct Page {
    messages: Vec<Entry>,
}

#[derive(Debug, Deserialize)]
struct Entry {
    message_seq: u64,
    #[serde(flatten)]
    message: Message,
}

/// Reads all messages of a group.
pub(super) fn read(api: &Api, uid: &str, group: &str) -> anyhow::Result<Vec<Message>> {
    let (mut messages, mut start) = (Vec::new(), 1);
    loop {
        let body = json!({"login_uid": uid, "channel_id": group, "channel_type": 2, "start_message_seq": start,
            "pull_mode": 1, "limit": PAGE_MESSAGES});
        let page: Page = serde_json::from_value(api.post("/channel/messagesync", &body)?).context("read a history")?;
        let Some(last) = page.messages.last() else { return Ok(messages) };
        start = last.message_seq + 1;
        messages.extend(page.messages.into_iter().map(|entry| entry.message));
    }
}

/// Fails if a message is stored twice, or if an acknowledged one is not stored with its id.
pub(super) fn compare(acknowledged: &[Message], stored: &[Message]) -> anyhow::Result<()> {
    let mut ids = BTreeMap::new();
    for message in stored {
        ensure!(ids.insert(&message.client_msg_no, &message.id).is_none(), "{message:?} is stored twice");
    }
    let lost: Vec<_> =
        acknowledged.iter().filter(|message| ids.get(&message.client_msg_no) != Some(&&message.id)).collect();
    ensure!(lost.is_empty(), "{} acknowledged messages are lost, first {:?}", lost.len(), lost.first());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_lost_and_doubled_messages() {
        let messages = |list: &[(&str, &str)]| -> Vec<Message> {
            list.iter().map(|&(number, id)| Message { client_msg_no: number.into(), id: id.into() }).collect()
        };
        let passes = |stored| compare(&messages(&[("a", "1")]), &messages(stored)).is_ok();
        assert!(passes(&[("a", "1"), ("unacknowledged", "2")]));
        assert!(!passes(&[]));
        assert!(!passes(&[("a", "2")]));
        assert!(!passes(&[("a", "2"), ("a", "1")]));
    }
}
