//! Decides what a user may read and write on the port for clients (`docs/protocol/http.md` §14). Each request reads the rows again, so a new token, a
//! ban or a change of members applies at once.

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Of;
use wk_rpc::CallError;
use wk_token::{Keys, Login, Refusal};
use wk_types::channel::{CMD_SUFFIX, Source, addressee, internal_id, person_peer, source};
use wk_types::permission::{self, Facts, Info, Question};
use wk_types::{ChannelKey, ChannelType, DeviceFlag, Reason};

use crate::bars::check_uid;
use crate::channels::Target;
use crate::conversations::{NOT_READ, answers, row_query};
use crate::dto::Conversation;
use crate::error::{ApiError, Code, internal};
use crate::history::{reference, strict_log};
use crate::limits::QUERIES_PAGE;
use crate::node::{Node, NodeError};
use crate::text::{same, unix_ms};

const NOT_THE_TOKEN: &str = "this is not the token of this user: log in again";

/// A channel as one reader sees it: without the messages that this reader has deleted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub channel: ChannelKey,
    /// Messages up to this sequence are hidden, because the reader has deleted them. 0: none.
    pub deleted: u32,
}

/// Converts a failed call to the rest of the node into [`Code::Unavailable`], which tells the client to retry.
pub(crate) fn unavailable(text: &'static str) -> impl Fn(NodeError) -> ApiError {
    move |err| ApiError::Coded(Code::Unavailable, internal(text, &err).to_string().into())
}

/// Checks that the token belongs to this user, and that the user is not banned. The token is either stored, or signed with one of the `keys`.
///
/// # Errors
/// [`Code::Unauthorized`], [`Code::Banned`] or [`Code::Unavailable`].
pub async fn check_user(node: &dyn Node, uid: &str, token: &str, keys: &Keys) -> Result<(), ApiError> {
    let refused = || ApiError::Coded(Code::Unauthorized, NOT_THE_TOKEN.into());
    if check_uid(uid).is_err() || token.is_empty() {
        return Err(refused());
    }
    let row = |table: pb::Table, sub| pb::Query { of: Some(Of::Row(pb::RowKey { table: table.into(), id: uid.to_owned(), sub })) };
    let bans = row(pb::Table::ChannelInfo, ChannelType::PERSON.0.into());
    let queries = [bans].into_iter().chain(DeviceFlag::STANDARD.map(|flag| row(pb::Table::Device, flag.0.into()))).collect();
    let mut found = answers(node, queries).await.map_err(unavailable(NOT_READ))?.into_iter().map(|answer| answer.value.unwrap_or_default());
    let bans = pb::ChannelInfoRow::decode(&*found.next().unwrap_or_default());
    let now_ms = unix_ms();
    // Always compare with all tokens, so that the response time reveals nothing about them.
    let (mut is_own, mut cause) = (false, Refusal::Flag);
    for (flag, row) in DeviceFlag::STANDARD.into_iter().zip(found) {
        let Ok(pb::DeviceRow { token: stored, quit_ms, .. }) = pb::DeviceRow::decode(&*row) else { continue };
        let signed = keys.level(token, &Login { uid, flag, quit_ms, now_ms });
        // A signed token is for one device class, and the check for that class has the cause.
        cause = signed.err().filter(|refusal| *refusal != Refusal::Flag).unwrap_or(cause);
        is_own |= signed.is_ok() | (same(stored.as_bytes(), token.as_bytes()) && !stored.is_empty());
    }
    if !is_own && keys.may_have_signed(token) {
        cause.log(uid);
        return Err(ApiError::Coded(Code::Unauthorized, format!("{NOT_THE_TOKEN} ({cause})").into()));
    }
    if !is_own {
        return Err(refused());
    }
    let is_banned = bans.map_err(|_| unavailable(NOT_READ)(CallError::Mismatch.into()))?.at(now_ms).ban;
    if is_banned { Err(ApiError::Coded(Code::Banned, "this user is banned".into())) } else { Ok(()) }
}

