//! Users whose uid begins with a text: connected users, and users with a token.

use std::collections::BTreeMap;

use tokio::join;
use tokio::time::timeout;
use wk_business::cluster::Services;
use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::Node;
use wk_proto::cluster::v1::{RowKey, RowsRequest, Table};
use wk_types::BUCKETS;

use super::connected::{self, ConnectedUser};

/// A page of users, sorted by uid.
#[derive(Debug, Default)]
pub struct FoundUsers {
    /// The users found. Those without connections are offline.
    pub users: Vec<ConnectedUser>,
    pub has_more: bool,
    /// A gateway does not answer, so it is unknown which users are offline.
    pub(crate) gateway_down: bool,
    /// The cluster does not answer, so users who are offline are missing.
    pub(crate) cluster_down: bool,
}

/// Returns the first users after `after` whose uid begins with `prefix`.
pub async fn find_by_prefix(services: Services<'_>, prefix: &str, after: &str, limit: usize) -> FoundUsers {
    let (connected, stored) = join!(
        connected::list_users(services.admin, prefix, after, limit),
        stored_users(services.node, prefix, after, limit)
    );
    let gateway_down = connected.is_none();
    let cluster_down = stored.is_none();
    let (users, has_more) = merge_pages(connected.unwrap_or_default(), stored.unwrap_or_default(), limit);
    FoundUsers { users, has_more, gateway_down, cluster_down }
}

/// Returns users with a token, and whether there are more. `None`: the cluster does not answer, or is too old to sort
/// them.
async fn stored_users(node: &dyn Node, prefix: &str, after: &str, users_max: usize) -> Option<(Vec<String>, bool)> {
    let table = Table::User.into();
    let after = if after.is_empty() { None } else { Some(RowKey { table, id: after.to_owned(), sub: 0 }) };
    let limit = u32::try_from(users_max).unwrap_or(u32::MAX);
    let last_bucket = Some(u32::from(BUCKETS) - 1);
    let request = RowsRequest { table, bucket: 0, after, limit, prefix: prefix.to_owned(), last_bucket };
    let reply = timeout(MANAGER_PAGE_DEADLINE, node.call(request)).await.ok()?;
    let reply = reply.inspect_err(|err| tracing::debug!(%err, "users cannot be listed")).ok()?;
    Some((reply.rows.into_iter().filter_map(|row| Some(row.key?.id)).collect(), reply.more))
}

/// Merges two sorted lists to one page. Each list comes with a flag that is true if more users follow.
fn merge_pages(
    connected: (Vec<ConnectedUser>, bool),
    stored: (Vec<String>, bool),
    limit: usize,
) -> (Vec<ConnectedUser>, bool) {
    // After the end of an incomplete list, users may be missing. So the page ends there.
    let last_uids = [
        if connected.1 { connected.0.last().map(|user| user.uid.clone()) } else { None },
        if stored.1 { stored.0.last().cloned() } else { None },
    ];
    let last_uid = last_uids.into_iter().flatten().min();
    let offline = stored.0.into_iter().map(|uid| (uid.clone(), ConnectedUser { uid, conns: Vec::new() }));
    let mut all: BTreeMap<String, ConnectedUser> = offline.collect();
    all.extend(connected.0.into_iter().map(|user| (user.uid.clone(), user)));
    let mut users: Vec<ConnectedUser> =
        all.into_values().filter(|user| last_uid.as_ref().is_none_or(|last_uid| user.uid <= *last_uid)).collect();
    let has_more = last_uid.is_some() || users.len() > limit;
    users.truncate(limit);
    (users, has_more)
}

#[cfg(test)]
mod tests {
    use wk_proto::gateway::v1::Connection;

    use super::*;

    #[test]
    fn merging_pages_skips_no_user() {
        let online = |uids: &[&str]| {
            let user = |uid: &&str| ConnectedUser { uid: (*uid).to_owned(), conns: vec![Connection::default()] };
            uids.iter().map(user).collect::<Vec<_>>()
        };
        let names = |uids: &[&str]| uids.iter().map(|uid| (*uid).to_owned()).collect::<Vec<_>>();
        let page = |connected, stored, limit| {
            let (users, has_more) = merge_pages(connected, stored, limit);
            (users.iter().map(|user| format!("{}{}", user.uid, user.conns.len())).collect::<Vec<_>>(), has_more)
        };
        let complete = page((online(&["b", "d"]), false), (names(&["a", "b", "c"]), false), 9);
        assert_eq!(complete, (names(&["a0", "b1", "c0", "d1"]), false));
        // Some of the users after `b` may be connected.
        let truncated = page((online(&["b"]), true), (names(&["a", "b", "c"]), false), 9);
        assert_eq!(truncated, (names(&["a0", "b1"]), true));
        assert_eq!(page((online(&["z"]), false), (names(&["a", "b"]), true), 9), (names(&["a0", "b0"]), true));
        assert_eq!(page((online(&["b", "d"]), false), (names(&["a"]), false), 2), (names(&["a0", "b1"]), true));
    }
}
