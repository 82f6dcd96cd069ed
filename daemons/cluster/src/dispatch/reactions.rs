//! Changes reactions. Their commands bypass the queue of the group, which would give each one a round of its own and
//! delay messages. Raft batches them instead.

use std::sync::Arc;

use bytes::Bytes;
use wk_cluster_state::error::RequestRefusal;
use wk_cluster_state::messages::command::{EraseReactions, React, encode_erase_reactions, encode_react};
use wk_cluster_state::messages::read::channel_type;
use wk_cluster_state::messages::response::{decode_reacted, decode_removed};
use wk_cluster_state::messages::state_machine::check_channel_id;
use wk_cluster_state::query::reactions::find_by_user;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::reply::Result as ReplyResult;
use wk_store::keys::hash_uid;
use wk_types::features::{LEVEL_CHAT_STATE, level_required};

use super::Dispatcher;
use crate::response::PendingResponse;

impl Dispatcher {
    pub(super) async fn react(self: Arc<Self>, responder: PendingResponse, request: pb::ReactRequest) {
        responder.finish(self.store_reaction(request).await.map(ReplyResult::React));
    }

    pub(super) async fn erase_reactions(
        self: Arc<Self>,
        responder: PendingResponse,
        request: pb::EraseReactionsRequest,
    ) {
        responder.finish(self.remove_reactions(request).await.map(ReplyResult::EraseReactions));
    }

    async fn store_reaction(&self, request: pb::ReactRequest) -> Result<pb::ReactReply, RequestRefusal> {
        let pb::ReactRequest { channel: Some(channel), reaction: Some(reaction) } = request else {
            return Err(RequestRefusal::rejected("request has no channel, or no reaction"));
        };
        self.appender.write_gate().check()?;
        let command = encode_react(&React {
            now_ms: self.shards.conditions().clock().now_ms(),
            channel_type: channel_type(&channel)?,
            channel_id: &channel.id,
            message_seq: reaction.message_seq,
            message_id: reaction.message_id,
            uid: &reaction.uid,
            emoji: &reaction.emoji,
        });
        let stored = decode_reacted(&self.propose_reaction_command(&channel, command).await?)?;
        Ok(pb::ReactReply { reaction: stored.map(|row| row.into_proto(reaction.message_seq)) })
    }

    async fn remove_reactions(&self, request: pb::EraseReactionsRequest) -> Result<pb::RemovedReply, RequestRefusal> {
        let channel = request.channel.ok_or_else(|| RequestRefusal::rejected("request has no channel"))?;
        let uid_hash = hash_uid(&request.uid);
        let mut first_seq = 0;
        loop {
            let db = self.shards.db().clone();
            let searched = channel.clone();
            let message_seqs =
                self.slow_read_pool.read(move || find_by_user(&db, &searched, uid_hash, first_seq)).await?;
            let Some(last_seq) = message_seqs.last() else { return Ok(pb::RemovedReply::default()) };
            first_seq = last_seq + 1;
            let erase = EraseReactions {
                channel_type: channel_type(&channel)?,
                channel_id: &channel.id,
                uid_hash,
                message_seqs,
            };
            decode_removed(&self.propose_reaction_command(&channel, encode_erase_reactions(&erase)).await?)?;
        }
    }

    async fn propose_reaction_command(
        &self,
        channel: &pb::ChannelRef,
        command: Bytes,
    ) -> Result<Bytes, RequestRefusal> {
        if self.shards.feature_level() < LEVEL_CHAT_STATE {
            return Err(RequestRefusal::not_ready(level_required("reactions", LEVEL_CHAT_STATE)));
        }
        let group = self.shards.channel_group(check_channel_id(&channel.id)?);
        Ok(self.shards.wait_until_open(group).await?.propose(command).await?.response)
    }
}
