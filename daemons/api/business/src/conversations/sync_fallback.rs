//! Emulates `ConversationSyncRequest` with the requests that a cluster daemon of release 0.3 understands.
//!
//! UNTIL 0.5: delete this file.

use wk_proto::cluster::v1 as pb;
use wk_types::channel::CMD_SUFFIX;
use wk_types::sync_filter::{SyncFilter, user_facing_id};
use wk_types::{ChannelKey, SYSTEM_UID};

use super::{ConversationPager, head_query, read_recent_messages, read_rows};
use crate::history_start;
use crate::node::queries::to_channel_key;
use crate::node::{Node, NodeError};

/// Returns all conversations that have visible messages, without the messages.
pub(super) async fn emulate_sync(
    node: &dyn Node,
    request: &pb::ConversationSyncRequest,
) -> Result<pb::ConversationSyncReply, NodeError> {
    let uid = request.uid.as_str();
    let (rows, next) = if request.channels.is_empty() {
        let mut pager = ConversationPager { after: request.after.clone(), ..ConversationPager::new(node, uid) };
        (pager.next_page().await?.unwrap_or_default(), pager.after.filter(|_| pager.has_more))
    } else {
        let rows = read_rows(node, uid, &request.channels.iter().map(to_channel_key).collect::<Vec<_>>()).await?;
        let mut rows: Vec<_> = rows.into_iter().filter_map(|(channel, row)| Some((channel, row?))).collect();
        history_start::hide_erased_messages(node, uid, &mut rows).await?;
        (rows, None)
    };
    let filter = SyncFilter::new(&request.last_msg_seqs, request.only_unread, &request.excluded_types);
    let (mut source_channels, mut entries) = (Vec::new(), Vec::new());
    for (channel, row) in rows.into_iter().filter(|(_, row)| row.kinds & request.kinds != 0) {
        let visible_id = user_facing_id(uid, &channel.id, channel.kind);
        let (source_channel, hidden_seq, after_seq) = if request.kinds() == pb::Kinds::Commands {
            (ChannelKey::new(format!("{}{CMD_SUFFIX}", channel.id), channel.kind), row.commands, Some(row.commands))
        } else if visible_id == SYSTEM_UID {
            continue;
        } else {
            let after_seq = filter.lower_bound(visible_id, channel.kind, row.read).map(|seq| seq.max(row.deleted));
            (channel, row.deleted, after_seq)
        };
        source_channels.push((source_channel, hidden_seq));
        entries.push(pb::SyncEntry { conversation: Some(row), after_seq, ..pb::SyncEntry::default() });
    }
    let recents = read_recent_messages(
        node,
        &source_channels,
        |(source_channel, hidden_seq)| head_query("", source_channel, *hidden_seq),
        0,
    )
    .await?;
    let entries =
        entries.into_iter().zip(source_channels).zip(recents).filter_map(|((entry, (_, hidden_seq)), recent)| {
            let head = recent.head.filter(|head| head.last > hidden_seq && head.last >= head.first)?;
            Some(pb::SyncEntry { last_seq: head.last, last_ms: head.last_ms, ..entry })
        });
    Ok(pb::ConversationSyncReply { entries: entries.collect(), next })
}
