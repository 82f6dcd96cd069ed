//! Read positions of the members of a channel (`docs/reference/http.md` §5). The cost depends on the size of the page,
//! not on the number of members.

use std::collections::HashSet;

use tokio::join;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::{Recipients, recipients};
use wk_types::{ChannelKey, ChannelType};

use super::{ReadPosition, head_query, is_chat, read_recent_messages, unread_query};
use crate::access::permission_reason;
use crate::channel_log::resolve_channel_strict;
use crate::dto::{CountReaders, MessageReadCount, Reader, ReaderCounts, ReaderPage};
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, ErrorCode, internal_error};
use crate::history_start;
use crate::limits::{READER_COUNT_MESSAGES_MAX, READERS_PAGE_SIZE, READERS_PAGE_SIZE_MAX};
use crate::node::queries::{channel_ref, conversation_query, lookup_all};
use crate::node::{Node, NodeError};

/// `GET /channel/readers`: the members that follow `after`. `limit` 0: [`READERS_PAGE_SIZE`].
pub async fn list_readers(
    node: &dyn Node,
    (login_uid, channel_id): (&str, &str),
    channel_type: u8,
    (after, limit): (&str, u32),
) -> Result<ReaderPage, ApiError> {
    let channel = resolve_channel_strict(login_uid, channel_id, channel_type)?;
    if limit > READERS_PAGE_SIZE_MAX {
        return Err(ApiError::Refused(format!("limit: at most {READERS_PAGE_SIZE_MAX}").into()));
    }
    read_page(node, &channel, after, if limit == 0 { READERS_PAGE_SIZE } else { limit })
        .await
        .map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))
}

/// `POST /message/readers`: the number of members who have read each message.
pub async fn count_readers(node: &dyn Node, request: CountReaders) -> Result<ReaderCounts, ApiError> {
    let channel = resolve_channel_strict(&request.login_uid, &request.channel_id, request.channel_type)?;
    count_readers_in(node, &channel, request).await
}

/// Like [`count_readers`], for `login_uid` on the port for clients, who may read the channel.
pub async fn count_readers_for_user(
    node: &dyn Node,
    channel: &ChannelKey,
    request: CountReaders,
) -> Result<ReaderCounts, ApiError> {
    reject_temp_channel(channel)?;
    let hidden_seq = history_start::hidden_seq(node, &request.login_uid, channel)
        .await
        .map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    let mut counts = count_readers_in(node, channel, request).await?;
    counts.messages.retain(|message| message.message_seq > hidden_seq);
    Ok(counts)
}

/// Refuses temporary channels. Their members are the receivers of a command, who may be strangers to each other.
fn reject_temp_channel(channel: &ChannelKey) -> Result<(), ApiError> {
    if channel.kind == ChannelType::TEMP {
        return Err(ApiError::Coded(ErrorCode::NotAMember, "channels of type 8 do not show their members".into()));
    }
    Ok(())
}

/// Hides the messages up to `hidden_seq`, which belong to an erased user with the same uid. Until there is a newer one,
/// the chat looks unused.
fn hide_erased_history(page: &mut ReaderPage, hidden_seq: u32) {
    if hidden_seq == 0 {
        return;
    }
    let newer_count = page.last_msg_seq.saturating_sub(hidden_seq);
    for member in &mut page.members {
        if newer_count == 0 {
            member.read_to_msg_seq = None;
            member.unread = None;
        } else {
            member.read_to_msg_seq = member.read_to_msg_seq.map(|seq| if seq > hidden_seq { seq } else { 0 });
            member.unread = member.unread.map(|unread| unread.min(newer_count));
        }
        member.joined_after_msg_seq = member.joined_after_msg_seq.filter(|seq| *seq > hidden_seq);
    }
    if newer_count == 0 {
        page.last_msg_seq = 0;
    }
}

async fn count_readers_in(
    node: &dyn Node,
    channel: &ChannelKey,
    request: CountReaders,
) -> Result<ReaderCounts, ApiError> {
    if request.message_seqs.len() > READER_COUNT_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("message_seqs: at most {READER_COUNT_MESSAGES_MAX}").into()));
    }
    let readers_request = pb::ReadersRequest {
        channel: Some(channel_ref(channel)),
        message_seqs: request.message_seqs,
        excluded_uid: request.login_uid,
    };
    let reply = node.call(readers_request).await.map_err(|err| internal_error(CONVERSATIONS_READ_FAILED, &err))?;
    Ok(ReaderCounts { status: 200, messages: reply.messages.into_iter().map(to_read_count).collect() })
}

fn to_read_count(message: pb::ReadCount) -> MessageReadCount {
    MessageReadCount { message_seq: message.message_seq, readed_count: message.read, unread_count: message.unread }
}

/// Reads up to `limit` members that follow `after`, in the order of the list.
pub async fn read_page(
    node: &dyn Node,
    channel: &ChannelKey,
    after: &str,
    limit: u32,
) -> Result<ReaderPage, NodeError> {
    let (uids, more) = scan_members(node, channel, after, limit).await?;
    let (members, last_msg_seq) = read_positions(node, channel, uids).await?;
    Ok(ReaderPage { status: 200, last_msg_seq, more: more.into(), members })
}

