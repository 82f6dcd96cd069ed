//! Sentences about the actions of operators and backends ([`Action`]), in every language.

use askama::filters::{Escaper as _, Html};
use wk_business::actions::{Access, Action, Channel, Device, Id, List, Plugin, Process, Term, Text, User, Users, Webhook, With};
use wk_business::operators::Rights;
use wk_types::ChannelType;
use wk_types::channel::person_parts;

use super::lang::{Lang, texts};
use super::operators::may;
use super::users::{address_of, device};
use super::visit::Order;
use super::{names, path};

/// Defines the sentences in both languages.
macro_rules! sentences {
    ($($kind:ident { $($value:ident),* } = $en:literal, $zh:literal;)+) => {
        fn sentence(action: &Action, how: How) -> String {
            match action {
                $(Action::$kind { $($value),* } => {
                    $(let $value = $value.said(how);)*
                    match how.t {
                        Lang::English => format!($en),
                        Lang::Chinese => format!($zh),
                    }
                })+
            }
        }
    };
}

sentences! {
    Ban { user, term } = "banned {user}{term}", "封禁 {user}{term}";
    Unban { user } = "lifted the ban of {user}", "解除封禁 {user}";
    Mute { user, term } = "muted {user}{term}", "禁言 {user}{term}";
    Unmute { user } = "let {user} speak again", "解除禁言 {user}";
    Kick { user } = "disconnected {user}", "踢出 {user}";
    LogOut { user, device } = "logged {user} out: {device}", "登出 {user}：{device}";
    Erase { user } = "asked to erase {user}", "请求清除 {user}";
    Erased { user } = "erased {user}", "已清除 {user}";
    AddSystem { users } = "made system accounts of {users}", "设为系统账号：{users}";
    RemoveSystem { users } = "took {users} off the system accounts", "取消系统账号：{users}";
    Send { channel, sender } = "sent a message to {channel} as {sender}", "以 {sender} 的身份向 {channel} 发送消息";

    MakeChannel { channel } = "made channel {channel}", "创建频道 {channel}";
    SetChannel { channel, with } = "changed channel {channel}{with}", "更改频道 {channel}{with}";
    DeleteChannel { channel } = "deleted channel {channel}", "删除频道 {channel}";
    BanChannel { channel, term } = "banned channel {channel}{term}", "封禁频道 {channel}{term}";
    UnbanChannel { channel } = "lifted the ban of channel {channel}", "解除封禁频道 {channel}";
    AddTo { list, channel, users } = "added {users} to the {list} of {channel}", "将 {users} 加入 {channel} 的{list}";
    RemoveFrom { list, channel, users } = "removed {users} from the {list} of {channel}", "将 {users} 移出 {channel} 的{list}";
    SetList { list, channel, users } = "replaced the {list} of {channel} by {users}", "将 {channel} 的{list}替换为 {users}";
    EmptyList { list, channel } = "emptied the {list} of {channel}", "清空 {channel} 的{list}";
    KeepMessages { channel, with } = "changed how long messages of {channel} are kept{with}", "更改 {channel} 的消息保留时间{with}";
    RecallMessage { seq, sender, channel, id } = "recalled message {seq} of {sender} in {channel}{id}", "撤回 {channel} 中 {sender} 的消息 {seq}{id}";
    DeleteMessage { seq, sender, channel, id } = "deleted message {seq} of {sender} in {channel}{id}", "删除 {channel} 中 {sender} 的消息 {seq}{id}";
    DeleteMessages { channel, with } = "deleted messages of {channel}{with}", "删除 {channel} 的消息{with}";
    DeleteOldMessages { channel, days } = "deleted messages of {channel} that were older than {days} days", "删除 {channel} 中早于 {days} 天的消息";
    ReadTexts { channel } = "read the texts of {channel}", "查看 {channel} 的消息内容";

    SignIn { address } = "signed in from {address}", "登录，来自 {address}";
    TrySignIn { name, address } = "tried to sign in as {name} from {address}", "尝试以 {name} 登录，来自 {address}";
    SetPassword { name } = "gave {name} a new password", "重设 {name} 的密码";
    SetOwnPassword {} = "changed the own password", "修改自己的密码";
    MakeOperator { name, rights } = "made {name} an operator: {rights}", "创建操作员 {name}：{rights}";
    ChangeOperator { name, rights } = "changed operator {name}: {rights}", "更改操作员 {name}：{rights}";
    ResetOperator { name, rights } = "gave operator {name} a new password, and changed the rights: {rights}", "重设操作员 {name} 的密码并更改权限：{rights}";
    RemoveOperator { name } = "removed operator {name}", "移除操作员 {name}";

    InstallPlugin { address } = "installed a plugin from {address}", "安装插件，来自 {address}";
    ConfigurePlugin { plugin } = "configured plugin {plugin}", "配置插件 {plugin}";
    RestartPlugin { plugin } = "restarted plugin {plugin}", "重启插件 {plugin}";
    EnablePlugin { plugin } = "started plugin {plugin}", "启用插件 {plugin}";
    DisablePlugin { plugin } = "stopped plugin {plugin}", "停用插件 {plugin}";
    RemovePlugin { plugin } = "removed plugin {plugin}", "卸载插件 {plugin}";
    BindPlugin { plugin, user } = "gave {user} plugin {plugin}", "为 {user} 绑定插件 {plugin}";
    UnbindPlugin { plugin, user } = "took plugin {plugin} from {user}", "解除 {user} 的插件 {plugin}";
    TestWebhook { webhook } = "tested webhook {webhook}", "测试 Webhook {webhook}";
    ReplayWebhook { webhook } = "sent old messages to webhook {webhook} again", "向 Webhook {webhook} 重放消息";
    SkipWebhook { webhook } = "skipped what waited for webhook {webhook}", "跳过 Webhook {webhook} 的积压";
    RetryWebhook { webhook } = "sent the dead letters of webhook {webhook} again", "重新发送 Webhook {webhook} 的死信";
    ForgetWebhook { webhook } = "removed the dead letters of webhook {webhook}", "删除 Webhook {webhook} 的死信";

    ReadConfiguration {} = "read the configuration again", "重新读取配置";
    SetLogLevel { level, process } = "set the log level of {process} to {level}", "将 {process} 的日志级别设为 {level}";
    TakeBundle {} = "downloaded the support bundle", "下载支持包";
    Upgrade {} = "upgraded the node", "升级节点";
    Scale { with } = "changed the number of workers{with}", "调整 worker 数量{with}";
    CancelOrder {} = "ended an order that was under way", "中止正在执行的操作";
    Restart { process } = "restarted {process}", "重启 {process}";
    Start { process } = "started {process}", "启动 {process}";
    Hold { process } = "held {process}", "保持 {process} 不动";
    Release { process } = "released {process}", "解除保持 {process}";
    Kill { process } = "killed {process}", "终止 {process}";
    Stop { process } = "stopped {process}", "停止 {process}";
    Roll { process } = "rolled {process}", "逐个替换 {process}";
    ResetCrashes { process } = "cleared the crash history of {process}", "清除 {process} 的崩溃记录";
    Signal { signal, process } = "sent signal {signal} to {process}", "向 {process} 发送信号 {signal}";
    ReplaceSupervisor {} = "replaced the supervisor", "更换 supervisor";

    Plain { text } = "{text}", "{text}";
    Request { path, with } = "called {path}{with}", "调用 {path}{with}";
}

