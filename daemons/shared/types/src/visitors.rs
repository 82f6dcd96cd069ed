//! Visitors of a customer service: users who log in without a token while other users need one.

use crate::channel::ChannelType;

/// Recognises visitors by the suffix of their uids. By default there are no visitors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Visitors(Box<str>);

impl Visitors {
    /// Treats users with this uid suffix as visitors. An empty suffix means that there are none.
    pub fn with_suffix(suffix: &str) -> Self {
        Self(suffix.into())
    }

    /// True when this user is a visitor.
    pub fn is_visitor(&self, uid: &str) -> bool {
        !self.0.is_empty() && uid.ends_with(&*self.0)
    }
}

/// True if a visitor without a token may write to this channel. The visitor's own customer service channel is allowed.
/// So are channels with a member list, because only backends can add members, and membership is checked later.
pub fn can_write(visitor: &str, kind: ChannelType, channel_id: &str) -> bool {
    match kind {
        ChannelType::CUSTOMER_SERVICE => channel_id.split_once('|').is_some_and(|(owner, _)| owner == visitor),
        // These channels have no member list, so anybody who claims a visitor's uid could write to them.
        ChannelType::PERSON | ChannelType::AGENT | ChannelType::INFO => false,
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn visitors_write_to_their_service_and_where_they_are_members() {
        let visitor = "v1___vstr";
        for (kind, id, expected) in [
            (ChannelType::CUSTOMER_SERVICE, "v1___vstr|shop", true),
            (ChannelType::CUSTOMER_SERVICE, "v2___vstr|shop", false),
            (ChannelType::CUSTOMER_SERVICE, "v1___vstr", false),
            (ChannelType::VISITORS, "v1___vstr", true),
            (ChannelType::GROUP, "g1", true),
            (ChannelType::PERSON, "ann", false),
            (ChannelType::AGENT, "v1___vstr@ann", false),
            (ChannelType::INFO, "news", false),
        ] {
            assert_eq!(can_write(visitor, kind, id), expected, "{kind:?} {id}");
        }
        let visitors = Visitors::with_suffix("___vstr");
        assert!(visitors.is_visitor(visitor));
        assert!(!visitors.is_visitor("ann"));
        assert!(!Visitors::default().is_visitor(visitor));
    }
}
