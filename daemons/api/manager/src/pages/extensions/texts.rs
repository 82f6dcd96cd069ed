//! Descriptions of the states of webhooks and plugins. Does no I/O.

use wk_proto::api::v1::{Endpoint, EndpointState, RetryDeadReply};
use wk_proto::plugin::v1::{Plugin, Status};

use crate::lang::{Lang, texts};
use crate::pages::context::shorten;
use crate::pages::severity::Severity;

texts! {
    webhooks = "Webhooks", "Webhook";
    webhooks_intro = "Your backend is notified of every message, of offline receivers, and of users who connect or \
        disconnect. Events that it does not accept are kept and retried.",
        "后端可以收到每条消息、离线接收者和用户上下线的通知。未被接收的通知会保留等待。";
    webhook_none = "No webhooks are configured", "还没有后端接收消息通知";
    webhook_ok = "healthy", "接收正常";
    webhook_down(time) = "unreachable for {time}", "离线 {time}";
    webhook_refuses(time) = "failing for {time}", "拒收 {time}";
    webhook_behind(time) = "{time} behind", "落后 {time}";
    webhook_refuses_some(refused, requests) = "{refused} of {requests} requests failed",
        "{requests} 个请求中拒收 {refused} 个";
    webhook_heading_refuses_some(name, refused, requests) = "{name} refused {refused} of {requests} requests",
        "{name} 在 {requests} 个请求中拒收 {refused} 个";
    webhook_resend_advice = "They are retried. The list below shows the backend's responses.",
        "会重新发送。下方列表显示后端的响应。";
    webhook_heading_ok(name) = "{name} is healthy", "{name} 接收正常";
    webhook_heading_down(name, time) = "{name} has been unreachable for {time}", "{name} 已离线 {time}";
    webhook_heading_refuses(name, time) = "{name} has refused all requests for {time}", "{name} 已拒收 {time}";
    webhook_heading_several(count) = "{count} backends are not accepting events", "{count} 个后端不接收事件";
    webhook_heading_behind(name, time) = "{name} is {time} behind", "{name} 落后 {time}";
    webhook_heading_dead(name) = "{name} has dead letters", "{name} 有一些事件从未被接收";
    webhook_retained_advice = "Nothing is lost: events are queued, and sent in order when the backend recovers.",
        "没有丢失：未接收的事件会保留，恢复后按顺序发送。";
    webhook_slow_advice = "The backlog is sent oldest first.", "积压的事件从最早的开始发送。";
    webhook_dead_advice = "These events were never accepted. Fix the backend, then retry them.",
        "修复后端后，再次发送即可。";
    webhook_backend = "Backend", "后端";
    backlog_message = "1 message", "1 条消息";
    backlog_messages(count) = "{count} messages", "{count} 条消息";
    backlog_notice = "1 notice", "1 个通知";
    backlog_notices(count) = "{count} notices", "{count} 个通知";
    webhooks_unknown = "The state of webhooks is unavailable:", "目前无法获知 Webhook 的状态：";
    extension_state = "State", "状态";
    extensions_reload_help = "Add this to the configuration file, then reload it:", "写入配置文件后重新读取：";
    plugins = "Plugins", "插件";
    plugins_unknown = "The plugin host is not responding:", "插件宿主目前没有响应：";
    plugin_column = "Plugin", "插件";
    plugin_calls = "Calls", "调用";
    plugin_failed = "Failed", "失败";
    plugin_p99 = "p99", "99% 耗时";
    plugin_folder(dir) = "Put a program (.wkp) into {dir}, or install one from a URL.",
        "将程序（.wkp）放入 {dir}，或通过地址安装。";
    plugin_install = "Install…", "安装…";
    plugin_install_title = "Install a plugin", "安装插件";
    plugin_install_help =
        "It runs as the server's user and can read what the server can: install only programs that you trust.",
        "它以服务器的用户身份运行，可以读取服务器能读取的内容：请只安装可信的程序。";
    plugin_url = "URL of the program", "程序地址";
    plugin_install_submit = "Install", "安装";
    plugin_installed(name) = "{name} is installed.", "{name} 已安装。";
    plugin_not_installed(reason) = "Nothing was installed: {reason}", "未安装：{reason}";
    plugins_intro =
        "Programs that run alongside the server: they add routes and pages, process messages and reply to users.",
        "与服务器并行的程序：可以增加接口和页面、处理消息、回复用户。";
    plugin_none = "No plugin yet", "还没有插件";
    plugin_ready = "ready", "就绪";
    plugin_starting = "starting", "启动中";
    plugin_not_running = "not running", "未运行";
    plugin_offline = "not connected", "未连接";
    plugin_stopped = "disabled", "已停止";
    plugin_paused = "paused: too many failed calls", "已暂停：失败的调用过多";
    plugin_failing = "failing", "出错";
    plugin_heading_ready(name) = "{name} is ready", "{name} 已就绪";
    plugin_heading_starting(name) = "{name} is starting", "{name} 正在启动";
    plugin_heading_not_running(name) = "{name} is not running", "{name} 未运行";
    plugin_heading_offline(name) = "{name} is not connected", "{name} 未连接";
    plugin_heading_stopped(name) = "{name} is disabled", "{name} 已停止，直到您启动它";
    plugin_heading_paused(name) = "{name} is paused: too many failed calls", "{name} 暂停调用：失败过多";
    plugin_log_advice = "Its page shows its recent output.", "插件页面会显示它最后的输出。";
    extensions_ok = "Webhooks and plugins are healthy", "Webhook 和插件工作正常";
    extensions_none = "No extensions are configured", "还没有连接任何扩展";
    extensions_unknown = "The state of webhooks or plugins is unavailable", "目前无法获知 Webhook 或插件的状态";
    extensions_hook_advice = "It is called again for later messages.", "后续消息会再次询问。";
    extensions_bad_response = "Your backend returns invalid responses", "无法理解后端的应答";
    hooks_heading = "Hooks", "由后端决定";
    hook_purpose_send = "May this message be sent?", "这条消息可以发送吗？";
    hook_purpose_members = "Who is a member? Who is a system account?", "谁是成员？谁是系统账号？";
    hook_purpose_accounts = "Who is a system account?", "谁是系统账号？";
    hook_state_unused = "no failures since startup", "启动以来没有失败";
    hook_state_ok = "healthy", "有响应";
    hook_state_down = "not responding", "无响应";
    hook_state_bad_response(reason) = "invalid response: {reason}", "有响应，但格式不对：{reason}";
    hook_state_down_allowing = "not responding: messages are sent unchecked", "无响应：消息直接发送";
    hook_state_down_refusing = "not responding: messages are refused", "无响应：消息被拒绝";
    hook_verdicts(allowed, refused, changed, timeouts) =
        "{allowed} allowed, {refused} refused, {changed} changed, {timeouts} without a response",
        "允许 {allowed}，拒绝 {refused}，修改 {changed}，无响应 {timeouts}";
}

