//! Erases the data of a person: messages, tokens, entries in lists, read positions. The work may be interrupted at any point, because every step is
//! idempotent.
//!
//! Messages of other users are kept, but are hidden from a later user with the same uid ([`beginnings`]). A chat with the system account or with an
//! agent has no other human reader, so the replies in it are deleted too.

use std::collections::BTreeSet;

use prost::Message as _;
use serde::{Deserialize, Serialize};
use wk_link::record::Stored;
use wk_proto::Binding;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::cluster::v1::query::Of;
use wk_proto::worker::v1::QuitRequest;
use wk_rpc::CallError;
use wk_types::channel::{CMD_SUFFIX, person_peer};
use wk_types::{BUCKETS, ChannelKey, ChannelType, SYSTEM_UID};

use crate::bars::{kick_all, turn};
use crate::beginnings;
use crate::channels::Target;
use crate::cluster::people::devices_of;
use crate::cluster::{Sources, channels_in, rows_in};
use crate::conversations::{self, answers};
use crate::history::reference;
use crate::limits::{FIND_MESSAGES_MAX, QUERIES_PAGE};
use crate::node::{Node, NodeError};
use crate::plugins::bindings;
use crate::text::unix_ms;

/// Maximum number of messages in one search request.
const SEARCHED: u32 = 1000;
/// Number of messages of a channel that are collected before they are deleted.
const REMEMBERED: usize = 100_000;
/// Maximum number of changes in one request. The cluster accepts 2,048.
const COMMANDS: usize = 1_000;
/// Lists from which the person is removed. The deny list is not one of them, so that an erasure does not lift a block.
const LISTS: [pb::List; 2] = [pb::List::Subscribers, pb::List::Allow];

/// Reason of the ban that is in force during an erasure.
pub const HELD: &str = "is being erased";
/// Duration of that ban, in case this node never finishes the erasure. Unit: ms.
const HELD_MS: i64 = 24 * 3_600_000;

/// Amount of deleted data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Gone {
    pub messages: u64,
    /// Channels that had messages of the person.
    pub channels: u64,
    /// Lists that contained the person.
    pub lists: u64,
    /// Devices with a token, or signed out.
    pub devices: u64,
    pub conversations: u64,
}

/// First step: bans logins until the last step, invalidates all tokens, and closes all connections. Returns whether there were any connections.
pub(crate) async fn disconnect(from: Sources<'_>, uid: &str) -> Result<bool, NodeError> {
    hold(from.node, uid).await?;
    from.node.quit(QuitRequest { uid: uid.to_owned(), device_flag: -1 }).await?;
    let online = from.node.online(vec![uid.to_owned()]).await?;
    let own = || online.iter().filter(|conn| conn.uid == uid);
    kick_all(from.monitor, own()).await?;
    Ok(own().next().is_some())
}

/// Bans the person until the erasure is over.
async fn hold(node: &dyn Node, uid: &str) -> Result<(), NodeError> {
    let _turn = turn(uid).await;
    let (person, now_ms) = (Target::of_channel(uid, ChannelType::PERSON.0), unix_ms());
    let info = person.info(node).await?.unwrap_or_default();
    let Some(ban) = holding(&info, now_ms) else { return Ok(()) };
    person.change(node, vec![person.put(&pb::ChannelInfoRow { ban: true, banned: Some(ban), updated_at_ms: now_ms, ..info })]).await
}

/// Returns a ban that lasts for the whole erasure. `None`: an existing ban already lasts long enough. A shorter one is extended, and `own_until_ms`
/// keeps its original end.
fn holding(info: &pb::ChannelInfoRow, now_ms: i64) -> Option<pb::Bar> {
    let until_ms = now_ms.saturating_add(HELD_MS);
    if !info.ban || is_held(info) {
        return Some(pb::Bar { until_ms, since_ms: now_ms, reason: HELD.to_owned(), ..pb::Bar::default() });
    }
    let ban = info.banned.as_ref().filter(|ban| ban.until_ms != 0 && ban.until_ms < until_ms)?;
    let own_until_ms = if ban.own_until_ms == 0 { ban.until_ms } else { ban.own_until_ms };
    Some(pb::Bar { until_ms, own_until_ms, ..ban.clone() })
}

/// Undoes [`holding`]: removes the ban of the erasure, or restores the original end of an earlier ban.
pub fn released(mut info: pb::ChannelInfoRow, now_ms: i64) -> pb::ChannelInfoRow {
    if is_held(&info) {
        (info.ban, info.banned) = (false, None);
    }
    if let Some(ban) = info.banned.as_mut().filter(|ban| ban.own_until_ms != 0) {
        ban.until_ms = std::mem::take(&mut ban.own_until_ms);
    }
    info.at(now_ms)
}

