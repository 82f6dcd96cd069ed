//! Descriptions of the states of webhooks and plugins. Does no I/O.

use wk_proto::api::v1::{Endpoint, EndpointState, RetryDeadReply};
use wk_proto::plugin::v1::{Plugin, Status};

use crate::pages::lang::{Lang, texts};
use crate::pages::visit::short;

texts! {
    webhooks = "Webhooks", "Webhook";
    webhooks_are_for = "Your backend is notified of every message, of offline receivers, and of users who connect or disconnect. Events that it does not accept are kept and retried.", "后端可以收到每条消息、离线接收者和用户上下线的通知。未被接收的通知会保留等待。";
    webhook_none = "No backend is told of messages yet", "还没有后端接收消息通知";
    webhook_fine = "takes everything", "接收正常";
    webhook_away(time) = "away for {time}", "离线 {time}";
    webhook_refuses(time) = "refuses for {time}", "拒收 {time}";
    webhook_behind(time) = "{time} behind", "落后 {time}";
    webhook_refuses_some(refused, requests) = "refuses {refused} of {requests} requests", "{requests} 个请求中拒收 {refused} 个";
    webhook_head_refuses_some(name, refused, requests) = "{name} refuses {refused} of {requests} requests", "{name} 在 {requests} 个请求中拒收 {refused} 个";
    webhook_again_sent = "They are sent again. The list below says what the backend answers.", "会重新发送。下方列表显示后端的响应。";
    webhook_head_fine(name) = "{name} takes everything", "{name} 接收正常";
    webhook_head_away(name, time) = "{name} has been away for {time}", "{name} 已离线 {time}";
    webhook_head_refuses(name, time) = "{name} has refused everything for {time}", "{name} 已拒收 {time}";
    webhook_head_several(count) = "{count} backends take nothing", "{count} 个后端不接收事件";
    webhook_head_behind(name, time) = "{name} is {time} behind", "{name} 落后 {time}";
    webhook_head_dead(name) = "{name} never took some events", "{name} 有一些事件从未被接收";
    webhook_kept = "Nothing is lost: what it does not take waits, and is sent in order when it is back.", "没有丢失：未接收的事件会保留，恢复后按顺序发送。";
    webhook_slow = "It gets the waiting events, oldest first. If it falls further behind, let it answer 200 first and work afterwards.", "积压的事件从最早的开始发送。如果继续落后，请让后端先返回 200 再处理。";
    webhook_dead_advice = "Mend the backend, then send them again.", "修复后端后，再次发送即可。";
    webhook_backend = "Backend", "后端";
    waits_message = "1 message", "1 条消息";
    waits_messages(count) = "{count} messages", "{count} 条消息";
    waits_notice = "1 notice", "1 个通知";
    waits_notices(count) = "{count} notices", "{count} 个通知";
    webhooks_unknown = "The state of webhooks is unavailable:", "目前无法获知 Webhook 的状态：";
    extension_state = "State", "状态";
    extensions_read_again = "Put this into the configuration file, then read it again:", "写入配置文件后重新读取：";
    plugins = "Plugins", "插件";
    plugins_unknown = "The plugin host does not answer:", "插件宿主目前没有响应：";
    plugin_one = "Plugin", "插件";
    plugin_calls = "Calls", "调用";
    plugin_failed = "Failed", "失败";
    plugin_slowest = "99 of 100 within", "99% 耗时";
    plugin_folder(folder) = "Put a program (.wkp) into {folder}, or install one from its address.", "将程序（.wkp）放入 {folder}，或通过地址安装。";
    plugin_install = "Install…", "安装…";
    plugin_install_question = "Install a plugin", "安装插件";
    plugin_install_means = "It runs as the server's user and can read what the server can: install only programs that you trust.", "它以服务器的用户身份运行，可以读取服务器能读取的内容：请只安装可信的程序。";
    plugin_url = "Address of the program", "程序地址";
    plugin_install_do = "Install", "安装";
    plugin_installed(name) = "{name} is installed.", "{name} 已安装。";
    plugin_not_installed(why) = "Nothing was installed: {why}", "未安装：{why}";
    plugins_are_for = "Programs beside the server: they add routes and pages, see messages and answer users.", "与服务器并行的程序：可以增加接口和页面、处理消息、回复用户。";
    plugin_none = "No plugin yet", "还没有插件";
    plugin_ready = "ready", "就绪";
    plugin_starting = "starting", "启动中";
    plugin_broken = "does not run", "未运行";
    plugin_offline = "not connected", "未连接";
    plugin_stopped = "stopped", "已停止";
    plugin_paused = "paused: too many calls fail", "已暂停：失败的调用过多";
    plugin_head_ready(name) = "{name} is ready", "{name} 已就绪";
    plugin_head_starting(name) = "{name} is starting", "{name} 正在启动";
    plugin_head_broken(name) = "{name} does not run", "{name} 未运行";
    plugin_head_offline(name) = "{name} is not connected", "{name} 未连接";
    plugin_head_stopped(name) = "{name} is stopped until you start it", "{name} 已停止，直到您启动它";
    plugin_head_paused(name) = "{name} is not asked: too many calls fail", "{name} 暂停调用：失败过多";
    plugin_look = "Its page shows what it printed last.", "插件页面会显示它最后的输出。";
    extensions_fine = "Webhooks and plugins work", "Webhook 和插件工作正常";
    extensions_none = "Nothing is connected yet", "还没有连接任何扩展";
    extensions_unknown = "The state of webhooks or plugins is not known now", "目前无法获知 Webhook 或插件的状态";
    extensions_hook_away = "Your hook before sending does not answer", "发送前的钩子没有响应";
    extensions_hook_advice = "It is asked again about later messages.", "后续消息会再次询问。";
    extensions_source_away = "Your backend does not say who is a member or a system account", "后端没有回答谁是成员或系统账号";
    extensions_misread = "What your backend answers cannot be read", "无法理解后端的应答";
    question_heading = "Your backend decides", "由后端决定";
    question_send = "May this message be sent?", "这条消息可以发送吗？";
    question_members = "Who is a member? Who is a system account?", "谁是成员？谁是系统账号？";
    question_accounts = "Who is a system account?", "谁是系统账号？";
    question_unknown = "no failure since the start", "启动以来没有失败";
    question_answered = "answers", "有响应";
    question_away = "does not answer", "无响应";
    question_misread(why) = "answers in the wrong format: {why}", "有响应，但格式不对：{why}";
    question_passed = "does not answer: messages are sent without it", "无响应：消息直接发送";
    question_refused = "does not answer: messages are refused", "无响应：消息被拒绝";
    question_verdicts(allowed, refused, changed, silence) = "{allowed} allowed, {refused} refused, {changed} changed, {silence} without an answer", "允许 {allowed}，拒绝 {refused}，修改 {changed}，无响应 {silence}";
}

