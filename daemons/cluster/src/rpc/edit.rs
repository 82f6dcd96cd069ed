//! Edits messages.

use std::sync::Arc;

use wk_link::record::{Message, encode_changed, encode_row, sent_payload};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_rpc::clock::unix_ms;
use wk_store::keys::{hash_payload, hash64};
use wk_store::{DataDb, StoreError};
use wk_types::features::{CHANGES, EDITS};

use super::Dispatch;
use crate::answer::Answer;
use crate::browse::Log;
use crate::channel::command::{Edit, EditResult, StreamEnd, encode_edit, encode_stream_end};
use crate::channel::machine::{check_channel, check_edit};
use crate::channel::read::{channel, channel_type};
use crate::error::Refusal;

impl Dispatch {
    pub(super) async fn edit(self: Arc<Self>, answer: Answer, request: pb::EditRequest) {
        answer.finish(self.edited(request).await.map(ReplyResult::Edit));
    }

    /// Proposes the new row of a message. The state machine decides whether the message still has the expected version.
    async fn edited(&self, request: pb::EditRequest) -> Result<pb::EditReply, Refusal> {
        if self.shards.features() < EDITS {
            return Err(Refusal::not_ready("edits come 10 minutes after the upgrade, with several nodes by `wkctl nodes upgrade`"));
        }
        self.appender.gate().check()?;
        let change = if self.shards.features() < CHANGES { pb::MessageChange::Unspecified } else { request.change() };
        let Some(channel) = &request.channel else { return Err(Refusal::rejected("request has no channel")) };
        let (kind, id, seq) = (channel_type(channel)?, &*channel.id, request.message_seq.into());
        let command = if change == pb::MessageChange::StreamEnd && request.payload.is_empty() {
            encode_stream_end(&StreamEnd { now_ms: unix_ms(), kind, id, seq })
        } else {
            let (db, asked) = (self.shards.db().clone(), request.clone());
            let Some(row) = self.readers.read(move || new_row(&db, &asked)).await? else { return Ok(reply(EditResult::Missing)) };
            let hash = hash64(&[request.request_id.as_bytes(), &hash_payload(&request.payload).to_be_bytes()]);
            let edit = Edit { now_ms: unix_ms(), kind, id, seq, expected: request.expected_version, request: hash, change, row: &row };
            check_edit(&edit)?;
            encode_edit(&edit)
        };
        let group = self.shards.channel(check_channel(id)?);
        self.shards.opened(group).await?;
        let proposed = group.in_order(command, 1).await;
        self.shards.last_change().record(unix_ms());
        EditResult::read(&proposed?.response).map(reply)
    }
}

/// Creates the new row of a message, with the new payload and the hash of the payload that was first sent. The state machine appends the version.
/// `None`: there is no such message.
fn new_row(db: &DataDb, request: &pb::EditRequest) -> Result<Option<Vec<u8>>, Refusal> {
    let reference = request.channel.as_ref().ok_or_else(|| Refusal::rejected("request has no channel"))?;
    let (bucket, Some(row)) = channel(db, reference)? else { return Ok(None) };
    let Some((_, stored)) = (Log { db, bucket, row }).get(request.message_seq.into())? else { return Ok(None) };
    let shape = |_| StoreError::Shape { what: "message row" };
    let (second, bytes) = wk_link::record::decode_row(&stored).map_err(shape)?;
    let message = Message::decode(bytes).map_err(shape)?;
    let sent = sent_payload(&message, bytes).unwrap_or_else(|| hash_payload(message.payload));
    let edited = encode_changed(&Message { payload: &request.payload, ..message }, Some(sent));
    Ok(Some(encode_row(second, &edited)))
}

fn reply(result: EditResult) -> pb::EditReply {
    let (result, version, time_ms) = match result {
        EditResult::Done { version, time_ms } => (pb::EditResult::Done, version, time_ms),
        EditResult::Conflict(version) => (pb::EditResult::Conflict, version, 0),
        EditResult::Missing => (pb::EditResult::Missing, 0, 0),
    };
    pb::EditReply { result: result.into(), version, time_ms }
}
