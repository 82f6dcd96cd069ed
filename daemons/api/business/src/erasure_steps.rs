//! Erases the data of a user: messages, reactions, tokens, entries in lists, read positions. The work may be
//! interrupted at any point, because every step is idempotent.
//!
//! Messages of other users are kept, but are hidden from a later user with the same uid ([`history_start`]). A chat
//! with the system account, an agent or the assistant has no other human reader, so the replies in it are deleted too.

use std::collections::BTreeSet;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use wk_link::record::StoredMessage;
use wk_os::clock::unix_ms;
use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Kind;
use wk_proto::worker::v1::QuitRequest;
use wk_rpc::CallError;
use wk_types::channel::{CMD_SUFFIX, person_peer};
use wk_types::{BUCKETS, ChannelKey, ChannelType, SYSTEM_UID};

use crate::channels::ChannelTarget;
use crate::cluster::users::read_devices;
use crate::cluster::{Services, bucket_channels, bucket_rows};
use crate::infra::row_locks::lock_row;
use crate::limits::{FIND_MESSAGES_MAX, QUERIES_PER_LOOKUP};
use crate::node::queries::{channel_ref, clear_messages, delete_messages, lookup_all, propose};
use crate::node::{Node, NodeError};
use crate::plugins::bindings;
use crate::restrictions::kick_all;
use crate::{conversations, history_start};

/// Maximum number of messages in one search request.
const SEARCH_PAGE_SIZE: u32 = 1000;
/// Number of messages of a channel that are collected before they are deleted.
const DELETE_BATCH_SIZE: usize = 100_000;
/// Maximum number of changes in one request. The cluster accepts 2,048.
const COMMAND_BATCH_SIZE: usize = 1_000;
/// Lists from which the user is removed. The deny list is not one of them, so that an erasure does not lift a block.
const ERASED_LISTS: [pb::List; 2] = [pb::List::Subscribers, pb::List::Allow];
/// Plugin of the assistant that comes with the server. A user who is bound to it is not a human.
const ASSISTANT_PLUGIN_NO: &str = "wk.plugin.assistant";

/// Reason of the ban that is in force during an erasure.
pub const ERASURE_BAN_REASON: &str = "is being erased";
/// Duration of that ban, in case this node never finishes the erasure. Unit: ms.
const ERASURE_BAN_MS: i64 = 24 * 3_600_000;

/// Amount of deleted data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DeletedCounts {
    pub messages: u64,
    /// Channels that had messages of the user.
    pub channels: u64,
    /// Lists that contained the user.
    pub lists: u64,
    /// Device records, including those of devices that were signed out.
    pub devices: u64,
    pub conversations: u64,
}

/// First step: bans logins until the last step, invalidates all tokens, and closes all connections. Returns whether
/// there were any connections.
pub(crate) async fn disconnect(services: Services<'_>, uid: &str) -> Result<bool, NodeError> {
    ban_during_erasure(services.node, uid).await?;
    // Ask before the sign-out, which ends sessions at once, although their messages may still be on the way.
    let online = services.node.online_conns(vec![uid.to_owned()]).await?;
    services.node.sign_out(QuitRequest { uid: uid.to_owned(), device_flag: -1 }).await?;
    let user_conns = || online.iter().filter(|conn| conn.uid == uid);
    kick_all(services.admin, user_conns()).await?;
    Ok(user_conns().next().is_some())
}

/// Bans the user until the erasure is over.
async fn ban_during_erasure(node: &dyn Node, uid: &str) -> Result<(), NodeError> {
    let _guard = lock_row(uid).await;
    let user = ChannelTarget::new_unvalidated(uid, ChannelType::PERSON.0);
    let now_ms = unix_ms();
    let info = user.read_info_to_replace(node).await?.unwrap_or_default();
    let Some(ban) = erasure_ban(&info, now_ms) else { return Ok(()) };
    user.submit(
        node,
        vec![user.put_command(&pb::ChannelInfoRow { ban: true, banned: Some(ban), updated_at_ms: now_ms, ..info })],
    )
    .await
}

