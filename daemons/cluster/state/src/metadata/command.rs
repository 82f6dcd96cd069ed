//! Format of a slot group's commands and answers in the raft log: version, kind, the leader's time, and a message of
//! the gRPC contract.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use wk_link::codec::{Reader, put_text};
use wk_proto::cluster::v1 as pb;
use wk_types::features::{LEVEL_CHAT_STATE, LEVEL_INITIAL, LEVEL_MESSAGE_CHANGES, LEVEL_RETENTION, level_required};
use wk_types::limits::STREAM_KEYS_MAX;
use wk_types::{Bucket, ChannelType, DeviceFlag};

use super::{dead_letters, expiry, keys, member_changes, spool, stream_events};
use crate::error::RequestRefusal;
use crate::limits::{
    COMMAND_SYNC_CHANNELS_MAX, COMMANDS_PER_REQUEST_MAX, LEGACY_COMMANDS_MAX, MEMBERS_PER_REQUEST_MAX, ROW_BYTES_MAX,
};
use crate::messages::command::CommandError;

/// Version of commands and answers.
pub const VERSION: u8 = 1;

const KIND_PROPOSE: u8 = 1;
// Kinds 2 to 4 were for locks, which no release has used.

#[derive(Debug, Clone, PartialEq)]
pub struct SlotCommand {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    pub request: pb::ProposeRequest,
}

impl SlotCommand {
    /// Encodes the command.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(VERSION);
        out.put_u8(KIND_PROPOSE);
        out.put_i64_le(self.now_ms);
        out.put_slice(&self.request.encode_to_vec());
        out.freeze()
    }

    /// Decodes a command.
    pub fn decode(command: &[u8]) -> Result<Self, CommandError> {
        let mut r = Reader::new(command);
        match r.u8("version") {
            Ok(VERSION) => {}
            Ok(version) => return Err(CommandError::UnsupportedVersion(version)),
            Err(_) => return Err(CommandError::Malformed),
        }
        let kind = r.u8("kind").map_err(|_| CommandError::Malformed)?;
        let now_ms = r.i64("now_ms").map_err(|_| CommandError::Malformed)?;
        if kind != KIND_PROPOSE {
            return Err(CommandError::Malformed);
        }
        pb::ProposeRequest::decode(r.rest())
            .map(|request| Self { now_ms, request })
            .map_err(|_| CommandError::Malformed)
    }
}

/// Checks a request, and finds the bucket of each command. This check runs before the proposal, and again when the
/// command is applied.
///
/// # Errors
/// The first problem that was found.
pub fn check_propose(request: &pb::ProposeRequest) -> Result<Vec<Bucket>, RequestRefusal> {
    if request.commands.is_empty() {
        return Err(RequestRefusal::rejected("no command"));
    }
    if request.commands.len() > COMMANDS_PER_REQUEST_MAX {
        return Err(RequestRefusal::too_large("too many commands"));
    }
    let mut buckets = Vec::with_capacity(request.commands.len());
    let mut member_count = 0;
    let mut pending_uid_count = 0;
    for command in &request.commands {
        let bucket = keys::bucket(&command.routing_id);
        let count = if matches!(command.change, Some(pb::command::Change::AddPendingUpdate(_))) {
            &mut pending_uid_count
        } else {
            &mut member_count
        };
        *count += check_command(command, bucket)?;
        buckets.push(bucket);
    }
    if member_count.max(pending_uid_count) > MEMBERS_PER_REQUEST_MAX {
        Err(RequestRefusal::too_large("too many members"))
    } else {
        Ok(buckets)
    }
}

/// Checks that a request uses only features that the cluster has enabled (`level`). Otherwise a node of an earlier
/// release would refuse the unknown commands when it applies the log, and acknowledged changes would be lost.
/// `buckets`: buckets of the request's commands.
///
/// # Errors
/// The request needs a newer feature.
pub fn check_feature_level(request: &pb::ProposeRequest, buckets: &[Bucket], level: u32) -> Result<(), RequestRefusal> {
    if level < LEVEL_MESSAGE_CHANGES && request.commands.iter().any(needs_message_changes_level) {
        return Err(RequestRefusal::not_ready(level_required("this change", LEVEL_MESSAGE_CHANGES)));
    }
    if level < LEVEL_CHAT_STATE && request.commands.iter().any(needs_chat_state_level) {
        return Err(RequestRefusal::not_ready(level_required("this change", LEVEL_CHAT_STATE)));
    }
    match level {
        ..=LEVEL_INITIAL => check_initial_level(request, buckets),
        LEVEL_RETENTION.. => Ok(()),
        _ => match request.commands.iter().find_map(retention_level_feature) {
            Some(feature) => Err(RequestRefusal::not_ready(level_required(feature, LEVEL_RETENTION))),
            None => Ok(()),
        },
    }
}

