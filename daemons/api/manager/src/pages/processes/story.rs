//! Explains the state of a process and what to do, from the answer of the supervisor.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, LastExit, Snapshot, WhyLink, WhyReply};

use super::rows::{self, Level};
use crate::pages::lang::Lang;
use crate::pages::{cause, reasons};

/// Explanation of a process's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Story {
    pub level: Level,
    /// The state as a sentence.
    pub what: String,
    /// Details. In English this is the supervisor's own text.
    pub why: String,
    /// Advice. May be empty.
    pub(crate) helps: &'static str,
    /// Configuration lines that help. May be empty.
    pub keys: String,
}

/// Creates the explanation. `name`: the daemon without its slot.
pub(super) fn tell(t: Lang, reply: &WhyReply, name: &str) -> Story {
    let Some(one) = &reply.instance else { return Story::default() };
    let (level, what) = match one.state() {
        _ if one.held => (Level::Quiet, t.stays_held().to_owned()),
        State::Ready => match &reply.last_exit {
            Some(exit) => (Level::Well, t.ready_again(age(t, one.up_ms), ended(t, exit))),
            None => (Level::Well, t.ready_for(age(t, one.up_ms))),
        },
        State::Spawning | State::Starting => (Level::Quiet, t.is_starting().to_owned()),
        State::Waiting | State::Blocked => (Level::Quiet, t.is_waiting().to_owned()),
        State::Degraded => (Level::Soon, t.is_limited().to_owned()),
        State::Suspect => (Level::Soon, t.is_silent().to_owned()),
        State::Draining | State::Stopping => (Level::Quiet, t.is_ending().to_owned()),
        State::Stuck => (Level::Now, t.is_stuck().to_owned()),
        State::Backoff => (Level::Now, t.crashed().to_owned()),
        State::Failed => (Level::Now, t.is_given_up().to_owned()),
        _ if cause::is_stopped(one) => {
            return Story { level: Level::Soon, what: t.is_stopped().to_owned(), helps: t.help_stopped(), ..Story::default() };
        }
        State::Down | State::Exited | State::Done | State::Unspecified => (Level::Quiet, t.is_stopped().to_owned()),
    };
    let ended = reply.last_exit.as_ref().map_or("", |exit| exit.text.as_str());
    let own = if one.why.is_empty() && level > Level::Well { ended } else { one.why.as_str() };
    let why = if t == Lang::English { own.to_owned() } else { t.quoted(&translated(t, reply, one, own)) };
    let story = Story { level, what, why, ..Story::default() };
    if level < Level::Now && !cause::is_looping(one) {
        return story;
    }
    let told = Story { level: Level::Now, ..story };
    let key = |key: &str| format!("supervisor:\n  daemons:\n    {name}: {{{key}}}");
    let because = |what: &str, helps, keys| Story { what: what.to_owned(), helps, keys, ..told.clone() };
    match reply.last_exit.as_ref().and_then(|exit| exit.code) {
        Some(78) => because(t.because_config(), t.help_config(), String::new()),
        Some(77) => because(t.because_rights(), t.help_rights(), String::new()),
        _ if own.contains("out of memory") && !own.contains("perhaps") => because(t.because_oom(), t.help_oom(), key("memoryMax: 1GB")),
        // The text contains the name of the program.
        _ if own.contains("spawn:") => Story { why: t.quoted(own), ..because(t.because_spawn(), t.help_spawn(), String::new()) },
        _ if own.contains("start timeout") => because(t.because_slow(), t.help_slow(), key("startTimeout: 2m")),
        _ if own.contains("hang:") => because(t.because_hang(), t.help_log(), String::new()),
        _ => Story { helps: t.help_log(), ..told },
    }
}

