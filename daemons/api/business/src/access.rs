//! Decides what a user may read and write (`docs/reference/http.md` §14): on the port for clients, in a search, and for
//! the assistant. Each request reads the rows again, so a new token, a ban or a change of members applies at once.

use prost::Message as _;
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::query::Kind;
use wk_rpc::CallError;
use wk_telemetry::OkOrReport as _;
use wk_token::{LoginAttempt, TokenRefusal, UserTokenKeys};
use wk_types::channel::{CMD_SUFFIX, Recipients, addressee, internal_id, person_peer, recipients};
use wk_types::permission::{self, ChannelFlags, PermissionData, PermissionQuery};
use wk_types::{ChannelKey, ChannelType, DeviceFlag, Reason, visitors};

use crate::channel_log::{ChannelView, resolve_channel_strict};
use crate::channels::ChannelTarget;
use crate::config::Config;
use crate::dto::Conversation;
use crate::error::{ApiError, CONVERSATIONS_READ_FAILED, ErrorCode, internal_error};
use crate::infra::text::constant_time_eq;
use crate::limits::QUERIES_PER_LOOKUP;
use crate::node::queries::{channel_ref, conversation_query, lookup_all};
use crate::node::{Node, NodeError};
use crate::restrictions::check_uid;

const INVALID_TOKEN: &str = "this is not the token of this user: log in again";

/// Relation to a channel that a request requires of a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    Anybody,
    /// The user gets its messages, perhaps while on its deny list.
    Receiver,
    /// See [`authorize_read`].
    Reader,
}

/// Converts a failed call to the rest of the node into [`ErrorCode::Unavailable`], which tells the client to retry.
pub(crate) fn to_unavailable(text: &'static str) -> impl Fn(NodeError) -> ApiError {
    move |err| ApiError::Coded(ErrorCode::Unavailable, internal_error(text, &err).to_string().into())
}

/// Checks that the token belongs to this user, and that the user is not banned. The token is either stored, or signed
/// with one of the `user_token_keys`. Returns the lowest device class for which it is valid.
///
/// # Errors
/// [`ErrorCode::Unauthorized`], [`ErrorCode::Banned`] or [`ErrorCode::Unavailable`].
pub async fn authenticate_user(
    node: &dyn Node,
    uid: &str,
    token: &str,
    user_token_keys: &UserTokenKeys,
) -> Result<DeviceFlag, ApiError> {
    if check_uid(uid).is_err() || token.is_empty() {
        return Err(invalid_token_error());
    }
    let queries = [ban_query(uid)]
        .into_iter()
        .chain(DeviceFlag::STANDARD.map(|device_flag| row_query(pb::Table::Device, uid, device_flag.0.into())))
        .collect();
    let mut found = lookup_all(node, queries)
        .await
        .map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?
        .into_iter()
        .map(|response| response.value.unwrap_or_default());
    let ban_row = found.next().unwrap_or_default();
    let now_ms = unix_ms();
    // Always compare with all tokens, so that the response time reveals nothing about them.
    let mut valid_for = None;
    let mut cause = TokenRefusal::FlagMismatch;
    for (device_flag, value) in DeviceFlag::STANDARD.into_iter().zip(found) {
        let device = pb::DeviceRow::decode(&*value).ok_or_report_row("device row", uid);
        let Some(pb::DeviceRow { token: stored, quit_ms, .. }) = device else { continue };
        let signed_out_ms = node.status().clock.limit_to_past(quit_ms, now_ms);
        let signature_check =
            user_token_keys.verify_login(token, &LoginAttempt { uid, device_flag, signed_out_ms, now_ms });
        // A signed token is for one device class, and the check for that class has the cause.
        cause = signature_check.err().filter(|refusal| *refusal != TokenRefusal::FlagMismatch).unwrap_or(cause);
        let is_valid =
            signature_check.is_ok() | (constant_time_eq(stored.as_bytes(), token.as_bytes()) && !stored.is_empty());
        if is_valid && valid_for.is_none() {
            valid_for = Some(device_flag);
        }
    }
    if valid_for.is_none() && user_token_keys.may_have_signed(token) {
        cause.log(uid);
        return Err(ApiError::Coded(ErrorCode::Unauthorized, format!("{INVALID_TOKEN} ({cause})").into()));
    }
    let device_flag = valid_for.ok_or_else(invalid_token_error)?;
    check_ban(uid, &ban_row).map(|()| device_flag)
}