/// Whether a command needs the feature level [`LEVEL_CHAT_STATE`].
fn needs_chat_state_level(command: &pb::Command) -> bool {
    use pb::command::Change;
    match &command.change {
        Some(Change::Conversation(change)) => {
            change.membership() != pb::Membership::Unspecified
                || matches!(
                    change.merge_mode(),
                    pb::MergeMode::AckCommands | pb::MergeMode::MarkUnread | pb::MergeMode::Settings
                )
        }
        Some(Change::AddPendingUpdate(update)) => update.membership() != pb::Membership::Unspecified,
        change => matches!(change, Some(Change::RecordMemberChange(_) | Change::ExpireRow(_))),
    }
}

/// Whether a command needs the feature level [`LEVEL_MESSAGE_CHANGES`].
fn needs_message_changes_level(command: &pb::Command) -> bool {
    use pb::command::Change;
    let is_new_mode = |how| matches!(how, pb::MergeMode::Enter | pb::MergeMode::Stay | pb::MergeMode::Suspend);
    match &command.change {
        Some(Change::Add(change) | Change::Remove(change)) => {
            change.list.as_ref().is_some_and(|key| key.list() == pb::List::OpenStreams)
        }
        Some(Change::Conversation(change)) => is_new_mode(change.merge_mode()),
        Some(Change::AddPendingUpdate(update)) => is_new_mode(update.merge_mode()),
        Some(Change::Events(change)) => {
            change.events.as_ref().is_some_and(|events| events.keys.len() > STREAM_KEYS_MAX)
        }
        _ => false,
    }
}

/// Clears the optional fields that nodes below this feature level would drop, so that all replicas store the same rows.
/// A hidden part of a stream stays hidden.
pub fn downgrade_to_level(request: &mut pb::ProposeRequest, level: u32) {
    if level >= LEVEL_MESSAGE_CHANGES {
        return;
    }
    for command in &mut request.commands {
        if let Some(pb::command::Change::Events(pb::EventsChange { events: Some(events), .. })) = &mut command.change {
            for key in &mut events.keys {
                if std::mem::take(&mut key.private) && !key.is_private() {
                    key.visibility = "private".into();
                }
            }
        }
    }
}

/// Name of the feature of [`LEVEL_RETENTION`] that a command uses, if any.
fn retention_level_feature(command: &pb::Command) -> Option<&'static str> {
    use pb::command::Change;
    match command.change.as_ref()? {
        Change::DeadLetter(_) | Change::RemoveDeadLetter(_) => Some("dead letters"),
        Change::RemoveEvents(_) | Change::ExpireChannel(_) => Some("retention"),
        Change::Put(pb::PutRow { key: Some(key), .. }) | Change::Delete(key) if key.table() == pb::Table::Retention => {
            Some("retention")
        }
        Change::Add(change) | Change::Remove(change) if change.list.as_ref()?.list() == pb::List::Plugins => {
            Some("plugin bindings")
        }
        _ => None,
    }
}

fn check_initial_level(request: &pb::ProposeRequest, buckets: &[Bucket]) -> Result<(), RequestRefusal> {
    if request.commands.len() > LEGACY_COMMANDS_MAX {
        return Err(RequestRefusal::too_large("too many commands"));
    }
    if buckets.windows(2).any(|pair| pair.first() != pair.last()) {
        return Err(RequestRefusal::rejected("commands of several routing ids, which the features do not allow yet"));
    }
    let all_supported = request.commands.iter().all(is_initial_level_command);
    if all_supported { Ok(()) } else { Err(RequestRefusal::rejected("a change that the features do not allow yet")) }
}

