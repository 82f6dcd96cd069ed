//! Sets, clears and lists reactions (`docs/reference/semantics.md` §7.7).

mod notices;
mod readers;

use prost::Message as _;
use wk_link::record::StoredMessage;
use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::channel::internal_id;
use wk_types::features::LEVEL_CHAT_STATE;
use wk_types::{ChannelKey, ChannelType};

use crate::access::to_unavailable;
use crate::channel_log::ChannelView;
use crate::conversations::{check_channel_fields, check_uid_field, require_chat_state_level};
use crate::dto::{ListReactions, MessageResp, ReactRequest, Reaction, ReactionTotal, RequestedId};
use crate::edits::updates_limit;
use crate::error::{ApiError, ErrorCode};
use crate::history_start;
use crate::infra::memory_budget;
use crate::limits::{EMOJI_BYTES_MAX, MESSAGE_REACTIONS_MAX, PAGE_REACTIONS_MAX};
use crate::message_ids::{find_record, message_not_found};
use crate::node::queries::channel_ref;
use crate::node::{Node, NodeError};

pub use notices::ReactionNotifier;

const WRITE_FAILED: &str = "the reaction may not be stored: repeat the request";
const READ_FAILED: &str = "the reactions cannot be read now: repeat the request";

/// A request whose values are valid.
#[derive(Debug)]
pub struct ReactionChange<'a> {
    request: &'a ReactRequest,
    message_id: RequestedId,
    emoji: &'a str,
}

impl<'a> ReactionChange<'a> {
    pub fn new(request: &'a ReactRequest) -> Result<Self, ApiError> {
        check_uid_field("login_uid", &request.login_uid)?;
        check_channel_fields(&request.channel_id, request.channel_type)?;
        let message_id = request.message_idstr.unwrap_or(request.message_id);
        if message_id.literal <= 0 {
            return Err(ApiError::bad_request("message_id: expected the id of a message"));
        }
        let Some(emoji) = request.emoji.as_deref().filter(|emoji| is_valid_emoji(emoji)) else {
            let text = format!(
                "emoji: expected up to {EMOJI_BYTES_MAX} bytes without spaces and control characters, or \"\" to clear \
                 the reaction"
            );
            return Err(ApiError::Refused(text.into()));
        };
        Ok(Self { request, message_id, emoji })
    }

    pub fn is_clear(&self) -> bool {
        self.emoji.is_empty()
    }

    /// The whole channel, for a change that needs no rights.
    pub fn unrestricted_view(&self) -> ChannelView {
        unrestricted_view(&self.request.login_uid, &self.request.channel_id, self.request.channel_type)
    }

    /// `POST /message/react`, after the rights of the user were checked.
    pub async fn apply(
        self,
        node: &dyn Node,
        notifier: &ReactionNotifier,
        view: &ChannelView,
    ) -> Result<Reaction, ApiError> {
        let ReactRequest { login_uid: uid, channel_id, channel_type, .. } = self.request;
        require_chat_state_level(node, "/message/react")?;
        let (records, first_seq) = tokio::try_join!(
            find_record(node, &view.channel, self.message_id, WRITE_FAILED),
            first_visible_seq(node, uid, view)
        )?;
        let to_api_error = to_unavailable(WRITE_FAILED);
        let messages = StoredMessage::read_all(&records).map_err(|_| to_api_error(CallError::Mismatch.into()))?;
        let found = messages.first().filter(|found| found.message_seq >= first_seq).ok_or_else(message_not_found)?;
        let reaction = pb::Reaction {
            message_seq: found.message_seq,
            message_id: found.message.message_id,
            uid: uid.clone(),
            emoji: self.emoji.to_owned(),
            ..pb::Reaction::default()
        };
        let reply =
            node.call(pb::ReactRequest { channel: Some(channel_ref(&view.channel)), reaction: Some(reaction) }).await;
        // An unchanged reaction gets a notice too, because this may be the retry of a request that has notified nobody.
        let seq = reply.as_ref().ok().map(|reply| reply.reaction.as_ref().map_or(0, |stored| stored.seq));
        if seq != Some(0) {
            notifier.schedule(&view.channel, seq);
        }
        let stored = reply.map_err(to_api_error)?.reaction;
        let Some(stored) = stored else {
            return Err(ApiError::Coded(ErrorCode::MessageNotFound, "the message was recalled or deleted".into()));
        };
        Ok(Reaction::new(channel_id, *channel_type, stored))
    }
}

