//! Read positions of the members of a channel (`docs/protocol/http.md` §5). The cost depends on the size of the page, not on the number of members.

use std::collections::HashSet;

use tokio::join;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::{Source, source};
use wk_types::{ChannelKey, ChannelType};

use super::{NOT_READ, Position, answers, head_of, is_chat, recent, row_query};
use crate::access::check_writer;
use crate::beginnings;
use crate::dto::{CountReaders, CountedReaders, Reader, Readers, ReadersOfMessage};
use crate::error::{ApiError, Code, internal};
use crate::history::{reference, strict_log};
use crate::limits::{COUNTED_MESSAGES_MAX, READERS_MAX, READERS_PAGE};
use crate::node::{Node, NodeError};

/// `GET /channel/readers`: the members that follow `after`. `limit` 0: [`READERS_PAGE`].
pub async fn readers(
    node: &dyn Node,
    (login_uid, channel_id): (&str, &str),
    channel_type: u8,
    (after, limit): (&str, u32),
) -> Result<Readers, ApiError> {
    let channel = strict_log(login_uid, channel_id, channel_type)?;
    if limit > READERS_MAX {
        return Err(ApiError::Refused(format!("limit: at most {READERS_MAX}").into()));
    }
    page(node, &channel, after, if limit == 0 { READERS_PAGE } else { limit }).await.map_err(|err| internal(NOT_READ, &err))
}

/// `POST /message/readers`: the number of members who have read each message.
pub async fn count_readers(node: &dyn Node, request: CountReaders) -> Result<CountedReaders, ApiError> {
    let channel = strict_log(&request.login_uid, &request.channel_id, request.channel_type)?;
    count_readers_in(node, &channel, request).await
}

/// Like [`count_readers`], for `login_uid` on the port for clients, who may read the channel.
pub async fn count_readers_for_user(node: &dyn Node, channel: &ChannelKey, request: CountReaders) -> Result<CountedReaders, ApiError> {
    check_has_readers(channel)?;
    let start = beginnings::of_one(node, &request.login_uid, channel).await.map_err(|err| internal(NOT_READ, &err))?;
    let mut counted = count_readers_in(node, channel, request).await?;
    counted.messages.retain(|message| message.message_seq > start);
    Ok(counted)
}

/// Refuses temporary channels. Their members are the receivers of a command, who may be strangers to each other.
fn check_has_readers(channel: &ChannelKey) -> Result<(), ApiError> {
    if channel.kind == ChannelType::TEMP {
        return Err(ApiError::Coded(Code::NotAMember, "channels of type 8 do not show their members".into()));
    }
    Ok(())
}

/// Hides the messages up to `start`, which belong to an erased user with the same uid. Until there is a newer one, the chat looks unused.
fn hide_before(page: &mut Readers, start: u32) {
    if start == 0 {
        return;
    }
    let newer = page.last_msg_seq.saturating_sub(start);
    for member in &mut page.members {
        member.read_to_msg_seq = member.read_to_msg_seq.filter(|_| newer > 0).map(|seq| if seq > start { seq } else { 0 });
        member.unread = member.unread.filter(|_| newer > 0).map(|unread| unread.min(newer));
        member.joined_after_msg_seq = member.joined_after_msg_seq.filter(|seq| *seq > start);
    }
    if newer == 0 {
        page.last_msg_seq = 0;
    }
}

async fn count_readers_in(node: &dyn Node, channel: &ChannelKey, request: CountReaders) -> Result<CountedReaders, ApiError> {
    if request.message_seqs.len() > COUNTED_MESSAGES_MAX {
        return Err(ApiError::Refused(format!("message_seqs: at most {COUNTED_MESSAGES_MAX}").into()));
    }
    let asked = pb::ReadersRequest { channel: Some(reference(channel)), message_seqs: request.message_seqs, without: request.login_uid };
    let reply = node.readers(asked).await.map_err(|err| internal(NOT_READ, &err))?;
    let counted = |message: pb::ReadBy| ReadersOfMessage {
        message_seq: message.message_seq,
        readed_count: message.read,
        unread_count: message.unread,
    };
    Ok(CountedReaders { status: 200, messages: reply.messages.into_iter().map(counted).collect() })
}

/// Reads up to `limit` members that follow `after`, in the order of the list.
pub async fn page(node: &dyn Node, channel: &ChannelKey, after: &str, limit: u32) -> Result<Readers, NodeError> {
    let (uids, more) = members(node, channel, after, limit).await?;
    let (members, last_msg_seq) = of(node, channel, uids).await?;
    Ok(Readers { status: 200, last_msg_seq, more: more.into(), members })
}

