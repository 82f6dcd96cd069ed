//! Checks whether a sender may write to a channel. The data for this check, such as bans and membership, is cached.
//! Missing data is queried from the cluster.

use hashbrown::{HashMap, HashSet};
use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_telemetry::Damaged;
use wk_types::channel::{SYSTEM_UID, addressee, person_peer, strip_cmd_suffix};
use wk_types::permission::{self, ChannelFlags, MissingData, PermissionData, PermissionQuery};
use wk_types::{ChannelKey, ChannelType, Reason};

use super::queries::{Queries, Subject, channel_ref};
use super::registry::ChannelRegistry;
use super::state::{Channel, EarlyRefusal, IncomingMessage};
use crate::limits::SENDERS_PER_CHANNEL_MAX;
use crate::row_versions::RowVersions;

/// Number of messages, from the front of the queue, whose permission data is queried in the same lookup.
const PREFETCH_MESSAGES_MAX: usize = 256;

/// Result of a check with the cached data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Permission {
    Granted,
    Denied(Reason),
    /// This data must be queried first.
    Unknown(MissingData),
}

/// Query for one kind of permission data about a channel or its sender `uid`.
#[derive(Debug)]
pub(super) struct PermissionLookup {
    missing_item: MissingData,
    uid: Box<str>,
    /// [`PermissionCache::epoch()`] when the query was made.
    epoch: u32,
    /// Version of the queried rules when the query was sent.
    version: u32,
}

/// Cached permission data about one sender.
#[derive(Debug, Clone, Copy, Default)]
struct SenderPermissions {
    /// See [`wk_types::permission::PermissionData`].
    on_denylist: Option<bool>,
    /// On the deny list of the user whom the channel id names.
    blocked_by_addressee: Option<bool>,
    /// See [`wk_types::permission::PermissionData`].
    member: Option<bool>,
    /// See [`wk_types::permission::PermissionData`].
    on_allowlist: Option<bool>,
    /// Data with an outstanding query.
    pending: MissingData,
    /// Person channels: version of the receiver's rules when the data was queried.
    version: u32,
}

/// Cached permission data about a channel.
#[derive(Debug, Default)]
pub(super) struct PermissionCache {
    /// Flags from the channel's row.
    channel_flags: Option<ChannelFlags>,
    /// End of a temporary ban; 0: the ban has no end. Unit: ms since 1970.
    ban_until_ms: i64,
    /// Only for person channels: the row version for the channel id at the time when the flags were queried.
    flags_version: u32,
    /// The allow list has entries.
    has_allowlist: Option<bool>,
    /// Data of the channel with an outstanding query.
    pending: MissingData,
    /// Permission data by sender.
    senders: HashMap<String, SenderPermissions>,
    /// Incremented with each change of the channel's rows. Responses to older queries are ignored.
    epoch: u32,
}

impl PermissionCache {
    pub(super) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Drops all data, because the channel's rows or lists have changed.
    pub(super) fn invalidate(&mut self) {
        *self = Self { epoch: self.epoch.wrapping_add(1), ..Self::default() };
    }

    /// Ends a temporary ban that has expired.
    pub(super) fn expire_ban(&mut self, now_ms: i64) {
        if self.ban_until_ms != 0 && self.ban_until_ms <= now_ms {
            self.ban_until_ms = 0;
            self.channel_flags = self.channel_flags.map(|flags| ChannelFlags { ban: false, ..flags });
        }
    }
}

/// Permission data that all channels share.
#[derive(Debug)]
pub(super) struct Permissions {
    /// Allow lists of users are not checked.
    person_allowlist_disabled: bool,
    /// Versions of the rules of users.
    row_versions: RowVersions,
    /// System accounts; `None`: not read yet.
    system_uids: Option<HashSet<Box<str>>>,
}

impl Permissions {
    pub(super) fn new(person_allowlist_disabled: bool) -> Self {
        Self { person_allowlist_disabled, row_versions: RowVersions::default(), system_uids: None }
    }

    /// Version of a user's rules. It changes with each change of them.
    pub(super) fn user_version(&self, uid: &str) -> u32 {
        self.row_versions.get(uid)
    }

    /// Makes the cached data about one user stale.
    pub(super) fn invalidate_user(&mut self, uid: &str) {
        self.row_versions.bump(uid);
    }

    /// Makes the cached data about all users stale.
    pub(super) fn invalidate_all_users(&mut self) {
        self.row_versions.bump_all();
    }

    pub(super) fn set_system_uids(&mut self, uids: Vec<String>, channels: &mut ChannelRegistry) {
        let is_first_load = self.system_uids.is_none();
        self.system_uids = Some(uids.into_iter().map(Into::into).collect());
        if is_first_load {
            channels.mark_dirty_where(|channel| !channel.incoming.is_empty());
        }
    }