fn is_initial_level_command(command: &pb::Command) -> bool {
    use pb::command::Change;
    match &command.change {
        Some(Change::Put(put)) => is_known_table(put.key.as_ref()),
        Some(Change::Delete(key)) => is_known_table(Some(key)),
        change => {
            matches!(change, Some(Change::Add(_) | Change::Remove(_) | Change::Clear(_)))
                && retention_level_feature(command).is_none()
        }
    }
}

fn is_known_table(key: Option<&pb::RowKey>) -> bool {
    key.is_some_and(|key| !matches!(key.table(), pb::Table::Stream | pb::Table::Retention))
}

/// Whether the command removes expired rows, or events that wait for a backend. Such commands are accepted even when a
/// disk is full.
pub fn frees_disk_space(command: &pb::Command) -> bool {
    use pb::command::Change;
    match &command.change {
        Some(Change::Unspool(_) | Change::RemoveDeadLetter(_) | Change::ExpireRow(_)) => true,
        // A dead letter of kind `Passed` replaces the dead letters of many skipped messages, so it saves space too.
        Some(Change::DeadLetter(dead_letter)) => {
            matches!(dead_letter.content, Some(pb::dead_letter::Content::Skipped(_)))
        }
        _ => false,
    }
}

/// Whether a request is an *account write*: a token, a sign-out, a ban, a mute or a read mark. These may use a part of
/// the disk reserve. Batches, as of an import, do not count.
pub fn is_account_write(request: &pb::ProposeRequest) -> bool {
    // A sign-out of all devices has the most commands.
    request.commands.len() <= DeviceFlag::STANDARD.len() && request.commands.iter().all(changes_account)
}

/// Whether a command moves a position in a conversation. Such commands may be applied in any order, and the state
/// machine refuses none that has passed [`check_propose`]. So those of different requests can share a log entry.
pub fn is_read_mark(command: &pb::Command) -> bool {
    let Some(pb::command::Change::Conversation(change)) = &command.change else { return false };
    matches!(change.merge_mode(), pb::MergeMode::Change | pb::MergeMode::IfPresent | pb::MergeMode::MarkUnread)
}

fn changes_account(command: &pb::Command) -> bool {
    use pb::command::Change;
    match &command.change {
        Some(Change::Put(pb::PutRow { key: Some(key), value })) => match key.table() {
            pb::Table::User | pb::Table::Device => true,
            pb::Table::ChannelInfo => {
                key.sub == u32::from(ChannelType::PERSON.0)
                    || pb::ChannelInfoRow::decode(value.as_slice()).is_ok_and(|row| row.ban)
            }
            _ => false,
        },
        Some(Change::Conversation(_)) => is_read_mark(command),
        change => matches!(change, Some(Change::RecordCommandSync(_) | Change::AckCommandSync(_))),
    }
}

