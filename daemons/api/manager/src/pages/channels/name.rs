//! Converts between channel ids and the names that pages show. For example, the one-to-one chat `ben@ann` is shown as
//! `ann · ben`.

use wk_business::audit_actions::Channel;
use wk_proto::cluster::v1 as pb;
use wk_types::channel::{SYSTEM_UID, person_channel_id, split_person_id};
use wk_types::{ChannelKey, ChannelType};

use super::texts::ChannelTexts;
use crate::names::{display_name, path};

/// A channel shown on a page. A channel of type 1 is either a one-to-one chat (a *pair*), or holds the allow and deny
/// lists of one user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ChannelName {
    pub(super) id: String,
    pub(super) kind: ChannelType,
}

impl ChannelName {
    /// Reads a channel from a URL or a form. The names of a pair may have any order.
    pub(super) fn parse(kind: &str, id: &str) -> Option<Self> {
        let kind = ChannelType(kind.parse().ok().filter(|kind| *kind > 0)?);
        let id = match split_person_id(id) {
            Some((a, b)) if kind == ChannelType::PERSON => person_channel_id(a, b),
            _ => id.to_owned(),
        };
        if id.is_empty() { None } else { Some(Self { id, kind }) }
    }

    pub(super) fn from_ref(channel: pb::ChannelRef) -> Self {
        Self { id: channel.id, kind: ChannelType(u8::try_from(channel.r#type).unwrap_or(0)) }
    }

    /// Returns the two users of a person channel, sorted by name.
    pub(super) fn user_pair(&self) -> Option<(&str, &str)> {
        if self.kind != ChannelType::PERSON {
            return None;
        }
        let (a, b) = split_person_id(&self.id)?;
        Some(if a < b { (a, b) } else { (b, a) })
    }

    /// Returns whether this channel only holds one user's allow and deny lists.
    pub(super) fn holds_only_access_lists(&self) -> bool {
        self.kind == ChannelType::PERSON && self.user_pair().is_none()
    }

    /// Returns whether a ban applies to this type (`docs/reference/semantics.md` §4.1).
    pub(super) fn supports_ban(&self) -> bool {
        ![1, 3, 6, 10, 11].contains(&self.kind.0)
    }

    /// Returns the name to show.
    pub(super) fn title(&self, t: ChannelTexts) -> String {
        match self.user_pair() {
            Some((a, b)) => format!("{} · {}", user_label(a, t), user_label(b, t)),
            None => display_name(&self.id),
        }
    }

    /// Returns the text that an operator must type before messages are deleted.
    pub(super) fn confirmation_text(&self) -> &str {
        self.user_pair().map_or(&self.id, |(a, _)| a)
    }

    /// Checks the typed text, which may be the name as stored or as shown.
    pub(super) fn is_confirmed(&self, typed: &str) -> bool {
        [self.confirmation_text().trim(), display_name(self.confirmation_text()).as_str()].contains(&typed.trim())
    }

    pub(super) fn href(&self) -> String {
        path(&["channels", &self.kind.0.to_string(), &self.id])
    }

    /// Returns the query that names the channel in the URL of one of its messages.
    pub(super) fn query_string(&self) -> String {
        let query = form_urlencoded::Serializer::new(String::new())
            .append_pair("channel", &self.id)
            .append_pair("type", &self.kind.0.to_string())
            .finish();
        format!("?{query}")
    }

    pub(super) fn key(&self) -> ChannelKey {
        ChannelKey::new(&*self.id, self.kind)
    }

    /// Returns the channel as the audit log stores it.
    pub(super) fn to_audit_channel(&self) -> Channel {
        Channel { id: self.id.clone(), r#type: self.kind.0 }
    }

    pub(super) fn to_ref(&self) -> pb::ChannelRef {
        pb::ChannelRef { id: self.id.clone(), r#type: self.kind.0.into() }
    }
}

/// Returns the name of a user to show in a sentence. The system account is shown as "the server".
pub(super) fn user_label(uid: &str, t: ChannelTexts) -> String {
    if uid.is_empty() || uid == SYSTEM_UID { t.system_sender().to_owned() } else { display_name(uid) }
}

/// Returns the name of a channel type.
pub(super) fn type_name(kind: u8, t: ChannelTexts) -> String {
    let label = match kind {
        1 => t.type_person(),
        2 => t.type_group(),
        3 => t.type_service(),
        4 => t.type_community(),
        5 => t.type_topic(),
        6 => t.type_info(),
        7 => t.type_data(),
        8 => t.type_temporary(),
        9 => t.type_live(),
        10 => t.type_visitors(),
        11 => t.type_agent(),
        12 => t.type_agents(),
        other => return t.type_other(other),
    };
    label.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lang::Lang;

    const EN: ChannelTexts = ChannelTexts(Lang::English);

    #[test]
    fn person_channel_name_ignores_uid_order() {
        let first = ChannelName::parse("1", "ann@ben").unwrap();
        let second = ChannelName::parse("1", "ben@ann").unwrap();
        assert_eq!(first, second);
        assert_eq!((first.title(EN).as_str(), first.confirmation_text()), ("ann · ben", "ann"));
        assert!(!first.supports_ban());
        assert!(!first.holds_only_access_lists());
        let lists = ChannelName::parse("1", "ann").unwrap();
        assert!(lists.holds_only_access_lists());
        assert_eq!(lists.title(EN), "ann");
        let topic = ChannelName::parse("5", "a@b").unwrap();
        assert_eq!((topic.title(EN).as_str(), topic.user_pair()), ("a@b", None));
        let hidden = ChannelName::parse("2", "te\u{200B}am").unwrap();
        assert_eq!(hidden.title(EN), "te⟨200B⟩am");
        assert!(hidden.is_confirmed("te⟨200B⟩am"));
        assert!(hidden.is_confirmed("te\u{200B}am"));
        assert!(!hidden.is_confirmed("team"));
        assert_eq!(
            [
                ChannelName::parse("0", "a"),
                ChannelName::parse("x", "a"),
                ChannelName::parse("300", "a"),
                ChannelName::parse("2", "")
            ],
            [None, None, None, None]
        );
    }
}
