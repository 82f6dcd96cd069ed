//! Connected users, read from the gateways and sorted by uid.

use wk_business::limits::MANAGER_PAGE_DEADLINE;
use wk_business::node::admin::NodeAdmin;
use wk_proto::gateway::v1::{Connection, ConnectionsRequest, SortBy};

/// Maximum number of connections that are read for a page of users, or for one user.
const CONNECTIONS_MAX: usize = 100;

/// A user with all connections.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ConnectedUser {
    pub uid: String,
    /// Oldest first.
    pub conns: Vec<Connection>,
}

/// Returns the first users after `after` whose uid begins with `prefix`, and whether there are more. `None`: a gateway
/// does not answer.
pub(super) async fn list_users(
    admin: &dyn NodeAdmin,
    prefix: &str,
    after: &str,
    users_max: usize,
) -> Option<(Vec<ConnectedUser>, bool)> {
    let limit = u32::try_from(CONNECTIONS_MAX).unwrap_or(u32::MAX);
    let sort = SortBy::Uid.into();
    let prefix = prefix.to_owned();
    let after = after.to_owned();
    let request = ConnectionsRequest { sort, limit, prefix, after, ..ConnectionsRequest::default() };
    let replies = admin.connections(request, MANAGER_PAGE_DEADLINE).await;
    if !replies.unresponsive.is_empty() {
        return None;
    }
    let conns = replies.into_values().into_iter().flat_map(|reply| reply.connections);
    Some(group_by_uid(conns.collect(), users_max))
}

/// Returns the connections of one user. `None`: a gateway does not answer.
pub(super) async fn user_connections(admin: &dyn NodeAdmin, uid: &str) -> Option<Vec<Connection>> {
    // Of all uids with this prefix, the uid itself is sorted first.
    let (users, _) = list_users(admin, uid, "", 1).await?;
    Some(users.into_iter().find(|user| user.uid == uid).map(|user| user.conns).unwrap_or_default())
}

/// Returns the first users from the sorted lists of several gateways, and whether there are more.
fn group_by_uid(mut conns: Vec<Connection>, limit: usize) -> (Vec<ConnectedUser>, bool) {
    conns.sort_by(|a, b| (&a.uid, a.conn).cmp(&(&b.uid, b.conn)));
    let is_truncated = conns.len() >= CONNECTIONS_MAX;
    conns.truncate(CONNECTIONS_MAX);
    let mut users: Vec<ConnectedUser> = Vec::new();
    for conn in conns {
        match users.last_mut().filter(|user| user.uid == conn.uid) {
            Some(user) => user.conns.push(conn),
            None => users.push(ConnectedUser { uid: conn.uid.clone(), conns: vec![conn] }),
        }
    }
    // The last user may have more connections, so the next page begins with this user.
    if is_truncated && users.len() > 1 {
        users.pop();
    }
    let has_more = is_truncated || users.len() > limit;
    users.truncate(limit);
    (users, has_more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conns(uids: &[(&str, u64)]) -> Vec<Connection> {
        uids.iter()
            .map(|(uid, conn)| Connection { uid: (*uid).to_owned(), conn: *conn, ..Connection::default() })
            .collect()
    }

    fn conn_counts((users, has_more): (Vec<ConnectedUser>, bool)) -> (Vec<(String, usize)>, bool) {
        (users.into_iter().map(|user| (user.uid, user.conns.len())).collect(), has_more)
    }

    #[test]
    fn page_never_splits_a_users_connections() {
        let mixed = conns(&[("ben", 1), ("ann", 4), ("ben", 3), ("carla", 2)]);
        let expected =
            |users: &[(&str, usize)]| users.iter().map(|(uid, count)| ((*uid).to_owned(), *count)).collect::<Vec<_>>();
        assert_eq!(conn_counts(group_by_uid(mixed.clone(), 2)), (expected(&[("ann", 1), ("ben", 2)]), true));
        assert_eq!(conn_counts(group_by_uid(mixed, 3)), (expected(&[("ann", 1), ("ben", 2), ("carla", 1)]), false));
        let mut many: Vec<(&str, u64)> = (0..99).map(|conn| ("ann", conn)).collect();
        many.extend([("ben", 100), ("ben", 101)]);
        assert_eq!(conn_counts(group_by_uid(conns(&many), 20)), (expected(&[("ann", 99)]), true));
        let single_user: Vec<(&str, u64)> = (0..150).map(|conn| ("ann", conn)).collect();
        assert_eq!(conn_counts(group_by_uid(conns(&single_user), 20)), (expected(&[("ann", 100)]), true));
    }
}
