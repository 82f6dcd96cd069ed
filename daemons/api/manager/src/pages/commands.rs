//! Converts commands to the supervisor into [`Action`]s, which can be shown in each language. Does no I/O.
//!
//! The supervisor records the commands that it receives as events (`supervisor/src/engine/command.rs`). An event
//! without details is shown with its text.

use wk_business::audit_actions::{Action, Details};
use wk_proto::supervisor::v1::{CommandKind, Event, EventDetails};

use super::exit_reasons::event_text;
use crate::lang::Lang;

/// Number of SIGKILL.
const SIGKILL: i32 = 9;

/// Author of a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Author {
    /// An operator, who used the manager.
    Operator(String),
    /// A user with a program: `uid 0, wkctl`.
    Program(String),
}

impl Author {
    /// Returns `None` if the node itself has caused the event.
    pub(super) fn from_event(event: &Event) -> Option<Self> {
        match event.details.as_ref().and_then(|details| details.caller.as_ref()) {
            Some(caller) if !caller.operator.is_empty() => Some(Self::Operator(caller.operator.clone())),
            Some(caller) => Some(Self::Program(format!("uid {}, {}", caller.uid, caller.program))),
            None if event.actor.is_empty() => None,
            // COMPAT: the event file may have lines of release 0.3, whose actor is `ann, uid 0 pid 31 wk-api`.
            None => Some(match event.actor.rsplit_once(", uid ") {
                Some((operator, _)) => Self::Operator(operator.to_owned()),
                None => Self::Program(event.actor.clone()),
            }),
        }
    }
}

/// Returns the action of an event, and its result.
pub(super) fn action_from_event(t: Lang, event: &Event) -> (Action, String) {
    let described = match (&*event.kind, &*event.cause, &event.details) {
        ("command", "reload", _) => Some((Action::ReadConfiguration {}, event_text(t, event))),
        ("command", "supervisor", _) => Some((Action::ReplaceSupervisor {}, String::new())),
        ("command", _, Some(details)) => command_action(&event.instance, details)
            .map(|action| (action, t.reason_or(&details.reason, &details.result))),
        ("operation", cause, Some(details)) => operation_action(cause, details).map(|action| (action, String::new())),
        _ => None,
    };
    described.unwrap_or_else(|| (Action::Plain { text: event_text(t, event).into() }, String::new()))
}

fn operation_action(cause: &str, details: &EventDetails) -> Option<Action> {
    let names = details.names.join(", ");
    let process = names.as_str().into();
    Some(match cause {
        "start" => Action::Start { process },
        "stop" => Action::Stop { process },
        "restart" => Action::Restart { process },
        "roll" => Action::Roll { process },
        "scale" => Action::Scale { with: Details(names) },
        _ => return None,
    })
}