/// A state as it is shown: the CSS class of its indicator (`.state` in `style.css`), and its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Shown {
    pub(super) class: &'static str,
    pub(super) text: String,
}

fn shown(class: &'static str, text: impl Into<String>) -> Shown {
    Shown { class, text: text.into() }
}

/// Returns the time since `ms`, but at least 10 s: smaller values would change with every update of the page. Unit: ms.
pub(super) fn since(now_ms: i64, ms: u64) -> u64 {
    u64::try_from(now_ms).unwrap_or(0).saturating_sub(ms).max(10_000)
}

/// Returns the plugin's id, or its file name if the plugin has not reported its id yet.
pub(super) fn name(plugin: &Plugin) -> &str {
    if plugin.no.is_empty() { &plugin.name } else { &plugin.no }
}

/// Describes the state of a webhook for a table.
pub(super) fn webhook(t: Lang, endpoint: &Endpoint, now_ms: i64) -> Shown {
    match endpoint.state() {
        EndpointState::Down if endpoint.away => shown("bad", t.webhook_away(t.span(since(now_ms, endpoint.since_ms)))),
        EndpointState::Down => shown("bad", t.webhook_refuses(t.span(since(now_ms, endpoint.since_ms)))),
        EndpointState::Slow => shown("warn", t.webhook_behind(t.span(since(now_ms, endpoint.oldest_ms)))),
        _ if endpoint.refused > 0 => shown("warn", t.webhook_refuses_some(endpoint.refused, endpoint.requests)),
        EndpointState::Ok | EndpointState::Unspecified => shown("", t.webhook_fine()),
    }
}

/// Says how much waits for a webhook, in the same way as `wkctl webhooks`: messages, and separately notices about users.
pub(super) fn waiting(t: Lang, events: u64, notices: u64) -> String {
    let messages = events.saturating_sub(notices);
    let of_messages = if messages == 1 { t.waits_message().to_owned() } else { t.waits_messages(t.count(messages)) };
    let of_notices = if notices == 1 { t.waits_notice().to_owned() } else { t.waits_notices(t.count(notices)) };
    match (messages, notices) {
        (_, 0) => t.count(messages),
        (0, _) => of_notices,
        _ => format!("{of_messages} + {of_notices}"),
    }
}

