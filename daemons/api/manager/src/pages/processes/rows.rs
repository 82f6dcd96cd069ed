//! Data of a process for the table: its state in a few words, and the resources that it uses.

use wk_proto::node::v1::State;
use wk_proto::supervisor::v1::{InstanceStatus, Snapshot};

use crate::pages::cause::{self, works};
use crate::pages::lang::Lang;

/// Severity of a state. It also selects the colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Level {
    /// Normal.
    #[default]
    Well,
    /// A transitional state, or one that an operator has requested.
    Quiet,
    /// Needs attention soon.
    Soon,
    /// Needs attention now.
    Now,
}

impl Level {
    /// Returns the CSS class that is added to the class `state`.
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Well => "",
            Self::Quiet => "stop",
            Self::Soon => "warn",
            Self::Now => "bad",
        }
    }
}

/// Describes the state of a process in a few words.
pub(super) fn word(t: Lang, one: &InstanceStatus, next_attempt_ms: Option<u64>) -> (Level, String) {
    let (level, word) = match one.state() {
        _ if one.held => (Level::Quiet, t.held().to_owned()),
        State::Ready => (Level::Well, t.ready().to_owned()),
        State::Starting | State::Spawning => (Level::Quiet, t.starting().to_owned()),
        // Find the awaited process in the text by the `@` in its name. The text has no name while the process only waits for its turn to start.
        State::Waiting | State::Blocked => match one.why.split([' ', ',', ':']).find(|word| word.contains('@')) {
            Some(name) => (Level::Quiet, t.waits_for(name)),
            None => (Level::Quiet, t.starting().to_owned()),
        },
        State::Degraded if cause::waits(one) => (Level::Quiet, t.limited().to_owned()),
        State::Degraded => (Level::Soon, t.limited().to_owned()),
        State::Suspect => (Level::Soon, t.silent().to_owned()),
        State::Draining | State::Stopping => (Level::Quiet, t.ends().to_owned()),
        State::Stuck => (Level::Now, t.silent().to_owned()),
        State::Backoff => (
            Level::Now,
            match next_attempt_ms {
                Some(ms @ 1000..) => t.starts_in(t.span(ms)),
                _ => t.starts_soon().to_owned(),
            },
        ),
        State::Failed => (Level::Now, t.given_up().to_owned()),
        State::Done => (Level::Quiet, t.stopped().to_owned()),
        State::Down | State::Exited | State::Unspecified => (Level::Soon, t.stopped().to_owned()),
    };
    // A process in a crash loop counts as a problem even while it is starting.
    (if one.crash_loop && level != Level::Well { Level::Now } else { level }, word)
}

/// Reads the backoff from the supervisor's text: `exit 1; next try in 12.3 s`. Unit: ms.
pub(crate) fn next_try(why: &str) -> Option<u64> {
    let seconds = why.split_once("next try in ")?.1.split_once(" s")?.0;
    let (whole, tenth) = seconds.split_once('.').unwrap_or((seconds, "0"));
    Some(whole.parse::<u64>().ok()? * 1000 + tenth.parse::<u64>().ok()? * 100)
}

/// Returns the heading and the sentence below it.
pub(crate) fn heading(t: Lang, status: &Snapshot) -> (String, String) {
    let wanted = || status.instances.iter().filter(|one| one.wanted);
    let (all, ready) = (wanted().count(), wanted().filter(|one| works(one.state())).count());
    let under_way = |kind: &str| status.ops.iter().any(|op| op.kind == kind && op.state == "running");
    let is_ending = matches!(status.overall.as_str(), "down" | "stopping");
    if let Some(trouble) = cause::of(status).filter(|_| !is_ending).map(|one| cause::told(t, one)) {
        return (trouble.title, trouble.text);
    }
    let head = match status.overall.as_str() {
        "down" => t.nothing_runs().to_owned(),
        "stopping" => t.stopping_node().to_owned(),
        "starting" => t.starting_node().to_owned(),
        _ if under_way("roll") => t.replacing().to_owned(),
        _ if under_way("scale") => t.scaling().to_owned(),
        _ if ready == all => t.all_ready(all),
        _ => t.some_ready(ready, all),
    };
    (head, t.select_one().to_owned())
}

/// Returns the process that most needs an explanation. In order of preference: the cause of a problem, the process with the highest severity, the
/// most recently restarted process, the first process.
pub(crate) fn worst(status: &Snapshot) -> Option<&InstanceStatus> {
    let need = |one: &&InstanceStatus| {
        let restarted = if one.restarts > 0 { u64::MAX - one.last_restart_ms_ago } else { 0 };
        (word(Lang::English, one, None).0, restarted)
    };
    // `max_by_key` returns the last of several equal items, so go through them in reverse.
    cause::of(status).or_else(|| status.instances.iter().rev().max_by_key(need))
}

/// Formats a processor load in thousandths of a core: `11 %`.
pub(crate) fn percent(tenths: u64) -> String {
    if tenths < 10 { format!("0.{tenths} %") } else { format!("{} %", (tenths + 5) / 10) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn one(name: &str, state: State, why: &str) -> InstanceStatus {
        InstanceStatus { name: name.into(), state: state.into(), why: why.into(), wanted: true, ..InstanceStatus::default() }
    }

    #[test]
    fn a_state_is_a_word_and_as_loud_as_it_should_be() {
        let t = Lang::English;
        let say = |one: &InstanceStatus| word(t, one, next_try(&one.why));
        assert_eq!(say(&one("api@0", State::Ready, "")), (Level::Well, "ready".into()));
        assert_eq!(say(&one("api@0", State::Waiting, "waits for cluster@0")), (Level::Quiet, "waits for cluster@0".into()));
        let crashed = one("api@0", State::Backoff, "exit 1; next try in 12.3 s; crash loop");
        assert_eq!(say(&crashed), (Level::Now, "starts in 12 s".into()));
        assert_eq!(say(&InstanceStatus { held: true, ..crashed }), (Level::Quiet, "held".into()));
        assert_eq!(say(&InstanceStatus { crash_loop: true, ..one("api@0", State::Starting, "") }).0, Level::Now);
        assert_eq!((next_try("exit 1"), next_try("next try in x s")), (None, None));
    }

    #[test]
    fn the_heading_says_whether_anybody_is_hurt() {
        let t = Lang::English;
        let mut status = Snapshot {
            overall: "ready".into(),
            admitted: true,
            instances: vec![one("cluster@0", State::Ready, ""), one("worker.push@0", State::Ready, "")],
            ..Snapshot::default()
        };
        assert_eq!(heading(t, &status).0, "2 of 2 processes are ready");
        assert_eq!(worst(&status).unwrap().name, "cluster@0");
        status.instances[0].set_state(State::Degraded);
        assert_eq!(heading(t, &status).0, "Messages are refused: cluster@0 works in part only");
        status.instances[0].set_state(State::Ready);
        status.instances[1].restarts = 1;
        assert_eq!(worst(&status).unwrap().name, "worker.push@0");
        status.instances[1].set_state(State::Backoff);
        let (head, below) = heading(t, &status);
        assert_eq!(head, "Delivery is slow: worker.push@0 does not run");
        assert!(below.contains("messages are stored"), "{below}");
    }
}