    pub(super) fn check(&self, channel: &Channel, incoming: &IncomingMessage) -> Permission {
        let Some(message) = incoming.decode_message() else { return Permission::Denied(Reason::SYSTEM_ERROR) };
        let query = PermissionQuery {
            kind: channel.key.kind,
            channel_id: &channel.key.id,
            from_uid: message.from_uid,
            system_device: incoming.from_api,
        };
        match permission::check(&query, &self.permission_data(channel, message.from_uid)) {
            Ok(Reason::SUCCESS) => Permission::Granted,
            Ok(reason) => Permission::Denied(reason),
            Err(missing_data) => Permission::Unknown(missing_data),
        }
    }

    fn permission_data(&self, channel: &Channel, from_uid: &str) -> PermissionData {
        let is_person = channel.key.kind == ChannelType::PERSON;
        let peer = addressee(channel.key.kind, &channel.key.id, from_uid);
        let cache = &channel.permissions;
        let mut sender = cache.senders.get(from_uid).copied().unwrap_or_default();
        // The lists of a user are changed by that user's worker, which raises the version. Data of an older version is
        // stale.
        if peer.is_some_and(|peer_uid| sender.version != self.row_versions.get(peer_uid)) {
            sender = SenderPermissions::default();
        }
        let mut channel_flags = cache.channel_flags;
        if is_person && cache.flags_version != self.row_versions.get(strip_cmd_suffix(&channel.key.id)) {
            channel_flags = None;
        }
        PermissionData {
            channel_flags,
            system_sender: self.is_system_uid(from_uid),
            system_receiver: peer.map_or(Some(false), |peer_uid| self.is_system_uid(peer_uid)),
            on_denylist: sender.on_denylist,
            blocked_by_addressee: sender.blocked_by_addressee,
            member: sender.member,
            has_allowlist: cache.has_allowlist,
            on_allowlist: sender.on_allowlist,
            person_allowlist_disabled: self.person_allowlist_disabled,
        }
    }

    fn is_system_uid(&self, uid: &str) -> Option<bool> {
        if uid == SYSTEM_UID {
            return Some(true);
        }
        self.system_uids.as_ref().map(|set| set.contains(uid))
    }

    /// Queries the permission data that is missing for the first messages of a channel.
    pub(super) fn prefetch(&self, channel: &mut Channel, queries: &mut Queries) {
        let mut missing: Vec<(Box<str>, MissingData)> = Vec::new();
        for incoming in channel.incoming.iter().take(PREFETCH_MESSAGES_MAX) {
            if let Permission::Unknown(missing_data) = self.check(channel, incoming)
                && let Some(message) = incoming.decode_message()
            {
                match missing.iter_mut().find(|(uid, _)| **uid == *message.from_uid) {
                    Some((_, combined)) => *combined = combined.with(missing_data),
                    None => missing.push((message.from_uid.into(), missing_data)),
                }
            }
        }
        for (uid, missing_data) in missing {
            self.query(channel, &uid, missing_data, queries);
        }
    }

    /// Queries permission data that has no outstanding query. System accounts are left out: the pool reads them
    /// periodically.
    fn query(&self, channel: &mut Channel, uid: &str, missing_data: MissingData, queries: &mut Queries) {
        let cache = &mut channel.permissions;
        if cache.senders.len() >= SENDERS_PER_CHANNEL_MAX && !cache.senders.contains_key(uid) {
            cache.senders.retain(|_, sender| !sender.pending.is_empty());
        }
        for missing_item in [
            MissingData::CHANNEL_FLAGS,
            MissingData::HAS_ALLOWLIST,
            MissingData::ON_DENYLIST,
            MissingData::BLOCKED_BY_ADDRESSEE,
            MissingData::MEMBER,
            MissingData::ON_ALLOWLIST,
        ] {
            if !missing_data.contains(missing_item) {
                continue;
            }
            let version = self.current_version(&channel.key, uid, missing_item);
            let pending = if is_channel_level(missing_item) {
                &mut cache.pending
            } else {
                let sender_data = cache.senders.entry_ref(uid).or_default();
                if sender_data.version != version {
                    // The cached permission data and queries belong to older rules.
                    *sender_data = SenderPermissions { version, ..SenderPermissions::default() };
                }
                &mut sender_data.pending
            };
            if pending.contains(missing_item) {
                continue;
            }
            let Some(query) = permission_query(&channel.key.id, channel.key.kind, uid, missing_item) else { continue };
            *pending = pending.with(missing_item);
            let lookup = PermissionLookup { missing_item, uid: uid.into(), epoch: cache.epoch, version };
            queries.enqueue(channel.index, &mut channel.pending_queries, Subject::Permission(lookup), query);
        }
    }

    /// Gives a query that is retried the current version, because its row is read after this moment.
    pub(super) fn refresh_version(&self, key: &ChannelKey, lookup: &mut PermissionLookup) {
        lookup.version = self.current_version(key, &lookup.uid, lookup.missing_item);
    }

    /// Version of the rules that a query for the sender `uid` reads.
    fn current_version(&self, key: &ChannelKey, uid: &str, missing_item: MissingData) -> u32 {
        if is_channel_level(missing_item) {
            self.row_versions.get(strip_cmd_suffix(&key.id))
        } else {
            addressee(key.kind, &key.id, uid).map_or(0, |peer| self.row_versions.get(peer))
        }
    }
}