texts! {
    action_for(time) = " for {time}", "，时长 {time}";
    action_because(why) = ", because: {why}", "，原因：{why}";
    action_more(count) = " and {count} more", "以及另外 {count} 个";
    action_comma = ", ", "、";
    action_with(what) = ": {what}", "：{what}";
    action_members = "members", "成员名单";
    action_allowed = "allow list", "白名单";
    action_denied = "deny list", "黑名单";
    action_all_devices = "all devices", "所有设备";
}

/// Output format of a sentence: plain text, or HTML with links.
#[derive(Debug, Clone, Copy)]
struct How {
    t: Lang,
    html: bool,
}

impl How {
    fn text(self, text: &str) -> String {
        if !self.html {
            return text.to_owned();
        }
        let mut escaped = String::new();
        Html.write_escaped_str(&mut escaped, &names::shown(text)).expect("writing to a string cannot fail");
        escaped
    }

    fn link(self, text: &str, href: &str) -> String {
        let text = self.text(text);
        // `path` has already escaped the address.
        if self.html { format!("<a href=\"{href}\"><bdi>{text}</bdi></a>") } else { text }
    }
}

/// A value that can be part of a sentence.
trait Said {
    fn said(&self, how: How) -> String;
}

/// Implements [`Said`] for types that wrap a string.
macro_rules! named {
    ($($name:ident |$text:ident, $how:ident| $said:expr;)+) => {$(
        impl Said for $name {
            fn said(&self, $how: How) -> String {
                let $text = &*self.0;
                $said
            }
        }
    )+};
}

named! {
    Text |text, how| how.text(text);
    User |uid, how| if uid.is_empty() { how.t.message_backend().to_owned() } else { how.link(uid, &address_of(uid)) };
    Id |id, how| if how.html { String::new() } else { format!(" ({id})") };
    Plugin |no, how| how.link(no, &path(&["extensions", "plugins", no]));
    Webhook |name, how| how.link(name, &path(&["extensions", "webhooks", name]));
    Process |names, how| match names {
        "" => how.t.everything().to_owned(),
        names => names.split(", ").map(|name| how.link(name, &path(&["processes", name]))).collect::<Vec<_>>().join(how.t.action_comma()),
    };
    Access |rights, how| may(how.t, &Rights::parse(rights));
    With |text, how| if text.is_empty() { String::new() } else { how.t.action_with(how.text(text)) };
    List |list, how| match list {
        "allowed" => how.t.action_allowed(),
        "denied" => how.t.action_denied(),
        _ => how.t.action_members(),
    }.to_owned();
}

