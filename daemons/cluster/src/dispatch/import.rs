//! Imports messages of another server.

use std::sync::Arc;

use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::{Import, encode_import};
use wk_cluster_state::messages::read::channel_type;
use wk_cluster_state::messages::response::decode_imported;
use wk_cluster_state::messages::state_machine::{check_channel_id, check_import};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_types::features::{LEVEL_EXPIRY, LEVEL_IMPORT, level_required};

use super::Dispatcher;
use crate::limits::{ENTRY_BYTES_TARGET, ENTRY_MESSAGES_TARGET};
use crate::response::PendingResponse;

impl Dispatcher {
    pub(super) async fn import(self: Arc<Self>, responder: PendingResponse, request: pb::ImportRequest) {
        responder.finish(self.propose_import(&request).await.map(ReplyResult::Import));
    }

    /// Proposes an import as an entry of its own, after everything that is already queued for the group.
    async fn propose_import(&self, request: &pb::ImportRequest) -> Result<pb::ImportReply, RequestRefusal> {
        if self.shards.feature_level() < LEVEL_IMPORT {
            return Err(RequestRefusal::not_ready(level_required("imports", LEVEL_IMPORT)));
        }
        let channel = request.channel.as_ref().ok_or_else(|| RequestRefusal::rejected("import has no channel"))?;
        let import = Import {
            channel_type: channel_type(channel)?,
            channel_id: &channel.id,
            after_seq: request.after_seq.into(),
            after_id: request.after_id,
            has_more: request.more,
            records: &request.records,
        };
        let messages = check_import(&import)?;
        // Below this level they would be indexed, and perhaps deleted.
        if self.shards.feature_level() < LEVEL_EXPIRY && messages.iter().any(|message| message.has_lifetime()) {
            return Err(RequestRefusal::not_ready(level_required("imports of messages with expire", LEVEL_EXPIRY)));
        }
        let message_count = messages.len();
        if message_count > ENTRY_MESSAGES_TARGET || message_count > 1 && request.records.len() > ENTRY_BYTES_TARGET {
            return Err(RequestRefusal::too_large("too many messages for one request"));
        }
        // A claim can be released even when a disk is full.
        if message_count > 0 || request.more {
            self.appender.write_gate().check()?;
        }
        let group = self.shards.channel_group(check_channel_id(&channel.id)?);
        self.shards.wait_until_open(group).await?;
        let command = self.shards.upgrade_command(encode_import(&import));
        decode_imported(&group.propose_in_order(command, message_count).await?.response)
    }
}
