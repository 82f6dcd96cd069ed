//! Lists edits and recalls as the *extras* that the SDKs for phones store (`docs/build/phones.md`).

use wk_proto::cluster::v1::MessageChange;
use wk_wire::jsonrpc::payload_object;

use crate::channel_log::ChannelView;
use crate::dto::{ExtraSync, Json, MessageExtra, MessageResp};
use crate::edits::{Recall, read_edited, updates_limit};
use crate::error::ApiError;
use crate::limits::UPDATES_LIMIT_MAX;
use crate::node::Node;

/// `POST /message/extra/sync`. The result is empty only if the phone has all edits.
///
/// # Errors
/// [`ApiError`].
pub async fn sync(node: &dyn Node, request: &ExtraSync, view: &ChannelView) -> Result<Vec<MessageExtra>, ApiError> {
    let after_ms = i64::try_from(request.extra_version.0.unwrap_or(0)).unwrap_or(i64::MAX);
    let limit = updates_limit(request.limit);
    let mut page = read_edited(node, &request.login_uid, view, after_ms, limit).await?;
    // A phone's only cursor is its newest row, so it could not get past a page of messages that are hidden from it.
    while page.messages.is_empty() && page.has_more {
        page = read_edited(node, &request.login_uid, view, page.last_ms, UPDATES_LIMIT_MAX).await?;
    }
    Ok(page.messages.into_iter().take(limit as usize).map(to_extra).collect())
}

fn to_extra(message: MessageResp) -> MessageExtra {
    let edited_ms = message.updated_at_ms.unwrap_or(0);
    let revoker = Recall::parse(&message.payload).map(|recall| match message.change {
        // A user can write any name into the payload.
        MessageChange::UserEdit => message.from_uid,
        _ => recall.revoker,
    });
    MessageExtra {
        message_id: message.message_id,
        message_id_str: message.message_idstr,
        message_seq: message.message_seq,
        extra_version: edited_ms,
        edited_at: if message.change == MessageChange::StreamEnd { 0 } else { edited_ms / 1000 },
        content_edit: Json(payload_object(&message.payload).unwrap_or("{}").to_owned()),
        revoke: revoker.is_some().into(),
        revoker: revoker.unwrap_or_default(),
    }
}
