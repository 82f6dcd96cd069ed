//! Reasons for refused messages, in plain words. Does no I/O.

use wk_telemetry::trace::BEFORE_SEND_HOOK;
use wk_types::Reason;

use crate::lang::{Lang, texts};
use crate::names;

texts! {
    refused_no_member(user, channel) = "{user} is not a member of {channel}", "{user} 不是 {channel} 的成员";
    refused_denied(user, channel) = "{user} is on the deny list of {channel}", "{user} 在 {channel} 的黑名单中";
    refused_not_allowed(user, channel) = "{user} is not on the allow list of {channel}",
        "{user} 不在 {channel} 的白名单中";
    refused_by_rule(user, channel) = "a plugin, your hook or the demo does not let {user} write to {channel}",
        "插件、钩子或演示不允许 {user} 向 {channel} 发送";
    refused_by_plugin(plugin, user, channel) = "plugin {plugin} does not let {user} write to {channel}",
        "插件 {plugin} 不允许 {user} 向 {channel} 发送";
    refused_by_hook(user, channel) = "your hook does not let {user} write to {channel}",
        "钩子不允许 {user} 向 {channel} 发送";
    refused_plugin_timeout(plugin) = "plugin {plugin} is not responding; the sender may retry",
        "插件 {plugin} 没有响应，发送者可重试";
    refused_no_channel(channel) = "there is no channel {channel}", "没有频道 {channel}";
    refused_bad_id(channel) = "{channel} is not a valid channel id", "{channel} 不是有效的频道 ID";
    refused_channel_type(channel) = "{channel} does not accept messages", "{channel} 不接受消息";
    refused_banned(channel) = "{channel} is banned", "{channel} 已被封禁";
    refused_disbanded(channel) = "{channel} is disbanded", "{channel} 已解散";
    refused_muted(user) = "{user} is muted", "{user} 已被禁言";
    refused_undecodable(user) = "the message from {user} cannot be decrypted or decoded",
        "{user} 发送的内容无法解密或读取";
    refused_rate_limit(user) = "{user} exceeded the rate limit", "{user} 发送过于频繁";
    refused_timeout(user) = "it timed out on this node, and {user} was told to retry",
        "本节点未能及时处理，已提示 {user} 重新发送";
    refused_other(code) = "reason {code}", "原因 {code}";
    unknown_sender = "its sender", "发送者";
    unknown_channel = "its channel", "该频道";
}

/// Sender and channel of a message, and who refused it. Empty: unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RefusalContext<'a> {
    pub sender: &'a str,
    pub channel: &'a str,
    /// Name of a plugin, or [`BEFORE_SEND_HOOK`].
    pub refused_by: &'a str,
}

/// Describes the reason: `ann is not a member of team`.
pub(super) fn describe_refusal(t: Lang, reason: Reason, context: RefusalContext<'_>) -> String {
    let sender = name_or(context.sender, t.unknown_sender());
    let channel = name_or(context.channel, t.unknown_channel());
    match reason {
        _ if context.refused_by == BEFORE_SEND_HOOK => t.refused_by_hook(sender, channel),
        Reason::SYSTEM_ERROR if !context.refused_by.is_empty() => {
            t.refused_plugin_timeout(names::inline_name(context.refused_by))
        }
        _ if !context.refused_by.is_empty() => {
            t.refused_by_plugin(names::inline_name(context.refused_by), sender, channel)
        }
        Reason::SUBSCRIBER_NOT_EXIST => t.refused_no_member(sender, channel),
        Reason::IN_BLACKLIST => t.refused_denied(sender, channel),
        Reason::NOT_IN_WHITELIST => t.refused_not_allowed(sender, channel),
        Reason::NOT_ALLOW_SEND => t.refused_by_rule(sender, channel),
        Reason::CHANNEL_NOT_EXIST => t.refused_no_channel(channel),
        Reason::CHANNEL_ID_ERROR => t.refused_bad_id(channel),
        Reason::NOT_SUPPORT_CHANNEL_TYPE => t.refused_channel_type(channel),
        Reason::BAN => t.refused_banned(channel),
        Reason::DISBAND => t.refused_disbanded(channel),
        Reason::SEND_BAN => t.refused_muted(sender),
        Reason::PAYLOAD_DECODE_ERROR => t.refused_undecodable(sender),
        Reason::RATE_LIMIT => t.refused_rate_limit(sender),
        Reason::SYSTEM_ERROR => t.refused_timeout(sender),
        other => t.refused_other(other.0),
    }
}

fn name_or(name: &str, fallback: &str) -> String {
    if name.is_empty() { fallback.to_owned() } else { names::inline_name(name) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_sender_and_channel_if_known() {
        let t = Lang::English;
        let context = RefusalContext { sender: "ann", channel: "team", refused_by: "" };
        let by_plugin = RefusalContext { refused_by: "wk.plugin.wordfilter", ..context };
        assert_eq!(
            describe_refusal(t, Reason::NOT_ALLOW_SEND, by_plugin),
            "plugin wk.plugin.wordfilter does not let ann write to team"
        );
        assert_eq!(
            describe_refusal(t, Reason::NOT_ALLOW_SEND, RefusalContext { refused_by: BEFORE_SEND_HOOK, ..context }),
            "your hook does not let ann write to team"
        );
        assert_eq!(describe_refusal(t, Reason::SUBSCRIBER_NOT_EXIST, context), "ann is not a member of team");
        assert_eq!(
            describe_refusal(t, Reason::SUBSCRIBER_NOT_EXIST, RefusalContext::default()),
            "its sender is not a member of its channel"
        );
        assert_eq!(describe_refusal(t, Reason(77), context), "reason 77");
    }
}
