//! Case-insensitive substring search in user and channel names. There is no index for this, so it scans the names until [`FIND_NAMES_WITHIN`] has
//! passed.

use std::collections::BTreeSet;

use tokio::join;
use tokio::time::{Instant, timeout_at};
use wk_business::node::monitor::Monitor;
use wk_proto::cluster::v1::{ChannelRef, ChannelsRequest, RowsRequest, Table};
use wk_proto::gateway::v1::ConnectionsRequest;
use wk_types::BUCKETS;

use crate::limits::FIND_NAMES_WITHIN;

/// Number of names per request. This is the most that the cluster returns in one answer.
const PAGE: u32 = 10_000;

/// Names that were found.
#[derive(Debug, Default)]
pub(super) struct Middle {
    pub(super) users: BTreeSet<String>,
    pub(super) channels: Vec<ChannelRef>,
    /// True if the search stopped before all names were read.
    pub(super) is_part: bool,
}

/// Returns the first names that contain this text, about `most` of each kind.
pub(super) async fn middle(monitor: &dyn Monitor, text: &str, most: usize) -> Middle {
    let (until, small) = (Instant::now() + FIND_NAMES_WITHIN, text.to_lowercase());
    let ((mut users, cut_users), (channels, cut_channels), online) =
        join!(users(monitor, &small, most, until), channels(monitor, &small, most, until), online(monitor, text, &small, most, until));
    users.extend(online);
    Middle { users, channels, is_part: cut_users || cut_channels }
}

fn has(name: &str, small: &str) -> bool {
    name.to_lowercase().contains(small)
}

/// Finds users with a token. Also returns true if the search stopped before all users were read.
async fn users(monitor: &dyn Monitor, small: &str, most: usize, until: Instant) -> (BTreeSet<String>, bool) {
    let table = Table::User.into();
    let mut after = None;
    let mut found = BTreeSet::new();
    loop {
        let through = Some(u32::from(BUCKETS) - 1);
        let request = RowsRequest { table, after, limit: PAGE, through, ..RowsRequest::default() };
        let Ok(Ok(reply)) = timeout_at(until, monitor.rows(request)).await else { return (found, true) };
        after = reply.rows.last().and_then(|row| row.key.clone());
        found.extend(reply.rows.into_iter().filter_map(|row| Some(row.key?.id)).filter(|uid| has(uid, small)));
        if !reply.more || after.is_none() || found.len() >= most {
            return (found, reply.more);
        }
    }
}

async fn channels(monitor: &dyn Monitor, small: &str, most: usize, until: Instant) -> (Vec<ChannelRef>, bool) {
    let (mut after, mut found) = (Vec::new(), Vec::new());
    loop {
        let request = ChannelsRequest { after, limit: PAGE, through: Some(u32::from(BUCKETS) - 1), ..ChannelsRequest::default() };
        let Ok(Ok(reply)) = timeout_at(until, monitor.channels(request)).await else { return (found, true) };
        found.extend(reply.channels.into_iter().filter(|channel| has(&channel.id, small)));
        after = reply.next;
        if after.is_empty() || found.len() >= most {
            return (found, !after.is_empty());
        }
    }
}

/// Finds connected users. Gateways distinguish upper and lower case, so this tries the usual spellings.
async fn online(monitor: &dyn Monitor, text: &str, small: &str, most: usize, until: Instant) -> BTreeSet<String> {
    let mut signs = small.chars();
    let named: String = signs.next().into_iter().flat_map(char::to_uppercase).chain(signs).collect();
    let mut found = BTreeSet::new();
    for uid in BTreeSet::from([text, small, &named]) {
        let limit = u32::try_from(most).unwrap_or(u32::MAX);
        let request = ConnectionsRequest { uid: uid.to_owned(), limit, ..ConnectionsRequest::default() };
        if let Ok(Ok(replies)) = timeout_at(until, monitor.connections(request)).await {
            found.extend(replies.into_iter().flat_map(|reply| reply.connections).map(|conn| conn.uid).filter(|uid| has(uid, small)));
        }
    }
    found
}
