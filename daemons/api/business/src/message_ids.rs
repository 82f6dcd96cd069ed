//! Finds the stored message for an id that a program may have rounded (`docs/reference/http.md` §2.5).

use std::collections::HashMap;

use bytes::Bytes;
use wk_proto::cluster::v1 as pb;
use wk_types::{ChannelKey, MessageId};

use crate::access::to_unavailable;
use crate::dto::RequestedId;
use crate::error::{ApiError, ErrorCode, internal_error};
use crate::infra::memory_budget;
use crate::limits::FIND_MESSAGES_MAX;
use crate::node::Node;
use crate::node::queries::channel_ref;

/// Maximum number of ids in an error text.
const LISTED_IDS_MAX: usize = 5;

/// Resolves requested ids, in the same order. Only rounded ids are looked up. An id without a message stays as it was
/// written.
///
/// # Errors
/// [`ApiError`] when an id could mean several messages of the channel, when there are too many ids, or when the cluster
/// does not respond (`error_text`).
pub async fn resolve_ids(
    node: &dyn Node,
    channel: &ChannelKey,
    requested: &[RequestedId],
    error_text: &'static str,
) -> Result<Vec<MessageId>, ApiError> {
    let requested: Vec<RequestedId> = requested.iter().map(|requested| requested.primary_range()).collect();
    let candidates = find_candidates(node, channel, &requested, error_text).await?;
    requested.into_iter().map(|requested| select_id(requested, &candidates)).collect()
}

/// Reads the record of one message, for routes whose errors have a code. It is empty if there is no such message.
pub(crate) async fn find_record(
    node: &dyn Node,
    channel: &ChannelKey,
    requested: RequestedId,
    error_text: &'static str,
) -> Result<Bytes, ApiError> {
    // The cluster did not respond, or the id could mean several messages.
    let message_ids = resolve_ids(node, channel, &[requested], error_text).await.map_err(|err| {
        if err == ApiError::bad_request(error_text) {
            ApiError::Coded(ErrorCode::Unavailable, error_text.into())
        } else {
            err
        }
    })?;
    let request = pb::FindRequest { channel: Some(channel_ref(channel)), message_ids, ..pb::FindRequest::default() };
    let reply = memory_budget::read(|| node.call(request.clone()), |reply: &pb::FindReply| reply.records.len());
    Ok(reply.await.map_err(to_unavailable(error_text))?.records)
}

pub(crate) fn message_not_found() -> ApiError {
    ApiError::Coded(ErrorCode::MessageNotFound, "the channel has no such message".into())
}

/// Second attempt for ids that matched no message, and may have been rounded. Maps each such id to a message, if
/// exactly one message matches it.
///
/// # Errors
/// Same as [`resolve_ids`].
pub(crate) async fn resolve_fallback_ids(
    node: &dyn Node,
    channel: &ChannelKey,
    missing: impl Iterator<Item = RequestedId>,
    error_text: &'static str,
) -> Result<HashMap<MessageId, MessageId>, ApiError> {
    let requested: Vec<RequestedId> = missing.filter_map(RequestedId::fallback_range).collect();
    let candidates = find_candidates(node, channel, &requested, error_text).await?;
    // Leave out ids that could mean several messages.
    Ok(requested
        .into_iter()
        .filter_map(|requested| Some((requested.literal, select_id(requested, &candidates).ok()?)))
        .filter(|(requested, id)| requested != id)
        .collect())
}

/// Reads the ids of the channel's messages that match one of the rounded ids, in ascending order.
async fn find_candidates(
    node: &dyn Node,
    channel: &ChannelKey,
    requested: &[RequestedId],
    error_text: &'static str,
) -> Result<Vec<MessageId>, ApiError> {
    let rounded = requested.iter().filter(|requested| !requested.is_exact());
    let ranges: Vec<_> =
        rounded.map(|requested| pb::IdRange { first: requested.first, last: requested.last }).collect();
    if ranges.len() > FIND_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into()));
    }
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let request = pb::FindRequest { channel: Some(channel_ref(channel)), ranges, ..pb::FindRequest::default() };
    let mut candidates = node.call(request).await.map_err(|err| internal_error(error_text, &err))?.ids;
    candidates.sort_unstable();
    candidates.dedup();
    Ok(candidates)
}

/// Selects the id in `candidates` that `requested` refers to. `candidates` must be sorted.
fn select_id(requested: RequestedId, candidates: &[MessageId]) -> Result<MessageId, ApiError> {
    let from = candidates.partition_point(|id| *id < requested.first);
    let to = candidates.partition_point(|id| *id <= requested.last);
    match candidates.get(from..to).unwrap_or_default() {
        _ if requested.is_exact() => Ok(requested.literal),
        [] => Ok(requested.literal),
        [id] => Ok(*id),
        ambiguous => {
            let mut quoted: Vec<String> = ambiguous.iter().take(LISTED_IDS_MAX).map(|id| format!("\"{id}\"")).collect();
            if ambiguous.len() > LISTED_IDS_MAX {
                quoted.push(format!("{} more", ambiguous.len() - LISTED_IDS_MAX));
            }
            let text = format!(
                "the message id {} has been rounded, as JavaScript does it, and could mean {} messages: {}. Send the \
                 id as text, as message_idstr has it",
                requested.literal,
                ambiguous.len(),
                quoted.join(", ")
            );
            Err(ApiError::Refused(text.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounded_id_resolves_only_when_unambiguous() {
        let requested = RequestedId::parse_number("2134882005774475300").unwrap();
        let [first, other, out_of_range] =
            [2_134_882_005_774_475_264, 2_134_882_005_774_475_265, 2_134_882_005_774_475_520];
        assert_eq!(select_id(requested, &[1, other, out_of_range]), Ok(other));
        assert_eq!(select_id(requested, &[1, out_of_range]), Ok(requested.literal));
        assert_eq!(select_id(RequestedId::exact(other), &[first, other]), Ok(other));
        let text = select_id(requested, &[first, other, out_of_range]).unwrap_err().to_string();
        assert!(text.contains("2134882005774475300 "), "{text}");
        assert!(text.contains(r#""2134882005774475264", "2134882005774475265". Send"#), "{text}");
        let many: Vec<i64> = (0..9).map(|n| first + n).collect();
        assert!(select_id(requested, &many).unwrap_err().to_string().contains(r#"268", 4 more. Send"#));
    }
}
