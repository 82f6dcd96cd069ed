//! Explains the state of a process and what to do, from the answer of the supervisor.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, LastExit, Snapshot, WhyLink, WhyReply};
use wk_types::CrashCause;

use super::summary;
use crate::lang::Lang;
use crate::pages::exit_reasons;
use crate::pages::severity::Severity;
use crate::problems::root_cause;

/// Explanation of a process's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Explanation {
    pub severity: Severity,
    /// The state as a sentence.
    pub summary: String,
    /// Details. In English this is the supervisor's own text.
    pub details: String,
    /// Advice. May be empty.
    pub(crate) advice: &'static str,
    /// Configuration lines that help. May be empty.
    pub config_snippet: String,
}

/// Creates the explanation. `daemon`: the daemon without its slot.
pub(super) fn explain(t: Lang, reply: &WhyReply, daemon: &str) -> Explanation {
    let Some(instance) = &reply.instance else { return Explanation::default() };
    let (severity, summary) = match instance.state() {
        _ if instance.held => (Severity::Info, t.stays_held().to_owned()),
        State::Ready => match &reply.last_exit {
            Some(exit) => (Severity::Normal, t.ready_again(format_age(t, instance.up_ms), describe_exit(t, exit))),
            None => (Severity::Normal, t.ready_for(format_age(t, instance.up_ms))),
        },
        State::Spawning | State::Starting => (Severity::Info, t.is_starting().to_owned()),
        State::Waiting | State::Blocked => (Severity::Info, t.is_waiting().to_owned()),
        State::Degraded => (Severity::Warning, t.runs_degraded().to_owned()),
        State::Suspect => (Severity::Warning, t.is_unresponsive().to_owned()),
        State::Draining | State::Stopping => (Severity::Info, t.is_stopping().to_owned()),
        State::Stuck => (Severity::Critical, t.is_stuck().to_owned()),
        State::Backoff => (Severity::Critical, t.crashed().to_owned()),
        State::Failed => (Severity::Critical, t.has_failed_for_good().to_owned()),
        _ if root_cause::is_stopped(instance) => {
            return Explanation {
                severity: Severity::Warning,
                summary: t.is_stopped().to_owned(),
                advice: t.help_stopped(),
                ..Explanation::default()
            };
        }
        State::Down | State::Exited | State::Done | State::Unspecified => (Severity::Info, t.is_stopped().to_owned()),
    };
    let exit_text = reply.last_exit.as_ref().map_or("", |exit| exit.text.as_str());
    let reported_reason =
        if instance.why.is_empty() && severity > Severity::Normal { exit_text } else { instance.why.as_str() };
    let details = if t == Lang::English {
        reported_reason.to_owned()
    } else {
        translated_details(t, reply, instance, &t.reason_or(&instance.reason, reported_reason))
    };
    let explanation = Explanation { severity, summary, details, ..Explanation::default() };
    if severity < Severity::Critical && !root_cause::is_crash_looping(instance) {
        return explanation;
    }
    let critical = Explanation { severity: Severity::Critical, ..explanation };
    let diagnosed = |summary: &str, advice, config_snippet| Explanation {
        summary: summary.to_owned(),
        advice,
        config_snippet,
        ..critical.clone()
    };
    let exit_code = reply.last_exit.as_ref().and_then(|exit| exit.code);
    match (exit_code, CrashCause::from_name(&reply.cause)) {
        (Some(78), _) => diagnosed(t.cause_config(), t.help_config(), String::new()),
        (Some(77), _) => diagnosed(t.cause_rights(), t.help_rights(), String::new()),
        (_, Some(CrashCause::OutOfMemory)) => {
            diagnosed(t.cause_oom(), t.help_oom(), config_snippet(daemon, "memoryMax: 1GB"))
        }
        // The text contains the name of the program.
        (_, Some(CrashCause::Spawn)) => Explanation {
            details: t.reason_or(&instance.reason, reported_reason),
            ..diagnosed(t.cause_spawn(), t.help_spawn(), String::new())
        },
        (_, Some(CrashCause::StartTimeout)) => {
            diagnosed(t.cause_slow(), t.help_slow(), config_snippet(daemon, "startTimeout: 2m"))
        }
        (_, Some(CrashCause::Hang)) => diagnosed(t.cause_hang(), t.help_log(), String::new()),
        _ => Explanation { advice: t.help_log(), ..critical },
    }
}