fn invalid_token_error() -> ApiError {
    ApiError::Coded(ErrorCode::Unauthorized, INVALID_TOKEN.into())
}

/// Checks a user in whose name a backend asks. It is [`authenticate_user`] without the token.
///
/// # Errors
/// [`ErrorCode::Banned`] or [`ErrorCode::Unavailable`].
pub async fn authorize_user(node: &dyn Node, uid: &str) -> Result<(), ApiError> {
    check_ban(uid, &read_row(node, ban_query(uid)).await?.unwrap_or_default())
}

fn row_query(table: pb::Table, uid: &str, sub: u32) -> pb::Query {
    pb::Query { kind: Some(Kind::Row(pb::RowKey { table: table.into(), id: uid.to_owned(), sub })) }
}

fn ban_query(uid: &str) -> pb::Query {
    row_query(pb::Table::ChannelInfo, uid, ChannelType::PERSON.0.into())
}

async fn read_row(node: &dyn Node, query: pb::Query) -> Result<Option<Vec<u8>>, ApiError> {
    let mut found = lookup_all(node, vec![query]).await.map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?;
    Ok(found.pop().and_then(|response| response.value))
}

/// Refuses a banned user. `row`: the result of [`ban_query`], empty if there is none.
fn check_ban(uid: &str, row: &[u8]) -> Result<(), ApiError> {
    let is_banned = pb::ChannelInfoRow::decode(row)
        .ok_or_report_row("channel row", uid)
        .ok_or_else(|| to_unavailable(CONVERSATIONS_READ_FAILED)(CallError::Mismatch.into()))?
        .without_expired(unix_ms())
        .ban;
    if is_banned { Err(ApiError::Coded(ErrorCode::Banned, "this user is banned".into())) } else { Ok(()) }
}

/// Finds the channel that a user names, and checks that the user may read it. Users who receive the messages of a
/// channel may read it, unless they are on its deny list. A banned channel can still be read.
///
/// # Errors
/// [`ErrorCode::NotAMember`], also for a channel that does not exist, or [`ErrorCode::Unavailable`]. Status 400 for an
/// invalid id.
pub async fn authorize_read(
    node: &dyn Node,
    uid: &str,
    channel_id: &str,
    channel_type: u8,
) -> Result<ChannelView, ApiError> {
    let channel = resolve_chat(uid, channel_id, channel_type)?;
    let conversation_lookup = lookup_all(node, vec![conversation_query(uid, &channel)]);
    let is_receiver = is_receiver_of(node, uid, std::slice::from_ref(&channel), true);
    let (found, may_read) =
        tokio::try_join!(conversation_lookup, is_receiver).map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?;
    if may_read.first() != Some(&true) {
        return Err(not_a_member_error());
    }
    let deleted_seq = found.into_iter().next().and_then(|response| response.conversation).map_or(0, |row| row.deleted);
    Ok(ChannelView { channel, deleted_seq })
}

/// Finds the channel that a user names, and checks the user's standing in it.
///
/// # Errors
/// Those of [`authorize_read`].
pub async fn authorize_standing(
    node: &dyn Node,
    uid: &str,
    channel_id: &str,
    channel_type: u8,
    standing: Standing,
) -> Result<ChannelKey, ApiError> {
    let channel = resolve_chat(uid, channel_id, channel_type)?;
    if standing != Standing::Anybody {
        let is_receiver = is_receiver_of(node, uid, std::slice::from_ref(&channel), standing == Standing::Reader).await;
        if is_receiver.map_err(to_unavailable(CONVERSATIONS_READ_FAILED))? != [true] {
            return Err(not_a_member_error());
        }
    }
    Ok(channel)
}

