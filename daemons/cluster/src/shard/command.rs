//! Format of a slot group's commands and answers in the raft log: version, kind, the leader's time, and a message of the gRPC contract.

use bytes::{BufMut, Bytes, BytesMut};
use prost::Message;
use wk_link::codec::{Reader, put_text};
use wk_proto::cluster::v1 as pb;
use wk_types::features::{CHANGES, FIRST, RETENTION};
use wk_types::limits::STREAM_KEYS_MAX;
use wk_types::{Bucket, ChannelType};

use super::{dead, events, keys, spool};
use crate::channel::command::Misread;
use crate::error::Refusal;
use crate::limits::{COMMANDS_MAX, COMMANDS_MAX_FIRST, MEMBERS_MAX, OFFER_CHANNELS_MAX, ROW_BYTES_MAX};

/// Version of commands and answers.
pub const VERSION: u8 = 1;

const KIND_PROPOSE: u8 = 1;
// Kinds 2 to 4 were for locks, which no release has used.

#[derive(Debug, Clone, PartialEq)]
pub struct Command {
    /// Clock of the leader. Unit: ms since 1970.
    pub now_ms: i64,
    pub request: pb::ProposeRequest,
}

impl Command {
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
    pub fn decode(command: &[u8]) -> Result<Self, Misread> {
        let mut r = Reader::new(command);
        match r.u8("version") {
            Ok(VERSION) => {}
            Ok(version) => return Err(Misread::Version(version)),
            Err(_) => return Err(Misread::Broken),
        }
        let kind = r.u8("kind").map_err(|_| Misread::Broken)?;
        let now_ms = r.i64("now_ms").map_err(|_| Misread::Broken)?;
        if kind != KIND_PROPOSE {
            return Err(Misread::Broken);
        }
        pb::ProposeRequest::decode(r.rest()).map(|request| Self { now_ms, request }).map_err(|_| Misread::Broken)
    }
}

/// Checks a request, and finds the bucket of each command. This check runs before the proposal, and again when the command is applied.
///
/// # Errors
/// The first problem that was found.
pub fn check_propose(request: &pb::ProposeRequest) -> Result<Vec<Bucket>, Refusal> {
    if request.commands.is_empty() {
        return Err(Refusal::rejected("no command"));
    }
    if request.commands.len() > COMMANDS_MAX {
        return Err(Refusal::too_large("too many commands"));
    }
    let mut buckets = Vec::with_capacity(request.commands.len());
    let mut members = 0;
    let mut owed = 0;
    for command in &request.commands {
        let bucket = keys::bucket(&command.routing_id);
        let count = if matches!(command.change, Some(pb::command::Change::Owe(_))) { &mut owed } else { &mut members };
        *count += check_command(command, bucket)?;
        buckets.push(bucket);
    }
    if members.max(owed) > MEMBERS_MAX { Err(Refusal::too_large("too many members")) } else { Ok(buckets) }
}

/// Checks that a request uses only features that the cluster has enabled (`features`). Otherwise a node of an earlier release would refuse the
/// unknown commands when it applies the log, and acknowledged changes would be lost. `buckets`: buckets of the request's commands.
///
/// # Errors
/// The request needs a newer feature.
pub fn check_features(request: &pb::ProposeRequest, buckets: &[Bucket], features: u32) -> Result<(), Refusal> {
    let new = || request.commands.iter().find_map(came_with_retention);
    if features < CHANGES && request.commands.iter().any(came_with_changes) {
        return Err(Refusal::not_ready("this change needs feature level 7, which comes after the upgrade"));
    }
    match features {
        ..=FIRST => check_first_release(request, buckets),
        RETENTION.. => Ok(()),
        _ => new().map_or(Ok(()), |what| Err(Refusal::not_ready(format!("{what} 10 minutes after the upgrade")))),
    }
}

/// Whether a command needs the feature level [`CHANGES`].
fn came_with_changes(command: &pb::Command) -> bool {
    use pb::command::Change as C;
    let is_new = |how| matches!(how, pb::How::Enter | pb::How::Stay | pb::How::Suspend);
    match &command.change {
        Some(C::Add(change) | C::Remove(change)) => change.list.as_ref().is_some_and(|key| key.list() == pb::List::OpenStreams),
        Some(C::Conversation(change)) => is_new(change.how()),
        Some(C::Owe(owe)) => is_new(owe.how()),
        Some(C::Events(change)) => change.events.as_ref().is_some_and(|events| events.keys.len() > STREAM_KEYS_MAX),
        _ => false,
    }
}