/// Like [`page`], for a user on the port for clients. Any user can name any other one as the partner of a chat. So the partner is shown as online
/// or offline only after reading or writing in this chat, and only while the user may write to it.
pub async fn page_for_user(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    after: &str,
    limit: u32,
    person_allow_on: bool,
) -> Result<Readers, ApiError> {
    check_has_readers(channel)?;
    let failed = |err| internal(NOT_READ, &err);
    let (mut page, start) = tokio::try_join!(page(node, channel, after, limit), beginnings::of_one(node, uid, channel)).map_err(failed)?;
    hide_before(&mut page, start);
    if matches!(source(channel.kind, &channel.id), Source::Fixed(_)) {
        let may_write = check_writer(node, uid, channel, person_allow_on).await.is_ok();
        for partner in page.members.iter_mut().filter(|member| member.uid != uid) {
            let takes_part = partner.read_to_msg_seq.is_some_and(|seq| seq > 0);
            partner.online = partner.online.filter(|_| may_write && takes_part);
        }
    }
    Ok(page)
}

async fn members(node: &dyn Node, channel: &ChannelKey, after: &str, limit: u32) -> Result<(Vec<String>, bool), NodeError> {
    let named = match source(channel.kind, &channel.id) {
        Source::Fixed(uids) => return Ok((uids.into_iter().filter(|_| after.is_empty()).map(str::to_owned).collect(), false)),
        Source::Members(named) => named,
    };
    let list = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(reference(channel)) };
    let reply = node.scan(pb::ScanRequest { list: Some(list), after: after.to_owned(), limit }).await?;
    let uids = reply.members.into_iter().map(|member| member.uid).collect();
    Ok((with(uids, named.filter(|named| *named > after), reply.more), reply.more))
}

/// Inserts `named`, the user in the channel's id, into a sorted page of members. Does nothing if this user belongs on a later page.
fn with(mut uids: Vec<String>, named: Option<&str>, more: bool) -> Vec<String> {
    if let Some(named) = named
        && let Err(place) = uids.binary_search_by(|uid| uid.as_str().cmp(named))
        && (place < uids.len() || !more)
    {
        uids.insert(place, named.to_owned());
    }
    uids
}

/// Returns the read positions of these users, in the same order, and the newest sequence of the channel.
async fn of(node: &dyn Node, channel: &ChannelKey, uids: Vec<String>) -> Result<(Vec<Reader>, u32), NodeError> {
    let last = pb::Query { of: Some(pb::query::Of::LastSeq(reference(channel))) };
    let queries = [last].into_iter().chain(uids.iter().map(|uid| row_query(uid, channel))).collect();
    let (online, answers) = join!(node.online(uids.clone()), answers(node, queries));
    let online = online.inspect_err(|err| tracing::debug!(%err, "cannot read which members are online")).ok();
    let online = online.map(|conns| conns.into_iter().map(|conn| conn.uid).collect::<HashSet<_>>());
    let mut answers = answers?.into_iter();
    let last = answers.next().map_or(0, |answer| u32::try_from(answer.number).unwrap_or(u32::MAX));
    let rows: Vec<(String, Option<pb::Conversation>)> =
        uids.into_iter().zip(answers.map(|answer| answer.conversation.filter(is_chat))).collect();
    let floor = |row: &Option<pb::Conversation>| row.as_ref().map_or(last, |row| row.read.max(row.deleted));
    let heads = recent(node, &rows, |(uid, row)| head_of(uid, channel, floor(row)), 0).await?;
    let reader = |((uid, row), recent): ((String, Option<pb::Conversation>), pb::Recent)| {
        let head = recent.head.unwrap_or_default();
        Reader {
            online: online.as_ref().map(|online| online.contains(&uid).into()),
            read_to_msg_seq: row.as_ref().map(|row| receipt(row, &head)),
            joined_after_msg_seq: row.as_ref().map(|row| row.joined).filter(|joined| *joined > 0),
            unread: row.map(|row| Position { read: row.read, deleted: row.deleted }.unread(&head)),
            uid,
        }
    };
    Ok((rows.into_iter().zip(heads).map(reader).collect(), last))
}

/// Newest sequence that a member has read or written since joining. 0: none.
fn receipt(row: &pb::Conversation, head: &pb::Head) -> u32 {
    let newest = row.seen.unwrap_or(row.read).max(head.own);
    if newest > row.joined { newest } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_visitor_is_on_one_page_of_the_members() {
        let page = |uids: &[&str], named, more| with(uids.iter().map(|uid| (*uid).to_owned()).collect(), named, more).join(" ");
        assert_eq!(page(&["a", "c"], Some("b"), true), "a b c");
        assert_eq!((page(&["a", "c"], Some("d"), true), page(&["a", "c"], Some("d"), false)), ("a c".into(), "a c d".into()));
        assert_eq!(
            (page(&["a", "c"], Some("c"), false), page(&[], Some("v"), false), page(&["a"], None, false)),
            ("a c".into(), "v".into(), "a".into())
        );
    }
}
