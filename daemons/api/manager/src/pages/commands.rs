//! Converts commands to the supervisor into [`Action`]s, which can be shown in each language. Does no I/O.
//!
//! The supervisor records the commands that it receives as events with English texts
//! (`supervisor/src/engine/command.rs`).

use wk_business::actions::{Action, Details};
use wk_proto::supervisor::v1::Event;

use super::lang::{Lang, texts};

texts! {
    list_separator = "; ", "；";
}

/// Author of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Author {
    /// An operator, who used the manager.
    Operator(String),
    /// A user with a program: `uid 0, wkctl`.
    Program(String),
}

impl Author {
    /// Reads an actor such as `uid 0 pid 27 wkctl`, or `ann, uid 0 pid 31 wk-api`. The pid is left out, because that
    /// process has ended. Returns `None` if the node itself gave the command.
    pub(super) fn parse(actor: &str) -> Option<Self> {
        let (user, program) = actor.rsplit_once(" pid ")?;
        Some(match user.rsplit_once(", uid ") {
            Some((operator, _)) => Self::Operator(operator.to_owned()),
            None => Self::Program(format!("{user}, {}", program.split_once(' ')?.1)),
        })
    }
}

/// Returns the action of an event, and its result.
pub(super) fn action_from_event(t: Lang, event: &Event) -> (Action, String) {
    let text = &*event.text;
    // The text has the number of the operation, its kind (which is also the cause), and the processes.
    let result = text.split_once(": ").map_or("", |(_, result)| result);
    let names = result.split_once(' ').map_or("", |(_, names)| names);
    let (process, names) = (if names == "everything" { "" } else { names }.into(), names.to_owned());
    match (&*event.kind, &*event.cause) {
        ("operation", "start") => (Action::Start { process }, String::new()),
        ("operation", "stop") => (Action::Stop { process }, String::new()),
        ("operation", "restart") => (Action::Restart { process }, String::new()),
        ("operation", "roll") => (Action::Roll { process }, String::new()),
        ("operation", "scale") => (Action::Scale { with: Details(names) }, String::new()),
        ("command", "reload") => (Action::ReadConfiguration {}, translate_parts(t, text)),
        ("command", "supervisor") => (Action::ReplaceSupervisor {}, String::new()),
        ("command", _) if text.starts_with("operation ") => (Action::CancelOrder {}, translate_parts(t, result)),
        ("command", _) => process_action(t, event).unwrap_or_else(|| plain_action(t, text)),
        _ => plain_action(t, text),
    }
}

/// Reads a command about single processes.
fn process_action(t: Lang, event: &Event) -> Option<(Action, String)> {
    let process = (&*event.instance).into();
    let action = match &*event.text {
        "held" => Action::Hold { process },
        "no longer held" => Action::Release { process },
        "reset" => Action::ResetCrashes { process },
        "signal 9 sent" => Action::Kill { process },
        text => match text.strip_prefix("signal ").and_then(|rest| rest.strip_suffix(" sent")) {
            Some(signal) => Action::Signal { signal: signal.into(), process },
            None => {
                let (level, rest) = text.strip_prefix("log level ")?.split_once(" for ")?;
                let names = rest.split_once(": ")?.1;
                let (names, failed) = names.split_once("; ").unwrap_or((names, ""));
                return Some((
                    Action::SetLogLevel { level: level.into(), process: names.into() },
                    translate_parts(t, failed),
                ));
            }
        },
    };
    Some((action, String::new()))
}

fn plain_action(t: Lang, text: &str) -> (Action, String) {
    (Action::Plain { text: t.translate(text).into() }, String::new())
}

/// Translates a text whose parts are separated by `; `.
fn translate_parts(t: Lang, text: &str) -> String {
    text.split("; ").map(|part| t.translate(part)).collect::<Vec<_>>().join(t.list_separator())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pages::action_text::describe_action;

    #[test]
    fn parses_operator_and_program_authors() {
        assert_eq!(Author::parse("uid 0 pid 27 wkctl"), Some(Author::Program("uid 0, wkctl".into())));
        assert_eq!(Author::parse("ann, uid 0 pid 31 wk-api"), Some(Author::Operator("ann".into())));
        assert_eq!((Author::parse(""), Author::parse("ann")), (None, None));
    }

    #[test]
    fn every_command_is_described_in_both_languages() {
        for (kind, cause, text, english, chinese) in [
            (
                "operation",
                "restart",
                "operation 4: restart api, gateway",
                "restarted api, gateway",
                "重启 api、gateway",
            ),
            ("operation", "stop", "operation 4: stop everything", "stopped everything", "停止 全部进程"),
            ("operation", "start", "operation 4: start api", "started api", "启动 api"),
            ("operation", "roll", "operation 4: roll everything", "rolled everything", "逐个替换 全部进程"),
            (
                "operation",
                "scale",
                "operation 4: scale worker.push=2",
                "changed the number of workers: worker.push=2",
                "调整 worker 数量：worker.push=2",
            ),
            ("command", "command", "held", "held api@0", "保持 api@0 不动"),
            ("command", "command", "no longer held", "released api@0", "解除保持 api@0"),
            ("command", "command", "reset", "cleared the crash history of api@0", "清除 api@0 的崩溃记录"),
            ("command", "command", "signal 9 sent", "killed api@0", "终止 api@0"),
            ("command", "command", "signal 15 sent", "sent signal 15 to api@0", "向 api@0 发送信号 15"),
            (
                "command",
                "command",
                "log level debug for 60 s: api@0",
                "set the log level of api@0 to debug",
                "将 api@0 的日志级别设为 debug",
            ),
            (
                "command",
                "supervisor",
                "exchange of the supervisor's binary",
                "replaced the supervisor",
                "更换 supervisor",
            ),
        ] {
            let event = Event {
                kind: kind.into(),
                cause: cause.into(),
                text: text.into(),
                instance: "api@0".into(),
                ..Event::default()
            };
            let (action, result) = action_from_event(Lang::Chinese, &event);
            assert_eq!(
                (describe_action(&action, Lang::English), describe_action(&action, Lang::Chinese)),
                (english.to_owned(), chinese.to_owned()),
                "{text}"
            );
            assert_eq!(result, "", "{text}");
        }
    }

    #[test]
    fn command_result_is_translated() {
        let translated = |cause: &str, text: &str| {
            let event = Event { kind: "command".into(), cause: cause.into(), text: text.into(), ..Event::default() };
            let (action, translated) = action_from_event(Lang::Chinese, &event);
            (describe_action(&action, Lang::Chinese), translated)
        };
        let row = |action: &str, translated: &str| (action.to_owned(), translated.to_owned());
        assert_eq!(
            translated("reload", "3 keys hold at once; pending restart: gateway"),
            row("重新读取配置", "3 项配置已生效；等待重启：gateway")
        );
        assert_eq!(
            translated("command", "operation 5 cancelled: it had not begun"),
            row("中止正在执行的操作", "尚未开始")
        );
        let level = "log level debug for 60 s: api@0; no answer from gateway@0";
        assert_eq!(translated("command", level), row("将 api@0 的日志级别设为 debug", "gateway@0 没有响应"));
        let refused = "Reload needs the role operator, this peer has viewer: ask ben";
        let event = Event { kind: "denied".into(), cause: "denied".into(), text: refused.into(), ..Event::default() };
        assert_eq!(
            describe_action(&action_from_event(Lang::Chinese, &event).0, Lang::Chinese),
            "Reload 需要角色 operator，调用者只有 viewer：ask ben"
        );
    }
}
