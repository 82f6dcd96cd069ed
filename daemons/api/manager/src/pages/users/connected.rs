//! Connected users, read from the gateways and sorted by uid.

use tokio::time::timeout;
use wk_business::limits::PAGE_DEADLINE;
use wk_business::node::monitor::Monitor;
use wk_proto::gateway::v1::{Connection, ConnectionsRequest, SortBy};

/// Maximum number of connections that are read for a page of users, or for one user.
const CONNECTIONS: usize = 100;

/// A user with all connections.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Connected {
    pub uid: String,
    /// Oldest first.
    pub conns: Vec<Connection>,
}

/// Returns the first users after `after` whose uid begins with `prefix`, and whether there are more. `None`: a gateway does not answer.
pub(super) async fn users(monitor: &dyn Monitor, prefix: &str, after: &str, most: usize) -> Option<(Vec<Connected>, bool)> {
    let limit = u32::try_from(CONNECTIONS).unwrap_or(u32::MAX);
    let sort = SortBy::Uid.into();
    let prefix = prefix.to_owned();
    let after = after.to_owned();
    let request = ConnectionsRequest { sort, limit, prefix, after, ..ConnectionsRequest::default() };
    let replies = timeout(PAGE_DEADLINE, monitor.connections(request)).await.ok()?.ok()?;
    Some(grouped(replies.into_iter().flat_map(|reply| reply.connections).collect(), most))
}

/// Returns the connections of one user. `None`: a gateway does not answer.
pub(super) async fn of(monitor: &dyn Monitor, uid: &str) -> Option<Vec<Connection>> {
    // Of all uids with this prefix, the uid itself is sorted first.
    let (users, _) = users(monitor, uid, "", 1).await?;
    Some(users.into_iter().find(|user| user.uid == uid).map(|user| user.conns).unwrap_or_default())
}

/// Returns the first users from the sorted lists of several gateways, and whether there are more.
fn grouped(mut conns: Vec<Connection>, most: usize) -> (Vec<Connected>, bool) {
    conns.sort_by(|a, b| (&a.uid, a.conn).cmp(&(&b.uid, b.conn)));
    let cut = conns.len() >= CONNECTIONS;
    conns.truncate(CONNECTIONS);
    let mut users: Vec<Connected> = Vec::new();
    for conn in conns {
        match users.last_mut().filter(|user| user.uid == conn.uid) {
            Some(user) => user.conns.push(conn),
            None => users.push(Connected { uid: conn.uid.clone(), conns: vec![conn] }),
        }
    }
    // The last user may have more connections, so the next page begins with this user.
    if cut && users.len() > 1 {
        users.pop();
    }
    let more = cut || users.len() > most;
    users.truncate(most);
    (users, more)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conns(uids: &[(&str, u64)]) -> Vec<Connection> {
        uids.iter().map(|(uid, conn)| Connection { uid: (*uid).to_owned(), conn: *conn, ..Connection::default() }).collect()
    }

    fn shape((users, more): (Vec<Connected>, bool)) -> (Vec<(String, usize)>, bool) {
        (users.into_iter().map(|user| (user.uid, user.conns.len())).collect(), more)
    }

    #[test]
    fn a_page_has_whole_users() {
        let some = conns(&[("ben", 1), ("ann", 4), ("ben", 3), ("carla", 2)]);
        let named = |users: &[(&str, usize)]| users.iter().map(|(uid, count)| ((*uid).to_owned(), *count)).collect::<Vec<_>>();
        assert_eq!(shape(grouped(some.clone(), 2)), (named(&[("ann", 1), ("ben", 2)]), true));
        assert_eq!(shape(grouped(some, 3)), (named(&[("ann", 1), ("ben", 2), ("carla", 1)]), false));
        let mut many: Vec<(&str, u64)> = (0..99).map(|conn| ("ann", conn)).collect();
        many.extend([("ben", 100), ("ben", 101)]);
        assert_eq!(shape(grouped(conns(&many), 20)), (named(&[("ann", 99)]), true));
        let alone: Vec<(&str, u64)> = (0..150).map(|conn| ("ann", conn)).collect();
        assert_eq!(shape(grouped(conns(&alone), 20)), (named(&[("ann", 100)]), true));
    }
}