/// A state as it is shown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Badge {
    pub(super) severity: Severity,
    pub(super) text: String,
}

fn badge(severity: Severity, text: impl Into<String>) -> Badge {
    Badge { severity, text: text.into() }
}

/// Returns the time since `since_ms`, but at least 10 s: smaller values would change with every update of the page.
/// Unit: ms.
pub(super) fn elapsed_ms(now_ms: i64, since_ms: u64) -> u64 {
    u64::try_from(now_ms).unwrap_or(0).saturating_sub(since_ms).max(10_000)
}

/// Returns the plugin's id, or its file name if the plugin has not reported its id yet.
pub(super) fn plugin_name(plugin: &Plugin) -> &str {
    if plugin.no.is_empty() { &plugin.name } else { &plugin.no }
}

/// Describes the state of a webhook for a table.
pub(super) fn webhook_badge(t: Lang, endpoint: &Endpoint, now_ms: i64) -> Badge {
    match endpoint.state() {
        EndpointState::Down if endpoint.unreachable => {
            badge(Severity::Critical, t.webhook_down(t.duration(elapsed_ms(now_ms, endpoint.since_ms))))
        }
        EndpointState::Down => {
            badge(Severity::Critical, t.webhook_refuses(t.duration(elapsed_ms(now_ms, endpoint.since_ms))))
        }
        EndpointState::Slow => {
            badge(Severity::Warning, t.webhook_behind(t.duration(elapsed_ms(now_ms, endpoint.oldest_ms))))
        }
        _ if endpoint.refused > 0 => {
            badge(Severity::Warning, t.webhook_refuses_some(endpoint.refused, endpoint.requests))
        }
        EndpointState::Ok | EndpointState::Unspecified => badge(Severity::Normal, t.webhook_ok()),
    }
}