fn command_action(instance: &str, details: &EventDetails) -> Option<Action> {
    let process = instance.into();
    Some(match details.command() {
        CommandKind::Hold => Action::Hold { process },
        CommandKind::Unhold => Action::Release { process },
        CommandKind::Reset => Action::ResetCrashes { process },
        CommandKind::Signal if details.signal == SIGKILL => Action::Kill { process },
        CommandKind::Signal => Action::Signal { signal: details.signal.to_string().into(), process },
        CommandKind::Cancel => Action::CancelOrder {},
        CommandKind::LogLevel => {
            Action::SetLogLevel { level: details.level.as_str().into(), process: details.names.join(", ").into() }
        }
        CommandKind::Unspecified => return None,
    })
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::Caller;
    use wk_proto::{Reason, reasons};

    use super::*;
    use crate::pages::action_text::describe_action;

    fn details_with_names(names: &[&str]) -> EventDetails {
        EventDetails { names: names.iter().map(ToString::to_string).collect(), ..EventDetails::default() }
    }

    fn command(kind: CommandKind, signal: i32) -> EventDetails {
        EventDetails { command: kind.into(), signal, level: "debug".into(), ..details_with_names(&["api@0"]) }
    }

    #[test]
    fn author_is_an_operator_or_a_program() {
        let author = |operator: &str| {
            let caller = Some(Caller { uid: 0, program: "wkctl".into(), operator: operator.into() });
            Author::from_event(&Event {
                details: Some(EventDetails { caller, ..details_with_names(&[]) }),
                ..Event::default()
            })
        };
        assert_eq!(author(""), Some(Author::Program("uid 0, wkctl".into())));
        assert_eq!(author("ann"), Some(Author::Operator("ann".into())));
        assert_eq!(Author::from_event(&Event::default()), None);
    }

    #[test]
    fn event_without_details_is_shown_as_it_is() {
        let actor = "uid 0 pid 27 wkctl";
        let text = "operation 4: stop api";
        let event = Event {
            kind: "operation".into(),
            cause: "stop".into(),
            actor: actor.into(),
            text: text.into(),
            ..Event::default()
        };
        assert_eq!(Author::from_event(&event), Some(Author::Program(actor.into())));
        assert_eq!(describe_action(&action_from_event(Lang::English, &event).0, Lang::English), text);
    }

    #[test]
    fn every_command_is_described_in_both_languages() {
        for (kind, cause, details, english, chinese) in [
            (
                "operation",
                "restart",
                details_with_names(&["api", "gateway"]),
                "restarted api, gateway",
                "重启 api、gateway",
            ),
            ("operation", "stop", details_with_names(&[]), "stopped everything", "停止 全部进程"),
            ("operation", "start", details_with_names(&["api"]), "started api", "启动 api"),
            ("operation", "roll", details_with_names(&[]), "rolled everything", "逐个替换 全部进程"),
            (
                "operation",
                "scale",
                details_with_names(&["worker.push=2"]),
                "changed the number of workers: worker.push=2",
                "调整 worker 数量：worker.push=2",
            ),
            ("command", "command", command(CommandKind::Hold, 0), "put api@0 on hold", "保持 api@0 不动"),
            ("command", "command", command(CommandKind::Unhold, 0), "released api@0", "解除保持 api@0"),
            (
                "command",
                "command",
                command(CommandKind::Reset, 0),
                "cleared the crash history of api@0",
                "清除 api@0 的崩溃记录",
            ),
            ("command", "command", command(CommandKind::Signal, 9), "killed api@0", "终止 api@0"),
            ("command", "command", command(CommandKind::Signal, 15), "sent signal 15 to api@0", "向 api@0 发送信号 15"),
            (
                "command",
                "command",
                command(CommandKind::LogLevel, 0),
                "set the log level of api@0 to debug",
                "将 api@0 的日志级别设为 debug",
            ),
            ("command", "supervisor", details_with_names(&[]), "re-executed the supervisor", "更换 supervisor"),
        ] {
            let event = Event {
                kind: kind.into(),
                cause: cause.into(),
                details: Some(details),
                instance: "api@0".into(),
                ..Event::default()
            };
            let (action, result) = action_from_event(Lang::Chinese, &event);
            assert_eq!(
                (describe_action(&action, Lang::English), describe_action(&action, Lang::Chinese)),
                (english.to_owned(), chinese.to_owned())
            );
            assert_eq!(result, "", "{english}");
        }
    }

    #[test]
    fn command_result_is_translated() {
        let translated = |cause: &str, kind: CommandKind, reason: Reason| {
            let details =
                Some(EventDetails { result: reason.to_string(), reason: reason.to_field(), ..command(kind, 0) });
            let event =
                Event { kind: "command".into(), cause: cause.into(), text: reason.text, details, ..Event::default() };
            let (action, result) = action_from_event(Lang::Chinese, &event);
            (describe_action(&action, Lang::Chinese), result)
        };
        let row = |action: &str, result: &str| (action.to_owned(), result.to_owned());
        assert_eq!(
            translated(
                "reload",
                CommandKind::Unspecified,
                reasons::both(reasons::keys_applied(3), reasons::pending_restart("gateway"))
            ),
            row("重新读取配置", "3 项配置已生效；等待重启：gateway")
        );
        assert_eq!(
            translated("command", CommandKind::Cancel, reasons::cancelled_unstarted()),
            row("中止正在执行的操作", "尚未开始")
        );
        assert_eq!(
            translated("command", CommandKind::LogLevel, reasons::no_answer_from("gateway@0")),
            row("将 api@0 的日志级别设为 debug", "gateway@0 没有响应")
        );
        let refused = reasons::role_required("Reload", "operator", "viewer", "ask ben");
        let details = Some(EventDetails { reason: refused.to_field(), ..EventDetails::default() });
        let event =
            Event { kind: "denied".into(), cause: "denied".into(), text: refused.text, details, ..Event::default() };
        assert_eq!(
            describe_action(&action_from_event(Lang::Chinese, &event).0, Lang::Chinese),
            "Reload 需要角色 operator，调用者只有 viewer：ask ben"
        );
    }
}