/// Returns the details to translate. Leaves out what the page already shows in the state sentence or in the list of awaited processes.
fn translated(t: Lang, reply: &WhyReply, one: &InstanceStatus, own: &str) -> String {
    match one.state() {
        _ if one.held => String::new(),
        State::Backoff | State::Failed => reply.last_exit.as_ref().map_or_else(|| own.to_owned(), |exit| reasons::exit(t, exit)),
        // Text of the process about itself, unless the cause is another process.
        State::Ready | State::Degraded if reply.chain.len() < 2 => own.to_owned(),
        _ => String::new(),
    }
}

/// Describes a process that this one waits for.
pub(crate) fn of_link(t: Lang, link: &WhyLink, status: &Snapshot) -> String {
    let one = status.instances.iter().find(|one| one.name == link.name).filter(|one| t != Lang::English || cause::is_stopped(one));
    one.map_or_else(|| t.quoted(&link.why), |one| rows::word(t, one, rows::next_try(&one.why)).1)
}

/// Formats how long a state has lasted. Anything below 10 s becomes "a few seconds".
pub(crate) fn age(t: Lang, ms: u64) -> String {
    if ms < 10_000 { t.some_seconds().to_owned() } else { t.span(ms) }
}

fn ended(t: Lang, exit: &LastExit) -> String {
    match (exit.code, exit.signal) {
        (Some(0), _) => t.ended_by_order().to_owned(),
        (_, Some(signal)) if exit.text.contains("not ours") || exit.text.contains("sent by") => t.ended_from_outside(signal),
        _ => t.ended_with(reasons::exit(t, exit)),
    }
}

#[cfg(test)]
mod tests {
    use wk_proto::supervisor::v1::InstanceStatus;

    use super::*;

    fn reply(state: State, why: &str, exit: Option<LastExit>) -> WhyReply {
        let instance = InstanceStatus { state: state.into(), why: why.into(), up_ms: 1_320_000, ..InstanceStatus::default() };
        WhyReply { instance: Some(instance), last_exit: exit, ..WhyReply::default() }
    }

    #[test]
    fn well_is_told_in_a_sentence() {
        let t = Lang::English;
        assert_eq!(tell(t, &reply(State::Ready, "", None), "api").what, "Ready for 22 min. It has not ended since it was started.");
        let exit = LastExit { text: "signal 9 (KILL, not ours, perhaps out of memory)".into(), signal: Some(9), ..LastExit::default() };
        let story = tell(t, &reply(State::Ready, "", Some(exit)), "api");
        assert_eq!(story.what, "Ready for 22 min. The one before it was killed from outside, with signal 9.");
        assert_eq!((story.level, story.why.as_str(), story.helps), (Level::Well, "", ""));
    }

    #[test]
    fn what_was_stopped_says_how_it_goes_on() {
        let story = tell(Lang::English, &reply(State::Down, "not wanted, last exit 0", None), "api");
        assert_eq!((story.what.as_str(), story.why.as_str(), story.level), ("It was stopped by order.", "", Level::Soon));
        assert!(story.helps.contains("Start it"));
    }

    #[test]
    fn trouble_says_what_helps() {
        let t = Lang::English;
        let oom = "killed by the kernel: out of memory; next try in 12.0 s; crash loop";
        let story = tell(t, &reply(State::Backoff, oom, None), "worker.push");
        assert_eq!(story.what, "It needs more memory than it may have.");
        assert!(story.keys.contains("worker.push: {memoryMax"), "{story:?}");
        let refused = LastExit { code: Some(78), ..LastExit::default() };
        assert_eq!(tell(t, &reply(State::Failed, "exit 78", Some(refused)), "api").what, "It refuses its configuration.");
        let crashed = LastExit { signal: Some(11), text: "signal 11 (SEGV)".into(), ..LastExit::default() };
        let story = tell(Lang::Chinese, &reply(State::Backoff, "signal 11 (SEGV); next try in 0.2 s", Some(crashed)), "api");
        assert_eq!(story.why, "信号 11");
        let killed = "signal 9 (KILL, not ours, perhaps out of memory); next try in 0.2 s";
        assert_eq!(tell(t, &reply(State::Backoff, killed, None), "api").keys, "");
    }
}
