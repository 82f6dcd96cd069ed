//! Advice for refused messages. Does no I/O.

use wk_proto::lifecycle::v1::RefusedMessage;
use wk_telemetry::trace::BEFORE_SEND_HOOK;
use wk_types::{ChannelType, Reason};

use super::refusal_reason;
use crate::lang::{Lang, texts};
use crate::names::path;

texts! {
    advice_add_member(user, channel) = "Add {user} to {channel}", "将 {user} 加入 {channel}";
    advice_deny_list = "View the deny list", "查看拒绝名单";
    advice_allow_list = "View the allow list", "查看允许名单";
    advice_channel = "Open the channel to change that", "打开频道进行更改";
    advice_muted = "Open the user's page to unmute", "打开用户以解除禁言";
    advice_extensions = "View plugins and hooks", "查看插件和钩子";
    advice_plugin = "View the plugin", "查看插件";
    advice_retry = "It can be sent again.", "可以重新发送。";
}

/// An action that helps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Advice {
    /// Add the sender to the members.
    AddMember,
    /// Open a page that shows the cause: label and URL.
    OpenPage(&'static str, String),
    /// The operator can do nothing, but the sender can try again.
    Retry,
}

pub(super) fn advice_for(t: Lang, refusal: &RefusedMessage) -> Option<Advice> {
    let from_uid = &*refusal.from_uid;
    let channel_id = &*refusal.channel_id;
    let kind = refusal.channel_type;
    let channel = path(&["channels", &kind.to_string(), channel_id]);
    let (text, href) = match refusal_reason(refusal) {
        _ if !refusal.by.is_empty() && refusal.by != BEFORE_SEND_HOOK => {
            (t.advice_plugin(), path(&["extensions", "plugins", &refusal.by]))
        }
        _ if from_uid.is_empty() || channel_id.is_empty() => return None,
        Reason::SUBSCRIBER_NOT_EXIST if kind != u32::from(ChannelType::PERSON.0) => return Some(Advice::AddMember),
        Reason::IN_BLACKLIST => (t.advice_deny_list(), format!("{channel}?list=denied")),
        Reason::NOT_IN_WHITELIST => (t.advice_allow_list(), format!("{channel}?list=allowed")),
        Reason::BAN | Reason::DISBAND => (t.advice_channel(), channel),
        Reason::SEND_BAN => (t.advice_muted(), path(&["users", from_uid])),
        Reason::NOT_ALLOW_SEND => (t.advice_extensions(), "/web/extensions".to_owned()),
        Reason::RATE_LIMIT | Reason::SYSTEM_ERROR => return Some(Advice::Retry),
        _ => return None,
    };
    Some(Advice::OpenPage(text, href))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_refusal_reason_has_matching_advice() {
        let refused = |reason: Reason, (id, kind): (&str, u32)| RefusedMessage {
            from_uid: "ann".into(),
            channel_id: id.into(),
            channel_type: kind,
            reason: reason.0.into(),
            ..RefusedMessage::default()
        };
        let advise = |reason, channel| advice_for(Lang::English, &refused(reason, channel));
        let filtered = RefusedMessage { by: "wk.plugin.filter".into(), ..refused(Reason::NOT_ALLOW_SEND, ("team", 2)) };
        let plugin = Advice::OpenPage("View the plugin", "/web/extensions/plugins/wk.plugin.filter".into());
        assert_eq!(advice_for(Lang::English, &filtered), Some(plugin));
        let href = |reason| match advise(reason, ("team", 2)) {
            Some(Advice::OpenPage(_, href)) => href,
            other => format!("{other:?}"),
        };
        assert_eq!(advise(Reason::SUBSCRIBER_NOT_EXIST, ("team", 2)), Some(Advice::AddMember));
        assert_eq!(href(Reason::IN_BLACKLIST), "/web/channels/2/team?list=denied");
        assert_eq!(
            (href(Reason::SEND_BAN), href(Reason::BAN)),
            ("/web/users/ann".to_owned(), "/web/channels/2/team".to_owned())
        );
        assert_eq!(advise(Reason::RATE_LIMIT, ("team", 2)), Some(Advice::Retry));
        // A person channel has no members, and neither has an unknown channel.
        assert_eq!(
            (advise(Reason::SUBSCRIBER_NOT_EXIST, ("ben", 1)), advise(Reason::SUBSCRIBER_NOT_EXIST, ("", 0))),
            (None, None)
        );
    }
}