/// Describes the state as a sentence, and says what to do about it.
pub(super) fn webhook_sentence(t: Lang, endpoint: &Endpoint, now_ms: i64) -> (Shown, &'static str) {
    let name = &endpoint.name;
    match endpoint.state() {
        EndpointState::Down if endpoint.away => {
            (shown("bad", t.webhook_head_away(name, t.span(since(now_ms, endpoint.since_ms)))), t.webhook_kept())
        }
        EndpointState::Down => (shown("bad", t.webhook_head_refuses(name, t.span(since(now_ms, endpoint.since_ms)))), t.webhook_kept()),
        EndpointState::Slow => (shown("warn", t.webhook_head_behind(name, t.span(since(now_ms, endpoint.oldest_ms)))), t.webhook_slow()),
        _ if endpoint.refused > 0 => {
            (shown("warn", t.webhook_head_refuses_some(name, endpoint.refused, endpoint.requests)), t.webhook_again_sent())
        }
        _ if endpoint.dead > 0 => (shown("warn", t.webhook_head_dead(name)), t.webhook_dead_advice()),
        _ => (shown("", t.webhook_head_fine(name)), ""),
    }
}

fn is_paused(plugin: &Plugin) -> bool {
    plugin.calls.iter().any(|calls| calls.paused)
}

/// Describes the state of a plugin for a table.
pub(super) fn plugin(t: Lang, plugin: &Plugin) -> Shown {
    match plugin.status() {
        Status::Running if is_paused(plugin) => shown("warn", t.plugin_paused()),
        Status::Running => shown("", t.plugin_ready()),
        Status::Starting => shown("", t.plugin_starting()),
        Status::Error => shown("bad", t.plugin_broken()),
        Status::Offline => shown("warn", t.plugin_offline()),
        Status::Disabled => shown("stop", t.plugin_stopped()),
    }
}

/// Describes the state of a plugin as a sentence.
pub(super) fn plugin_sentence(t: Lang, plugin: &Plugin) -> Shown {
    let name = name(plugin);
    match plugin.status() {
        Status::Running if is_paused(plugin) => shown("warn", t.plugin_head_paused(name)),
        Status::Running => shown("", t.plugin_head_ready(name)),
        Status::Starting => shown("", t.plugin_head_starting(name)),
        Status::Error => shown("bad", t.plugin_head_broken(name)),
        Status::Offline => shown("warn", t.plugin_head_offline(name)),
        Status::Disabled => shown("stop", t.plugin_head_stopped(name)),
    }
}

/// State of all extensions. A field is `None` if the process that has its data does not answer.
pub(super) struct Mood<'a> {
    pub(super) webhooks: Option<&'a [Endpoint]>,
    pub(super) plugins: Option<&'a [Plugin]>,
    /// The `beforeSend` hook does not answer.
    pub(super) away: bool,
    /// Neither a `beforeSend` hook nor a datasource is configured.
    pub(super) none: bool,
}

impl Mood<'_> {
    /// Describes the worst problem as a sentence, and says what to do about it.
    pub(super) fn sentence(&self, t: Lang, now_ms: i64) -> (Shown, &'static str) {
        if self.away {
            return (shown("bad", t.extensions_hook_away()), t.extensions_hook_advice());
        }
        let down = self.webhooks.unwrap_or_default().iter().filter(|endpoint| endpoint.state() == EndpointState::Down).count();
        if down > 1 {
            return (shown("bad", t.webhook_head_several(down)), t.webhook_kept());
        }
        let webhooks = self.webhooks.unwrap_or_default().iter().map(|endpoint| webhook_sentence(t, endpoint, now_ms));
        let plugins = self.plugins.unwrap_or_default().iter().map(|plugin| (plugin_sentence(t, plugin), t.plugin_look()));
        let all: Vec<_> = webhooks.chain(plugins).collect();
        if let Some(worst) = ["bad", "warn"].iter().find_map(|class| all.iter().find(|(shown, _)| shown.class == *class)) {
            return worst.clone();
        }
        let text = match (self.webhooks, self.plugins) {
            (Some(_), Some(_)) if all.is_empty() && self.none => t.extensions_none(),
            (Some(_), Some(_)) => t.extensions_fine(),
            _ => t.extensions_unknown(),
        };
        (shown("", text), "")
    }
}

/// Formats a time: `340 µs`, `12 ms`. Times of one second or more use [`Lang::span`].
pub(super) fn time(t: Lang, us: u64) -> String {
    let zh = t == Lang::Chinese;
    match us {
        0..1_000 => format!("{us} {}", if zh { "微秒" } else { "µs" }),
        1_000..1_000_000 => format!("{} {}", us / 1_000, if zh { "毫秒" } else { "ms" }),
        _ => t.span(us / 1_000),
    }
}