/// Says how much waits for a webhook, in the same way as `wkctl webhooks`: messages, and separately notices about
/// users.
pub(super) fn describe_backlog(t: Lang, events: u64, notices: u64) -> String {
    let messages = events.saturating_sub(notices);
    let messages_text =
        if messages == 1 { t.backlog_message().to_owned() } else { t.backlog_messages(t.count(messages)) };
    let notices_text = if notices == 1 { t.backlog_notice().to_owned() } else { t.backlog_notices(t.count(notices)) };
    match (messages, notices) {
        (_, 0) => t.count(messages),
        (0, _) => notices_text,
        _ => format!("{messages_text} + {notices_text}"),
    }
}

/// Describes the state as a sentence, and says what to do about it.
pub(super) fn webhook_heading(t: Lang, endpoint: &Endpoint, now_ms: i64) -> (Badge, String) {
    let name = &endpoint.name;
    let (heading, advice) = match endpoint.state() {
        EndpointState::Down if endpoint.unreachable => (
            badge(Severity::Critical, t.webhook_heading_down(name, t.duration(elapsed_ms(now_ms, endpoint.since_ms)))),
            t.webhook_retained_advice(),
        ),
        EndpointState::Down => (
            badge(
                Severity::Critical,
                t.webhook_heading_refuses(name, t.duration(elapsed_ms(now_ms, endpoint.since_ms))),
            ),
            t.webhook_retained_advice(),
        ),
        EndpointState::Slow => (
            badge(
                Severity::Warning,
                t.webhook_heading_behind(name, t.duration(elapsed_ms(now_ms, endpoint.oldest_ms))),
            ),
            t.webhook_slow_advice(),
        ),
        _ if endpoint.refused > 0 => (
            badge(Severity::Warning, t.webhook_heading_refuses_some(name, endpoint.refused, endpoint.requests)),
            t.webhook_resend_advice(),
        ),
        _ if endpoint.dead_letters > 0 => {
            (badge(Severity::Warning, t.webhook_heading_dead(name)), t.webhook_dead_advice())
        }
        _ => (badge(Severity::Normal, t.webhook_heading_ok(name)), ""),
    };
    (heading, endpoint.lag_cause.as_ref().map_or_else(|| advice.to_owned(), |cause| t.reason(cause)))
}

fn is_paused(plugin: &Plugin) -> bool {
    plugin.calls.iter().any(|calls| calls.paused)
}

/// Describes the state of a plugin for a table.
pub(super) fn plugin_badge(t: Lang, plugin: &Plugin) -> Badge {
    match plugin.status() {
        Status::Running if plugin.failing => badge(Severity::Critical, t.plugin_failing()),
        Status::Running if is_paused(plugin) => badge(Severity::Warning, t.plugin_paused()),
        Status::Running => badge(Severity::Normal, t.plugin_ready()),
        Status::Starting => badge(Severity::Info, t.plugin_starting()),
        Status::Error => badge(Severity::Critical, t.plugin_not_running()),
        Status::Offline => badge(Severity::Warning, t.plugin_offline()),
        Status::Disabled => badge(Severity::Info, t.plugin_stopped()),
    }
}

