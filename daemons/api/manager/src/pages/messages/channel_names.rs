//! Finds channels by the names that people use: a group by its id, a one-to-one chat by both uids. This way operators
//! need not enter a channel type.

use wk_business::node::queries::lookup_all;
use wk_business::node::{Node, NodeError};
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;
use wk_types::channel::{internal_id, person_channel_id, split_person_id};

use super::MessageQuery;

/// Highest channel type.
const CHANNEL_TYPE_MAX: u8 = 12;

/// Returns the requested channel. If its type is unknown, returns all channels with messages that the name may mean.
pub(super) async fn resolve_channels(node: &dyn Node, params: &MessageQuery) -> Result<Vec<pb::ChannelRef>, NodeError> {
    if let Some(channel) = params.channel() {
        return Ok(vec![channel]);
    }
    let candidates = candidate_channels(params.channel.trim(), params.from.trim());
    let heads = lookup_all(node, candidates.iter().map(head_query).collect()).await?;
    Ok(candidates
        .into_iter()
        .zip(heads)
        .filter(|(_, response)| has_messages(response))
        .map(|(channel, _)| channel)
        .collect())
}

fn head_query(channel: &pb::ChannelRef) -> pb::Query {
    let head = pb::HeadQuery { channel: Some(channel.clone()), ..pb::HeadQuery::default() };
    pb::Query { kind: Some(pb::query::Kind::Head(head)) }
}

fn has_messages(response: &pb::QueryResult) -> bool {
    response.head.as_ref().is_some_and(|head| head.last > 0)
}

/// Returns every channel that this name may mean. `sender`: sender of the wanted messages. Empty: unknown.
pub(super) fn candidate_channels(name: &str, sender: &str) -> Vec<pb::ChannelRef> {
    let mut uids = split_person_id(name).or_else(|| name.split_once(' '));
    if uids.is_none() && !sender.is_empty() {
        uids = Some((name, sender));
    }
    let chat = uids.map(|(uid, other)| (ChannelType::PERSON, person_channel_id(uid.trim(), other.trim())));
    let id = |kind| if sender.is_empty() { name.to_owned() } else { internal_id(kind, name, sender).into_owned() };
    let others = (ChannelType::GROUP.0..=CHANNEL_TYPE_MAX).map(ChannelType).map(|kind| (kind, id(kind)));
    chat.into_iter().chain(others).map(|(kind, id)| pb::ChannelRef { id, r#type: kind.0.into() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_resolves_to_group_and_person_channels() {
        let is_candidate = |name: &str, sender: &str, kind: ChannelType, id: &str| {
            candidate_channels(name, sender).contains(&pb::ChannelRef { id: id.to_owned(), r#type: kind.0.into() })
        };
        let pair = person_channel_id("ann", "ben");
        assert!(is_candidate("team", "", ChannelType::GROUP, "team"));
        assert!(is_candidate("team", "ann", ChannelType::GROUP, "team"));
        for (name, sender) in [("ann ben", ""), ("ben@ann", ""), ("ann@ben", "carla"), ("ben", "ann")] {
            assert!(is_candidate(name, sender, ChannelType::PERSON, &pair), "{name} {sender}");
        }
        assert!(
            candidate_channels("ben", "").iter().all(|channel| channel.r#type != 1),
            "one name alone does not identify a chat"
        );
    }
}