fn is_valid_emoji(emoji: &str) -> bool {
    emoji.len() <= EMOJI_BYTES_MAX
        && !emoji.chars().any(|character| character.is_control() || character.is_whitespace())
}

fn unrestricted_view(uid: &str, channel_id: &str, channel_type: u8) -> ChannelView {
    let kind = ChannelType(channel_type);
    ChannelView { channel: ChannelKey::new(internal_id(kind, channel_id, uid), kind), deleted_seq: 0 }
}

/// Checks a request for [`list`], and returns the channel as a backend sees it.
pub fn check_list_request(request: &ListReactions) -> Result<ChannelView, ApiError> {
    check_channel_fields(&request.channel_id, request.channel_type)?;
    if request.channel_type == ChannelType::PERSON.0 || !request.login_uid.is_empty() {
        check_uid_field("login_uid", &request.login_uid)?;
    }
    Ok(unrestricted_view(&request.login_uid, &request.channel_id, request.channel_type))
}

/// `POST /channel/reactions`. The result is empty only if the device has all changes.
pub async fn list(node: &dyn Node, request: &ListReactions, view: &ChannelView) -> Result<Vec<Reaction>, ApiError> {
    if node.status().feature_level < LEVEL_CHAT_STATE {
        return Ok(Vec::new());
    }
    let mut query = pb::ReactionChangesRequest {
        channel: Some(channel_ref(&view.channel)),
        after_seq: request.seq.0.unwrap_or(0),
        first_message_seq: first_visible_seq(node, &request.login_uid, view).await?.max(request.start_message_seq),
        limit: updates_limit(request.limit),
    };
    loop {
        let page = node.call(query.clone()).await.map_err(to_unavailable(READ_FAILED))?;
        // A phone's only cursor is its newest row, so it could not get past a page of rows that are hidden from it.
        if page.reactions.is_empty()
            && let Some(next_seq) = page.next_seq
        {
            query.after_seq = next_seq;
            continue;
        }
        let to_row = |stored| Reaction::with_cursor(&request.channel_id, request.channel_type, stored);
        return Ok(page.reactions.into_iter().map(to_row).collect());
    }
}

/// Sequence of the first message that the user has not deleted, and that is not hidden after an erasure.
async fn first_visible_seq(node: &dyn Node, uid: &str, view: &ChannelView) -> Result<u64, ApiError> {
    let hidden_seq = history_start::hidden_seq(node, uid, &view.channel).await.map_err(to_unavailable(READ_FAILED))?;
    Ok(u64::from(hidden_seq.max(view.deleted_seq)) + 1)
}

/// Adds the reactions and their totals to consecutive messages in ascending order. `reader` may be empty.
pub(crate) async fn add_to_page(
    node: &dyn Node,
    channel: &ChannelKey,
    reader: &str,
    page: &mut [MessageResp],
) -> Result<(), NodeError> {
    let Some(first) = page.first() else { return Ok(()) };
    let Some(last) = page.last() else { return Ok(()) };
    let request = pb::MessageReactionsRequest {
        channel: Some(channel_ref(channel)),
        first_message_seq: first.message_seq,
        last_message_seq: last.message_seq,
        limit: u32::try_from((PAGE_REACTIONS_MAX / page.len()).min(MESSAGE_REACTIONS_MAX)).unwrap_or(0),
        with_totals: true,
        uid: reader.to_owned(),
    };
    let reply = memory_budget::read(|| node.call(request.clone()), pb::MessageReactionsReply::encoded_len).await?;
    for stored in reply.reactions {
        if let Ok(index) = page.binary_search_by_key(&stored.message_seq, |message| message.message_seq) {
            let message = &mut page[index];
            message.reactions.push(Reaction::new(&message.channel_id, message.channel_type, stored));
        }
    }
    for totals in reply.totals {
        if let Ok(index) = page.binary_search_by_key(&totals.message_seq, |message| message.message_seq) {
            page[index].reaction_totals = totals.counts.into_iter().map(ReactionTotal::from).collect();
            page[index].own_reaction = totals.own_emoji;
        }
    }
    for message in page {
        message.more_reactions = reply.truncated_seqs.binary_search(&message.message_seq).is_ok();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emoji_may_be_any_short_word() {
        for emoji in ["", "👍🏽", "👩\u{200d}🚀", ":thumbs_up:", "[赞]", &"x".repeat(64)] {
            assert!(is_valid_emoji(emoji), "{emoji}");
        }
        for emoji in [" ", "👍\n", "a\0", "buy now", &"x".repeat(65)] {
            assert!(!is_valid_emoji(emoji), "{emoji}");
        }
    }
}