fn is_held(info: &pb::ChannelInfoRow) -> bool {
    info.banned.as_ref().is_some_and(|ban| ban.reason == HELD)
}

/// Last step: deletes messages that arrived after their bucket was searched, then the data under the uid itself. `since_ms`: start of the first
/// step. Returns whether a ban or mute remains.
pub async fn end(from: Sources<'_>, uid: &str, since_ms: i64, gone: &mut Gone) -> Result<bool, NodeError> {
    let mut has_former = false;
    for bucket in 0..BUCKETS {
        has_former |= late_in_bucket(from, uid, bucket, since_ms, gone).await?;
    }
    own(from, uid, has_former, gone).await
}

/// Deletes the person's messages in channels of this bucket that got new ones since `since_ms`. Messages of other users are kept, but hidden from a
/// later user with this uid. Returns whether any were hidden.
async fn late_in_bucket(from: Sources<'_>, uid: &str, bucket: u16, since_ms: i64, gone: &mut Gone) -> Result<bool, NodeError> {
    let mut has_former = false;
    let channels = channels_in(from.monitor, bucket).await?;
    for channels in channels.chunks(QUERIES_PAGE / 2) {
        let head = |channel: &pb::ChannelRef, end: &str| {
            let channel = pb::ChannelRef { id: format!("{}{end}", channel.id), r#type: channel.r#type };
            pb::Query { of: Some(Of::Head(pb::HeadOf { channel: Some(channel), uid: uid.to_owned(), ..pb::HeadOf::default() })) }
        };
        let heads =
            answers(from.node, channels.iter().flat_map(|channel| [head(channel, ""), head(channel, CMD_SUFFIX)]).collect()).await?;
        let mut behind = Vec::new();
        for (channel, heads) in channels.iter().zip(heads.chunks(2)) {
            for (end, head) in ["", CMD_SUFFIX].into_iter().zip(heads).filter(|_| !is_alone(uid, channel)) {
                let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
                let log = ChannelKey::new(format!("{}{end}", channel.id), kind);
                behind.extend(beginnings::behind(uid, &log, head.head.as_ref().map_or(0, |head| head.last)));
            }
            let is_late = |head: &pb::Head| head.last_ms >= since_ms && (head.own > 0 || is_alone(uid, channel));
            if heads.iter().filter_map(|answer| answer.head.as_ref()).any(is_late) {
                gone.messages += in_channel(from, uid, channel).await?;
            }
        }
        has_former |= !behind.is_empty();
        for commands in behind.chunks(COMMANDS) {
            from.node.propose(commands.to_vec()).await?;
        }
    }
    Ok(has_former)
}

/// Erases the person's data in the channels and users of one bucket.
pub(crate) async fn in_bucket(from: Sources<'_>, uid: &str, bucket: u16, gone: &mut Gone) -> Result<(), NodeError> {
    // An empty uid would match all users.
    assert!(!uid.is_empty(), "a person has a name");
    let mut places: BTreeSet<(String, u8)> = BTreeSet::new();
    for channel in channels_in(from.monitor, bucket).await? {
        let Ok(kind) = u8::try_from(channel.r#type) else { continue };
        let messages = in_channel(from, uid, &channel).await?;
        gone.messages += messages;
        gone.channels += u64::from(messages > 0);
        // Lists of a person are stored under their own uid. So for a personal chat, look in the lists of the other person.
        let peer = person_peer(&channel.id, uid).filter(|_| kind == ChannelType::PERSON.0);
        places.insert((peer.map_or(channel.id.clone(), str::to_owned), kind));
    }
    let users = rows_in(from.monitor, pb::Table::User, bucket).await?;
    places.extend(users.into_iter().filter_map(|row| Some((row.key?.id, ChannelType::PERSON.0))));
    gone.lists += leave_lists(from, uid, &places.into_iter().collect::<Vec<_>>()).await?;
    Ok(())
}

/// Deletes the person's messages in a channel and in its command log. Returns their number.
async fn in_channel(from: Sources<'_>, uid: &str, channel: &pb::ChannelRef) -> Result<u64, NodeError> {
    let commands = pb::ChannelRef { id: format!("{}{CMD_SUFFIX}", channel.id), r#type: channel.r#type };
    let mut gone = 0;
    for log in [channel.clone(), commands] {
        gone += if is_alone(uid, channel) {
            from.node.clear_messages(pb::ClearRequest { channel: Some(log), before: None }).await?
        } else {
            written_in(from, uid, log).await?
        };
    }
    Ok(gone)
}

/// Whether the person is the only human in this channel.
fn is_alone(uid: &str, channel: &pb::ChannelRef) -> bool {
    let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    match person_peer(&channel.id, uid) {
        Some(peer) if kind == ChannelType::PERSON => peer == SYSTEM_UID || peer == uid,
        // The second uid is the agent.
        Some(_) => kind == ChannelType::AGENT && channel.id.strip_prefix(uid).is_some_and(|rest| rest.starts_with('@')),
        None => false,
    }
}

/// Deletes the person's messages in one log. Their sequences are collected first, because a search cannot continue at a deleted message.
async fn written_in(from: Sources<'_>, uid: &str, log: pb::ChannelRef) -> Result<u64, NodeError> {
    let mut gone = 0;
    loop {
        let mut ask = pb::SearchRequest { channel: Some(log.clone()), from_uid: uid.to_owned(), limit: SEARCHED, ..Default::default() };
        let mut seqs: Vec<u32> = Vec::new();
        while seqs.len() < REMEMBERED {
            let reply = from.monitor.search(ask.clone()).await?;
            for found in &reply.messages {
                let stored = Stored::read_all(&found.record).map_err(|_| CallError::Mismatch)?;
                let own = stored.iter().filter(|stored| stored.message.from_uid == uid);
                seqs.extend(own.filter_map(|stored| u32::try_from(stored.message_seq).ok()));
            }
            ask.from = reply.next;
            if ask.from.is_none() {
                break;
            }
        }
        for seqs in seqs.chunks(FIND_MESSAGES_MAX) {
            let request = pb::FindRequest { channel: Some(log.clone()), seqs: seqs.to_vec(), ..Default::default() };
            gone += from.node.delete_messages(request).await?;
        }
        if ask.from.is_none() {
            return Ok(gone);
        }
    }
}

/// Removes the person from the lists of these channels and users. Returns the number of lists.
async fn leave_lists(from: Sources<'_>, uid: &str, places: &[(String, u8)]) -> Result<u64, NodeError> {
    let mut left = 0;
    for places in places.chunks(QUERIES_PAGE / LISTS.len()) {
        let all: Vec<_> = places.iter().flat_map(|(id, kind)| LISTS.map(|list| (Target::of_channel(id, *kind), list))).collect();
        let key = |(place, list): &(Target<'_>, pb::List)| pb::MemberKey { list: Some(place.list(*list)), member: uid.to_owned() };
        let is_named = answers(from.node, all.iter().map(|at| pb::Query { of: Some(Of::Contains(key(at))) }).collect()).await?;
        for ((place, list), _) in all.iter().zip(is_named).filter(|(_, answer)| answer.number > 0) {
            place.change_members(from.node, Vec::new(), *list, false, &[uid.to_owned()]).await?;
            left += 1;
        }
    }
    Ok(left)
}

/// Deletes the data under the uid itself. A ban or mute stays, so that an erasure does not lift it. Returns whether there is one.
async fn own(from: Sources<'_>, uid: &str, has_former: bool, gone: &mut Gone) -> Result<bool, NodeError> {
    gone.conversations += conversations_of(from, uid).await?;
    gone.lists += leave_lists(from, uid, &[(uid.to_owned(), ChannelType::PERSON.0)]).await? + leave_global_lists(from, uid).await?;
    let (person, devices) = (Target::of_channel(uid, ChannelType::PERSON.0), devices_of(from, uid).await?);
    let row = |table: pb::Table, sub| pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    let _turn = turn(uid).await;
    let mut commands = vec![person.clear(pb::List::Deny), person.clear(pb::List::Allow)];
    commands.push(person.command(Change::Delete(row(pb::Table::User, 0))));
    let signed_out_ms = (!from.config.clients.secret.is_empty()).then(unix_ms);
    commands.extend(devices.iter().map(|(flag, _)| person.command(device_gone(row(pb::Table::Device, *flag), signed_out_ms))));
    let info = released(person.info(from.node).await?.unwrap_or_default(), unix_ms());
    let is_barred = info.ban || info.send_ban;
    if is_barred {
        // Reset all other settings.
        let kept = pb::ChannelInfoRow { large: false, disband: false, allow_stranger: false, updated_at_ms: unix_ms(), ..info };
        commands.push(person.put(&kept));
    } else {
        commands.push(person.command(Change::Delete(person.row())));
    }
    if has_former {
        commands.push(beginnings::noted(uid));
    }
    // The user worker that owns the uid tells the channel workers about the change. They check again at the next message, and create the
    // conversations if a later user has this uid.
    person.change(from.node, commands).await?;
    gone.devices += devices.len() as u64;
    if signed_out_ms.is_some() {
        crate::users::next_second().await;
    }
    Ok(is_barred)
}

/// Deletes the row of a device. If backends sign tokens, the row is kept with only the time of the sign-out. Otherwise an old signed token would be
/// valid again, even for a later user with this uid.
fn device_gone(key: pb::RowKey, signed_out_ms: Option<i64>) -> Change {
    let Some(quit_ms) = signed_out_ms else { return Change::Delete(key) };
    let value = pb::DeviceRow { updated_at_ms: quit_ms, quit_ms, ..pb::DeviceRow::default() }.encode_to_vec();
    Change::Put(pb::PutRow { key: Some(key), value })
}

/// Deletes all conversations, and the positions in them.
async fn conversations_of(from: Sources<'_>, uid: &str) -> Result<u64, NodeError> {
    let mut gone = 0;
    loop {
        let rows = conversations::Rows::new(from.node, uid).next().await?.unwrap_or_default();
        if rows.is_empty() {
            return Ok(gone);
        }
        for rows in rows.chunks(COMMANDS) {
            let leave = |channel| {
                let (channel, how) = (Some(reference(channel)), pb::How::Leave.into());
                let change = pb::ConversationChange { uid: uid.to_owned(), channel, how, ..Default::default() };
                pb::Command { routing_id: uid.to_owned(), change: Some(Change::Conversation(change)) }
            };
            from.node.propose(rows.iter().map(|(channel, _)| leave(channel)).collect()).await?;
            gone += rows.len() as u64;
        }
    }
}

/// Removes the person from the system accounts, and from the users of plugins.
async fn leave_global_lists(from: Sources<'_>, uid: &str) -> Result<u64, NodeError> {
    let system = pb::MemberKey { list: Some(Target::GLOBAL.list(pb::List::SystemUids)), member: uid.to_owned() };
    let is_system = answers(from.node, vec![pb::Query { of: Some(Of::Contains(system)) }]).await?.iter().any(|answer| answer.number > 0);
    if is_system {
        Target::GLOBAL.change_members(from.node, Vec::new(), pb::List::SystemUids, false, &[uid.to_owned()]).await?;
        from.node.reload_system_uids().await?;
    }
    let bound = bindings::of_user(from.node, uid).await?;
    if !bound.is_empty() {
        from.node.propose(bound.iter().map(|binding: &Binding| binding.change(false)).collect()).await?;
    }
    Ok(u64::from(is_system) + bound.len() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ban_holds_to_the_end_of_the_erasure_and_is_then_what_it_was() {
        let of = |banned: Option<pb::Bar>| pb::ChannelInfoRow { ban: true, banned, send_ban: true, ..Default::default() };
        let until = |until_ms| of(Some(pb::Bar { until_ms, reason: "spam".into(), by: "ann".into(), ..Default::default() }));
        let held = |info: &pb::ChannelInfoRow, now_ms| of(holding(info, now_ms));
        for enough in [of(None), until(0), until(HELD_MS + 1_000)] {
            assert_eq!((holding(&enough, 1_000), released(enough.clone(), 2_000)), (None, enough));
        }
        let short = until(61_000);
        let once = held(&short, 1_000);
        assert!(once.clone().at(HELD_MS).ban, "it does not end meanwhile");
        let again = held(&once, 5_000);
        assert_eq!((released(again.clone(), 60_000), released(again, 61_000).ban), (short, false));
        let nothing = pb::ChannelInfoRow { send_ban: true, ..Default::default() };
        let again = held(&held(&nothing, 1_000), 5_000);
        assert_eq!((again.clone().at(HELD_MS).ban, released(again, 6_000)), (true, nothing));
    }

    #[test]
    fn a_signed_token_stays_signed_out() {
        let key = pb::RowKey { table: pb::Table::Device.into(), id: "ann".into(), sub: 1 };
        assert_eq!(device_gone(key.clone(), None), Change::Delete(key.clone()));
        let Change::Put(pb::PutRow { value, .. }) = device_gone(key, Some(7)) else { unreachable!("a row stays") };
        let kept = pb::DeviceRow::decode(&*value).unwrap();
        assert_eq!((kept.quit_ms, kept.token.as_str()), (7, ""));
    }

    #[test]
    fn answers_go_only_where_nobody_else_reads() {
        let alone = |id: &str, kind: ChannelType| is_alone("ann", &pb::ChannelRef { id: id.into(), r#type: kind.0.into() });
        assert!(
            alone("ann@____system", ChannelType::PERSON)
                && alone("____system@ann", ChannelType::PERSON)
                && alone("ann@ann", ChannelType::PERSON)
        );
        assert!(alone("ann@bot", ChannelType::AGENT) && !alone("bob@ann", ChannelType::AGENT), "other users talk to an agent too");
        assert!(!alone("ann@bob", ChannelType::PERSON) && !alone("ann", ChannelType::GROUP) && !alone("hannah@bob", ChannelType::PERSON));
    }
}
