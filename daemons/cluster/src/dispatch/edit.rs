//! Edits messages.

use std::sync::Arc;

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::{Edit, StreamEnd, encode_edit, encode_stream_end};
use wk_cluster_state::messages::message_log::MessageLog;
use wk_cluster_state::messages::read::{channel_type, read_channel};
use wk_cluster_state::messages::response::EditResult;
use wk_cluster_state::messages::state_machine::{check_channel_id, check_edit};
use wk_link::record::{Message, encode_row, encode_with_original_hash, original_payload_hash};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_store::keys::{hash_payload, hash64};
use wk_store::{DataDb, StoreError};
use wk_types::features::{LEVEL_EDITS, LEVEL_MESSAGE_CHANGES, level_required};

use super::Dispatcher;
use crate::response::PendingResponse;

impl Dispatcher {
    pub(super) async fn edit(self: Arc<Self>, responder: PendingResponse, request: pb::EditRequest) {
        responder.finish(self.propose_edit(request).await.map(ReplyResult::Edit));
    }

    /// Proposes the new row of a message. The state machine decides whether the message still has the expected version.
    async fn propose_edit(&self, request: pb::EditRequest) -> Result<pb::EditReply, RequestRefusal> {
        if self.shards.feature_level() < LEVEL_EDITS {
            return Err(RequestRefusal::not_ready(level_required("edits", LEVEL_EDITS)));
        }
        self.appender.write_gate().check()?;
        let change = if self.shards.feature_level() < LEVEL_MESSAGE_CHANGES {
            pb::MessageChange::Unspecified
        } else {
            request.change()
        };
        let Some(channel) = &request.channel else { return Err(RequestRefusal::rejected("request has no channel")) };
        let type_code = channel_type(channel)?;
        let id = &*channel.id;
        let seq = request.message_seq.into();
        let command = if change == pb::MessageChange::StreamEnd && request.payload.is_empty() {
            encode_stream_end(&StreamEnd { now_ms: unix_ms(), channel_type: type_code, channel_id: id, seq })
        } else {
            let db = self.shards.db().clone();
            let owned_request = request.clone();
            let Some(row) = self.read_pool.read(move || build_edited_row(&db, &owned_request)).await? else {
                return Ok(to_edit_reply(EditResult::Missing));
            };
            let request_hash = hash64(&[request.request_id.as_bytes(), &hash_payload(&request.payload).to_be_bytes()]);
            let edit = Edit {
                now_ms: unix_ms(),
                channel_type: type_code,
                channel_id: id,
                seq,
                expected_version: request.expected_version,
                request_hash,
                change,
                row: &row,
            };
            check_edit(&edit)?;
            let command = encode_edit(&edit);
            if change == pb::MessageChange::Unspecified { command } else { self.shards.upgrade_command(command) }
        };
        let group = self.shards.channel_group(check_channel_id(id)?);
        self.shards.wait_until_open(group).await?;
        EditResult::decode(&group.propose_in_order(command, 1).await?.response).map(to_edit_reply)
    }
}

/// Creates the new row of a message, with the new payload and the hash of the payload that was first sent. The state
/// machine appends the version. `None`: there is no such message.
fn build_edited_row(db: &DataDb, request: &pb::EditRequest) -> Result<Option<Vec<u8>>, RequestRefusal> {
    let channel_ref = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
    let (bucket, Some(row)) = read_channel(db, channel_ref)? else { return Ok(None) };
    let Some((_, stored)) = (MessageLog { db, bucket, row }).get(request.message_seq.into())? else { return Ok(None) };
    let malformed = |_| StoreError::Malformed { what: "message row" };
    let (timestamp_s, bytes) = wk_link::record::decode_row(&stored).map_err(malformed)?;
    let message = Message::decode(bytes).map_err(malformed)?;
    let original_hash = original_payload_hash(&message, bytes).unwrap_or_else(|| hash_payload(message.payload));
    let edited = encode_with_original_hash(&Message { payload: &request.payload, ..message }, Some(original_hash));
    Ok(Some(encode_row(timestamp_s, &edited)))
}

fn to_edit_reply(result: EditResult) -> pb::EditReply {
    let (result, version, time_ms) = match result {
        EditResult::Done { version, time_ms } => (pb::EditResult::Done, version, time_ms),
        EditResult::Conflict(version) => (pb::EditResult::Conflict, version, 0),
        EditResult::Missing => (pb::EditResult::Missing, 0, 0),
    };
    pb::EditReply { result: result.into(), version, time_ms }
}
