//! Keeps dead letters of `msg.offline` current. They store the body of their request, whose message may have been
//! edited, deleted or read since, and whose chat may have been muted, unmuted or hidden.

use std::collections::HashSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use serde::Deserialize;
use serde_json::Value;
use wk_config::events::MSG_OFFLINE;
use wk_journal::dead_letters::DeadLetterStore;
use wk_link::codec::Reader;
use wk_link::record::StoredMessage;
use wk_message_text::Mentions;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_telemetry::{Damaged, OkOrReport as _};
use wk_types::ChannelType;

use crate::webhook::notices::refresh::resolve_channel;

/// Fields of a `msg.offline` that name its message and its receivers.
#[derive(Deserialize)]
struct OfflineNotice {
    header: Header,
    message_id: i64,
    message_seq: u64,
    from_uid: String,
    channel_id: String,
    channel_type: u8,
    to_uids: Vec<String>,
    #[serde(default)]
    compress_to_uids: String,
    #[serde(default)]
    muted_uids: Vec<String>,
}

#[derive(Deserialize)]
struct Header {
    sync_once: u8,
}

impl OfflineNotice {
    /// All receivers, also those who had muted the chat.
    fn receivers(&self) -> Vec<String> {
        let compressed = STANDARD.decode(&self.compress_to_uids).unwrap_or_default();
        let mut uids: Vec<String> =
            serde_json::from_reader(GzDecoder::new(&compressed[..])).unwrap_or_else(|_| self.to_uids.clone());
        uids.extend(self.muted_uids.iter().cloned());
        // COMPAT: up to release 0.7, they were in both lists.
        let mut seen = HashSet::new();
        uids.retain(|uid| seen.insert(uid.clone()));
        uids
    }

    /// Finds the channel that stores the message. The body does not tell a command of a backend from a client's message
    /// with the same flag.
    async fn find_channel(&self, dead_letters: &dyn DeadLetterStore) -> Result<pb::ChannelRef, CallError> {
        let channel_for =
            |is_command| resolve_channel(ChannelType(self.channel_type), &self.channel_id, &self.from_uid, is_command);
        if self.header.sync_once == 0 {
            return Ok(channel_for(false));
        }
        let request = pb::FindRequest {
            channel: Some(channel_for(true)),
            message_ids: vec![self.message_id],
            ..pb::FindRequest::default()
        };
        Ok(channel_for(!dead_letters.find_messages(request).await?.records.is_empty()))
    }
}

/// Returns the body of a dead letter as it must be sent now. `None`: nothing is left to send. Bodies of other events
/// stay as they are.
pub(super) async fn refresh_body(
    dead_letters: &dyn DeadLetterStore,
    event: &str,
    body: &[u8],
) -> Result<Option<Vec<u8>>, CallError> {
    let unchanged = || Ok(Some(body.to_vec()));
    if event != MSG_OFFLINE {
        return unchanged();
    }
    let Ok(mut json) = serde_json::from_slice::<Value>(body) else {
        return unchanged();
    };
    // A dead letter has one message, which is in an array if the endpoint takes batches.
    let fields = if json.is_array() { json.get_mut(0) } else { Some(&mut json) };
    let Some((notice, fields)) = fields.and_then(|fields| Some((OfflineNotice::deserialize(&*fields).ok()?, fields)))
    else {
        return unchanged();
    };
    let mut receivers = notice.receivers();
    let query = pb::MessageCopy {
        channel: Some(notice.find_channel(dead_letters).await?),
        seq: notice.message_seq,
        version: 0,
        receivers: receivers.clone(),
        skip_readers: false,
        find_muted: true,
    };
    let Some(current) = dead_letters.current_versions(&[query]).await?.pop() else { return unchanged() };
    if current.deleted || current.readers.len() == receivers.len() {
        return Ok(None);
    }
    if !current.record.is_empty()
        && let Some(stored_message) = StoredMessage::read(&mut Reader::new(&current.record))
            .ok_or_report(Damaged::Row, "message row")
            .filter(|stored_message| stored_message.message.message_id == notice.message_id)
    {
        fields["payload"] = STANDARD.encode(stored_message.message.payload).into();
    }
    let payload = STANDARD.decode(fields["payload"].as_str().unwrap_or_default()).unwrap_or_default();
    let mentions = Mentions::parse(&payload);
    let muted: Vec<String> = current.muted.into_iter().filter(|uid| !mentions.names(uid)).collect();
    let Some(fields) = fields.as_object_mut() else { return unchanged() };
    if !current.readers.is_empty() || !muted.is_empty() || !notice.muted_uids.is_empty() {
        let left_out: HashSet<&String> = current.readers.iter().chain(&muted).collect();
        receivers.retain(|uid| !left_out.contains(uid));
        fields.retain(|name, _| !name.starts_with("compress"));
        fields.insert("to_uids".to_owned(), receivers.into());
    }
    for (name, uids) in [("muted_uids", muted), ("hidden_uids", current.hidden)] {
        if uids.is_empty() {
            fields.remove(name);
        } else {
            fields.insert(name.to_owned(), uids.into());
        }
    }
    Ok(serde_json::to_vec(&json).ok())
}