/// Like [`read_page`], for a user on the port for clients. Any user can name any other one as the partner of a chat. So
/// the partner is shown as online or offline only after reading or writing in this chat, and only while the user may
/// write to it.
pub async fn read_page_for_user(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    after: &str,
    limit: u32,
    person_allowlist_enabled: bool,
) -> Result<ReaderPage, ApiError> {
    reject_temp_channel(channel)?;
    let to_api_error = |err| internal_error(CONVERSATIONS_READ_FAILED, &err);
    let (mut page, hidden_seq) =
        tokio::try_join!(read_page(node, channel, after, limit), history_start::hidden_seq(node, uid, channel))
            .map_err(to_api_error)?;
    hide_erased_history(&mut page, hidden_seq);
    if matches!(recipients(channel.kind, &channel.id), Recipients::Fixed(_)) {
        let may_write = permission_reason(node, uid, channel, person_allowlist_enabled).await?.is_success();
        for partner in page.members.iter_mut().filter(|member| member.uid != uid) {
            let has_participated = partner.read_to_msg_seq.is_some_and(|seq| seq > 0);
            if !may_write || !has_participated {
                partner.online = None;
            }
        }
    }
    Ok(page)
}

async fn scan_members(
    node: &dyn Node,
    channel: &ChannelKey,
    after: &str,
    limit: u32,
) -> Result<(Vec<String>, bool), NodeError> {
    let embedded_uid = match recipients(channel.kind, &channel.id) {
        Recipients::Fixed(uids) if after.is_empty() => {
            return Ok((uids.into_iter().map(str::to_owned).collect(), false));
        }
        Recipients::Fixed(_) => return Ok((Vec::new(), false)),
        Recipients::Members(embedded_uid) => embedded_uid,
    };
    let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel_ref(channel)) };
    let reply =
        node.call(pb::ScanRequest { list: Some(list), after: after.to_owned(), limit, changes_after: None }).await?;
    let uids = reply.members.into_iter().map(|member| member.uid).collect();
    Ok((insert_embedded_uid(uids, embedded_uid.filter(|embedded_uid| *embedded_uid > after), reply.more), reply.more))
}

/// Inserts `embedded_uid`, the user in the channel's id, into a sorted page of members. Does nothing if this user
/// belongs on a later page.
fn insert_embedded_uid(mut uids: Vec<String>, embedded_uid: Option<&str>, more: bool) -> Vec<String> {
    if let Some(embedded_uid) = embedded_uid
        && let Err(index) = uids.binary_search_by(|uid| uid.as_str().cmp(embedded_uid))
        && (index < uids.len() || !more)
    {
        uids.insert(index, embedded_uid.to_owned());
    }
    uids
}

/// Returns the read positions of these users, in the same order, and the newest sequence of the channel.
async fn read_positions(
    node: &dyn Node,
    channel: &ChannelKey,
    uids: Vec<String>,
) -> Result<(Vec<Reader>, u32), NodeError> {
    let last_seq_query = pb::Query { kind: Some(pb::query::Kind::LastSeq(channel_ref(channel))) };
    let queries = [last_seq_query].into_iter().chain(uids.iter().map(|uid| conversation_query(uid, channel))).collect();
    let (online, responses) = join!(node.online_conns(uids.clone()), lookup_all(node, queries));
    let online = online.inspect_err(|err| tracing::debug!(%err, "cannot read which members are online")).ok();
    let online = online.map(|conns| conns.into_iter().map(|conn| conn.uid).collect::<HashSet<_>>());
    let mut responses = responses?.into_iter();
    let last_seq = responses.next().map_or(0, |response| u32::try_from(response.number).unwrap_or(u32::MAX));
    let rows: Vec<(String, Option<pb::Conversation>)> =
        uids.into_iter().zip(responses.map(|response| response.conversation.filter(is_chat))).collect();
    let to_query = |(uid, row): &(String, Option<pb::Conversation>)| match row {
        Some(row) => unread_query(uid, channel, row),
        None => head_query(uid, channel, last_seq),
    };
    let heads = read_recent_messages(node, &rows, to_query, 0).await?;
    let mut readers = Vec::with_capacity(rows.len());
    for ((uid, row), recent) in rows.into_iter().zip(heads) {
        let head = recent.head.unwrap_or_default();
        readers.push(Reader {
            online: online.as_ref().map(|online| online.contains(&uid).into()),
            read_to_msg_seq: row.as_ref().map(|row| read_receipt_seq(row, &head)),
            joined_after_msg_seq: row.as_ref().map(|row| row.joined).filter(|joined| *joined > 0),
            unread: row.map(|row| ReadPosition::from(&row).unread_count(&head)),
            uid,
        });
    }
    Ok((readers, last_seq))
}

/// Newest sequence that a member has read or written since joining. 0: none.
fn read_receipt_seq(row: &pb::Conversation, head: &pb::Head) -> u32 {
    let newest = row.seen.unwrap_or(row.read).max(head.last_sent_seq);
    if newest > row.joined { newest } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embedded_uid_appears_on_exactly_one_page() {
        let merged = |uids: &[&str], embedded_uid, more| {
            insert_embedded_uid(uids.iter().map(|uid| (*uid).to_owned()).collect(), embedded_uid, more).join(" ")
        };
        assert_eq!(merged(&["a", "c"], Some("b"), true), "a b c");
        assert_eq!(
            (merged(&["a", "c"], Some("d"), true), merged(&["a", "c"], Some("d"), false)),
            ("a c".into(), "a c d".into())
        );
        assert_eq!(
            (merged(&["a", "c"], Some("c"), false), merged(&[], Some("v"), false), merged(&["a"], None, false)),
            ("a c".into(), "v".into(), "a".into())
        );
    }
}