/// Formats a time in ms. 0 becomes `< 1 ms`.
pub(super) fn time_ms(t: Lang, ms: u64) -> String {
    if ms == 0 { format!("< {}", time(t, 1_000)) } else { time(t, ms.saturating_mul(1_000)) }
}

/// Describes the result of sending dead letters again.
pub(super) fn retried(t: Lang, name: &str, sum: &RetryDeadReply) -> String {
    let (taken, error) = (t.count(sum.taken.into()), short(&t.quoted(&sum.error)));
    if sum.down {
        t.webhook_retried_down(taken, name, error)
    } else if sum.refused > 0 {
        t.webhook_retried_some(taken, t.count(sum.refused.into()), error)
    } else if sum.next.is_some() {
        t.webhook_retried_part(taken)
    } else {
        t.webhook_retried(taken)
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::plugin::v1::Calls;

    use super::*;

    const NOW: i64 = 100_000_000;

    fn endpoint(state: EndpointState, away: bool) -> Endpoint {
        let since_ms = 100_000_000 - 1_320_000;
        Endpoint { name: "crm".into(), state: state.into(), since_ms, oldest_ms: since_ms, away, ..Endpoint::default() }
    }

    fn mood(webhooks: &[Endpoint], plugins: &[Plugin]) -> (String, &'static str) {
        let mood = Mood { webhooks: Some(webhooks), plugins: Some(plugins), away: false, none: true };
        let (shown, _) = mood.sentence(Lang::English, NOW);
        (shown.text, shown.class)
    }

    #[test]
    fn the_heading_names_the_worst() {
        let ok = endpoint(EndpointState::Ok, false);
        let broken = Plugin { name: "b.wkp".into(), status: Status::Error.into(), ..Plugin::default() };
        let half = Endpoint { refused: 5, requests: 10, ..ok.clone() };
        assert_eq!(mood(std::slice::from_ref(&half), &[]), ("crm refuses 5 of 10 requests".into(), "warn"));
        assert_eq!(webhook(Lang::English, &half, NOW).text, "refuses 5 of 10 requests");
        assert_eq!(mood(&[], &[]), ("Nothing is connected yet".into(), ""));
        assert_eq!(mood(std::slice::from_ref(&ok), &[]), ("Webhooks and plugins work".into(), ""));
        let slow = endpoint(EndpointState::Slow, false);
        assert_eq!(mood(&[ok.clone(), slow.clone()], &[]), ("crm is 22 min behind".into(), "warn"));
        assert_eq!(mood(&[slow, endpoint(EndpointState::Down, true)], &[]), ("crm has been away for 22 min".into(), "bad"));
        let both = [endpoint(EndpointState::Down, true), endpoint(EndpointState::Down, false)];
        assert_eq!(mood(&both, &[]).0, "2 backends take nothing");
        assert_eq!(mood(&[endpoint(EndpointState::Down, false)], &[]).0, "crm has refused everything for 22 min");
        assert_eq!(mood(&[Endpoint { dead: 3, ..ok }], std::slice::from_ref(&broken)), ("b.wkp does not run".into(), "bad"));
        let unknown = Mood { webhooks: None, plugins: Some(&[]), away: false, none: true };
        assert!(unknown.sentence(Lang::English, NOW).0.text.contains("not known"));
        let unasked = Mood { webhooks: Some(&[]), plugins: Some(&[broken]), away: true, none: false };
        assert_eq!(unasked.sentence(Lang::Chinese, NOW).0.text, "发送前的钩子没有响应");
    }

    #[test]
    fn what_waits_is_told_as_by_wkctl() {
        let waits = |events, notices| waiting(Lang::English, events, notices);
        assert_eq!([waits(120, 60), waits(2, 1)], ["60 messages + 60 notices", "1 message + 1 notice"]);
        assert_eq!([waits(0, 0), waits(12_345, 0), waits(7, 7)], ["0", "12,345", "7 notices"]);
    }

    #[test]
    fn a_plugin_that_fails_is_not_called_ready() {
        let calls = vec![Calls { paused: true, ..Calls::default() }];
        let running = Plugin { no: "a".into(), status: Status::Running.into(), ..Plugin::default() };
        assert_eq!(plugin(Lang::English, &running).text, "ready");
        assert_eq!(plugin(Lang::English, &Plugin { calls, ..running }).class, "warn");
    }

    #[test]
    fn times_have_a_form_for_people() {
        assert_eq!([12, 1_500, 2_300_000].map(|us| time(Lang::English, us)), ["12 µs", "1 ms", "2.30 s"]);
    }
}