impl Said for Users {
    fn said(&self, how: How) -> String {
        let named: Vec<String> = self.named.iter().map(|user| user.said(how)).collect();
        let mut text = named.join(how.t.action_comma());
        text.extend((self.more > 0).then(|| how.t.action_more(self.more)));
        text
    }
}

impl Said for Channel {
    fn said(&self, how: How) -> String {
        let href = path(&["channels", &self.r#type.to_string(), &self.id]);
        match (ChannelType(self.r#type), person_parts(&self.id)) {
            (ChannelType::PERSON, Some((a, b))) => how.link(&format!("{a} · {b}"), &href),
            (ChannelType::PERSON, None) => User::from(&*self.id).said(how),
            (ChannelType::GROUP, _) => how.link(&self.id, &href),
            // A group may have the same id, so add the type.
            (other, _) => how.link(&format!("{}/{}", other.0, self.id), &href),
        }
    }
}

impl Said for Device {
    fn said(&self, how: How) -> String {
        u32::try_from(self.0).map_or_else(|_| how.t.action_all_devices().to_owned(), |flag| device(how.t, flag))
    }
}

/// Reads the duration and reason of a ban or mute from a form (`templates/bar_fields.html`).
pub(super) fn term(order: &Order) -> Term {
    let hours: u64 = order.field("hours").parse().unwrap_or(0);
    Term { seconds: hours.saturating_mul(3_600), reason: order.field("reason").trim().to_owned() }
}

impl Said for Term {
    fn said(&self, how: How) -> String {
        let mut text = String::new();
        text.extend((self.seconds > 0).then(|| how.t.action_for(how.t.span(self.seconds.saturating_mul(1_000)))));
        text.extend((!self.reason.is_empty()).then(|| how.t.action_because(how.text(&self.reason))));
        text
    }
}

/// Returns the sentence of an action, without the author: `banned eve for 24 h, because: spam`.
pub fn told(action: &Action, t: Lang) -> String {
    sentence(action, How { t, html: false })
}

/// Returns the sentence for the ledger, which has one language for all readers.
pub fn in_english(action: &Action) -> String {
    told(action, Lang::English)
}

/// Returns the same sentence as HTML, in which names are links to their pages.
pub fn html(action: &Action, t: Lang) -> String {
    sentence(action, How { t, html: true })
}

#[cfg(test)]
mod tests {
    use wk_business::actions::NAMES_MAX;

    use super::*;

    #[test]
    fn each_language_has_a_sentence_of_its_own_with_names_that_lead_to_their_pages() {
        let ban = Action::Ban { user: "eve".into(), term: Term { seconds: 86_400, reason: "spam".into() } };
        assert_eq!(told(&ban, Lang::English), "banned eve for 24 h, because: spam");
        assert_eq!(told(&ban, Lang::Chinese), "封禁 eve，时长 24 小时，原因：spam");
        assert_eq!(html(&ban, Lang::English), "banned <a href=\"/web/users/eve\"><bdi>eve</bdi></a> for 24 h, because: spam");
        let made = Action::MakeOperator { name: "carl".into(), rights: "*:r,people:rw,texts:none".into() };
        assert_eq!(told(&made, Lang::English), "made carl an operator: people; reads no messages");
        let channel = Channel { id: "berlin-football".into(), r#type: 2 };
        let deleted = Action::DeleteMessage { seq: "73".into(), sender: "viktor.graf".into(), channel, id: "5".into() };
        assert_eq!(told(&deleted, Lang::English), "deleted message 73 of viktor.graf in berlin-football (5)");
        assert!(html(&deleted, Lang::English).ends_with("<bdi>berlin-football</bdi></a>"));
        assert_eq!(told(&Action::LogOut { user: "ann".into(), device: Device(-1) }, Lang::English), "logged ann out: all devices");
    }

    #[test]
    fn names_of_strangers_stay_text() {
        let bad = "<img src=x>\"'&\u{202E}";
        let uids: Vec<String> = (0..NAMES_MAX + 5).map(|n| format!("{bad}{n}")).collect();
        let action = Action::AddTo { list: "denied".into(), channel: Channel { id: bad.into(), r#type: 4 }, users: Users::of(&uids) };
        let said = html(&action, Lang::English);
        assert!(!said.contains("<img") && !said.contains('\u{202E}') && said.contains(" and 5 more to the deny list of "), "{said}");
        let reason = Action::Mute { user: "a".into(), term: Term { seconds: 0, reason: bad.into() } };
        assert!(!html(&reason, Lang::English).contains("<img"));
    }
}