/// Describes the state of a plugin as a sentence.
pub(super) fn plugin_heading(t: Lang, plugin: &Plugin) -> Badge {
    let name = plugin_name(plugin);
    match plugin.status() {
        Status::Running if plugin.failing => badge(Severity::Critical, t.plugin_fails(name)),
        Status::Running if is_paused(plugin) => badge(Severity::Warning, t.plugin_heading_paused(name)),
        Status::Running => badge(Severity::Normal, t.plugin_heading_ready(name)),
        Status::Starting => badge(Severity::Info, t.plugin_heading_starting(name)),
        Status::Error => badge(Severity::Critical, t.plugin_heading_not_running(name)),
        Status::Offline => badge(Severity::Warning, t.plugin_heading_offline(name)),
        Status::Disabled => badge(Severity::Info, t.plugin_heading_stopped(name)),
    }
}

/// State of all extensions. A field is `None` if the process that has its data does not answer.
pub(super) struct ExtensionsHealth<'a> {
    pub(super) webhooks: Option<&'a [Endpoint]>,
    pub(super) plugins: Option<&'a [Plugin]>,
    /// The `beforeSend` hook does not answer.
    pub(super) hook_down: bool,
    /// Neither a `beforeSend` hook nor a datasource is configured.
    pub(super) no_hooks: bool,
}

impl ExtensionsHealth<'_> {
    /// Describes the worst problem as a sentence, and says what to do about it.
    pub(super) fn heading(&self, t: Lang, now_ms: i64) -> (Badge, String) {
        if self.hook_down {
            return (badge(Severity::Critical, t.hook_down()), t.extensions_hook_advice().into());
        }
        let down_count =
            self.webhooks.unwrap_or_default().iter().filter(|endpoint| endpoint.state() == EndpointState::Down).count();
        if down_count > 1 {
            return (
                badge(Severity::Critical, t.webhook_heading_several(down_count)),
                t.webhook_retained_advice().into(),
            );
        }
        let webhooks = self.webhooks.unwrap_or_default().iter().map(|endpoint| webhook_heading(t, endpoint, now_ms));
        let plugins = self
            .plugins
            .unwrap_or_default()
            .iter()
            .map(|plugin| (plugin_heading(t, plugin), t.plugin_log_advice().into()));
        let headings: Vec<_> = webhooks.chain(plugins).collect();
        if let Some(worst) = [Severity::Critical, Severity::Warning]
            .iter()
            .find_map(|severity| headings.iter().find(|(heading, _)| heading.severity == *severity))
        {
            return worst.clone();
        }
        let text = match (self.webhooks, self.plugins) {
            (Some(_), Some(_)) if headings.is_empty() && self.no_hooks => t.extensions_none(),
            (Some(_), Some(_)) => t.extensions_ok(),
            _ => t.extensions_unknown(),
        };
        (badge(Severity::Normal, text), String::new())
    }
}

/// Formats a time: `340 µs`, `12 ms`. Times of one second or more use [`Lang::duration`].
pub(super) fn format_us(t: Lang, us: u64) -> String {
    let is_chinese = t == Lang::Chinese;
    match us {
        0..1_000 => format!("{us} {}", if is_chinese { "微秒" } else { "µs" }),
        1_000..1_000_000 => format!("{} {}", us / 1_000, if is_chinese { "毫秒" } else { "ms" }),
        _ => t.duration(us / 1_000),
    }
}

/// Formats a time in ms. 0 becomes `< 1 ms`.
pub(super) fn format_ms(t: Lang, ms: u64) -> String {
    if ms == 0 { format!("< {}", format_us(t, 1_000)) } else { format_us(t, ms.saturating_mul(1_000)) }
}