/// Finds the channel that a user names, and checks that the user may read it. Users who receive the messages of a channel may read it, unless they
/// are on its deny list. A banned channel can still be read.
///
/// # Errors
/// [`Code::NotAMember`], also for a channel that does not exist, or [`Code::Unavailable`]. Status 400 for an invalid id.
pub async fn view(node: &dyn Node, uid: &str, channel_id: &str, channel_type: u8) -> Result<View, ApiError> {
    let kind = strict_log(uid, channel_id, channel_type)?.kind;
    let channel = ChannelKey::new(internal_id(kind, channel_id, uid), kind);
    let refused = || ApiError::Coded(Code::NotAMember, "you are not in this channel".into());
    if channel.is_cmd() || channel_id.ends_with(CMD_SUFFIX) {
        return Err(refused());
    }
    let conversation = answers(node, vec![row_query(uid, &channel)]);
    let reader = receives(node, uid, std::slice::from_ref(&channel), true);
    let (found, may_read) = tokio::try_join!(conversation, reader).map_err(unavailable(NOT_READ))?;
    if may_read.first() != Some(&true) {
        return Err(refused());
    }
    let deleted = found.into_iter().next().and_then(|answer| answer.conversation).map_or(0, |row| row.deleted);
    Ok(View { channel, deleted })
}

/// Removes conversations with channels that the user may not read, see [`view`]. A stored conversation does not prove that the user is a member.
///
/// # Errors
/// [`Code::Unavailable`].
pub async fn readable(node: &dyn Node, uid: &str, mut found: Vec<Conversation>) -> Result<Vec<Conversation>, ApiError> {
    let channel = |conversation: &Conversation| {
        let kind = ChannelType(conversation.channel_type);
        ChannelKey::new(internal_id(kind, &conversation.channel_id, uid), kind)
    };
    let channels: Vec<ChannelKey> = found.iter().map(channel).collect();
    let mut may_read = receives(node, uid, &channels, true).await.map_err(unavailable(NOT_READ))?.into_iter();
    found.retain(|_| may_read.next() == Some(true));
    Ok(found)
}

/// Returns for each channel whether the user is one of its receivers. With `heeds_deny`, users on the deny list are not receivers. Set it for
/// messages, but not for commands, because denied users still receive commands.
pub(crate) async fn receives(node: &dyn Node, uid: &str, channels: &[ChannelKey], heeds_deny: bool) -> Result<Vec<bool>, NodeError> {
    let contains = |channel: &ChannelKey, list: pb::List| {
        let list = Some(pb::ListKey { list: list.into(), channel: Some(reference(channel)) });
        pb::Query { of: Some(Of::Contains(pb::MemberKey { list, member: uid.to_owned() })) }
    };
    let mut all = Vec::with_capacity(channels.len());
    for some in channels.chunks(QUERIES_PAGE / 2) {
        let mut queries = Vec::new();
        for channel in some.iter().filter(|channel| matches!(source(channel.kind, &channel.id), Source::Members(_))) {
            queries.extend([pb::List::Deny, pb::List::Subscribers].map(|list| contains(channel, list)));
        }
        let found = if queries.is_empty() { Vec::new() } else { answers(node, queries).await? };
        let mut listed = found.into_iter().map(|answer| answer.number > 0);
        all.extend(some.iter().map(|channel| match source(channel.kind, &channel.id) {
            Source::Fixed(uids) => uids.contains(&uid),
            Source::Members(named) => {
                let (is_denied, is_member) = (listed.next() == Some(true), listed.next() == Some(true));
                !(heeds_deny && is_denied) && (named == Some(uid) || is_member)
            }
        }));
    }
    Ok(all)
}

