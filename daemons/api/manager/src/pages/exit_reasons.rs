//! Reasons from the supervisor in the reader's language.

use wk_proto::supervisor::v1::{Event, LastExit};
use wk_types::CrashCause;

use crate::lang::{Lang, texts};
use crate::problems::timeline::Outage;

texts! {
    was_killed(signal) = "was killed by signal {signal}", "被信号 {signal} 终止";
    was_killed_by_a_signal = "was killed by a signal", "被信号终止";
    ran_out_of_memory = "was killed (out of memory)", "因内存不足被终止";
    exited = "exited unexpectedly", "自行退出";
    could_not_start = "could not be started", "无法启动";
    was_not_ready = "was not ready in time and was replaced", "未按时就绪，已被替换";
    was_unready_too_long = "was unready for too long and was replaced", "长时间无法工作，已被替换";
    hung = "stopped responding and was replaced", "无响应，已被替换";
    had_wrong_identity = "was stopped because another process answered its health checks",
        "因健康检查由其他进程应答而被停止";
    exited_for_unknown_reason = "exited for an unknown reason", "已消失，原因不明";
    keeps_crashing = "keeps crashing", "反复崩溃";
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

/// Describes a crash: `was killed by signal 9`.
pub(crate) fn describe_crash(t: Lang, outage: &Outage) -> String {
    match CrashCause::from_name(&outage.cause) {
        Some(CrashCause::Signal) if outage.signal != 0 => return t.was_killed(outage.signal),
        Some(CrashCause::Signal) => t.was_killed_by_a_signal(),
        Some(CrashCause::OutOfMemory) => t.ran_out_of_memory(),
        Some(CrashCause::Exit | CrashCause::Daemonised) => t.exited(),
        Some(CrashCause::Spawn) => t.could_not_start(),
        Some(CrashCause::StartTimeout) => t.was_not_ready(),
        Some(CrashCause::Unready) => t.was_unready_too_long(),
        Some(CrashCause::Unknown) => t.exited_for_unknown_reason(),
        Some(CrashCause::Identity) => t.had_wrong_identity(),
        // Other causes, such as `deadline`, also belong to a process that did not respond.
        Some(CrashCause::Hang) | None => t.hung(),
    }
    .to_owned()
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
        ("operation", Some(details)) if details.code.is_none() => {
            let command = describe_command(t, event, &details.names);
            match &details.reason {
                Some(reason) => t.command_with_result(command, t.reason_or(&details.reason, &reason.text)),
                None => command,
            }
        }
        ("crash-loop", _) if t != Lang::English => t.keeps_crashing().to_owned(),
        _ => event_text(t, event),
    }
}

pub(super) fn event_text(t: Lang, event: &Event) -> String {
    event.details.as_ref().map_or_else(|| event.text.clone(), |details| t.reason_or(&details.reason, &event.text))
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
    use wk_proto::reasons;
    use wk_proto::supervisor::v1::EventDetails;

    use super::*;

    #[test]
    fn describes_crash_by_its_cause() {
        let outage = |cause: &str, signal| Outage { from_ms: 1, to_ms: None, cause: cause.into(), signal };
        let killed = outage("signal", 9);
        assert_eq!(describe_crash(Lang::English, &outage("signal", 0)), "was killed by a signal");
        assert_eq!(describe_crash(Lang::English, &killed), "was killed by signal 9");
        assert_eq!(describe_crash(Lang::Chinese, &killed), "被信号 9 终止");
        assert_eq!(describe_crash(Lang::English, &outage("hang", 0)), "stopped responding and was replaced");
        assert_eq!(
            describe_crash(Lang::English, &outage("identity", 0)),
            "was stopped because another process answered its health checks"
        );
    }

    #[test]
    fn translates_denied_call() {
        let text = "Stop is not for the pages of the manager: use wkctl";
        let details = EventDetails { reason: Some(reasons::denied_to_manager("Stop")), ..EventDetails::default() };
        let refused = Event { kind: "denied".into(), text: text.into(), details: Some(details), ..Event::default() };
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
