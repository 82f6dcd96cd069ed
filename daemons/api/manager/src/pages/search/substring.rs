//! Case-insensitive substring search in user and channel names. There is no index for this, so it scans the names until
//! [`NAME_SEARCH_TIMEOUT`] has passed.

use std::collections::BTreeSet;

use tokio::join;
use tokio::time::{Instant, timeout_at};
use wk_business::cluster::Services;
use wk_business::node::Node;
use wk_business::node::admin::NodeAdmin;
use wk_proto::cluster::v1::{ChannelRef, ChannelsRequest, RowsRequest, Table};
use wk_proto::gateway::v1::ConnectionsRequest;
use wk_types::BUCKETS;

use crate::limits::NAME_SEARCH_TIMEOUT;

/// Number of names per request. This is the most that the cluster returns in one answer.
const PAGE_SIZE: u32 = 10_000;

/// Names that were found.
#[derive(Debug, Default)]
pub(super) struct SubstringHits {
    pub(super) users: BTreeSet<String>,
    pub(super) channels: Vec<ChannelRef>,
    /// True if the search stopped before all names were read.
    pub(super) is_partial: bool,
}

/// Returns the first names that contain this text, about `limit` of each kind.
pub(super) async fn find_substring(services: Services<'_>, text: &str, limit: usize) -> SubstringHits {
    let deadline = Instant::now() + NAME_SEARCH_TIMEOUT;
    let lowercase = text.to_lowercase();
    let ((mut users, users_truncated), (channels, channels_truncated), online) = join!(
        scan_users(services.node, &lowercase, limit, deadline),
        scan_channels(services.node, &lowercase, limit, deadline),
        find_online_users(services.admin, text, &lowercase, limit, deadline)
    );
    users.extend(online);
    SubstringHits { users, channels, is_partial: users_truncated || channels_truncated }
}

fn contains_lowercase(name: &str, lowercase: &str) -> bool {
    name.to_lowercase().contains(lowercase)
}

/// Finds users with a token. Also returns true if the search stopped before all users were read.
async fn scan_users(node: &dyn Node, lowercase: &str, limit: usize, deadline: Instant) -> (BTreeSet<String>, bool) {
    let table = Table::User.into();
    let mut after = None;
    let mut found = BTreeSet::new();
    loop {
        let last_bucket = Some(u32::from(BUCKETS) - 1);
        let request = RowsRequest { table, after, limit: PAGE_SIZE, last_bucket, ..RowsRequest::default() };
        let Ok(Ok(reply)) = timeout_at(deadline, node.call(request)).await else { return (found, true) };
        after = reply.rows.last().and_then(|row| row.key.clone());
        found.extend(
            reply.rows.into_iter().filter_map(|row| Some(row.key?.id)).filter(|uid| contains_lowercase(uid, lowercase)),
        );
        if !reply.more || after.is_none() || found.len() >= limit {
            return (found, reply.more);
        }
    }
}

async fn scan_channels(node: &dyn Node, lowercase: &str, limit: usize, deadline: Instant) -> (Vec<ChannelRef>, bool) {
    let mut after = Vec::new();
    let mut found = Vec::new();
    loop {
        let request = ChannelsRequest {
            after,
            limit: PAGE_SIZE,
            last_bucket: Some(u32::from(BUCKETS) - 1),
            ..ChannelsRequest::default()
        };
        let Ok(Ok(reply)) = timeout_at(deadline, node.call(request)).await else { return (found, true) };
        found.extend(reply.channels.into_iter().filter(|channel| contains_lowercase(&channel.id, lowercase)));
        after = reply.next;
        if after.is_empty() || found.len() >= limit {
            return (found, !after.is_empty());
        }
    }
}

/// Finds connected users. Gateways distinguish upper and lower case, so this tries the usual spellings.
async fn find_online_users(
    admin: &dyn NodeAdmin,
    text: &str,
    lowercase: &str,
    users_max: usize,
    deadline: Instant,
) -> BTreeSet<String> {
    let mut chars = lowercase.chars();
    let capitalized: String = chars.next().into_iter().flat_map(char::to_uppercase).chain(chars).collect();
    let mut found = BTreeSet::new();
    for uid in BTreeSet::from([text, lowercase, &capitalized]) {
        let limit = u32::try_from(users_max).unwrap_or(u32::MAX);
        let request = ConnectionsRequest { uid: uid.to_owned(), limit, ..ConnectionsRequest::default() };
        let replies = admin.connections(request, deadline.saturating_duration_since(Instant::now())).await;
        let conns = replies.into_values().into_iter().flat_map(|reply| reply.connections);
        found.extend(conns.map(|conn| conn.uid).filter(|uid| contains_lowercase(uid, lowercase)));
    }
    found
}
