//! Searches for messages in a list of channels. The list has either the channels that a typed name can mean, or a sender's conversations. The latter
//! is used when there are too many channels to search all of them.

use std::cmp::Reverse;

use tokio::time::Instant;
use wk_business::conversations;
use wk_business::history::reference;
use wk_business::node::NodeError;
use wk_proto::cluster::v1 as pb;
use wk_types::NodeId;
use wk_types::message_ids::{first_id, time_ms};

use super::look::Shown;
use crate::pages::Pages;

/// Maximum number of conversations that are searched, newest first.
const TALKS: usize = 50;

/// Searches the sender's newest conversations. The request must have a sender and no channel. Returns the same as `look::search`.
pub(super) async fn search(
    pages: &Pages,
    request: &pb::SearchRequest,
    until: Instant,
) -> Result<(Vec<Shown>, Option<pb::Place>), NodeError> {
    let lines = {
        let _turn = pages.turns.take(&request.from_uid).await;
        conversations::newest_first(&*pages.node, &pages.turns, &request.from_uid).await?
    };
    in_channels(pages, request, lines.iter().take(TALKS).map(|line| reference(&line.channel)), until).await
}

/// Returns the newest matching messages of these channels, and the position where the search can continue.
pub(super) async fn in_channels(
    pages: &Pages,
    request: &pb::SearchRequest,
    channels: impl Iterator<Item = pb::ChannelRef>,
    until: Instant,
) -> Result<(Vec<Shown>, Option<pb::Place>), NodeError> {
    let (mut found, mut cut) = (Vec::new(), None);
    for channel in channels {
        let left = until.saturating_duration_since(Instant::now()).as_millis();
        let request =
            pb::SearchRequest { channel: Some(channel), within_ms: u32::try_from(left).unwrap_or(u32::MAX).max(1), ..request.clone() };
        let reply = pages.monitor.search(request).await?;
        found.extend(reply.messages.iter().filter_map(Shown::of));
        cut = cut.max(reply.next.map(|place| time_ms(place.message_id).div_euclid(1000)));
    }
    Ok(page(found, cut, usize::try_from(request.limit).unwrap_or(usize::MAX)))
}

/// Returns the newest messages, about `limit`, and the position of the next page. `found` may be incomplete for the second `cut` and earlier. A page
/// ends between two seconds, because within a second the messages of different channels have no order.
fn page(mut found: Vec<Shown>, cut: Option<i64>, limit: usize) -> (Vec<Shown>, Option<pb::Place>) {
    let second = |message: &Shown| message.stored_ms.div_euclid(1000);
    found.sort_by_key(|message| Reverse((message.stored_ms, message.id)));
    let Some(cut) = cut.max(found.get(limit).map(second)) else { return (found, None) };
    let whole = found.iter().filter(|message| second(message) > cut).count();
    // If no message is newer than `cut`, show those found in that second and skip the rest of it, so that paging always advances.
    let end = if whole > 0 { cut + 1 } else { cut };
    found.retain(|message| second(message) >= end);
    // An id contains the time of its message, so a time can be expressed as a made-up id.
    (found, Some(pb::Place { message_id: first_id(end * 1000 - 1, NodeId(0), 0), ..pb::Place::default() }))
}

#[cfg(test)]
mod tests {
    use super::super::look::tests::message;
    use super::*;

    #[test]
    fn a_page_ends_between_two_seconds() {
        let all = |seconds: &[i64]| seconds.iter().map(|second| Shown { stored_ms: second * 1000, ..message() }).collect::<Vec<_>>();
        let at = 1_900_000_000;
        let paged = |seconds: &[i64], cut, limit| {
            let (found, next) = page(all(seconds), cut, limit);
            let next = next.map(|place| time_ms(place.message_id).div_euclid(1000) - at);
            (found.iter().map(|message| message.stored_ms / 1000 - at).collect::<Vec<_>>(), next)
        };
        assert_eq!(paged(&[at, at + 9], None, 2), (vec![9, 0], None));
        assert_eq!(paged(&[at, at + 9, at + 5, at + 5], None, 2), (vec![9], Some(5)), "both of one second come next");
        assert_eq!(paged(&[at, at + 9], Some(at + 3), 2), (vec![9], Some(3)), "a conversation has others in between");
        assert_eq!(paged(&[at, at, at], None, 2), (vec![0, 0, 0], Some(-1)), "it goes on in any case");
    }
}
