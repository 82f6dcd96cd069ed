//! Reasons for refused messages, in plain words. Does no I/O.

use wk_telemetry::trace::HOOK;
use wk_types::Reason;

use super::lang::{Lang, texts};
use super::names;

texts! {
    refused_no_member(who, place) = "{who} is not a member of {place}", "{who} 不是 {place} 的成员";
    refused_denied(who, place) = "{who} is on the deny list of {place}", "{who} 在 {place} 的黑名单中";
    refused_not_allowed(who, place) = "{who} is not on the allow list of {place}", "{who} 不在 {place} 的白名单中";
    refused_by_rule(who, place) = "a plugin, your hook or the demo does not let {who} write to {place}", "插件、钩子或演示不允许 {who} 向 {place} 发送";
    refused_by_plugin(plugin, who, place) = "plugin {plugin} does not let {who} write to {place}", "插件 {plugin} 不允许 {who} 向 {place} 发送";
    refused_by_hook(who, place) = "your hook does not let {who} write to {place}", "钩子不允许 {who} 向 {place} 发送";
    refused_by_silence(plugin) = "plugin {plugin} does not answer, and its sender may try again", "插件 {plugin} 没有响应，发送者可重试";
    refused_no_channel(place) = "there is no channel {place}", "没有频道 {place}";
    refused_bad_id(place) = "{place} is not a valid channel id", "{place} 不是有效的频道 ID";
    refused_no_messages(place) = "{place} takes no messages", "{place} 不接受消息";
    refused_banned(place) = "{place} is banned", "{place} 已被封禁";
    refused_closed(place) = "{place} is closed", "{place} 已解散";
    refused_muted(who) = "{who} is muted", "{who} 已被禁言";
    refused_garbled(who) = "what {who} sent cannot be decrypted or read", "{who} 发送的内容无法解密或读取";
    refused_too_much(who) = "{who} sent too much at once", "{who} 发送过于频繁";
    refused_no_time(who) = "this node could not take it in time, and {who} was told to send it again", "本节点未能及时处理，已提示 {who} 重新发送";
    refused_other(code) = "reason {code}", "原因 {code}";
    refused_sender = "its sender", "发送者";
    refused_place = "its channel", "该频道";
}

/// Sender and channel of a message, and who refused it. Empty: unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Whose<'a> {
    pub sender: &'a str,
    pub channel: &'a str,
    /// Name of a plugin, or [`HOOK`].
    pub by: &'a str,
}

/// Describes the reason: `ann is not a member of team`.
pub(super) fn told(t: Lang, reason: Reason, of: Whose<'_>) -> String {
    let known = |name: &str, other: &str| if name.is_empty() { other.to_owned() } else { names::name(name) };
    let (who, place) = (known(of.sender, t.refused_sender()), known(of.channel, t.refused_place()));
    match reason {
        _ if of.by == HOOK => t.refused_by_hook(who, place),
        Reason::SYSTEM_ERROR if !of.by.is_empty() => t.refused_by_silence(names::name(of.by)),
        _ if !of.by.is_empty() => t.refused_by_plugin(names::name(of.by), who, place),
        Reason::SUBSCRIBER_NOT_EXIST => t.refused_no_member(who, place),
        Reason::IN_BLACKLIST => t.refused_denied(who, place),
        Reason::NOT_IN_WHITELIST => t.refused_not_allowed(who, place),
        Reason::NOT_ALLOW_SEND => t.refused_by_rule(who, place),
        Reason::CHANNEL_NOT_EXIST => t.refused_no_channel(place),
        Reason::CHANNEL_ID_ERROR => t.refused_bad_id(place),
        Reason::NOT_SUPPORT_CHANNEL_TYPE => t.refused_no_messages(place),
        Reason::BAN => t.refused_banned(place),
        Reason::DISBAND => t.refused_closed(place),
        Reason::SEND_BAN => t.refused_muted(who),
        Reason::PAYLOAD_DECODE_ERROR => t.refused_garbled(who),
        Reason::RATE_LIMIT => t.refused_too_much(who),
        Reason::SYSTEM_ERROR => t.refused_no_time(who),
        other => t.refused_other(other.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_whom_it_is_about_as_far_as_that_is_known() {
        let t = Lang::English;
        let of = Whose { sender: "ann", channel: "team", by: "" };
        let filter = Whose { by: "wk.plugin.wordfilter", ..of };
        assert_eq!(told(t, Reason::NOT_ALLOW_SEND, filter), "plugin wk.plugin.wordfilter does not let ann write to team");
        assert_eq!(told(t, Reason::NOT_ALLOW_SEND, Whose { by: HOOK, ..of }), "your hook does not let ann write to team");
        assert_eq!(told(t, Reason::SUBSCRIBER_NOT_EXIST, of), "ann is not a member of team");
        assert_eq!(told(t, Reason::SUBSCRIBER_NOT_EXIST, Whose::default()), "its sender is not a member of its channel");
        assert_eq!(told(t, Reason(77), of), "reason 77");
    }
}