fn resolve_chat(uid: &str, channel_id: &str, channel_type: u8) -> Result<ChannelKey, ApiError> {
    let kind = resolve_channel_strict(uid, channel_id, channel_type)?.kind;
    let channel = ChannelKey::new(internal_id(kind, channel_id, uid), kind);
    if channel.is_cmd() || channel_id.ends_with(CMD_SUFFIX) { Err(not_a_member_error()) } else { Ok(channel) }
}

fn not_a_member_error() -> ApiError {
    ApiError::Coded(ErrorCode::NotAMember, "you are not in this channel".into())
}

/// Removes conversations with channels that the user may not read, see [`authorize_read`]. A stored conversation does
/// not prove that the user is a member.
///
/// # Errors
/// [`ErrorCode::Unavailable`].
pub async fn retain_readable(
    node: &dyn Node,
    uid: &str,
    mut conversations: Vec<Conversation>,
) -> Result<Vec<Conversation>, ApiError> {
    let channels: Vec<ChannelKey> =
        conversations.iter().map(|conversation| conversation_channel(uid, conversation)).collect();
    let mut may_read = is_receiver_of(node, uid, &channels, true)
        .await
        .map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?
        .into_iter();
    conversations.retain(|conversation| may_read.next() == Some(true) || conversation.removed.is_some());
    Ok(conversations)
}

fn conversation_channel(uid: &str, conversation: &Conversation) -> ChannelKey {
    let kind = ChannelType(conversation.channel_type);
    ChannelKey::new(internal_id(kind, &conversation.channel_id, uid), kind)
}

/// Returns for each channel whether the user is one of its receivers. With `apply_denylist`, users on the deny list are
/// not receivers. Set it for messages, but not for commands, because denied users still receive commands.
pub(crate) async fn is_receiver_of(
    node: &dyn Node,
    uid: &str,
    channels: &[ChannelKey],
    apply_denylist: bool,
) -> Result<Vec<bool>, NodeError> {
    let mut results = Vec::with_capacity(channels.len());
    for chunk in channels.chunks(QUERIES_PER_LOOKUP / 2) {
        let mut queries = Vec::new();
        for channel in
            chunk.iter().filter(|channel| matches!(recipients(channel.kind, &channel.id), Recipients::Members(_)))
        {
            for list in [pb::List::Deny, pb::List::Subscribers] {
                let list = pb::ListKey { list: list.into(), channel: Some(channel_ref(channel)) };
                queries.push(pb::Query { kind: Some(contains_query(list, uid)) });
            }
        }
        let found = if queries.is_empty() { Vec::new() } else { lookup_all(node, queries).await? };
        let mut in_list = found.into_iter().map(|response| response.number > 0);
        results.extend(chunk.iter().map(|channel| match recipients(channel.kind, &channel.id) {
            Recipients::Fixed(uids) => uids.contains(&uid),
            Recipients::Members(embedded_uid) => {
                let is_denied = in_list.next() == Some(true);
                let is_member = in_list.next() == Some(true);
                !(apply_denylist && is_denied) && (embedded_uid == Some(uid) || is_member)
            }
        }));
    }
    Ok(results)
}

/// Checks that the user may write to a channel now, by the rules for a SEND (`docs/reference/semantics.md` §4). Edits
/// need this check too, because other users see the new text. `person_allowlist_enabled`: see
/// [`Config`].
///
/// # Errors
/// [`ErrorCode::MayNotWrite`] or [`ErrorCode::Unavailable`].
pub async fn authorize_write(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    person_allowlist_enabled: bool,
) -> Result<(), ApiError> {
    match permission_reason(node, uid, channel, person_allowlist_enabled).await? {
        Reason::SUCCESS => Ok(()),
        _ => Err(may_not_write_error()),
    }
}