/// Checks a command, and returns the number of members in it.
fn check_command(command: &pb::Command, bucket: Bucket) -> Result<usize, RequestRefusal> {
    use pb::command::Change;
    let check_bucket = |id: &str| {
        if keys::bucket(id) == bucket {
            Ok(())
        } else {
            Err(RequestRefusal::rejected("row does not belong to the routing id"))
        }
    };
    match command.change.as_ref().ok_or_else(|| RequestRefusal::rejected("command has no change"))? {
        Change::Put(put) => {
            let key = put.key.as_ref().ok_or_else(|| RequestRefusal::rejected("row has no key"))?;
            keys::row(key)?;
            if matches!(key.table(), pb::Table::ChannelInfo | pb::Table::Retention) {
                ChannelType::try_from(key.sub)?;
            }
            check_bucket(&key.id)?;
            if put.value.len() > ROW_BYTES_MAX { Err(RequestRefusal::too_large("row is too large")) } else { Ok(0) }
        }
        Change::Delete(key) => keys::row(key).and_then(|_| check_bucket(&key.id)).map(|()| 0),
        Change::Add(change) | Change::Remove(change) => {
            let list_keys = check_list(change.list.as_ref(), bucket)?;
            change.members.iter().try_for_each(|uid| list_keys.member_key(uid).map(drop))?;
            Ok(change.members.len())
        }
        Change::Clear(key) => check_list(Some(key), bucket).map(|_| 0),
        Change::Conversation(change) => {
            check_bucket(&change.uid)?;
            keys::conversation(&change.uid, require_channel(change.channel.as_ref())?)?;
            pb::Kinds::try_from(change.kinds).map_err(|_| RequestRefusal::rejected("`kinds` is out of range"))?;
            let needs_kinds = change.merge_mode() != pb::MergeMode::Leave && !keeps_kinds(change.merge_mode());
            if change.merge_mode() == pb::MergeMode::Unspecified
                || needs_kinds && change.kinds() == pb::Kinds::Unspecified
            {
                return Err(RequestRefusal::rejected("conversation change has no `merge_mode` or no `kinds`"));
            }
            Ok(0)
        }
        Change::AddPendingUpdate(update) => {
            let channel = require_channel(update.channel.as_ref())?;
            check_bucket(&channel.id)?;
            keys::pending_update(channel, 0)?;
            update.uids.iter().try_for_each(|uid| keys::check_uid(uid).map(drop))?;
            let mode = update.merge_mode();
            let is_supported =
                !matches!(mode, pb::MergeMode::Unspecified | pb::MergeMode::Change) && !keeps_kinds(mode);
            if is_supported {
                Ok(update.uids.len())
            } else {
                Err(RequestRefusal::rejected("this `merge_mode` is not allowed in a pending conversation change"))
            }
        }
        Change::ClearPendingUpdates(key) => {
            let channel = require_channel(key.channel.as_ref())?;
            keys::pending_update(channel, 0).and_then(|_| check_bucket(&channel.id)).map(|()| 0)
        }
        Change::RecordCommandSync(sync) => check_command_sync(sync).and_then(|()| check_bucket(&sync.uid)).map(|()| 0),
        Change::Events(change) => match stream_events::check_save(change)? {
            stream_bucket if stream_bucket == bucket => Ok(0),
            _ => Err(RequestRefusal::rejected("stream does not belong to the routing id")),
        },
        Change::AckCommandSync(ack) => {
            keys::unacked_command_syncs(&ack.uid).and_then(|_| check_bucket(&ack.uid)).map(|()| 0)
        }
        Change::Spool(row) => spool::check(row).and_then(check_bucket).map(|()| 0),
        Change::Unspool(key) => spool::key(key).and_then(|_| check_bucket(&key.queue)).map(|()| 0),
        Change::DeadLetter(dead_letter) => dead_letters::check(dead_letter).and_then(check_bucket).map(|()| 0),
        Change::ExpireChannel(expire) => {
            let channel = require_channel(expire.channel.as_ref())?;
            let is_temporary = channel.r#type == u32::from(ChannelType::TEMP.0);
            check_bucket(&channel.id)?;
            keys::pending_update(channel, 0)?;
            if is_temporary { Ok(0) } else { Err(RequestRefusal::rejected("only temporary channels expire")) }
        }
        Change::RemoveEvents(stream_ref) => match stream_events::StreamKeys::new(Some(stream_ref))?.bucket() {
            stream_bucket if stream_bucket == bucket => Ok(0),
            _ => Err(RequestRefusal::rejected("stream does not belong to the routing id")),
        },
        Change::RecordMemberChange(change) => {
            member_changes::key(change, 0)?;
            check_bucket(&require_channel(change.channel.as_ref())?.id).map(|()| 0)
        }
        Change::ExpireRow(expire) => expiry::check(expire, bucket).map(|()| 0),
        Change::RemoveDeadLetter(key) => dead_letters::key(key).and_then(|_| check_bucket(&key.endpoint)).map(|()| 0),
    }
}

fn check_list(key: Option<&pb::ListKey>, bucket: Bucket) -> Result<keys::ListKeys, RequestRefusal> {
    let key = key.ok_or_else(|| RequestRefusal::rejected("change has no list"))?;
    let list_keys = keys::ListKeys::new(key)?;
    if list_keys.bucket() == bucket {
        Ok(list_keys)
    } else {
        Err(RequestRefusal::rejected("list does not belong to the routing id"))
    }
}

/// Whether a mode is for changes within a conversation, which need not name its kinds.
fn keeps_kinds(mode: pb::MergeMode) -> bool {
    use pb::MergeMode::{AckCommands, IfPresent, MarkUnread, Settings};
    matches!(mode, IfPresent | AckCommands | MarkUnread | Settings)
}

