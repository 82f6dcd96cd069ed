//! Reasons from the supervisor in the reader's language.
//!
//! The supervisor sends English texts. If a reason also has a structured form, such as an exit code or a cause, the translation is built from that
//! form. Other texts are looked up in `phrases.rs`, or stay in English.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{Event, InstanceStatus, LastExit};

use super::lang::{Lang, texts};
use super::lives::{Life, Pause};

texts! {
    was_killed(signal) = "was killed by signal {signal}", "被信号 {signal} 终止";
    ran_out_of_memory = "was killed for lack of memory", "因内存不足被终止";
    ended_itself = "ended by itself", "自行退出";
    could_not_start = "could not be started", "无法启动";
    was_not_ready = "was not ready in time and was replaced", "未按时就绪，已被替换";
    took_no_work = "took no work for too long and was replaced", "长时间无法工作，已被替换";
    did_not_answer = "did not answer and was replaced", "无响应，已被替换";
    is_gone = "was gone, and nobody knows why", "已消失，原因不明";
    keeps_crashing = "keeps crashing", "反复崩溃";
    it_did(what) = "It {what}.", "它{what}。";
    exit_code(code) = "exit {code}", "退出码 {code}";
    exit_signal(signal) = "signal {signal}", "信号 {signal}";

    order_start(names) = "start {names}", "启动 {names}";
    order_stop(names) = "stop {names}", "停止 {names}";
    order_restart(names) = "restart {names}", "重启 {names}";
    order_roll(names) = "roll {names}", "逐个替换 {names}";
    order_scale(names) = "scale {names}", "调整数量 {names}";
    everything = "everything", "全部进程";
    order_done = "done", "已完成";
    order_and(order, result) = "{order}: {result}", "{order}：{result}";
}

/// Describes a crash: `was killed by signal 9`. The causes are defined in `supervisor/src/observe/events.rs`.
pub(crate) fn crash(t: Lang, pause: &Pause) -> String {
    match pause.cause.as_str() {
        // The text is like "signal 9 (KILL, not ours, perhaps out of memory)".
        "signal" => return t.was_killed(pause.text.split([' ', ';']).nth(1).unwrap_or("?")),
        "oom" => t.ran_out_of_memory(),
        "exit" | "daemonised" => t.ended_itself(),
        "spawn" => t.could_not_start(),
        "start-timeout" => t.was_not_ready(),
        "unready" => t.took_no_work(),
        "unknown" => t.is_gone(),
        _ => t.did_not_answer(),
    }
    .to_owned()
}

/// Says why a process does not work. In English this is the supervisor's text, which has the most details.
pub(super) fn why(t: Lang, one: &InstanceStatus, life: Option<&Life>) -> String {
    let fails = one.crash_loop || matches!(one.state(), State::Backoff | State::Failed);
    let last = life.and_then(|life| life.pauses.iter().rfind(|pause| pause.is_crash()));
    // For these causes the text has details that the kind lacks: the missing program, or the other process.
    let told = |pause: &&Pause| fails && t != Lang::English && !matches!(pause.cause.as_str(), "spawn" | "identity");
    last.filter(told).map_or_else(|| t.quoted(&one.why), |pause| t.it_did(crash(t, pause)))
}

/// Describes how the previous run of a process ended.
pub(crate) fn exit(t: Lang, exit: &LastExit) -> String {
    match (exit.code, exit.signal) {
        _ if t == Lang::English => exit.text.clone(),
        (Some(code), _) => t.exit_code(code),
        (None, Some(signal)) => t.exit_signal(signal),
        (None, None) => t.is_gone().to_owned(),
    }
}

/// Describes an event: `restart api`. `text`: the text of the event without the operation number.
pub(super) fn event(t: Lang, event: &Event, text: &str) -> String {
    match event.kind.as_str() {
        "operation" => order(t, event, text),
        "crash-loop" if t != Lang::English => t.keeps_crashing().to_owned(),
        _ => t.quoted(text),
    }
}

fn order(t: Lang, event: &Event, text: &str) -> String {
    let names = text.split_once(' ').map_or("", |(_, names)| names);
    let names = if names == "everything" { t.everything() } else { names };
    match event.cause.as_str() {
        "start" => t.order_start(names),
        "stop" => t.order_stop(names),
        "restart" => t.order_restart(names),
        "roll" => t.order_roll(names),
        "scale" => t.order_scale(names),
        _ => text.to_owned(),
    }
}

/// Adds the result to an order: the exit code, and the supervisor's text.
pub(super) fn ended(t: Lang, order: &str, code: &str, said: &str) -> String {
    match code {
        "0" if t != Lang::English => t.order_and(order, t.order_done()),
        "0" => t.order_and(order, said),
        _ => t.order_and(order, format!("{code}, {said}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_set_is_told_in_the_readers_language_and_free_text_is_left() {
        let pause = |cause: &str, text: &str| Pause { from_ms: 1, to_ms: None, cause: cause.into(), text: text.into() };
        let killed = pause("signal", "signal 9 (KILL, not ours, perhaps out of memory)");
        assert_eq!(crash(Lang::English, &killed), "was killed by signal 9");
        let one = InstanceStatus { state: State::Backoff.into(), why: "signal 9 (KILL); next try in 3.0 s".into(), ..Default::default() };
        let life = |pause: Pause| Life { pauses: vec![pause], ..Life::default() };
        assert_eq!(why(Lang::Chinese, &one, Some(&life(killed.clone()))), "它被信号 9 终止。");
        assert_eq!(why(Lang::English, &one, Some(&life(killed))), one.why);
        assert_eq!(why(Lang::Chinese, &one, Some(&life(pause("spawn", "/usr/bin/wk-api: missing")))), "信号 9 (KILL)；3.0 秒后重试");
        let ends = InstanceStatus {
            state: State::Ready.into(),
            why: "the certificate in a.pem ends on 2027-01-02: renew it".into(),
            ..Default::default()
        };
        assert_eq!(why(Lang::Chinese, &ends, None), "证书 a.pem 将于 2027-01-02 到期：请续期");
    }

    #[test]
    fn a_refused_call_is_told_in_the_readers_language() {
        let refused = Event { kind: "denied".into(), ..Event::default() };
        let text = "Stop is not for the pages of the manager: use wkctl";
        assert_eq!(event(Lang::Chinese, &refused, text), "Stop 不能在管理页面中执行：请使用 wkctl");
        assert_eq!(event(Lang::English, &refused, text), text);
    }

    #[test]
    fn an_end_is_told_by_its_code_or_signal() {
        let end = |code, signal| LastExit { code, signal, text: "exit 78 (configuration refused)".into(), ..LastExit::default() };
        assert_eq!(exit(Lang::English, &end(Some(78), None)), "exit 78 (configuration refused)");
        assert_eq!(exit(Lang::Chinese, &end(Some(78), None)), "退出码 78");
        assert_eq!(exit(Lang::Chinese, &end(None, Some(6))), "信号 6");
    }
}