/// True for data about the channel, false for data about a sender.
fn is_channel_level(missing_item: MissingData) -> bool {
    matches!(missing_item, MissingData::CHANNEL_FLAGS | MissingData::HAS_ALLOWLIST)
}

/// Applies one response. If it is an error, the messages that need the data are refused.
pub(super) fn apply_response(channel: &mut Channel, lookup: &PermissionLookup, response: &pb::QueryResult) {
    // Ignore responses to queries from before a change of rows. The next decision queries again.
    if channel.permissions.epoch != lookup.epoch {
        return;
    }
    match &response.error {
        None => cache_permission(channel, lookup.missing_item, &lookup.uid, lookup.version, response),
        Some(error) => refuse_waiting(channel, &lookup.uid, error.code()),
    }
}

fn cache_permission(
    channel: &mut Channel,
    missing_item: MissingData,
    uid: &str,
    version: u32,
    response: &pb::QueryResult,
) {
    match missing_item {
        MissingData::CHANNEL_FLAGS => {
            let row = response.value.as_deref().map(pb::ChannelInfoRow::decode).transpose();
            channel.permissions.pending = channel.permissions.pending.without(missing_item);
            match row {
                Ok(row) => {
                    let row = row.unwrap_or_default();
                    channel.permissions.channel_flags = Some(ChannelFlags { ban: row.ban, disband: row.disband });
                    channel.permissions.ban_until_ms = row.banned.map_or(0, |ban| ban.until_ms);
                    channel.permissions.flags_version = version;
                }
                Err(err) => {
                    Damaged::report_row("channel row", &channel.key.id, err);
                    refuse_waiting(channel, uid, pb::Code::Damaged);
                }
            }
        }
        MissingData::HAS_ALLOWLIST => {
            channel.permissions.pending = channel.permissions.pending.without(missing_item);
            channel.permissions.has_allowlist = Some(response.number > 0);
        }
        _ => {
            let Some(sender_data) = channel.permissions.senders.get_mut(uid).filter(|sender| sender.version == version)
            else {
                // The sender's data was dropped, or belongs to newer rules.
                return;
            };
            sender_data.pending = sender_data.pending.without(missing_item);
            let value = Some(response.number > 0);
            match missing_item {
                MissingData::ON_DENYLIST => sender_data.on_denylist = value,
                MissingData::BLOCKED_BY_ADDRESSEE => sender_data.blocked_by_addressee = value,
                MissingData::MEMBER => sender_data.member = value,
                _ => sender_data.on_allowlist = value,
            }
        }
    }
}

/// Refuses the waiting messages of a sender, because permission data cannot be read. The next message queries again.
fn refuse_waiting(channel: &mut Channel, uid: &str, code: pb::Code) {
    channel.permissions.pending = MissingData::NONE;
    channel.permissions.senders.remove(uid);
    for incoming in &mut channel.incoming {
        if incoming.decode_message().is_some_and(|message| message.from_uid == uid) {
            incoming.early_refusal.get_or_insert(EarlyRefusal::LookupFailed(code));
        }
    }
}

/// The query for one kind of permission data; `None` when a person channel has no peer.
fn permission_query(
    channel_id: &str,
    channel_type: ChannelType,
    uid: &str,
    missing_item: MissingData,
) -> Option<pb::Query> {
    use pb::query::Kind;
    let list = |list| list_key(list, channel_id, channel_type, uid);
    let contains = |list| Kind::Contains(pb::MemberKey { list: Some(list), member: uid.to_owned() });
    let subject = match missing_item {
        // The info row is stored under the internal id, including the command suffix.
        MissingData::CHANNEL_FLAGS => Kind::Row(pb::RowKey {
            table: pb::Table::ChannelInfo.into(),
            id: channel_id.to_owned(),
            sub: u32::from(channel_type.0),
        }),
        MissingData::HAS_ALLOWLIST => Kind::Count(list(pb::List::Allow)?),
        MissingData::ON_DENYLIST => contains(list(pb::List::Deny)?),
        MissingData::BLOCKED_BY_ADDRESSEE => {
            let channel = Some(channel_ref(addressee(channel_type, channel_id, uid)?, ChannelType::PERSON));
            contains(pb::ListKey { list: pb::List::Deny.into(), channel })
        }
        MissingData::MEMBER => contains(list(pb::List::Subscribers)?),
        _ => contains(list(pb::List::Allow)?),
    };
    Some(pb::Query { kind: Some(subject) })
}

/// Key of the list that applies to the sender `uid`. Lists are stored under the channel id without the command suffix.
/// For a person channel, they are stored under the receiver's uid.
fn list_key(list: pb::List, channel_id: &str, channel_type: ChannelType, uid: &str) -> Option<pb::ListKey> {
    let list_owner =
        if channel_type == ChannelType::PERSON { person_peer(channel_id, uid)? } else { strip_cmd_suffix(channel_id) };
    Some(pb::ListKey { list: list.into(), channel: Some(channel_ref(list_owner, channel_type)) })
}
