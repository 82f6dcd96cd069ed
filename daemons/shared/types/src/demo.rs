//! Ids of the users and channels of the chat demo. Each anonymous visitor gets a *session* with its own demo users.
//! They can write only to users and channels of the same session.

/// Length of a session id, in lower-case hexadecimal digits.
pub const SESSION_DIGITS: usize = 12;
/// Names of a session's users and of its group. Other ids that begin with `demo-` do not belong to the demo.
pub const NAMES: [&str; 4] = ["ann", "ben", "team", "assistant"];

/// Returns the id of a user or of the group in a session, such as `demo-ann-0123456789ab`.
pub fn make_id(name: &str, session: &str) -> String {
    format!("demo-{name}-{session}")
}

/// Session of a demo user or channel. `None`: the id does not belong to the demo.
pub fn parse_session(id: &str) -> Option<&str> {
    let (name, session) = id.strip_prefix("demo-")?.rsplit_once('-')?;
    let is_demo_id = NAMES.contains(&name)
        && session.len() == SESSION_DIGITS
        && session.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_demo_id.then_some(session)
}

/// False if `uid` is a demo user and the channel does not belong to the same session.
pub fn can_send_to(uid: &str, channel_id: &str) -> bool {
    parse_session(uid).is_none_or(|own_session| parse_session(channel_id) == Some(own_session))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demo_users_reach_only_their_own_session() {
        let ann = make_id("ann", "0123456789ab");
        let ben = make_id("ben", "0123456789ab");
        let other = make_id("ben", "ba9876543210");
        assert!(can_send_to(&ann, &ben));
        assert!(can_send_to("ann", "ben"));
        assert!(can_send_to("ann", &ben));
        assert!(can_send_to("demo-ann", "ben"));
        for target in
            [&other, "ben", "", "demo-", "____system", "systemcmdonline", "demo-0123456789ab", "x-0123456789ab"]
        {
            assert!(!can_send_to(&ann, target), "{target}");
        }
        for target in [format!("demo-bob@{ann}"), "demo-bob|x-0123456789ab".to_owned()] {
            assert!(
                !can_send_to(&ann, &target),
                "{target}: an agent channel, and one of customer service, with somebody else"
            );
        }
        assert!(can_send_to("demo-0b0e8400-e29b-41d4-a716-446655440000", "ben"), "a user of an application");
    }
}