/// Describes the result of sending dead letters again.
pub(super) fn describe_retry(t: Lang, name: &str, totals: &RetryDeadReply) -> String {
    let delivered = t.count(totals.accepted.into());
    let error = shorten(&totals.error);
    if totals.down {
        t.webhook_retry_aborted(delivered, name, error)
    } else if totals.refused > 0 {
        t.webhook_retry_refused(delivered, t.count(totals.refused.into()), error)
    } else if totals.next.is_some() {
        t.webhook_retry_unfinished(delivered)
    } else {
        t.webhook_retried(delivered)
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::plugin::v1::Calls;

    use super::*;

    const NOW_MS: i64 = 100_000_000;

    fn endpoint(state: EndpointState, away: bool) -> Endpoint {
        let since_ms = 100_000_000 - 1_320_000;
        Endpoint {
            name: "crm".into(),
            state: state.into(),
            since_ms,
            oldest_ms: since_ms,
            unreachable: away,
            ..Endpoint::default()
        }
    }

    fn heading_for(webhooks: &[Endpoint], plugins: &[Plugin]) -> (String, &'static str) {
        let health =
            ExtensionsHealth { webhooks: Some(webhooks), plugins: Some(plugins), hook_down: false, no_hooks: true };
        let (badge, _) = health.heading(Lang::English, NOW_MS);
        (badge.text, badge.severity.class())
    }

    #[test]
    fn heading_names_the_worst_problem() {
        let ok = endpoint(EndpointState::Ok, false);
        let broken = Plugin { name: "b.wkp".into(), status: Status::Error.into(), ..Plugin::default() };
        let half_refused = Endpoint { refused: 5, requests: 10, ..ok.clone() };
        assert_eq!(
            heading_for(std::slice::from_ref(&half_refused), &[]),
            ("crm refused 5 of 10 requests".into(), "warn")
        );
        assert_eq!(webhook_badge(Lang::English, &half_refused, NOW_MS).text, "5 of 10 requests failed");
        assert_eq!(heading_for(&[], &[]), ("No extensions are configured".into(), ""));
        assert_eq!(heading_for(std::slice::from_ref(&ok), &[]), ("Webhooks and plugins are healthy".into(), ""));
        let slow = endpoint(EndpointState::Slow, false);
        assert_eq!(heading_for(&[ok.clone(), slow.clone()], &[]), ("crm is 22 min behind".into(), "warn"));
        assert_eq!(
            heading_for(&[slow, endpoint(EndpointState::Down, true)], &[]),
            ("crm has been unreachable for 22 min".into(), "bad")
        );
        let both = [endpoint(EndpointState::Down, true), endpoint(EndpointState::Down, false)];
        assert_eq!(heading_for(&both, &[]).0, "2 backends are not accepting events");
        assert_eq!(
            heading_for(&[endpoint(EndpointState::Down, false)], &[]).0,
            "crm has refused all requests for 22 min"
        );
        assert_eq!(
            heading_for(&[Endpoint { dead_letters: 3, ..ok }], std::slice::from_ref(&broken)),
            ("b.wkp is not running".into(), "bad")
        );
        let unknown = ExtensionsHealth { webhooks: None, plugins: Some(&[]), hook_down: false, no_hooks: true };
        assert!(unknown.heading(Lang::English, NOW_MS).0.text.contains("unavailable"));
        let without_hook =
            ExtensionsHealth { webhooks: Some(&[]), plugins: Some(&[broken]), hook_down: true, no_hooks: false };
        assert_eq!(without_hook.heading(Lang::Chinese, NOW_MS).0.text, "发送前的钩子没有响应");
    }

    #[test]
    fn backlog_text_matches_wkctl() {
        let backlog = |events, notices| describe_backlog(Lang::English, events, notices);
        assert_eq!([backlog(120, 60), backlog(2, 1)], ["60 messages + 60 notices", "1 message + 1 notice"]);
        assert_eq!([backlog(0, 0), backlog(12_345, 0), backlog(7, 7)], ["0", "12,345", "7 notices"]);
    }

    #[test]
    fn paused_plugin_is_shown_as_a_warning() {
        let calls = vec![Calls { paused: true, ..Calls::default() }];
        let running = Plugin { no: "a".into(), status: Status::Running.into(), ..Plugin::default() };
        assert_eq!(plugin_badge(Lang::English, &running).text, "ready");
        assert_eq!(plugin_badge(Lang::English, &Plugin { calls, ..running }).severity, Severity::Warning);
    }

    #[test]
    fn formats_durations() {
        assert_eq!([12, 1_500, 2_300_000].map(|us| format_us(Lang::English, us)), ["12 µs", "1 ms", "2.30 s"]);
    }
}