/// Checks that the user may write to a channel now, by the rules for a SEND (`docs/protocol/semantics.md` §4). Edits need this check too, because
/// other users see the new text. `person_allow_on`: see [`crate::config::Config`].
///
/// # Errors
/// [`Code::MayNotWrite`] or [`Code::Unavailable`].
pub async fn check_writer(node: &dyn Node, uid: &str, channel: &ChannelKey, person_allow_on: bool) -> Result<(), ApiError> {
    let peer = if channel.kind == ChannelType::PERSON { person_peer(&channel.id, uid) } else { None };
    // In a personal chat, the lists of the receiver apply.
    let owner = Target::of_channel(peer.unwrap_or(&channel.id), channel.kind.0);
    let addressee = addressee(channel.kind, &channel.id, uid).unwrap_or(uid);
    let row = |id: &str, kind: ChannelType| Of::Row(Target::of_channel(id, kind.0).row());
    let contains = |list: pb::ListKey, member: &str| Of::Contains(pb::MemberKey { list: Some(list), member: member.to_owned() });
    let queries = [
        row(uid, ChannelType::PERSON),
        row(&channel.id, channel.kind),
        contains(Target::GLOBAL.list(pb::List::SystemUids), uid),
        contains(Target::GLOBAL.list(pb::List::SystemUids), peer.unwrap_or(uid)),
        contains(owner.list(pb::List::Deny), uid),
        contains(Target::of_channel(addressee, ChannelType::PERSON.0).list(pb::List::Deny), uid),
        contains(owner.list(pb::List::Subscribers), uid),
        contains(owner.list(pb::List::Allow), uid),
        Of::Count(owner.list(pb::List::Allow)),
    ];
    let found = answers(node, queries.map(|of| pb::Query { of: Some(of) }).into()).await.map_err(unavailable(NOT_READ))?;
    let unreadable = || unavailable(NOT_READ)(CallError::Mismatch.into());
    let [user, info, sender, receiver, denied, blocked, member, allowed, allow_any] =
        <[pb::Answer; 9]>::try_from(found).map_err(|_| unreadable())?;
    let now_ms = unix_ms();
    let state = |answer: pb::Answer| {
        let row = pb::ChannelInfoRow::decode(&*answer.value.unwrap_or_default()).map_err(|_| unreadable())?;
        Ok::<_, ApiError>(row.at(now_ms))
    };
    let (is_muted, info) = (state(user)?.send_ban, state(info)?);
    let is_there = |answer: pb::Answer| Some(answer.number > 0);
    let facts = Facts {
        info: Some(Info { ban: info.ban, disband: info.disband }),
        system_sender: is_there(sender),
        system_receiver: is_there(receiver),
        denied: is_there(denied),
        blocked: is_there(blocked),
        member: is_there(member),
        allow_any: is_there(allow_any),
        allowed: is_there(allowed),
        person_allow_off: !person_allow_on,
    };
    let question = Question { kind: channel.kind, channel_id: &channel.id, from_uid: uid, system_device: false };
    match permission::check(&question, &facts) {
        Ok(Reason::SUCCESS) if !is_muted => Ok(()),
        _ => Err(ApiError::Coded(Code::MayNotWrite, "you may not write to this channel now".into())),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use wk_proto::cluster::v1::command::Change;

    use super::*;
    use crate::conversations::delete_own;
    use crate::dto::MessageSync;
    use crate::history::sync_view;
    use crate::world::World;

    fn change(routing_id: &str, change: Change) -> Vec<pb::Command> {
        vec![pb::Command { routing_id: routing_id.to_owned(), change: Some(change) }]
    }

    async fn put(world: &World, table: pb::Table, uid: &str, sub: u32, value: Vec<u8>) {
        let key = Some(pb::RowKey { table: table.into(), id: uid.to_owned(), sub });
        world.propose(change(uid, Change::Put(pb::PutRow { key, value }))).await.unwrap();
    }

    /// Puts a user on a list of the channel, or takes the user off it.
    async fn list(world: &World, list: pb::List, channel: &ChannelKey, uid: &str, is_on: bool) {
        let list = Some(pb::ListKey { list: list.into(), channel: Some(reference(channel)) });
        let members = pb::ListChange { list, members: vec![uid.to_owned()] };
        world.propose(change(&channel.id, if is_on { Change::Add(members) } else { Change::Remove(members) })).await.unwrap();
    }

    fn code<T>(result: Result<T, ApiError>) -> Option<Code> {
        match result {
            Err(ApiError::Coded(code, _)) => Some(code),
            Err(other) => panic!("{other}"),
            Ok(_) => None,
        }
    }

    #[tokio::test]
    async fn a_user_shows_a_token_that_holds_now() {
        let world = World::default();
        let token = |token: &str| pb::DeviceRow { token: token.into(), ..Default::default() }.encode_to_vec();
        let ban = |until_ms| {
            let banned = Some(pb::Bar { until_ms, ..pb::Bar::default() });
            pb::ChannelInfoRow { ban: true, banned, ..Default::default() }.encode_to_vec()
        };
        put(&world, pb::Table::Device, "ann", 0, token("phone")).await;
        put(&world, pb::Table::Device, "ann", 2, token("pc")).await;
        put(&world, pb::Table::Device, "ben", 1, token("")).await;
        for (uid, shown, expected) in [
            ("ann", "phone", None),
            ("ann", "pc", None),
            ("ann", "phon", Some(Code::Unauthorized)),
            ("ann", "", Some(Code::Unauthorized)),
            ("ben", "phone", Some(Code::Unauthorized)),
            ("ben", "", Some(Code::Unauthorized)),
            ("", "phone", Some(Code::Unauthorized)),
            ("a@b", "phone", Some(Code::Unauthorized)),
        ] {
            assert_eq!(code(check_user(&world, uid, shown, &Keys::default()).await), expected, "{uid:?} {shown:?}");
        }
        put(&world, pb::Table::Device, "ann", 0, token("new")).await;
        assert_eq!(code(check_user(&world, "ann", "phone", &Keys::default()).await), Some(Code::Unauthorized), "it was replaced");
        put(&world, pb::Table::ChannelInfo, "ann", 1, ban(0)).await;
        assert_eq!(code(check_user(&world, "ann", "pc", &Keys::default()).await), Some(Code::Banned));
        assert_eq!(
            code(check_user(&world, "ann", "phone", &Keys::default()).await),
            Some(Code::Unauthorized),
            "strangers do not learn of the ban"
        );
        put(&world, pb::Table::ChannelInfo, "ann", 1, ban(1)).await;
        assert_eq!(code(check_user(&world, "ann", "pc", &Keys::default()).await), None, "the ban is over");
    }

    #[tokio::test]
    async fn a_signed_token_counts_until_its_device_is_signed_out() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, SECRET.as_bytes());
        let token = wk_token::sign(&key, &serde_json::json!({"sub": "ann", "exp": 4_102_444_800_u64, "iat": 1000, "flag": 2}));
        let (world, keys) = (World::default(), Keys::new([SECRET]));
        let refused = async |uid: &str, keys: &Keys| code(check_user(&world, uid, &token, keys).await);
        assert_eq!(refused("ann", &keys).await, None);
        assert_eq!(refused("ben", &keys).await, Some(Code::Unauthorized));
        assert_eq!(refused("ann", &Keys::default()).await, Some(Code::Unauthorized));
        for flag in 0..3 {
            assert_eq!(refused("ann", &keys).await, None);
            let quit = pb::DeviceRow { quit_ms: 1_000_001, ..Default::default() };
            put(&world, pb::Table::Device, "ann", flag, quit.encode_to_vec()).await;
        }
        assert_eq!(refused("ann", &keys).await, Some(Code::Unauthorized));
    }

    #[tokio::test]
    async fn who_gets_the_messages_of_a_channel_may_read_it() {
        let world = World::default();
        let may = async |uid: &str, id: &str, kind: u8| code(view(&world, uid, id, kind).await).is_none();
        // Personal and agent channels: the two users in the id may read, regardless of the lists.
        let pair = view(&world, "ann", "ben", 1).await.unwrap().channel;
        assert_eq!(pair, view(&world, "ben", "ann", 1).await.unwrap().channel);
        assert!(!may("eve", &pair.id, 1).await && !may("ann", &pair.id, 1).await && !may("ann", "ben____cmd", 1).await);
        list(&world, pb::List::Deny, &ChannelKey::new("ben", ChannelType::PERSON), "ann", true).await;
        assert!(may("ann", "ben", 1).await, "a blocked user still reads the old messages");
        assert_eq!(&*view(&world, "ann", "bot", 11).await.unwrap().channel.id, "ann@bot");
        assert!(may("ann", "ann@bot", 11).await && may("bot", "ann@bot", 11).await && !may("eve", "ann@bot", 11).await);
        for kind in (2..=12).filter(|kind| *kind != 11) {
            let (id, named) = match kind {
                3 => ("vic|shop", Some("vic")),
                10 => ("vic", Some("vic")),
                5 => ("town@news", None),
                _ => ("room", None),
            };
            let channel = ChannelKey::new(id, ChannelType(kind));
            assert!(!may("ann", id, kind).await, "{kind}: a stranger, or a channel that does not exist");
            assert_eq!(may("vic", id, kind).await, named.is_some(), "{kind}");
            list(&world, pb::List::Subscribers, &channel, "ann", true).await;
            assert!(may("ann", id, kind).await && !may("eve", id, kind).await, "{kind}");
            assert!(!may("ann", &format!("{id}____cmd"), kind).await, "{kind}: its commands");
            list(&world, pb::List::Deny, &channel, "ann", true).await;
            assert!(!may("ann", id, kind).await, "{kind}: denied");
            list(&world, pb::List::Deny, &channel, "ann", false).await;
            list(&world, pb::List::Subscribers, &channel, "ann", false).await;
            assert!(!may("ann", id, kind).await, "{kind}: removed");
        }
        assert!(view(&world, "ann", "", 2).await.is_err() && view(&world, "ann", "room", 0).await.is_err());
    }

    #[tokio::test]
    async fn who_may_not_write_may_not_edit() {
        let world = World::default();
        let room = crate::world::group("room");
        let ben = ChannelKey::new("ben", ChannelType::PERSON);
        let pair = view(&world, "ann", "ben", 1).await.unwrap().channel;
        let refused =
            async |channel: &ChannelKey, person_allow_on| code(check_writer(&world, "ann", channel, person_allow_on).await).is_some();
        list(&world, pb::List::Subscribers, &room, "ann", true).await;
        assert_eq!([refused(&room, false).await, refused(&pair, false).await, refused(&pair, true).await], [false, false, true]);
        list(&world, pb::List::Allow, &ben, "ann", true).await;
        assert!(!refused(&pair, true).await, "on the allow list of ben");
        list(&world, pb::List::Deny, &ben, "ann", true).await;
        assert!(refused(&pair, false).await && !refused(&room, false).await, "blocked by ben");
        list(&world, pb::List::Deny, &ben, "ann", false).await;
        list(&world, pb::List::Allow, &room, "eve", true).await;
        assert!(refused(&room, false).await, "only eve may write there");
        list(&world, pb::List::Allow, &room, "ann", true).await;
        assert!(!refused(&room, false).await);
        let put_info =
            async |id: &str, kind: u32, row: pb::ChannelInfoRow| put(&world, pb::Table::ChannelInfo, id, kind, row.encode_to_vec()).await;
        put_info("room", 2, pb::ChannelInfoRow { disband: true, ..Default::default() }).await;
        assert!(refused(&room, false).await && !refused(&pair, false).await, "disbanded");
        put_info("ann", 1, pb::ChannelInfoRow { send_ban: true, ..Default::default() }).await;
        assert!(refused(&pair, false).await, "muted");
    }

    const USERS: [&str; 3] = ["ann", "ben", "eve"];

    #[derive(Debug, Clone)]
    enum Step {
        Send,
        Join(usize),
        Leave(usize),
        Deny(usize, bool),
        Delete(usize),
    }

    fn step() -> impl Strategy<Value = Step> {
        let user = 0..USERS.len();
        prop_oneof![
            4 => Just(Step::Send),
            2 => user.clone().prop_map(Step::Join),
            1 => user.clone().prop_map(Step::Leave),
            1 => (user.clone(), any::<bool>()).prop_map(|(user, is_on)| Step::Deny(user, is_on)),
            2 => user.prop_map(Step::Delete),
        ]
    }

    /// What a user may see of a group.
    #[derive(Debug, Clone, Copy, Default)]
    struct Seen {
        is_member: bool,
        is_denied: bool,
        deleted: u64,
    }

    /// Changes lists and conversations as the owner of the channel does.
    async fn carry_out(world: &World, group: &ChannelKey, step: Step, seen: &mut [Seen; USERS.len()]) {
        let conversation = |uid: &str, how: pb::How| {
            world.change(uid, group, pb::ConversationChange { how: how.into(), kinds: pb::Kinds::Chat.into(), ..Default::default() });
        };
        match step {
            Step::Send => world.store(group, "ann"),
            Step::Join(user) => {
                list(world, pb::List::Subscribers, group, USERS[user], true).await;
                conversation(USERS[user], pb::How::Join);
                (seen[user].is_member, seen[user].deleted) = (true, 0);
            }
            Step::Leave(user) => {
                list(world, pb::List::Subscribers, group, USERS[user], false).await;
                conversation(USERS[user], pb::How::Leave);
                (seen[user].is_member, seen[user].deleted) = (false, 0);
            }
            Step::Deny(user, is_on) => {
                list(world, pb::List::Deny, group, USERS[user], is_on).await;
                seen[user].is_denied = is_on;
            }
            Step::Delete(user) => {
                delete_own(world, USERS[user], group).await.unwrap();
                if seen[user].is_member {
                    seen[user].deleted = world.last(group).into();
                }
            }
        }
    }

    proptest! {
        #[test]
        fn members_see_what_they_have_not_deleted_and_nobody_else_sees_anything(steps in prop::collection::vec(step(), 1..40)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let world = World::default();
                let group = crate::world::group("g");
                let mut seen = [Seen::default(); USERS.len()];
                for step in steps {
                    carry_out(&world, &group, step, &mut seen).await;
                    for (uid, seen) in USERS.into_iter().zip(seen) {
                        let found = view(&world, uid, "g", 2).await;
                        assert_eq!(found.is_ok(), seen.is_member && !seen.is_denied, "{uid} {seen:?}");
                        let Ok(view) = found else { continue };
                        let request = MessageSync { login_uid: uid.into(), channel_id: "g".into(), limit: 100, ..MessageSync::default() };
                        let messages = sync_view(&world, request, &view).await.unwrap().messages;
                        let expected: Vec<u64> = (seen.deleted + 1..=world.last(&group).into()).collect();
                        assert_eq!(messages.iter().map(|message| message.message_seq).collect::<Vec<_>>(), expected, "{uid} {seen:?}");
                    }
                }
            });
        }
    }
}