/// Returns a ban that lasts for the whole erasure. `None`: an existing ban already lasts long enough. A shorter one is
/// extended, and `own_until_ms` keeps its original end.
fn erasure_ban(info: &pb::ChannelInfoRow, now_ms: i64) -> Option<pb::RestrictionDetails> {
    let until_ms = now_ms.saturating_add(ERASURE_BAN_MS);
    if !info.ban || has_erasure_ban(info) {
        return Some(pb::RestrictionDetails {
            until_ms,
            since_ms: now_ms,
            reason: ERASURE_BAN_REASON.to_owned(),
            ..pb::RestrictionDetails::default()
        });
    }
    let ban = info.banned.as_ref().filter(|ban| ban.until_ms != 0 && ban.until_ms < until_ms)?;
    let own_until_ms = if ban.own_until_ms == 0 { ban.until_ms } else { ban.own_until_ms };
    Some(pb::RestrictionDetails { until_ms, own_until_ms, ..ban.clone() })
}

/// Undoes [`erasure_ban`]: removes the ban of the erasure, or restores the original end of an earlier ban.
pub fn without_erasure_ban(mut info: pb::ChannelInfoRow, now_ms: i64) -> pb::ChannelInfoRow {
    if has_erasure_ban(&info) {
        (info.ban, info.banned) = (false, None);
    }
    if let Some(ban) = info.banned.as_mut().filter(|ban| ban.own_until_ms != 0) {
        ban.until_ms = std::mem::take(&mut ban.own_until_ms);
    }
    info.without_expired(now_ms)
}

fn has_erasure_ban(info: &pb::ChannelInfoRow) -> bool {
    info.banned.as_ref().is_some_and(|ban| ban.reason == ERASURE_BAN_REASON)
}

/// Last step: deletes messages that arrived after their bucket was searched, then the data under the uid itself.
/// `since_ms`: start of the first step. Returns whether a ban or mute remains.
pub async fn finish(
    services: Services<'_>,
    uid: &str,
    since_ms: i64,
    deleted: &mut DeletedCounts,
) -> Result<bool, NodeError> {
    let mut has_hidden_history = false;
    for bucket in 0..BUCKETS {
        has_hidden_history |= erase_late_messages(services, uid, bucket, since_ms, deleted).await?;
    }
    erase_user_rows(services, uid, has_hidden_history, deleted).await
}

/// Deletes the user's reactions in this bucket, and the user's messages in channels that got new ones since `since_ms`.
/// Messages of other users are kept, but hidden from a later user with this uid. Returns whether any were hidden.
async fn erase_late_messages(
    services: Services<'_>,
    uid: &str,
    bucket: u16,
    since_ms: i64,
    deleted: &mut DeletedCounts,
) -> Result<bool, NodeError> {
    let mut has_hidden_history = false;
    let channels = bucket_channels(services.node, bucket).await?;
    for channels in channels.chunks(QUERIES_PER_LOOKUP / 2) {
        let heads = lookup_all(
            services.node,
            channels
                .iter()
                .flat_map(|channel| [head_query(uid, channel, ""), head_query(uid, channel, CMD_SUFFIX)])
                .collect(),
        )
        .await?;
        let mut hide_commands = Vec::new();
        for (channel, heads) in channels.iter().zip(heads.chunks(2)) {
            let is_alone = is_only_human(services.node, uid, channel).await?;
            if !is_alone {
                for (suffix, response) in ["", CMD_SUFFIX].into_iter().zip(heads) {
                    let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
                    let channel_key = ChannelKey::new(format!("{}{suffix}", channel.id), kind);
                    hide_commands.extend(history_start::hide_command(
                        uid,
                        &channel_key,
                        response.head.as_ref().map_or(0, |head| head.last),
                    ));
                }
            }
            if heads.iter().filter_map(|response| response.head.as_ref()).any(|head| head.has_reactions) {
                let request = pb::EraseReactionsRequest { channel: Some(channel.clone()), uid: uid.to_owned() };
                services.node.call(request).await?;
            }
            let is_late = |head: &pb::Head| head.last_ms >= since_ms && (head.last_sent_seq > 0 || is_alone);
            if heads.iter().filter_map(|response| response.head.as_ref()).any(is_late) {
                deleted.messages += erase_in_channel(services, uid, channel).await?;
            }
        }
        has_hidden_history |= !hide_commands.is_empty();
        for commands in hide_commands.chunks(COMMAND_BATCH_SIZE) {
            propose(services.node, commands.to_vec()).await?;
        }
    }
    Ok(has_hidden_history)
}

