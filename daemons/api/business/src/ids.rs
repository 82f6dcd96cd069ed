//! Finds the stored message for an id that a program may have rounded (`docs/protocol/http.md` §2.5).

use std::collections::HashMap;

use wk_proto::cluster::v1 as pb;
use wk_types::{ChannelKey, MessageId};

use crate::dto::AskedId;
use crate::error::{ApiError, internal};
use crate::history::reference;
use crate::limits::FIND_MESSAGES_MAX;
use crate::node::Node;

/// Maximum number of ids in an error text.
const NAMED: usize = 5;

/// Resolves requested ids, in the same order. Only rounded ids are looked up. An id without a message stays as it was written.
///
/// # Errors
/// [`ApiError`] when an id could mean several messages of the channel, when there are too many ids, or when the cluster does not answer (`failed`).
pub async fn meant(node: &dyn Node, channel: &ChannelKey, asked: &[AskedId], failed: &'static str) -> Result<Vec<MessageId>, ApiError> {
    let asked: Vec<AskedId> = asked.iter().map(|asked| asked.first_guess()).collect();
    let stored = stored(node, channel, &asked, failed).await?;
    asked.into_iter().map(|asked| one(asked, &stored)).collect()
}

/// Second attempt for ids that matched no message, and may have been rounded. Maps each such id to a message, if exactly one message matches it.
///
/// # Errors
/// Same as [`meant`].
pub(crate) async fn meant_instead(
    node: &dyn Node,
    channel: &ChannelKey,
    missing: impl Iterator<Item = AskedId>,
    failed: &'static str,
) -> Result<HashMap<MessageId, MessageId>, ApiError> {
    let asked: Vec<AskedId> = missing.filter_map(AskedId::second_guess).collect();
    let stored = stored(node, channel, &asked, failed).await?;
    // Leave out ids that could mean several messages.
    Ok(asked.into_iter().filter_map(|asked| Some((asked.written, one(asked, &stored).ok()?))).filter(|(asked, id)| asked != id).collect())
}

/// Reads the ids of the channel's messages that match one of the rounded ids, in ascending order.
async fn stored(node: &dyn Node, channel: &ChannelKey, asked: &[AskedId], failed: &'static str) -> Result<Vec<MessageId>, ApiError> {
    let rounded = asked.iter().filter(|asked| !asked.is_exact());
    let ranges: Vec<_> = rounded.map(|asked| pb::IdRange { first: asked.first, last: asked.last }).collect();
    if ranges.len() > FIND_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("at most {FIND_MESSAGES_MAX} messages at a time").into()));
    }
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let request = pb::FindRequest { channel: Some(reference(channel)), ranges, ..pb::FindRequest::default() };
    let mut stored = node.find(request).await.map_err(|err| internal(failed, &err))?.ids;
    stored.sort_unstable();
    stored.dedup();
    Ok(stored)
}

/// Selects the id in `stored` that `asked` refers to. `stored` must be sorted.
fn one(asked: AskedId, stored: &[MessageId]) -> Result<MessageId, ApiError> {
    let (from, to) = (stored.partition_point(|id| *id < asked.first), stored.partition_point(|id| *id <= asked.last));
    match stored.get(from..to).unwrap_or_default() {
        _ if asked.is_exact() => Ok(asked.written),
        [] => Ok(asked.written),
        [id] => Ok(*id),
        several => {
            let mut named: Vec<String> = several.iter().take(NAMED).map(|id| format!("\"{id}\"")).collect();
            if several.len() > NAMED {
                named.push(format!("{} more", several.len() - NAMED));
            }
            let text = format!(
                "the message id {} has been rounded, as JavaScript does it, and could mean {} messages: {}. Send the id as text, as message_idstr has it",
                asked.written,
                several.len(),
                named.join(", ")
            );
            Err(ApiError::Refused(text.into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rounded_number_means_the_only_message_that_it_could_be() {
        let asked = AskedId::of_number("2134882005774475300").unwrap();
        let [one_id, other, far] = [2_134_882_005_774_475_264, 2_134_882_005_774_475_265, 2_134_882_005_774_475_520];
        assert_eq!(one(asked, &[1, other, far]), Ok(other));
        assert_eq!(one(asked, &[1, far]), Ok(asked.written));
        assert_eq!(one(AskedId::exact(other), &[one_id, other]), Ok(other));
        let text = one(asked, &[one_id, other, far]).unwrap_err().to_string();
        assert!(text.contains("2134882005774475300 ") && text.contains(r#""2134882005774475264", "2134882005774475265". Send"#), "{text}");
        let many: Vec<i64> = (0..9).map(|n| one_id + n).collect();
        assert!(one(asked, &many).unwrap_err().to_string().contains(r#"268", 4 more. Send"#));
    }
}