/// Like [`authorize_write`], for a new reaction. With `channel.membersMayReact`, a member need not be on the allow
/// list. That of a person still applies.
///
/// # Errors
/// [`ErrorCode::MayNotWrite`] or [`ErrorCode::Unavailable`].
pub async fn authorize_reaction(
    node: &dyn Node,
    config: &Config,
    uid: &str,
    channel: &ChannelKey,
) -> Result<(), ApiError> {
    match permission_reason(node, uid, channel, config.person_allowlist_enabled).await? {
        Reason::SUCCESS => Ok(()),
        // The allow list is checked last, so nothing else refuses the user.
        Reason::NOT_IN_WHITELIST if config.members_may_react && channel.kind != ChannelType::PERSON => Ok(()),
        _ => Err(may_not_write_error()),
    }
}

fn may_not_write_error() -> ApiError {
    ApiError::Coded(ErrorCode::MayNotWrite, "you may not write to this channel now".into())
}

/// Returns the reason code that a SEND of the user would get now, unless a hook or a plugin refuses it.
///
/// # Errors
/// [`ErrorCode::Unavailable`].
pub async fn send_reason(
    node: &dyn Node,
    config: &Config,
    uid: &str,
    channel: &ChannelKey,
) -> Result<Reason, ApiError> {
    let needs_token = config.visitors.is_visitor(uid) && !visitors::can_write(uid, channel.kind, &channel.id);
    // The row of a user is created with the first token (`docs/reference/client.md` §8.3).
    if needs_token && read_row(node, row_query(pb::Table::User, uid, 0)).await?.is_none() {
        return Ok(Reason::NOT_ALLOW_SEND);
    }
    permission_reason(node, uid, channel, config.person_allowlist_enabled).await
}

/// Returns the reason code for a user with a token: it depends on the user's mute, and the channel's flags and lists.
pub(crate) async fn permission_reason(
    node: &dyn Node,
    uid: &str,
    channel: &ChannelKey,
    person_allowlist_enabled: bool,
) -> Result<Reason, ApiError> {
    let peer = if channel.kind == ChannelType::PERSON { person_peer(&channel.id, uid) } else { None };
    // In a personal chat, the lists of the receiver apply.
    let list_owner = ChannelTarget::new_unvalidated(peer.unwrap_or(&channel.id), channel.kind.0);
    let addressee = addressee(channel.kind, &channel.id, uid).unwrap_or(uid);
    let queries = [
        info_row_query(uid, ChannelType::PERSON),
        info_row_query(&channel.id, channel.kind),
        contains_query(ChannelTarget::GLOBAL.list_key(pb::List::SystemUids), uid),
        contains_query(ChannelTarget::GLOBAL.list_key(pb::List::SystemUids), peer.unwrap_or(uid)),
        contains_query(list_owner.list_key(pb::List::Deny), uid),
        contains_query(ChannelTarget::new_unvalidated(addressee, ChannelType::PERSON.0).list_key(pb::List::Deny), uid),
        contains_query(list_owner.list_key(pb::List::Subscribers), uid),
        contains_query(list_owner.list_key(pb::List::Allow), uid),
        Kind::Count(list_owner.list_key(pb::List::Allow)),
    ];
    let found = lookup_all(node, queries.map(|target| pb::Query { kind: Some(target) }).into())
        .await
        .map_err(to_unavailable(CONVERSATIONS_READ_FAILED))?;
    let [user, info, sender, receiver, denied, blocked_by_addressee, member, allowed, allowlist_count] =
        <[pb::QueryResult; 9]>::try_from(found).map_err(|_| decode_error())?;
    let now_ms = unix_ms();
    let decode_info = |response: pb::QueryResult, id: &str| {
        let row = pb::ChannelInfoRow::decode(&*response.value.unwrap_or_default()).ok_or_report_row("channel row", id);
        row.map(|row| row.without_expired(now_ms)).ok_or_else(decode_error)
    };
    let is_muted = decode_info(user, uid)?.send_ban;
    let info = decode_info(info, &channel.id)?;
    let is_present = |response: pb::QueryResult| Some(response.number > 0);
    let permission_data = PermissionData {
        channel_flags: Some(ChannelFlags { ban: info.ban, disband: info.disband }),
        system_sender: is_present(sender),
        system_receiver: is_present(receiver),
        on_denylist: is_present(denied),
        blocked_by_addressee: is_present(blocked_by_addressee),
        member: is_present(member),
        has_allowlist: is_present(allowlist_count),
        on_allowlist: is_present(allowed),
        person_allowlist_disabled: !person_allowlist_enabled,
    };
    let query = PermissionQuery { kind: channel.kind, channel_id: &channel.id, from_uid: uid, system_device: false };
    if is_muted {
        Ok(Reason::SEND_BAN)
    } else {
        permission::check(&query, &permission_data).map_err(|_| decode_error())
    }
}