fn head_query(uid: &str, channel: &pb::ChannelRef, suffix: &str) -> pb::Query {
    let channel = pb::ChannelRef { id: format!("{}{suffix}", channel.id), r#type: channel.r#type };
    pb::Query {
        kind: Some(Kind::Head(pb::HeadQuery {
            channel: Some(channel),
            uid: uid.to_owned(),
            ..pb::HeadQuery::default()
        })),
    }
}

/// Erases the user's data in the channels and users of one bucket.
pub(crate) async fn erase_in_bucket(
    services: Services<'_>,
    uid: &str,
    bucket: u16,
    deleted: &mut DeletedCounts,
) -> Result<(), NodeError> {
    // An empty uid would match all users.
    assert!(!uid.is_empty(), "the uid to erase must not be empty");
    let mut list_owners: BTreeSet<(String, u8)> = BTreeSet::new();
    for channel in bucket_channels(services.node, bucket).await? {
        let Ok(kind) = u8::try_from(channel.r#type) else { continue };
        let messages = erase_in_channel(services, uid, &channel).await?;
        deleted.messages += messages;
        deleted.channels += u64::from(messages > 0);
        // Lists of a user are stored under their own uid. So for a personal chat, look in the lists of the other user.
        let peer = if kind == ChannelType::PERSON.0 { person_peer(&channel.id, uid) } else { None };
        list_owners.insert((peer.map_or(channel.id.clone(), str::to_owned), kind));
    }
    let users = bucket_rows(services.node, pb::Table::User, bucket).await?;
    list_owners.extend(users.into_iter().filter_map(|row| Some((row.key?.id, ChannelType::PERSON.0))));
    deleted.lists += remove_from_lists(services, uid, &list_owners.into_iter().collect::<Vec<_>>()).await?;
    Ok(())
}

/// Deletes the user's messages in a channel and in its command log. Returns their number.
async fn erase_in_channel(services: Services<'_>, uid: &str, channel: &pb::ChannelRef) -> Result<u64, NodeError> {
    let command_channel = pb::ChannelRef { id: format!("{}{CMD_SUFFIX}", channel.id), r#type: channel.r#type };
    let is_alone = is_only_human(services.node, uid, channel).await?;
    let mut deleted = 0;
    for target in [channel.clone(), command_channel] {
        deleted += if is_alone {
            clear_messages(services.node, pb::ClearRequest { channel: Some(target), before: None }).await?
        } else {
            erase_authored_messages(services, uid, target).await?
        };
    }
    Ok(deleted)
}

/// Whether the user is the only human in this channel.
async fn is_only_human(node: &dyn Node, uid: &str, channel: &pb::ChannelRef) -> Result<bool, NodeError> {
    if has_no_other_human(uid, channel) {
        return Ok(true);
    }
    if channel.r#type != u32::from(ChannelType::PERSON.0) {
        return Ok(false);
    }
    let Some(peer) = person_peer(&channel.id, uid) else { return Ok(false) };
    Ok(bindings::for_user(node, peer).await?.iter().any(|binding| binding.plugin_no == ASSISTANT_PLUGIN_NO))
}

/// Whether the id of the channel shows that the user is the only human in it.
fn has_no_other_human(uid: &str, channel: &pb::ChannelRef) -> bool {
    let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    match person_peer(&channel.id, uid) {
        Some(peer) if kind == ChannelType::PERSON => peer == SYSTEM_UID || peer == uid,
        // The second uid is the agent.
        Some(_) => kind == ChannelType::AGENT && channel.id.strip_prefix(uid).is_some_and(|rest| rest.starts_with('@')),
        None => false,
    }
}

/// Deletes the user's messages in one channel. Their sequences are collected first, because a search cannot continue at
/// a deleted message.
async fn erase_authored_messages(services: Services<'_>, uid: &str, channel: pb::ChannelRef) -> Result<u64, NodeError> {
    let mut deleted = 0;
    loop {
        let mut search = pb::SearchRequest {
            channel: Some(channel.clone()),
            from_uid: uid.to_owned(),
            limit: SEARCH_PAGE_SIZE,
            ..Default::default()
        };
        let mut seqs: Vec<u32> = Vec::new();
        while seqs.len() < DELETE_BATCH_SIZE {
            let reply = services.node.call(search.clone()).await?;
            for found in &reply.messages {
                let messages = StoredMessage::read_all(&found.record).map_err(|_| CallError::Mismatch)?;
                let authored = messages.iter().filter(|stored| stored.message.from_uid == uid);
                seqs.extend(authored.filter_map(|stored| u32::try_from(stored.message_seq).ok()));
            }
            search.cursor = reply.next;
            if search.cursor.is_none() {
                break;
            }
        }
        for seqs in seqs.chunks(FIND_MESSAGES_MAX) {
            let request = pb::FindRequest { channel: Some(channel.clone()), seqs: seqs.to_vec(), ..Default::default() };
            deleted += delete_messages(services.node, request).await?;
        }
        if search.cursor.is_none() {
            return Ok(deleted);
        }
    }
}

/// Removes the user from the lists of these channels and users. Returns the number of lists.
async fn remove_from_lists(services: Services<'_>, uid: &str, list_owners: &[(String, u8)]) -> Result<u64, NodeError> {
    let mut removed = 0;
    for list_owners in list_owners.chunks(QUERIES_PER_LOOKUP / ERASED_LISTS.len()) {
        let lists: Vec<_> = list_owners
            .iter()
            .flat_map(|(id, kind)| ERASED_LISTS.map(|list| (ChannelTarget::new_unvalidated(id, *kind), list)))
            .collect();
        let mut queries = Vec::with_capacity(lists.len());
        for (target, list) in &lists {
            let key = pb::MemberKey { list: Some(target.list_key(*list)), member: uid.to_owned() };
            queries.push(pb::Query { kind: Some(Kind::Contains(key)) });
        }
        let memberships = lookup_all(services.node, queries).await?;
        for ((target, list), _) in lists.iter().zip(memberships).filter(|(_, response)| response.number > 0) {
            // Without the lock, parallel erasures of the last two writers would each count the other one.
            let _guard = lock_row(target.id()).await;
            if *list == pb::List::Allow && target.kind() != ChannelType::PERSON.0 {
                keep_channel_closed(services.node, *target).await?;
            }
            target.change_members(services.node, Vec::new(), *list, false, &[uid.to_owned()]).await?;
            removed += 1;
        }
    }
    Ok(removed)
}

/// Adds the system account to an allow list that is about to lose its last entry, because an empty list lets all
/// members write. The new entry grants nothing: the system account may always write.
async fn keep_channel_closed(node: &dyn Node, channel: ChannelTarget<'_>) -> Result<(), NodeError> {
    let count = pb::Query { kind: Some(Kind::Count(channel.list_key(pb::List::Allow))) };
    if lookup_all(node, vec![count]).await?.pop().is_some_and(|response| response.number == 1) {
        channel.change_members(node, Vec::new(), pb::List::Allow, true, &[SYSTEM_UID.to_owned()]).await?;
    }
    Ok(())
}

/// Deletes the data under the uid itself. A ban or mute stays, so that an erasure does not lift it. Returns whether
/// there is one.
async fn erase_user_rows(
    services: Services<'_>,
    uid: &str,
    has_hidden_history: bool,
    deleted: &mut DeletedCounts,
) -> Result<bool, NodeError> {
    deleted.conversations += erase_conversations(services, uid).await?;
    deleted.lists += remove_from_lists(services, uid, &[(uid.to_owned(), ChannelType::PERSON.0)]).await?
        + remove_from_global_lists(services, uid).await?;
    let user = ChannelTarget::new_unvalidated(uid, ChannelType::PERSON.0);
    let devices = read_devices(services, uid).await?;
    let row = |table: pb::Table, sub| pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    let _guard = lock_row(uid).await;
    let mut commands = vec![user.clear_command(pb::List::Deny), user.clear_command(pb::List::Allow)];
    commands.push(user.command(Change::Delete(row(pb::Table::User, 0))));
    let signed_out_ms =
        if services.config.clients.secret.is_empty() { None } else { Some(services.node.status().clock.now_ms()) };
    commands.extend(
        devices.iter().map(|(flag, _)| user.command(erase_device_change(row(pb::Table::Device, *flag), signed_out_ms))),
    );
    let info = without_erasure_ban(user.read_info_to_replace(services.node).await?.unwrap_or_default(), unix_ms());
    let is_restricted = info.ban || info.send_ban;
    if is_restricted {
        // Reset all other settings.
        let retained = pb::ChannelInfoRow {
            large: false,
            disband: false,
            allow_stranger: false,
            updated_at_ms: unix_ms(),
            ..info
        };
        commands.push(user.put_command(&retained));
    } else {
        commands.push(user.command(Change::Delete(user.row_key())));
    }
    if has_hidden_history {
        commands.push(history_start::marker_command(uid));
    }
    // The user worker that owns the uid tells the channel workers about the change. They check again at the next
    // message, and create the conversations if a later user has this uid.
    user.submit(services.node, commands).await?;
    deleted.devices += devices.len() as u64;
    if signed_out_ms.is_some() {
        crate::users::sleep_to_next_second(services.node).await;
    }
    Ok(is_restricted)
}

/// Deletes the row of a device. If backends sign tokens, the row is kept with only the time of the sign-out. Otherwise
/// an old signed token would be valid again, even for a later user with this uid.
fn erase_device_change(key: pb::RowKey, signed_out_ms: Option<i64>) -> Change {
    let Some(quit_ms) = signed_out_ms else { return Change::Delete(key) };
    let value = pb::DeviceRow { updated_at_ms: quit_ms, quit_ms, ..pb::DeviceRow::default() }.encode_to_vec();
    Change::Put(pb::PutRow { key: Some(key), value })
}

/// Deletes all conversations, and the positions in them.
async fn erase_conversations(services: Services<'_>, uid: &str) -> Result<u64, NodeError> {
    let mut deleted = 0;
    loop {
        let rows = conversations::ConversationPager::new(services.node, uid).next_page().await?.unwrap_or_default();
        if rows.is_empty() {
            return Ok(deleted);
        }
        for rows in rows.chunks(COMMAND_BATCH_SIZE) {
            propose(services.node, rows.iter().map(|(channel, _)| leave_command(uid, channel)).collect()).await?;
            deleted += rows.iter().filter(|(_, row)| row.membership() != pb::Membership::Left).count() as u64;
        }
    }
}

fn leave_command(uid: &str, channel: &ChannelKey) -> pb::Command {
    let channel = Some(channel_ref(channel));
    let merge_mode = pb::MergeMode::Leave.into();
    let change = pb::ConversationChange { uid: uid.to_owned(), channel, merge_mode, ..Default::default() };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
}

/// Removes the user from the system accounts, and its bindings to plugins.
async fn remove_from_global_lists(services: Services<'_>, uid: &str) -> Result<u64, NodeError> {
    let member_key =
        pb::MemberKey { list: Some(ChannelTarget::GLOBAL.list_key(pb::List::SystemUids)), member: uid.to_owned() };
    let is_system = lookup_all(services.node, vec![pb::Query { kind: Some(Kind::Contains(member_key)) }])
        .await?
        .iter()
        .any(|response| response.number > 0);
    if is_system {
        ChannelTarget::GLOBAL
            .change_members(services.node, Vec::new(), pb::List::SystemUids, false, &[uid.to_owned()])
            .await?;
        services.node.reload_system_uids().await?;
    }
    let bindings = bindings::for_user(services.node, uid).await?;
    if !bindings.is_empty() {
        propose(services.node, bindings.iter().map(|binding: &Binding| binding.to_command(false)).collect()).await?;
    }
    Ok(u64::from(is_system) + bindings.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn erasure_extends_a_ban_and_then_restores_it() {
        let row_with = |banned: Option<pb::RestrictionDetails>| pb::ChannelInfoRow {
            ban: true,
            banned,
            send_ban: true,
            ..Default::default()
        };
        let banned_until = |until_ms| {
            row_with(Some(pb::RestrictionDetails {
                until_ms,
                reason: "spam".into(),
                by: "ann".into(),
                ..Default::default()
            }))
        };
        let with_erasure_ban = |info: &pb::ChannelInfoRow, now_ms| row_with(erasure_ban(info, now_ms));
        for long_ban in [row_with(None), banned_until(0), banned_until(ERASURE_BAN_MS + 1_000)] {
            assert_eq!((erasure_ban(&long_ban, 1_000), without_erasure_ban(long_ban.clone(), 2_000)), (None, long_ban));
        }
        let short_ban = banned_until(61_000);
        let extended = with_erasure_ban(&short_ban, 1_000);
        assert!(extended.clone().without_expired(ERASURE_BAN_MS).ban, "the ban must not expire during the erasure");
        let extended_twice = with_erasure_ban(&extended, 5_000);
        assert_eq!(
            (without_erasure_ban(extended_twice.clone(), 60_000), without_erasure_ban(extended_twice, 61_000).ban),
            (short_ban, false)
        );
        let unbanned = pb::ChannelInfoRow { send_ban: true, ..Default::default() };
        let extended_twice = with_erasure_ban(&with_erasure_ban(&unbanned, 1_000), 5_000);
        assert_eq!(
            (extended_twice.clone().without_expired(ERASURE_BAN_MS).ban, without_erasure_ban(extended_twice, 6_000)),
            (true, unbanned)
        );
    }

    #[test]
    fn device_row_keeps_sign_out_time_for_signed_tokens() {
        let key = pb::RowKey { table: pb::Table::Device.into(), id: "ann".into(), sub: 1 };
        assert_eq!(erase_device_change(key.clone(), None), Change::Delete(key.clone()));
        let Change::Put(pb::PutRow { value, .. }) = erase_device_change(key, Some(7)) else {
            unreachable!("the device row must be overwritten, not deleted")
        };
        let retained = pb::DeviceRow::decode(&*value).unwrap();
        assert_eq!((retained.quit_ms, retained.token.as_str()), (7, ""));
    }

    #[test]
    fn detects_chats_without_another_human() {
        let only_human = |id: &str, kind: ChannelType| {
            has_no_other_human("ann", &pb::ChannelRef { id: id.into(), r#type: kind.0.into() })
        };
        assert!(only_human("ann@____system", ChannelType::PERSON));
        assert!(only_human("____system@ann", ChannelType::PERSON));
        assert!(only_human("ann@ann", ChannelType::PERSON));
        assert!(only_human("ann@bot", ChannelType::AGENT), "other users talk to an agent too");
        assert!(!only_human("bob@ann", ChannelType::AGENT), "other users talk to an agent too");
        assert!(!only_human("ann@bob", ChannelType::PERSON));
        assert!(!only_human("ann", ChannelType::GROUP));
        assert!(!only_human("hannah@bob", ChannelType::PERSON));
    }
}
