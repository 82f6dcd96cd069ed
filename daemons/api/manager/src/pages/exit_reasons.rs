//! Reasons from the supervisor in the reader's language.
//!
//! The supervisor sends English texts. If a reason also has a structured form, such as an exit code or a cause, the
//! translation is built from that form. Other texts are looked up in `phrases.rs`, or stay in English.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{Event, InstanceStatus, LastExit};

use super::lang::{Lang, texts};
use super::timeline::{Outage, Timeline};

texts! {
    was_killed(signal) = "was killed by signal {signal}", "被信号 {signal} 终止";
    was_killed_by_a_signal = "was killed by a signal", "被信号终止";
    ran_out_of_memory = "was killed (out of memory)", "因内存不足被终止";
    exited = "exited unexpectedly", "自行退出";
    could_not_start = "could not be started", "无法启动";
    was_not_ready = "was not ready in time and was replaced", "未按时就绪，已被替换";
    was_unready_too_long = "was unready for too long and was replaced", "长时间无法工作，已被替换";
    hung = "stopped responding and was replaced", "无响应，已被替换";
    exited_for_unknown_reason = "exited for an unknown reason", "已消失，原因不明";
    keeps_crashing = "keeps crashing", "反复崩溃";
    crash_sentence(details) = "It {details}.", "它{details}。";
    exit_code(code) = "exit {code}", "退出码 {code}";
    exit_signal(signal) = "signal {signal}", "信号 {signal}";

    command_start(names) = "start {names}", "启动 {names}";
    command_stop(names) = "stop {names}", "停止 {names}";
    command_restart(names) = "restart {names}", "重启 {names}";
    command_roll(names) = "roll {names}", "逐个替换 {names}";
    command_scale(names) = "scale {names}", "调整数量 {names}";
    all_processes = "everything", "全部进程";
    command_done = "done", "已完成";
    command_with_result(command, result) = "{command}: {result}", "{command}：{result}";
}

/// Describes a crash: `was killed by signal 9`. The causes are defined in `supervisor/src/observe/events.rs`.
pub(crate) fn describe_crash(t: Lang, outage: &Outage) -> String {
    match outage.cause.as_str() {
        "signal" if outage.signal != 0 => return t.was_killed(outage.signal),
        "signal" => t.was_killed_by_a_signal(),
        "oom" => t.ran_out_of_memory(),
        "exit" | "daemonised" => t.exited(),
        "spawn" => t.could_not_start(),
        "start-timeout" => t.was_not_ready(),
        "unready" => t.was_unready_too_long(),
        "unknown" => t.exited_for_unknown_reason(),
        _ => t.hung(),
    }
    .to_owned()
}

/// Says why a process does not work. In English this is the supervisor's text, which has the most details.
pub(super) fn describe_failure(t: Lang, instance: &InstanceStatus, timeline: Option<&Timeline>) -> String {
    let is_failing = instance.crash_loop || matches!(instance.state(), State::Backoff | State::Failed);
    let last_crash = timeline.and_then(|timeline| timeline.outages.iter().rfind(|outage| outage.is_crash()));
    // For these causes the text has details that the kind lacks: the missing program, or the other process.
    let is_translatable =
        |outage: &&Outage| is_failing && t != Lang::English && !matches!(outage.cause.as_str(), "spawn" | "identity");
    last_crash
        .filter(is_translatable)
        .map_or_else(|| t.translate(&instance.why), |outage| t.crash_sentence(describe_crash(t, outage)))
}

/// Describes how the previous run of a process ended.
pub(crate) fn describe_exit(t: Lang, exit: &LastExit) -> String {
    match (exit.code, exit.signal) {
        _ if t == Lang::English => exit.text.clone(),
        (Some(code), _) => t.exit_code(code),
        (None, Some(signal)) => t.exit_signal(signal),
        (None, None) => t.exited_for_unknown_reason().to_owned(),
    }
}

/// Describes an event: `restart api`.
pub(super) fn describe_event(t: Lang, event: &Event) -> String {
    match (event.kind.as_str(), &event.details) {
        ("operation", Some(details)) if details.code.is_none() => describe_command(t, event, &details.names),
        ("crash-loop", _) if t != Lang::English => t.keeps_crashing().to_owned(),
        _ => t.translate(&event.text),
    }
}

fn describe_command(t: Lang, event: &Event, names: &[String]) -> String {
    let names = if names.is_empty() { t.all_processes().to_owned() } else { names.join(", ") };
    match event.cause.as_str() {
        "start" => t.command_start(names),
        "stop" => t.command_stop(names),
        "restart" => t.command_restart(names),
        "roll" => t.command_roll(names),
        "scale" => t.command_scale(names),
        _ => event.text.clone(),
    }
}

/// Adds the result to a command: the exit code, and the supervisor's text.
pub(super) fn append_result(t: Lang, command: &str, code: u32, result: &str) -> String {
    match code {
        0 if t != Lang::English => t.command_with_result(command, t.command_done()),
        0 => t.command_with_result(command, result),
        _ => t.command_with_result(command, format!("{code}, {result}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translates_known_causes_and_keeps_free_text() {
        let outage = |cause: &str, signal| Outage { from_ms: 1, to_ms: None, cause: cause.into(), signal };
        let killed = outage("signal", 9);
        assert_eq!(describe_crash(Lang::English, &outage("signal", 0)), "was killed by a signal");
        assert_eq!(describe_crash(Lang::English, &killed), "was killed by signal 9");
        let instance = InstanceStatus {
            state: State::Backoff.into(),
            why: "signal 9 (KILL); next try in 3.0 s".into(),
            ..Default::default()
        };
        let timeline = |outage: Outage| Timeline { outages: vec![outage], ..Timeline::default() };
        assert_eq!(describe_failure(Lang::Chinese, &instance, Some(&timeline(killed.clone()))), "它被信号 9 终止。");
        assert_eq!(describe_failure(Lang::English, &instance, Some(&timeline(killed))), instance.why);
        assert_eq!(
            describe_failure(Lang::Chinese, &instance, Some(&timeline(outage("spawn", 0)))),
            "信号 9 (KILL)；3.0 秒后重试"
        );
        let expiring = InstanceStatus {
            state: State::Ready.into(),
            why: "the certificate in a.pem ends on 2027-01-02: renew it".into(),
            ..Default::default()
        };
        assert_eq!(describe_failure(Lang::Chinese, &expiring, None), "证书 a.pem 将于 2027-01-02 到期：请续期");
    }

    #[test]
    fn translates_denied_call() {
        let text = "Stop is not for the pages of the manager: use wkctl";
        let refused = Event { kind: "denied".into(), text: text.into(), ..Event::default() };
        assert_eq!(describe_event(Lang::Chinese, &refused), "Stop 不能在管理页面中执行：请使用 wkctl");
        assert_eq!(describe_event(Lang::English, &refused), text);
    }

    #[test]
    fn describes_exit_by_code_or_signal() {
        let last_exit = |code, signal| LastExit {
            code,
            signal,
            text: "exit 78 (configuration refused)".into(),
            ..LastExit::default()
        };
        assert_eq!(describe_exit(Lang::English, &last_exit(Some(78), None)), "exit 78 (configuration refused)");
        assert_eq!(describe_exit(Lang::Chinese, &last_exit(Some(78), None)), "退出码 78");
        assert_eq!(describe_exit(Lang::Chinese, &last_exit(None, Some(6))), "信号 6");
    }
}