fn config_snippet(daemon: &str, snippet: &str) -> String {
    format!("supervisor:\n  daemons:\n    {daemon}: {{{snippet}}}")
}

/// Returns the details in Chinese. Leaves out what the page already shows in the state sentence or in the list of
/// awaited processes.
fn translated_details(t: Lang, reply: &WhyReply, instance: &InstanceStatus, reported_reason: &str) -> String {
    match instance.state() {
        _ if instance.held => String::new(),
        State::Backoff | State::Failed => reply
            .last_exit
            .as_ref()
            .map_or_else(|| reported_reason.to_owned(), |exit| exit_reasons::describe_exit(t, exit)),
        // Text of the process about itself, unless the cause is another process.
        State::Ready | State::Degraded if reply.chain.len() < 2 => reported_reason.to_owned(),
        _ => String::new(),
    }
}

/// Describes a process that this one waits for.
pub(crate) fn describe_dependency(t: Lang, link: &WhyLink, status: &Snapshot) -> String {
    let instance = status
        .instances
        .iter()
        .find(|instance| instance.name == link.name)
        .filter(|instance| t != Lang::English || root_cause::is_stopped(instance));
    instance.map_or_else(|| link.why.clone(), |instance| summary::state_label(t, instance).1)
}

/// Formats how long a state has lasted. Anything below 10 s becomes "a few seconds".
pub(crate) fn format_age(t: Lang, ms: u64) -> String {
    if ms < 10_000 { t.few_seconds().to_owned() } else { t.duration(ms) }
}

fn describe_exit(t: Lang, exit: &LastExit) -> String {
    match (exit.code, exit.signal) {
        (Some(0), _) => t.ended_by_command().to_owned(),
        (_, Some(signal)) if exit.from_outside => t.ended_from_outside(signal),
        _ => t.ended_with(exit_reasons::describe_exit(t, exit)),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn reply(state: State, details: &str, exit: Option<LastExit>) -> WhyReply {
        let instance =
            InstanceStatus { state: state.into(), why: details.into(), up_ms: 1_320_000, ..InstanceStatus::default() };
        WhyReply { instance: Some(instance), last_exit: exit, ..WhyReply::default() }
    }

    #[test]
    fn ready_process_shows_uptime_and_last_exit() {
        let t = Lang::English;
        assert_eq!(explain(t, &reply(State::Ready, "", None), "api").summary, "Ready for 22 min, with no restarts.");
        let exit = LastExit { from_outside: true, signal: Some(9), ..LastExit::default() };
        let explanation = explain(t, &reply(State::Ready, "", Some(exit)), "api");
        assert_eq!(explanation.summary, "Ready for 22 min. The previous process was killed externally by signal 9.");
        assert_eq!(
            (explanation.severity, explanation.details.as_str(), explanation.advice),
            (Severity::Normal, "", "")
        );
    }

    #[test]
    fn stopped_process_advises_starting_it() {
        let explanation = explain(Lang::English, &reply(State::Down, "stopped, last exit 0", None), "api");
        assert_eq!(
            (explanation.summary.as_str(), explanation.details.as_str(), explanation.severity),
            ("It was stopped by a command.", "", Severity::Warning)
        );
        assert!(explanation.advice.contains("Start it"));
    }

    #[test]
    fn failure_comes_with_advice() {
        let t = Lang::English;
        let oom = "killed by the kernel: out of memory; next try in 12.0 s; crash loop";
        let explanation =
            explain(t, &WhyReply { cause: "oom".into(), ..reply(State::Backoff, oom, None) }, "worker.push");
        assert_eq!(explanation.summary, "It exceeded its memory limit.");
        assert!(explanation.config_snippet.contains("worker.push: {memoryMax"), "{explanation:?}");
        let refused = LastExit { code: Some(78), ..LastExit::default() };
        assert_eq!(
            explain(t, &reply(State::Failed, "exit 78", Some(refused)), "api").summary,
            "It refuses its configuration."
        );
        let crashed = LastExit { signal: Some(11), text: "signal 11 (SEGV)".into(), ..LastExit::default() };
        let explanation =
            explain(Lang::Chinese, &reply(State::Backoff, "signal 11 (SEGV); next try in 0.2 s", Some(crashed)), "api");
        assert_eq!(explanation.details, "信号 11");
        let killed = "signal 9 (KILL, not from the supervisor, perhaps out of memory); next try in 0.2 s";
        assert_eq!(explain(t, &reply(State::Backoff, killed, None), "api").config_snippet, "");
    }
}