/// Clears the optional fields that nodes below this feature level would drop, so that all replicas store the same rows. A private key of a
/// stream stays private.
pub fn fit_features(request: &mut pb::ProposeRequest, features: u32) {
    for command in request.commands.iter_mut().filter(|_| features < CHANGES) {
        if let Some(pb::command::Change::Events(pb::EventsChange { events: Some(events), .. })) = &mut command.change {
            for key in &mut events.keys {
                if std::mem::take(&mut key.private) && !key.is_private() {
                    key.visibility = "private".into();
                }
            }
        }
    }
}

/// Start of the error message for a command that needs the features of retention. `None`: it does not need them.
fn came_with_retention(command: &pb::Command) -> Option<&'static str> {
    use pb::command::Change as C;
    match command.change.as_ref()? {
        C::DeadLetter(_) | C::RemoveDead(_) => Some("dead letters come"),
        C::ForgetEvents(_) | C::Expire(_) => Some("retention comes"),
        C::Put(pb::PutRow { key: Some(key), .. }) | C::Delete(key) if key.table() == pb::Table::Retention => Some("retention comes"),
        C::Add(change) | C::Remove(change) if change.list.as_ref()?.list() == pb::List::Plugins => Some("users of plugins come"),
        _ => None,
    }
}

fn check_first_release(request: &pb::ProposeRequest, buckets: &[Bucket]) -> Result<(), Refusal> {
    use pb::command::Change as C;
    let row = |key: Option<&pb::RowKey>| key.is_some_and(|key| !matches!(key.table(), pb::Table::Stream | pb::Table::Retention));
    let known = |command: &pb::Command| match &command.change {
        Some(C::Put(put)) => row(put.key.as_ref()),
        Some(C::Delete(key)) => row(Some(key)),
        change => matches!(change, Some(C::Add(_) | C::Remove(_) | C::Clear(_))) && came_with_retention(command).is_none(),
    };
    if request.commands.len() > COMMANDS_MAX_FIRST {
        return Err(Refusal::too_large("too many commands"));
    }
    if buckets.windows(2).any(|pair| pair.first() != pair.last()) {
        return Err(Refusal::rejected("commands of several routing ids, which the features do not allow yet"));
    }
    let all = request.commands.iter().all(known);
    if all { Ok(()) } else { Err(Refusal::rejected("a change that the features do not allow yet")) }
}

/// Whether the command removes events that wait for a backend. Such commands are accepted even when a disk is full.
pub fn makes_room(command: &pb::Command) -> bool {
    use pb::command::Change as C;
    match &command.change {
        Some(C::Unspool(_) | C::RemoveDead(_)) => true,
        // A dead letter of kind `Passed` replaces the dead letters of many skipped messages, so it saves space too.
        Some(C::DeadLetter(letter)) => matches!(letter.what, Some(pb::dead_letter::What::Passed(_))),
        _ => false,
    }
}

