//! Finds channels by the names that people use: a group by its id, a one-to-one chat by both uids. This way operators need not enter a channel type.

use wk_business::conversations::answers;
use wk_business::node::{Node, NodeError};
use wk_proto::cluster::v1 as pb;
use wk_types::ChannelType;
use wk_types::channel::{internal_id, person_channel_id, person_parts};

use super::Asked;

/// Highest channel type.
const LAST_TYPE: u8 = 12;

/// Returns the requested channel. If its type is unknown, returns all channels with messages that the name may mean.
pub(super) async fn named(node: &dyn Node, asked: &Asked) -> Result<Vec<pb::ChannelRef>, NodeError> {
    if let Some(channel) = asked.channel() {
        return Ok(vec![channel]);
    }
    let all = meant(asked.channel.trim(), asked.from.trim());
    let head = |channel: &pb::ChannelRef| pb::HeadOf { channel: Some(channel.clone()), ..pb::HeadOf::default() };
    let heads = all.iter().map(|channel| pb::Query { of: Some(pb::query::Of::Head(head(channel))) }).collect();
    let heads = answers(node, heads).await?;
    let has_messages = |answer: &pb::Answer| answer.head.as_ref().is_some_and(|head| head.last > 0);
    Ok(all.into_iter().zip(heads).filter(|(_, answer)| has_messages(answer)).map(|(channel, _)| channel).collect())
}

/// Returns every channel that this name may mean. `sender`: sender of the wanted messages. Empty: unknown.
pub(super) fn meant(name: &str, sender: &str) -> Vec<pb::ChannelRef> {
    let two = person_parts(name).or_else(|| name.split_once(' ')).or((!sender.is_empty()).then_some((name, sender)));
    let chat = two.map(|(one, other)| (ChannelType::PERSON, person_channel_id(one.trim(), other.trim())));
    let id = |kind| if sender.is_empty() { name.to_owned() } else { internal_id(kind, name, sender).into_owned() };
    let others = (ChannelType::GROUP.0..=LAST_TYPE).map(ChannelType).map(|kind| (kind, id(kind)));
    chat.into_iter().chain(others).map(|(kind, id)| pb::ChannelRef { id, r#type: kind.0.into() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_groups_and_people() {
        let is_meant = |name: &str, sender: &str, kind: ChannelType, id: &str| {
            meant(name, sender).contains(&pb::ChannelRef { id: id.to_owned(), r#type: kind.0.into() })
        };
        let pair = person_channel_id("ann", "ben");
        assert!(is_meant("team", "", ChannelType::GROUP, "team") && is_meant("team", "ann", ChannelType::GROUP, "team"));
        for (name, sender) in [("ann ben", ""), ("ben@ann", ""), ("ann@ben", "carla"), ("ben", "ann")] {
            assert!(is_meant(name, sender, ChannelType::PERSON, &pair), "{name} {sender}");
        }
        assert!(meant("ben", "").iter().all(|channel| channel.r#type != 1), "one name alone does not identify a chat");
    }
}