fn require_channel(channel: Option<&pb::ChannelRef>) -> Result<&pb::ChannelRef, RequestRefusal> {
    channel.ok_or_else(|| RequestRefusal::rejected("change has no channel"))
}

fn check_command_sync(sync: &pb::RecordCommandSync) -> Result<(), RequestRefusal> {
    if sync.channels.is_empty() || sync.channels.len() > COMMAND_SYNC_CHANNELS_MAX {
        return Err(RequestRefusal::rejected("an offer has 1 to 1000 channels"));
    }
    sync.channels
        .iter()
        .try_for_each(|position| keys::conversation(&sync.uid, require_channel(position.channel.as_ref())?).map(drop))
}

/// Encodes the answer of an applied change, with its result.
pub fn encode_success(body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + body.len());
    out.put_i32_le(0);
    out.put_slice(body);
    out.freeze()
}

/// Encodes the answer of a refused change.
pub fn encode_refusal(refusal: &RequestRefusal) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i32_le(refusal.code.into());
    put_text(&mut out, &refusal.detail);
    out.freeze()
}

/// Decodes an answer, and returns the result of the change.
///
/// # Errors
/// The refusal.
pub fn decode_response(response: &Bytes) -> Result<Bytes, RequestRefusal> {
    let mut r = Reader::new(response);
    let code = i32::from_le_bytes(r.array("code").map_err(|_| RequestRefusal::malformed_response())?);
    if code == 0 {
        return Ok(response.slice_ref(r.rest()));
    }
    let code = pb::Code::try_from(code).map_err(|_| RequestRefusal::malformed_response())?;
    let detail = r.text("detail").map_err(|_| RequestRefusal::malformed_response())?.to_owned().into();
    Err(RequestRefusal { code, detail, retry_after_ms: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(routing_id: &str, channel: &str, member: &str) -> pb::Command {
        let list = pb::ListKey {
            list: pb::List::Deny.into(),
            channel: Some(pb::ChannelRef { id: channel.into(), r#type: 2 }),
        };
        let change = pb::ListChange { list: Some(list), members: vec![member.into()] };
        pb::Command { routing_id: routing_id.into(), change: Some(pb::command::Change::Add(change)) }
    }

    #[test]
    fn private_key_stays_private_at_every_feature_level() {
        let request = |private, visibility: &str| {
            let keys = vec![pb::EventKey { private, visibility: visibility.into(), ..pb::EventKey::default() }];
            let change = pb::EventsChange {
                events: Some(pb::Events { keys, ..pb::Events::default() }),
                ..pb::EventsChange::default()
            };
            pb::ProposeRequest {
                commands: vec![pb::Command {
                    routing_id: "g".into(),
                    change: Some(pb::command::Change::Events(change)),
                }],
            }
        };
        for (level, expected) in
            [(LEVEL_MESSAGE_CHANGES - 1, request(false, "private")), (LEVEL_MESSAGE_CHANGES, request(true, ""))]
        {
            let mut downgraded = request(true, "");
            downgrade_to_level(&mut downgraded, level);
            assert_eq!(downgraded, expected);
        }
    }

    fn check(commands: Vec<pb::Command>) -> Result<Vec<Bucket>, RequestRefusal> {
        check_propose(&pb::ProposeRequest { commands })
    }

    fn check_at_initial_level(commands: Vec<pb::Command>) -> Result<(), RequestRefusal> {
        let request = pb::ProposeRequest { commands };
        check_initial_level(&request, &check_propose(&request)?)
    }

    #[test]
    fn commands_and_responses_round_trip() {
        let command = SlotCommand { now_ms: 3, request: pb::ProposeRequest { commands: vec![add("g", "g", "u")] } };
        assert_eq!(SlotCommand::decode(&command.encode()), Ok(command));
        assert_eq!(SlotCommand::decode(&[2]), Err(CommandError::UnsupportedVersion(2)));
        assert_eq!(SlotCommand::decode(&[1, 99]), Err(CommandError::Malformed));
        assert_eq!(decode_response(&encode_success(b"x")), Ok(Bytes::from_static(b"x")));
        assert_eq!(
            decode_response(&encode_refusal(&RequestRefusal::rejected("no"))),
            Err(RequestRefusal::rejected("no"))
        );
    }

    fn sync_command(uid: &str, channels: Vec<pb::Position>) -> pb::Command {
        let sync = pb::RecordCommandSync { uid: uid.into(), channels };
        pb::Command { routing_id: uid.into(), change: Some(pb::command::Change::RecordCommandSync(sync)) }
    }

    #[test]
    fn commands_are_gated_by_feature_level() {
        assert!(check_at_initial_level(vec![add("g", "g", "u"), add("g", "g____cmd", "u")]).is_ok());
        let two = vec![add("g", "g", "u"), add("other", "other", "u")];
        assert_eq!(check(two.clone()), Ok(vec![Bucket::for_key("g"), Bucket::for_key("other")]));
        assert!(check_at_initial_level(two).is_err());
        let channel = Some(pb::ChannelRef { id: "g".into(), r#type: 2 });
        let sync = sync_command("ann", vec![pb::Position { channel, seq: 1 }]);
        assert!(check(vec![sync.clone()]).is_ok());
        assert!(check_at_initial_level(vec![sync]).is_err());
        let key = pb::DeadLetterKey { endpoint: "a".into(), time_ms: 1, number: 1 };
        let remove = pb::ProposeRequest {
            commands: vec![pb::Command {
                routing_id: "a".into(),
                change: Some(pb::command::Change::RemoveDeadLetter(key)),
            }],
        };
        assert!(remove.commands.iter().all(frees_disk_space));
        assert!(!frees_disk_space(&add("g", "g", "u")));
        let allowed = |level| check_feature_level(&remove, &[Bucket::for_key("a")], level).is_ok();
        assert_eq!([1, 2, 3, 4].map(allowed), [false, false, true, true]);
        let binding = wk_proto::Binding { uid: "bot".into(), plugin_no: "wk.plugin.x".into() };
        let bind = pb::ProposeRequest { commands: vec![binding.to_command(true)] };
        let buckets = check_propose(&bind).unwrap();
        assert_eq!(
            [1, 2, 3, 4].map(|level| check_feature_level(&bind, &buckets, level).is_ok()),
            [false, false, true, true]
        );
        let many = vec![add("g", "g", "u"); LEGACY_COMMANDS_MAX + 1];
        assert!(check(many.clone()).is_ok());
        assert!(check_at_initial_level(many).is_err());
    }

    #[test]
    fn rejects_invalid_commands() {
        assert!(check(vec![add("g", "g", "u"), add("g", "g____cmd", "u")]).is_ok());
        assert!(check(vec![]).is_err());
        assert!(check(vec![add("g", "", "u")]).is_err());
        assert!(check(vec![add("g", "g", "")]).is_err());
        assert!(check(vec![add("g", "other", "u")]).is_err());
        assert!(check(vec![add("g", "g", &"u".repeat(600))]).is_err());
        assert!(check(vec![pb::Command { routing_id: "g".into(), change: None }]).is_err());
        assert!(check(vec![sync_command("ann", vec![])]).is_err());
        assert!(check(vec![sync_command("ann", vec![pb::Position::default()])]).is_err());
    }

    #[test]
    fn numbers_out_of_range_are_rejected() {
        use pb::command::Change;
        let code = |change| {
            check(vec![pb::Command { routing_id: "g".into(), change: Some(change) }]).err().map(|err| err.code)
        };
        let put = |sub| {
            let key = pb::RowKey { table: pb::Table::Retention.into(), id: "g".into(), sub };
            Change::Put(pb::PutRow { key: Some(key), value: Vec::new() })
        };
        assert_eq!(code(put(255)), None);
        assert_eq!(code(put(256)), Some(pb::Code::Rejected));
        // Read as 0, the number would remove all kinds.
        let leave = |kinds| {
            Change::Conversation(pb::ConversationChange {
                uid: "g".into(),
                channel: Some(pb::ChannelRef { id: "c".into(), r#type: 2 }),
                merge_mode: pb::MergeMode::Leave.into(),
                kinds,
                ..Default::default()
            })
        };
        assert_eq!(code(leave(0)), None);
        assert_eq!(code(leave(256)), Some(pb::Code::Rejected));
    }
}