/// Checks a command, and returns the number of members in it.
fn check_command(command: &pb::Command, bucket: Bucket) -> Result<usize, Refusal> {
    use pb::command::Change as C;
    let at = |id: &str| if keys::bucket(id) == bucket { Ok(()) } else { Err(Refusal::rejected("row does not belong to the routing id")) };
    let list = |key: Option<&pb::ListKey>| {
        let key = key.ok_or_else(|| Refusal::rejected("change has no list"))?;
        let place = keys::ListPlace::of(key)?;
        if place.bucket() == bucket { Ok(place) } else { Err(Refusal::rejected("list does not belong to the routing id")) }
    };
    match command.change.as_ref().ok_or_else(|| Refusal::rejected("command has no change"))? {
        C::Put(put) => {
            let key = put.key.as_ref().ok_or_else(|| Refusal::rejected("row has no key"))?;
            keys::row(key)?;
            at(&key.id)?;
            if put.value.len() > ROW_BYTES_MAX { Err(Refusal::too_large("row is too large")) } else { Ok(0) }
        }
        C::Delete(key) => keys::row(key).and_then(|_| at(&key.id)).map(|()| 0),
        C::Add(change) | C::Remove(change) => {
            let place = list(change.list.as_ref())?;
            change.members.iter().try_for_each(|uid| place.member(uid).map(drop))?;
            Ok(change.members.len())
        }
        C::Clear(key) => list(Some(key)).map(|_| 0),
        C::Conversation(change) => {
            at(&change.uid)?;
            keys::conversation(&change.uid, channel(change.channel.as_ref())?)?;
            let needs_kinds = !matches!(change.how(), pb::How::Leave | pb::How::IfPresent);
            if change.how() == pb::How::Unspecified || needs_kinds && change.kinds() == pb::Kinds::Unspecified {
                return Err(Refusal::rejected("conversation change has no `how` or no `kinds`"));
            }
            Ok(0)
        }
        C::Owe(owe) => {
            let channel = channel(owe.channel.as_ref())?;
            at(&channel.id)?;
            keys::owed(channel, 0)?;
            owe.uids.iter().try_for_each(|uid| keys::check_uid(uid).map(drop))?;
            let known = !matches!(owe.how(), pb::How::Unspecified | pb::How::Change | pb::How::IfPresent);
            if known { Ok(owe.uids.len()) } else { Err(Refusal::rejected("this `how` is not allowed in a pending conversation change")) }
        }
        C::Paid(key) => {
            let channel = channel(key.channel.as_ref())?;
            keys::owed(channel, 0).and_then(|_| at(&channel.id)).map(|()| 0)
        }
        C::Offer(offer) => check_offer(offer).and_then(|()| at(&offer.uid)).map(|()| 0),
        C::Events(change) => match events::check(change)? {
            of if of == bucket => Ok(0),
            _ => Err(Refusal::rejected("stream does not belong to the routing id")),
        },
        C::Ack(ack) => keys::offers(&ack.uid).and_then(|_| at(&ack.uid)).map(|()| 0),
        C::Spool(row) => spool::check(row).and_then(at).map(|()| 0),
        C::Unspool(key) => spool::key(key).and_then(|_| at(&key.line)).map(|()| 0),
        C::DeadLetter(letter) => dead::check(letter).and_then(at).map(|()| 0),
        C::Expire(expire) => {
            let channel = channel(expire.channel.as_ref())?;
            let is_temporary = channel.r#type == u32::from(ChannelType::TEMP.0);
            at(&channel.id)?;
            keys::owed(channel, 0)?;
            if is_temporary { Ok(0) } else { Err(Refusal::rejected("only temporary channels expire")) }
        }
        C::ForgetEvents(of) => match events::StreamPrefix::of(Some(of))?.bucket() {
            of if of == bucket => Ok(0),
            _ => Err(Refusal::rejected("stream does not belong to the routing id")),
        },
        C::RemoveDead(key) => dead::key(key).and_then(|_| at(&key.endpoint)).map(|()| 0),
    }
}

fn channel(channel: Option<&pb::ChannelRef>) -> Result<&pb::ChannelRef, Refusal> {
    channel.ok_or_else(|| Refusal::rejected("change has no channel"))
}

fn check_offer(offer: &pb::Offer) -> Result<(), Refusal> {
    if offer.channels.is_empty() || offer.channels.len() > OFFER_CHANNELS_MAX {
        return Err(Refusal::rejected("an offer has 1 to 1000 channels"));
    }
    offer.channels.iter().try_for_each(|position| keys::conversation(&offer.uid, channel(position.channel.as_ref())?).map(drop))
}

/// Encodes the answer of an applied change, with its result.
pub fn answer_done(body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(4 + body.len());
    out.put_i32_le(0);
    out.put_slice(body);
    out.freeze()
}

/// Encodes the answer of a refused change.
pub fn answer_refused(refusal: &Refusal) -> Bytes {
    let mut out = BytesMut::new();
    out.put_i32_le(refusal.code.into());
    put_text(&mut out, &refusal.detail);
    out.freeze()
}