fn info_row_query(id: &str, kind: ChannelType) -> Kind {
    Kind::Row(ChannelTarget::new_unvalidated(id, kind.0).row_key())
}

fn contains_query(list: pb::ListKey, member: &str) -> Kind {
    Kind::Contains(pb::MemberKey { list: Some(list), member: member.to_owned() })
}

fn decode_error() -> ApiError {
    to_unavailable(CONVERSATIONS_READ_FAILED)(CallError::Mismatch.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use wk_proto::cluster::v1::command::Change;

    use super::*;
    use crate::conversations::delete_for_user;
    use crate::direct_node::fixtures::{TestNode, test_node};
    use crate::dto::MessageSync;
    use crate::history::sync_for_view;
    use crate::node::queries::propose;

    fn single_command(routing_id: &str, change: Change) -> Vec<pb::Command> {
        vec![pb::Command { routing_id: routing_id.to_owned(), change: Some(change) }]
    }

    async fn put_row(cluster: &TestNode, table: pb::Table, uid: &str, sub: u32, value: Vec<u8>) {
        let key = Some(pb::RowKey { table: table.into(), id: uid.to_owned(), sub });
        propose(cluster, single_command(uid, Change::Put(pb::PutRow { key, value }))).await.unwrap();
    }

    /// Puts a user on a list of the channel, or takes the user off it.
    async fn set_membership(cluster: &TestNode, list: pb::List, channel: &ChannelKey, uid: &str, is_listed: bool) {
        let list = Some(pb::ListKey { list: list.into(), channel: Some(channel_ref(channel)) });
        let members = pb::ListChange { list, members: vec![uid.to_owned()] };
        let change = if is_listed { Change::Add(members) } else { Change::Remove(members) };
        propose(cluster, single_command(&channel.id, change)).await.unwrap();
    }

    fn error_code<T>(result: Result<T, ApiError>) -> Option<ErrorCode> {
        match result {
            Err(ApiError::Coded(code, _)) => Some(code),
            Err(other) => panic!("{other}"),
            Ok(_) => None,
        }
    }

    #[tokio::test]
    async fn authenticates_only_current_token_of_unbanned_user() {
        let cluster = test_node(0);
        let token = |token: &str| pb::DeviceRow { token: token.into(), ..Default::default() }.encode_to_vec();
        let ban = |until_ms| {
            let banned = Some(pb::RestrictionDetails { until_ms, ..pb::RestrictionDetails::default() });
            pb::ChannelInfoRow { ban: true, banned, ..Default::default() }.encode_to_vec()
        };
        put_row(&cluster, pb::Table::Device, "ann", 0, token("phone")).await;
        put_row(&cluster, pb::Table::Device, "ann", 2, token("pc")).await;
        put_row(&cluster, pb::Table::Device, "ben", 1, token("")).await;
        for (uid, presented, expected) in [
            ("ann", "phone", None),
            ("ann", "pc", None),
            ("ann", "phon", Some(ErrorCode::Unauthorized)),
            ("ann", "", Some(ErrorCode::Unauthorized)),
            ("ben", "phone", Some(ErrorCode::Unauthorized)),
            ("ben", "", Some(ErrorCode::Unauthorized)),
            ("", "phone", Some(ErrorCode::Unauthorized)),
            ("a@b", "phone", Some(ErrorCode::Unauthorized)),
        ] {
            assert_eq!(
                error_code(authenticate_user(&cluster, uid, presented, &UserTokenKeys::default()).await),
                expected,
                "{uid:?} {presented:?}"
            );
        }
        put_row(&cluster, pb::Table::Device, "ann", 0, token("new")).await;
        assert_eq!(
            error_code(authenticate_user(&cluster, "ann", "phone", &UserTokenKeys::default()).await),
            Some(ErrorCode::Unauthorized),
            "it was replaced"
        );
        put_row(&cluster, pb::Table::ChannelInfo, "ann", 1, ban(0)).await;
        assert_eq!(
            error_code(authenticate_user(&cluster, "ann", "pc", &UserTokenKeys::default()).await),
            Some(ErrorCode::Banned)
        );
        assert_eq!(
            error_code(authenticate_user(&cluster, "ann", "phone", &UserTokenKeys::default()).await),
            Some(ErrorCode::Unauthorized),
            "strangers do not learn of the ban"
        );
        put_row(&cluster, pb::Table::ChannelInfo, "ann", 1, ban(1)).await;
        assert_eq!(
            error_code(authenticate_user(&cluster, "ann", "pc", &UserTokenKeys::default()).await),
            None,
            "the ban is over"
        );
    }

    #[tokio::test]
    async fn signed_token_is_valid_until_device_signs_out() {
        const SECRET: &str = "0123456789abcdef0123456789abcdef";
        let key = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, SECRET.as_bytes());
        let token =
            wk_token::sign(&key, &serde_json::json!({"sub": "ann", "exp": 4_102_444_800_u64, "iat": 1000, "flag": 2}));
        let cluster = test_node(0);
        let user_token_keys = UserTokenKeys::new([SECRET]);
        let auth_error = async |uid: &str, user_token_keys: &UserTokenKeys| {
            error_code(authenticate_user(&cluster, uid, &token, user_token_keys).await)
        };
        assert_eq!(auth_error("ann", &user_token_keys).await, None);
        assert_eq!(auth_error("ben", &user_token_keys).await, Some(ErrorCode::Unauthorized));
        assert_eq!(auth_error("ann", &UserTokenKeys::default()).await, Some(ErrorCode::Unauthorized));
        for flag in 0..3 {
            assert_eq!(auth_error("ann", &user_token_keys).await, None);
            let quit = pb::DeviceRow { quit_ms: 1_000_001, ..Default::default() };
            put_row(&cluster, pb::Table::Device, "ann", flag, quit.encode_to_vec()).await;
        }
        assert_eq!(auth_error("ann", &user_token_keys).await, Some(ErrorCode::Unauthorized));
    }

    #[tokio::test]
    async fn only_receivers_may_read_a_channel() {
        let cluster = test_node(0);
        let can_read =
            async |uid: &str, id: &str, kind: u8| error_code(authorize_read(&cluster, uid, id, kind).await).is_none();
        // Personal and agent channels: the two users in the id may read, regardless of the lists.
        let person_channel = authorize_read(&cluster, "ann", "ben", 1).await.unwrap().channel;
        assert_eq!(person_channel, authorize_read(&cluster, "ben", "ann", 1).await.unwrap().channel);
        assert!(!can_read("eve", &person_channel.id, 1).await);
        assert!(!can_read("ann", &person_channel.id, 1).await);
        assert!(!can_read("ann", "ben____cmd", 1).await);
        set_membership(&cluster, pb::List::Deny, &ChannelKey::new("ben", ChannelType::PERSON), "ann", true).await;
        assert!(can_read("ann", "ben", 1).await, "a blocked user still reads the old messages");
        assert_eq!(&*authorize_read(&cluster, "ann", "bot", 11).await.unwrap().channel.id, "ann@bot");
        assert!(can_read("ann", "ann@bot", 11).await);
        assert!(can_read("bot", "ann@bot", 11).await);
        assert!(!can_read("eve", "ann@bot", 11).await);
        for kind in (2..=12).filter(|kind| *kind != 11) {
            let (id, embedded_uid) = match kind {
                3 => ("vic|shop", Some("vic")),
                10 => ("vic", Some("vic")),
                5 => ("town@news", None),
                _ => ("room", None),
            };
            let channel = ChannelKey::new(id, ChannelType(kind));
            assert!(!can_read("ann", id, kind).await, "{kind}: a stranger, or a channel that does not exist");
            assert_eq!(can_read("vic", id, kind).await, embedded_uid.is_some(), "{kind}");
            set_membership(&cluster, pb::List::Subscribers, &channel, "ann", true).await;
            assert!(can_read("ann", id, kind).await, "{kind}");
            assert!(!can_read("eve", id, kind).await, "{kind}");
            assert!(!can_read("ann", &format!("{id}____cmd"), kind).await, "{kind}: its commands");
            set_membership(&cluster, pb::List::Deny, &channel, "ann", true).await;
            assert!(!can_read("ann", id, kind).await, "{kind}: denied");
            set_membership(&cluster, pb::List::Deny, &channel, "ann", false).await;
            set_membership(&cluster, pb::List::Subscribers, &channel, "ann", false).await;
            assert!(!can_read("ann", id, kind).await, "{kind}: removed");
        }
        assert!(authorize_read(&cluster, "ann", "", 2).await.is_err());
        assert!(authorize_read(&cluster, "ann", "room", 0).await.is_err());
    }

    #[tokio::test]
    async fn write_check_applies_lists_bans_and_mutes() {
        let cluster = test_node(0);
        let group = crate::direct_node::fixtures::group("room");
        let ben = ChannelKey::new("ben", ChannelType::PERSON);
        let person_channel = authorize_read(&cluster, "ann", "ben", 1).await.unwrap().channel;
        let is_refused = async |channel: &ChannelKey, person_allowlist_enabled| {
            error_code(authorize_write(&cluster, "ann", channel, person_allowlist_enabled).await).is_some()
        };
        set_membership(&cluster, pb::List::Subscribers, &group, "ann", true).await;
        assert_eq!(
            [
                is_refused(&group, false).await,
                is_refused(&person_channel, false).await,
                is_refused(&person_channel, true).await
            ],
            [false, false, true]
        );
        set_membership(&cluster, pb::List::Allow, &ben, "ann", true).await;
        assert!(!is_refused(&person_channel, true).await, "on the allow list of ben");
        set_membership(&cluster, pb::List::Deny, &ben, "ann", true).await;
        assert!(is_refused(&person_channel, false).await, "blocked by ben");
        assert!(!is_refused(&group, false).await, "blocked by ben");
        set_membership(&cluster, pb::List::Deny, &ben, "ann", false).await;
        set_membership(&cluster, pb::List::Allow, &group, "eve", true).await;
        assert!(is_refused(&group, false).await, "only eve may write there");
        set_membership(&cluster, pb::List::Allow, &group, "ann", true).await;
        assert!(!is_refused(&group, false).await);
        let put_info = async |id: &str, kind: u32, row: pb::ChannelInfoRow| {
            put_row(&cluster, pb::Table::ChannelInfo, id, kind, row.encode_to_vec()).await
        };
        put_info("room", 2, pb::ChannelInfoRow { disband: true, ..Default::default() }).await;
        assert!(is_refused(&group, false).await, "disbanded");
        assert!(!is_refused(&person_channel, false).await, "disbanded");
        put_info("ann", 1, pb::ChannelInfoRow { send_ban: true, ..Default::default() }).await;
        assert!(is_refused(&person_channel, false).await, "muted");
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

    fn step_strategy() -> impl Strategy<Value = Step> {
        let user = 0..USERS.len();
        prop_oneof![
            4 => Just(Step::Send),
            2 => user.clone().prop_map(Step::Join),
            1 => user.clone().prop_map(Step::Leave),
            1 => (user.clone(), any::<bool>()).prop_map(|(user, is_listed)| Step::Deny(user, is_listed)),
            2 => user.prop_map(Step::Delete),
        ]
    }

    /// What a user may see of a group.
    #[derive(Debug, Clone, Copy, Default)]
    struct UserState {
        is_member: bool,
        is_denied: bool,
        deleted_seq: u64,
    }

    /// Changes lists and conversations as the owner of the channel does.
    async fn apply_step(cluster: &TestNode, group: &ChannelKey, step: Step, state: &mut [UserState; USERS.len()]) {
        let change_conversation = |uid: &str, merge_mode: pb::MergeMode| {
            cluster.change_conversation(
                uid,
                group,
                pb::ConversationChange {
                    merge_mode: merge_mode.into(),
                    kinds: pb::Kinds::Chat.into(),
                    ..Default::default()
                },
            );
        };
        match step {
            Step::Send => cluster.store_message(group, "ann"),
            Step::Join(user) => {
                set_membership(cluster, pb::List::Subscribers, group, USERS[user], true).await;
                change_conversation(USERS[user], pb::MergeMode::Join);
                (state[user].is_member, state[user].deleted_seq) = (true, 0);
            }
            Step::Leave(user) => {
                set_membership(cluster, pb::List::Subscribers, group, USERS[user], false).await;
                change_conversation(USERS[user], pb::MergeMode::Leave);
                (state[user].is_member, state[user].deleted_seq) = (false, 0);
            }
            Step::Deny(user, is_listed) => {
                set_membership(cluster, pb::List::Deny, group, USERS[user], is_listed).await;
                state[user].is_denied = is_listed;
            }
            Step::Delete(user) => {
                delete_for_user(cluster, USERS[user], group).await.unwrap();
                if state[user].is_member {
                    state[user].deleted_seq = cluster.last_seq(group).into();
                }
            }
        }
    }

    proptest! {
        #[test]
        fn only_members_see_messages_they_have_not_deleted(steps in prop::collection::vec(step_strategy(), 1..40)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            runtime.block_on(async {
                let cluster = test_node(0);
                let group = crate::direct_node::fixtures::group("g");
                let mut state = [UserState::default(); USERS.len()];
                for step in steps {
                    apply_step(&cluster, &group, step, &mut state).await;
                    for (uid, state) in USERS.into_iter().zip(state) {
                        let found = authorize_read(&cluster, uid, "g", 2).await;
                        assert_eq!(found.is_ok(), state.is_member && !state.is_denied, "{uid} {state:?}");
                        let Ok(view) = found else { continue };
                        let request = MessageSync { login_uid: uid.into(), channel_id: "g".into(), limit: 100,
                            ..MessageSync::default() };
                        let messages = sync_for_view(&cluster, request, &view).await.unwrap().messages;
                        let expected: Vec<u64> = (state.deleted_seq + 1..=cluster.last_seq(&group).into()).collect();
                        assert_eq!(messages.iter().map(|message| message.message_seq).collect::<Vec<_>>(), expected,
                            "{uid} {state:?}");
                    }
                }
            });
        }
    }
}
