//! Users whose uid begins with a text: connected users, and users with a token.

use std::collections::BTreeMap;

use tokio::join;
use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::monitor::Monitor;
use wk_proto::cluster::v1::{RowKey, RowsRequest, Table};
use wk_types::BUCKETS;

use super::connected::{self, Connected};

/// A page of users, sorted by uid.
#[derive(Debug, Default)]
pub struct FoundUsers {
    /// The users found. Those without connections are offline.
    pub users: Vec<Connected>,
    pub more: bool,
    /// A gateway does not answer, so it is unknown which users are offline.
    pub(crate) no_gateway: bool,
    /// The cluster does not answer, so users who are offline are missing.
    pub(crate) no_cluster: bool,
}

/// Returns the first users after `after` whose uid begins with `prefix`.
pub async fn beginning(monitor: &dyn Monitor, prefix: &str, after: &str, most: usize) -> FoundUsers {
    let (connected, stored) = join!(connected::users(monitor, prefix, after, most), stored(monitor, prefix, after, most));
    let (no_gateway, no_cluster) = (connected.is_none(), stored.is_none());
    let (users, more) = merged(connected.unwrap_or_default(), stored.unwrap_or_default(), most);
    FoundUsers { users, more, no_gateway, no_cluster }
}

/// Returns users with a token, and whether there are more. `None`: the cluster does not answer, or is too old to sort them.
async fn stored(monitor: &dyn Monitor, prefix: &str, after: &str, most: usize) -> Option<(Vec<String>, bool)> {
    let table = Table::User.into();
    let after = (!after.is_empty()).then(|| RowKey { table, id: after.to_owned(), sub: 0 });
    let (limit, through) = (u32::try_from(most).unwrap_or(u32::MAX), Some(u32::from(BUCKETS) - 1));
    let request = RowsRequest { table, bucket: 0, after, limit, prefix: prefix.to_owned(), through };
    let reply = timeout(PAGE_DEADLINE, monitor.rows(request)).await.ok()?;
    let reply = reply.inspect_err(|err| tracing::debug!(%err, "users cannot be listed")).ok()?;
    Some((reply.rows.into_iter().filter_map(|row| Some(row.key?.id)).collect(), reply.more))
}

/// Merges two sorted lists to one page. Each list comes with a flag that is true if more users follow.
fn merged(connected: (Vec<Connected>, bool), stored: (Vec<String>, bool), most: usize) -> (Vec<Connected>, bool) {
    // After the end of an incomplete list, users may be missing. So the page ends there.
    let ends = [connected.0.last().filter(|_| connected.1).map(|user| user.uid.clone()), stored.0.last().filter(|_| stored.1).cloned()];
    let end = ends.into_iter().flatten().min();
    let offline = stored.0.into_iter().map(|uid| (uid.clone(), Connected { uid, conns: Vec::new() }));
    let mut all: BTreeMap<String, Connected> = offline.collect();
    all.extend(connected.0.into_iter().map(|user| (user.uid.clone(), user)));
    let mut users: Vec<Connected> = all.into_values().filter(|user| end.as_ref().is_none_or(|end| user.uid <= *end)).collect();
    let more = end.is_some() || users.len() > most;
    users.truncate(most);
    (users, more)
}

#[cfg(test)]
mod tests {
    use wk_proto::gateway::v1::Connection;

    use super::*;

    #[test]
    fn nobody_is_passed_over() {
        let online = |uids: &[&str]| {
            let user = |uid: &&str| Connected { uid: (*uid).to_owned(), conns: vec![Connection::default()] };
            uids.iter().map(user).collect::<Vec<_>>()
        };
        let names = |uids: &[&str]| uids.iter().map(|uid| (*uid).to_owned()).collect::<Vec<_>>();
        let page = |connected, stored, most| {
            let (users, more) = merged(connected, stored, most);
            (users.iter().map(|user| format!("{}{}", user.uid, user.conns.len())).collect::<Vec<_>>(), more)
        };
        let whole = page((online(&["b", "d"]), false), (names(&["a", "b", "c"]), false), 9);
        assert_eq!(whole, (names(&["a0", "b1", "c0", "d1"]), false));
        // Some of the users after `b` may be connected.
        let cut = page((online(&["b"]), true), (names(&["a", "b", "c"]), false), 9);
        assert_eq!(cut, (names(&["a0", "b1"]), true));
        assert_eq!(page((online(&["z"]), false), (names(&["a", "b"]), true), 9), (names(&["a0", "b0"]), true));
        assert_eq!(page((online(&["b", "d"]), false), (names(&["a"]), false), 2), (names(&["a0", "b1"]), true));
    }
}