/// Decodes an answer, and returns the result of the change.
///
/// # Errors
/// The refusal.
pub fn read_answer(answer: &Bytes) -> Result<Bytes, Refusal> {
    let broken = || Refusal::unknown("answer of the state machine is broken");
    let mut r = Reader::new(answer);
    let code = i32::from_le_bytes(r.array("code").map_err(|_| broken())?);
    if code == 0 {
        return Ok(answer.slice_ref(r.rest()));
    }
    let code = pb::Code::try_from(code).map_err(|_| broken())?;
    let detail = r.text("detail").map_err(|_| broken())?.to_owned().into();
    Err(Refusal { code, detail, retry_after_ms: 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(routing_id: &str, channel: &str, member: &str) -> pb::Command {
        let list = pb::ListKey { list: pb::List::Deny.into(), channel: Some(pb::ChannelRef { id: channel.into(), r#type: 2 }) };
        let change = pb::ListChange { list: Some(list), members: vec![member.into()] };
        pb::Command { routing_id: routing_id.into(), change: Some(pb::command::Change::Add(change)) }
    }

    #[test]
    fn a_private_key_stays_private_at_every_feature_level() {
        let request = |private, visibility: &str| {
            let keys = vec![pb::EventKey { private, visibility: visibility.into(), ..pb::EventKey::default() }];
            let change = pb::EventsChange { events: Some(pb::Events { keys, ..pb::Events::default() }), ..pb::EventsChange::default() };
            pb::ProposeRequest { commands: vec![pb::Command { routing_id: "g".into(), change: Some(pb::command::Change::Events(change)) }] }
        };
        for (features, expected) in [(CHANGES - 1, request(false, "private")), (CHANGES, request(true, ""))] {
            let mut fitted = request(true, "");
            fit_features(&mut fitted, features);
            assert_eq!(fitted, expected);
        }
    }

    fn check(commands: Vec<pb::Command>) -> Result<Vec<Bucket>, Refusal> {
        check_propose(&pb::ProposeRequest { commands })
    }

    fn first_release(commands: Vec<pb::Command>) -> Result<(), Refusal> {
        let request = pb::ProposeRequest { commands };
        check_first_release(&request, &check_propose(&request)?)
    }

    #[test]
    fn commands_round_trip_and_answers_too() {
        let command = Command { now_ms: 3, request: pb::ProposeRequest { commands: vec![add("g", "g", "u")] } };
        assert_eq!(Command::decode(&command.encode()), Ok(command));
        assert_eq!(Command::decode(&[2]), Err(Misread::Version(2)));
        assert_eq!(Command::decode(&[1, 99]), Err(Misread::Broken));
        assert_eq!(read_answer(&answer_done(b"x")), Ok(Bytes::from_static(b"x")));
        assert_eq!(read_answer(&answer_refused(&Refusal::rejected("no"))), Err(Refusal::rejected("no")));
    }

    fn offer(uid: &str, channels: Vec<pb::Position>) -> pb::Command {
        let offer = pb::Offer { uid: uid.into(), channels };
        pb::Command { routing_id: uid.into(), change: Some(pb::command::Change::Offer(offer)) }
    }

    #[test]
    fn an_older_program_could_apply_what_the_features_allow() {
        assert!(first_release(vec![add("g", "g", "u"), add("g", "g____cmd", "u")]).is_ok());
        let two = vec![add("g", "g", "u"), add("other", "other", "u")];
        assert_eq!(check(two.clone()), Ok(vec![Bucket::of("g"), Bucket::of("other")]));
        assert!(first_release(two).is_err());
        let channel = Some(pb::ChannelRef { id: "g".into(), r#type: 2 });
        let offer = offer("ann", vec![pb::Position { channel, seq: 1 }]);
        assert!(check(vec![offer.clone()]).is_ok() && first_release(vec![offer]).is_err());
        let key = pb::DeadKey { endpoint: "a".into(), time_ms: 1, number: 1 };
        let remove = pb::ProposeRequest {
            commands: vec![pb::Command { routing_id: "a".into(), change: Some(pb::command::Change::RemoveDead(key)) }],
        };
        assert!(remove.commands.iter().all(makes_room) && !makes_room(&add("g", "g", "u")));
        let allowed = |features| check_features(&remove, &[Bucket::of("a")], features).is_ok();
        assert_eq!([1, 2, 3, 4].map(allowed), [false, false, true, true]);
        let binding = wk_proto::Binding { uid: "bot".into(), no: "wk.plugin.x".into() };
        let bind = pb::ProposeRequest { commands: vec![binding.change(true)] };
        let buckets = check_propose(&bind).unwrap();
        assert_eq!([1, 2, 3, 4].map(|features| check_features(&bind, &buckets, features).is_ok()), [false, false, true, true]);
        let many = vec![add("g", "g", "u"); COMMANDS_MAX_FIRST + 1];
        assert!(check(many.clone()).is_ok() && first_release(many).is_err());
    }

    #[test]
    fn refuses_what_a_machine_could_not_store() {
        assert!(check(vec![add("g", "g", "u"), add("g", "g____cmd", "u")]).is_ok());
        assert!(check(vec![]).is_err());
        assert!(check(vec![add("g", "", "u")]).is_err());
        assert!(check(vec![add("g", "g", "")]).is_err());
        assert!(check(vec![add("g", "other", "u")]).is_err());
        assert!(check(vec![add("g", "g", &"u".repeat(600))]).is_err());
        assert!(check(vec![pb::Command { routing_id: "g".into(), change: None }]).is_err());
        assert!(check(vec![offer("ann", vec![])]).is_err() && check(vec![offer("ann", vec![pb::Position::default()])]).is_err());
    }
}
