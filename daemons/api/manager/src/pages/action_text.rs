//! Sentences about the actions of operators and backends ([`Action`]), in every language.

use askama::filters::{Escaper as _, Html};
use wk_business::audit_actions::{
    Action, Channel, Details, Device, ListName, MessageRef, OperatorRights, Plugin, Process, RestrictionTerms, Text,
    TextSearch, User, Users, Webhook,
};
use wk_business::operators::Rights;
use wk_types::ChannelType;
use wk_types::channel::split_person_id;

use super::context::PostedForm;
use super::operators::describe_rights;
use super::users::{device_name, user_url};
use crate::lang::{Lang, texts};
use crate::names;
use crate::names::path;

/// Defines the sentences in both languages.
macro_rules! sentences {
    ($($kind:ident { $($value:ident),* } = $en:literal, $zh:literal;)+) => {
        fn sentence(action: &Action, style: Style) -> String {
            match action {
                $(Action::$kind { $($value),* } => {
                    $(let $value = $value.render(style);)*
                    match style.t {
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
    Unban { user } = "unbanned {user}", "解除封禁 {user}";
    Mute { user, term } = "muted {user}{term}", "禁言 {user}{term}";
    Unmute { user } = "unmuted {user}", "解除禁言 {user}";
    Kick { user } = "disconnected {user}", "踢出 {user}";
    LogOut { user, device } = "logged {user} out: {device}", "登出 {user}：{device}";
    Erase { user } = "requested the erasure of {user}", "请求清除 {user}";
    Erased { user } = "erased {user}", "已清除 {user}";
    AddSystem { users } = "added {users} to the system accounts", "设为系统账号：{users}";
    RemoveSystem { users } = "removed {users} from the system accounts", "取消系统账号：{users}";
    Send { channel, sender } = "sent a message to {channel} as {sender}", "以 {sender} 的身份向 {channel} 发送消息";

    MakeChannel { channel } = "created channel {channel}", "创建频道 {channel}";
    SetChannel { channel, with } = "changed channel {channel}{with}", "更改频道 {channel}{with}";
    DeleteChannel { channel } = "deleted channel {channel}", "删除频道 {channel}";
    BanChannel { channel, term } = "banned channel {channel}{term}", "封禁频道 {channel}{term}";
    UnbanChannel { channel } = "unbanned channel {channel}", "解除封禁频道 {channel}";
    AddTo { list, channel, users } = "added {users} to the {list} of {channel}", "将 {users} 加入 {channel} 的{list}";
    RemoveFrom { list, channel, users } = "removed {users} from the {list} of {channel}",
        "将 {users} 移出 {channel} 的{list}";
    SetList { list, channel, users } = "replaced the {list} of {channel} with {users}",
        "将 {channel} 的{list}替换为 {users}";
    EmptyList { list, channel } = "cleared the {list} of {channel}", "清空 {channel} 的{list}";
    KeepMessages { channel, with } = "changed the message retention of {channel}{with}",
        "更改 {channel} 的消息保留时间{with}";
    RecallMessage { seq, sender, channel, id } = "recalled message {seq} of {sender} in {channel}{id}",
        "撤回 {channel} 中 {sender} 的消息 {seq}{id}";
    DeleteMessage { seq, sender, channel, id } = "deleted message {seq} of {sender} in {channel}{id}",
        "删除 {channel} 中 {sender} 的消息 {seq}{id}";
    DeleteMessages { channel, with } = "deleted messages of {channel}{with}", "删除 {channel} 的消息{with}";
    DeleteOldMessages { channel, days } = "deleted messages of {channel} that were older than {days} days",
        "删除 {channel} 中早于 {days} 天的消息";
    ReadTexts { channel } = "viewed the message texts of {channel}", "查看 {channel} 的消息内容";
    SearchTexts { search } = "searched message texts{search}", "搜索消息内容{search}";

    SignIn { address } = "signed in from {address}", "登录，来自 {address}";
    TrySignIn { name, address } = "tried to sign in as {name} from {address}", "尝试以 {name} 登录，来自 {address}";
    SetPassword { name } = "reset the password of {name}", "重设 {name} 的密码";
    SetOwnPassword {} = "changed their own password", "修改自己的密码";
    MakeOperator { name, rights } = "created operator {name}: {rights}", "创建操作员 {name}：{rights}";
    ChangeOperator { name, rights } = "changed operator {name}: {rights}", "更改操作员 {name}：{rights}";
    ResetOperator { name, rights } = "reset the password of operator {name} and changed the permissions: {rights}",
        "重设操作员 {name} 的密码并更改权限：{rights}";
    RemoveOperator { name } = "removed operator {name}", "移除操作员 {name}";

    InstallPlugin { address } = "installed a plugin from {address}", "安装插件，来自 {address}";
    ConfigurePlugin { plugin, with } = "configured plugin {plugin}{with}", "配置插件 {plugin}{with}";
    RestartPlugin { plugin } = "restarted plugin {plugin}", "重启插件 {plugin}";
    EnablePlugin { plugin } = "enabled plugin {plugin}", "启用插件 {plugin}";
    DisablePlugin { plugin } = "disabled plugin {plugin}", "停用插件 {plugin}";
    RemovePlugin { plugin } = "removed plugin {plugin}", "卸载插件 {plugin}";
    BindPlugin { plugin, user } = "bound plugin {plugin} to {user}", "为 {user} 绑定插件 {plugin}";
    UnbindPlugin { plugin, user } = "unbound plugin {plugin} from {user}", "解除 {user} 的插件 {plugin}";
    TestWebhook { webhook } = "tested webhook {webhook}", "测试 Webhook {webhook}";
    ReplayWebhook { webhook } = "replayed messages to webhook {webhook}", "向 Webhook {webhook} 重放消息";
    SkipWebhook { webhook } = "skipped the backlog of webhook {webhook}", "跳过 Webhook {webhook} 的积压";
    RetryWebhook { webhook } = "retried the dead letters of webhook {webhook}", "重新发送 Webhook {webhook} 的死信";
    ForgetWebhook { webhook } = "discarded the dead letters of webhook {webhook}", "删除 Webhook {webhook} 的死信";

    ReadConfiguration {} = "reloaded the configuration", "重新读取配置";
    SetLogLevel { level, process } = "set the log level of {process} to {level}", "将 {process} 的日志级别设为 {level}";
    DrainNode { node } = "drained node {node}", "排空节点 {node}";
    ResumeNode { node } = "resumed node {node}", "恢复节点 {node}";
    TakeBundle {} = "downloaded the support bundle", "下载支持包";
    StartBackup { node, target, account } =
        "started a backup of all data on node {node} to {target}, as {account}",
        "以 {account} 身份在节点 {node} 上开始将全部数据备份到 {target}";
    Upgrade {} = "upgraded the node", "升级节点";
    Scale { with } = "changed the number of workers{with}", "调整 worker 数量{with}";
    CancelOrder {} = "cancelled a running operation", "中止正在执行的操作";
    Restart { process } = "restarted {process}", "重启 {process}";
    Start { process } = "started {process}", "启动 {process}";
    Hold { process } = "put {process} on hold", "保持 {process} 不动";
    Release { process } = "released {process}", "解除保持 {process}";
    Kill { process } = "killed {process}", "终止 {process}";
    Stop { process } = "stopped {process}", "停止 {process}";
    Roll { process } = "rolled {process}", "逐个替换 {process}";
    ResetCrashes { process } = "cleared the crash history of {process}", "清除 {process} 的崩溃记录";
    Signal { signal, process } = "sent signal {signal} to {process}", "向 {process} 发送信号 {signal}";
    ReplaceSupervisor {} = "re-executed the supervisor", "更换 supervisor";

    Plain { text } = "{text}", "{text}";
    Request { path, with } = "called {path}{with}", "调用 {path}{with}";
}

texts! {
    action_duration(time) = " for {time}", "，时长 {time}";
    action_because(reason) = ", reason: {reason}", "，原因：{reason}";
    action_more(count) = " and {count} more", "以及另外 {count} 个";
    action_comma = ", ", "、";
    action_details(details) = ": {details}", "：{details}";
    action_words(words) = " for “{words}”", "“{words}”";
    action_sender(name) = ", sender: {name}", "，发送者：{name}";
    action_channel(name) = ", channel: {name}", "，频道：{name}";
    action_members = "members", "成员名单";
    action_allowed = "allow list", "白名单";
    action_denied = "deny list", "黑名单";
    action_all_devices = "all devices", "所有设备";
}

/// Output format of a sentence: plain text, or HTML with links.
#[derive(Debug, Clone, Copy)]
struct Style {
    t: Lang,
    is_html: bool,
}

impl Style {
    fn escape(self, text: &str) -> String {
        if !self.is_html {
            return text.to_owned();
        }
        let mut escaped = String::new();
        Html.write_escaped_str(&mut escaped, &names::display_name(text)).expect("writing to a string cannot fail");
        escaped
    }

    fn link(self, text: &str, href: &str) -> String {
        let text = self.escape(text);
        // `path` has already escaped the URL.
        if self.is_html { format!("<a href=\"{href}\"><bdi>{text}</bdi></a>") } else { text }
    }
}

/// A value that can be part of a sentence.
trait Render {
    fn render(&self, style: Style) -> String;
}

/// Implements [`Render`] for types that wrap a string.
macro_rules! impl_render {
    ($($name:ident |$text:ident, $style:ident| $body:expr;)+) => {$(
        impl Render for $name {
            fn render(&self, $style: Style) -> String {
                let $text = &*self.0;
                $body
            }
        }
    )+};
}

impl_render! {
    Text |text, style| style.escape(text);
    User |uid, style| if uid.is_empty() { style.t.message_backend()
        .to_owned() } else { style.link(uid, &user_url(uid)) };
    MessageRef |id, style| if style.is_html { String::new() } else { format!(" ({id})") };
    Plugin |no, style| style.link(no, &path(&["extensions", "plugins", no]));
    Webhook |name, style| style.link(name, &path(&["extensions", "webhooks", name]));
    Process |names, style| match names {
        "" => style.t.all_processes().to_owned(),
        names => names.split(", ").map(|name| style.link(name, &path(&["processes", name]))).collect::<Vec<_>>()
            .join(style.t.action_comma()),
    };
    OperatorRights |rights, style| describe_rights(style.t, &Rights::parse(rights));
    Details |text, style| if text.is_empty() { String::new() } else { style.t.action_details(style.escape(text)) };
    ListName |list, style| match list {
        "allowed" => style.t.action_allowed(),
        "denied" => style.t.action_denied(),
        _ => style.t.action_members(),
    }.to_owned();
}

impl Render for Users {
    fn render(&self, style: Style) -> String {
        let rendered: Vec<String> = self.uids.iter().map(|user| user.render(style)).collect();
        let mut text = rendered.join(style.t.action_comma());
        if self.omitted > 0 {
            text.push_str(&style.t.action_more(self.omitted));
        }
        text
    }
}

impl Render for Channel {
    fn render(&self, style: Style) -> String {
        let href = path(&["channels", &self.r#type.to_string(), &self.id]);
        match (ChannelType(self.r#type), split_person_id(&self.id)) {
            (ChannelType::PERSON, Some((a, b))) => style.link(&format!("{a} · {b}"), &href),
            (ChannelType::PERSON, None) => User::from(&*self.id).render(style),
            (ChannelType::GROUP, _) => style.link(&self.id, &href),
            // A group may have the same id, so add the type.
            (other, _) => style.link(&format!("{}/{}", other.0, self.id), &href),
        }
    }
}

impl Render for TextSearch {
    fn render(&self, style: Style) -> String {
        let Self { words, sender, channel } = self;
        let mut text = String::new();
        if !words.is_empty() {
            text.push_str(&style.t.action_words(style.escape(words)));
        }
        if !sender.is_empty() {
            text.push_str(&style.t.action_sender(style.link(sender, &user_url(sender))));
        }
        if !channel.is_empty() {
            text.push_str(&style.t.action_channel(style.escape(channel)));
        }
        text
    }
}

impl Render for Device {
    fn render(&self, style: Style) -> String {
        u32::try_from(self.0)
            .map_or_else(|_| style.t.action_all_devices().to_owned(), |flag| device_name(style.t, flag))
    }
}

/// Reads the duration and reason of a ban or mute from a form (`templates/restriction_fields.html`).
pub(super) fn restriction_terms_from_form(form: &PostedForm) -> RestrictionTerms {
    let hours: u64 = form.field("hours").parse().unwrap_or(0);
    RestrictionTerms { seconds: hours.saturating_mul(3_600), reason: form.field("reason").trim().to_owned() }
}

impl Render for RestrictionTerms {
    fn render(&self, style: Style) -> String {
        let mut text = String::new();
        if self.seconds > 0 {
            text.push_str(&style.t.action_duration(style.t.duration(self.seconds.saturating_mul(1_000))));
        }
        if !self.reason.is_empty() {
            text.push_str(&style.t.action_because(style.escape(&self.reason)));
        }
        text
    }
}

/// Returns the sentence of an action, without the author: `banned eve for 24 h, reason: spam`.
pub fn describe_action(action: &Action, t: Lang) -> String {
    sentence(action, Style { t, is_html: false })
}

/// Returns the sentence for the audit log, which has one language for all readers.
pub fn in_english(action: &Action) -> String {
    describe_action(action, Lang::English)
}

/// Returns the same sentence as HTML, in which names are links to their pages.
pub fn action_html(action: &Action, t: Lang) -> String {
    sentence(action, Style { t, is_html: true })
}

#[cfg(test)]
mod tests {
    use wk_business::audit_actions::NAMES_MAX;

    use super::*;

    #[test]
    fn describes_actions_in_both_languages_with_links() {
        let ban = Action::Ban { user: "eve".into(), term: RestrictionTerms { seconds: 86_400, reason: "spam".into() } };
        assert_eq!(describe_action(&ban, Lang::English), "banned eve for 24 h, reason: spam");
        assert_eq!(describe_action(&ban, Lang::Chinese), "封禁 eve，时长 24 小时，原因：spam");
        assert_eq!(
            action_html(&ban, Lang::English),
            "banned <a href=\"/web/users/eve\"><bdi>eve</bdi></a> for 24 h, reason: spam"
        );
        let created = Action::MakeOperator { name: "carl".into(), rights: "*:r,people:rw,texts:none".into() };
        assert_eq!(describe_action(&created, Lang::English), "created operator carl: users; no message texts");
        let channel = Channel { id: "berlin-football".into(), r#type: 2 };
        let deleted = Action::DeleteMessage { seq: "73".into(), sender: "viktor.graf".into(), channel, id: "5".into() };
        assert_eq!(
            describe_action(&deleted, Lang::English),
            "deleted message 73 of viktor.graf in berlin-football (5)"
        );
        assert!(action_html(&deleted, Lang::English).ends_with("<bdi>berlin-football</bdi></a>"));
        assert_eq!(
            describe_action(&Action::LogOut { user: "ann".into(), device: Device(-1) }, Lang::English),
            "logged ann out: all devices"
        );
    }

    #[test]
    fn untrusted_names_are_escaped() {
        let hostile = "<img src=x>\"'&\u{202E}";
        let uids: Vec<String> = (0..NAMES_MAX + 5).map(|n| format!("{hostile}{n}")).collect();
        let action = Action::AddTo {
            list: "denied".into(),
            channel: Channel { id: hostile.into(), r#type: 4 },
            users: Users::from_uids(&uids),
        };
        let html = action_html(&action, Lang::English);
        assert!(!html.contains("<img"), "{html}");
        assert!(!html.contains('\u{202E}'), "{html}");
        assert!(html.contains(" and 5 more to the deny list of "), "{html}");
        let mute = Action::Mute { user: "a".into(), term: RestrictionTerms { seconds: 0, reason: hostile.into() } };
        assert!(!action_html(&mute, Lang::English).contains("<img"));
    }
}
