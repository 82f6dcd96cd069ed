//! Totals of unread messages, for the badges of push notifications (`docs/reference/http.md` §8).

use wk_proto::cluster::v1 as pb;
use wk_rpc::CallError;
use wk_types::limits::UNREAD_TOTALS_MAX;

use super::{ReadPermits, check_uid_field, membership, require_chat_state_level};
use crate::access::to_unavailable;
use crate::dto::{UnreadTotal, UnreadTotalsRequest};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED};
use crate::infra::memory_budget;
use crate::node::queries::to_channel_key;
use crate::node::{Node, NodeError};

/// `POST /conversations/unread`.
pub async fn unread_totals(
    node: &dyn Node,
    permits: &ReadPermits,
    UnreadTotalsRequest { uids }: UnreadTotalsRequest,
) -> Result<Vec<UnreadTotal>, ApiError> {
    if uids.len() > UNREAD_TOTALS_MAX {
        let text = format!("uids: expected at most {UNREAD_TOTALS_MAX} users, found {}", uids.len());
        return Err(ApiError::Refused(text.into()));
    }
    uids.iter().try_for_each(|uid| check_uid_field("uids", uid))?;
    require_chat_state_level(node, "/conversations/unread")?;
    if uids.is_empty() {
        return Ok(Vec::new());
    }
    let _permit = permits.acquire_for_totals(uids.len()).await;
    read_totals(node, uids).await.map_err(to_unavailable(CONVERSATIONS_READ_FAILED))
}

async fn read_totals(node: &dyn Node, uids: Vec<String>) -> Result<Vec<UnreadTotal>, NodeError> {
    let request = pb::UnreadTotalsRequest { uids: uids.clone(), red_dot_only: true };
    let totals = node.call(request).await?.totals;
    if totals.len() != uids.len() {
        return Err(CallError::Mismatch.into());
    }
    let mut response = Vec::with_capacity(uids.len());
    for (uid, pb::UnreadTotal { unread, unverified, truncated }) in uids.into_iter().zip(totals) {
        if truncated {
            memory_budget::mark_truncated();
        }
        let mut channels = Vec::new();
        let mut counts = Vec::new();
        for chat in &unverified {
            if let Some(channel) = &chat.channel {
                channels.push(to_channel_key(channel));
                counts.push(u64::from(chat.unread));
            }
        }
        let is_entitled = membership::check_lists(node, &uid, pb::Kinds::Chat, &channels).await?;
        let verified = counts.into_iter().zip(is_entitled).filter(|(_, is_entitled)| *is_entitled);
        response.push(UnreadTotal { uid, unread: unread + verified.map(|(count, _)| count).sum::<u64>() });
    }
    Ok(response)
}
