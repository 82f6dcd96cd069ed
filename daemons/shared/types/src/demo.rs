//! Ids of the users and channels of the chat demo. Each anonymous visitor gets a *session* with its own demo users. They can write only to users and
//! channels of the same session.

/// Length of a session id, in lower-case hexadecimal digits.
pub const SESSION_DIGITS: usize = 12;
/// Names of a session's users and of its group. Other ids that begin with `demo-` do not belong to the demo.
pub const NAMES: [&str; 4] = ["ann", "ben", "team", "assistant"];

/// Returns the id of a user or of the group in a session, such as `demo-ann-0123456789ab`.
pub fn name(who: &str, session: &str) -> String {
    format!("demo-{who}-{session}")
}

/// Session of a demo user or channel. `None`: the id does not belong to the demo.
pub fn session(id: &str) -> Option<&str> {
    let (who, session) = id.strip_prefix("demo-")?.rsplit_once('-')?;
    let is_id = NAMES.contains(&who) && session.len() == SESSION_DIGITS && session.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then_some(session)
}

/// False if `uid` is a demo user and the channel does not belong to the same session.
pub fn may_reach(uid: &str, channel_id: &str) -> bool {
    session(uid).is_none_or(|own| session(channel_id) == Some(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn people_of_the_demo_keep_to_themselves() {
        let (ann, ben, other) = (name("ann", "0123456789ab"), name("ben", "0123456789ab"), name("ben", "ba9876543210"));
        assert!(may_reach(&ann, &ben) && may_reach("ann", "ben") && may_reach("ann", &ben) && may_reach("demo-ann", "ben"));
        for reached in [&other, "ben", "", "demo-", "____system", "systemcmdonline", "demo-0123456789ab", "x-0123456789ab"] {
            assert!(!may_reach(&ann, reached), "{reached}");
        }
        for named in [format!("demo-bob@{ann}"), "demo-bob|x-0123456789ab".to_owned()] {
            assert!(!may_reach(&ann, &named), "{named}: an agent channel, and one of customer service, with somebody else");
        }
        assert!(may_reach("demo-0b0e8400-e29b-41d4-a716-446655440000", "ben"), "a user of an application");
    }
}
