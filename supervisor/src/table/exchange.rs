//! Exchanges the program inside a process, for daemons that can hand over their clients. A rolling restart (*roll*) does this instead of
//! starting a new process.

use std::collections::BTreeMap;

use wk_types::{Daemon, InstanceName};

use super::op::Op;
use super::phase::Turn;
use super::{Action, EndStep, Exchanged, Instance, Kind, Request, Table};
use crate::table::backoff::Time;

/// Progress of the exchange of a generation's program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Exchange {
    /// The exchange was requested, and has no result yet.
    Ordered {
        /// Another operation has requested an exchange in the meantime. It needs a second exchange after this one.
        again: bool,
    },
    /// The new program has served since this time.
    Done(Time),
    /// The exchange failed for this reason, and the old program keeps running.
    Failed(String),
}

impl Table {
    /// Replaces an instance in a roll: exchanges its program, or starts a new process.
    pub(super) fn replace(&mut self, now: Time, op: &Op, name: InstanceName) {
        let patient = !op.request.asked.now && !op.request.asked.fast;
        if let Some((generation, run)) = self.instances.get_mut(&name).and_then(|i| Some((i.generation, i.run.as_mut()?))) {
            let again = matches!(run.exchange, Some(Exchange::Ordered { .. }));
            if patient && (again || run.ready() && run.admitted && run.means.hands_over) {
                run.exchange = Some(Exchange::Ordered { again });
                if !again {
                    self.out.push(Action::Exchange(name, generation));
                }
                return;
            }
            run.exchange = None;
        }
        self.end(now, name, None, if op.request.asked.now { EndStep::Kill } else { EndStep::Term });
    }

    /// Reason why clients will have to connect again. `None`: they stay connected, unless the new program cannot take them over. `config`:
    /// current configuration values by key.
    pub(crate) fn disconnects(&self, request: &Request, config: &BTreeMap<String, String>) -> Option<&'static str> {
        let targets = self.validate(request).ok().filter(|_| matches!(request.kind, Kind::Restart | Kind::Roll))?;
        let gateway = targets.iter().find(|name| name.daemon == Daemon::Gateway)?;
        let means = &self.instances.get(gateway)?.run.as_ref()?.means;
        let kept = |line: &String| line.split_once('=').is_none_or(|(key, value)| config.get(key).is_none_or(|now| now == value));
        match () {
            () if request.restarts_together() => Some("the gateway stops with others"),
            () if request.asked.now || request.asked.fast => Some("--fast and --now do not wait for a handover"),
            () if !means.hands_over => Some("the program of the gateway cannot hand them over"),
            () if !means.lasting.iter().all(kept) => Some("changed addresses and limits need a new process"),
            () => None,
        }
    }

    pub(super) fn exchanged(&mut self, now: Time, name: InstanceName, outcome: Exchanged) {
        let Some((generation, run)) = self.instances.get_mut(&name).and_then(|i| Some((i.generation, i.run.as_mut()?))) else { return };
        let Some(Exchange::Ordered { again }) = run.exchange.clone().filter(|_| run.ending.is_none()) else { return };
        match outcome {
            outcome if again => {
                run.exchange = Some(Exchange::Ordered { again: false });
                run.reads = if let Exchanged::Done { reads, .. } = outcome { Some(reads) } else { run.reads };
                self.out.push(Action::Exchange(name, generation));
            }
            Exchanged::Done { text, reads } => {
                (run.exchange, run.reads) = (Some(Exchange::Done(now)), Some(reads));
                self.note(name, false, format!("the new program runs in the same process: {text}"));
            }
            Exchanged::Failed(why) => run.exchange = Some(Exchange::Failed(why)),
            Exchanged::Restart(why) => {
                run.exchange = None;
                self.note(name, false, format!("its clients have to connect again: {why}"));
                self.end(now, name, None, EndStep::Term);
            }
        }
    }
}

impl Instance {
    /// Lowers `turn.old` by one after an exchange in place, so that the new program counts as the next generation. The generation number of
    /// the instance stays the same.
    pub(super) fn counted(&self, turn: Turn) -> Turn {
        let exchange = self.run.as_ref().and_then(|run| run.exchange.as_ref());
        let done = matches!(exchange, Some(Exchange::Done(_))) && self.generation == turn.old;
        Turn { old: turn.old - u64::from(done), ..turn }
    }

    /// Time at which the current program became ready.
    pub(super) fn ready_since(&self) -> Option<Time> {
        let run = self.run.as_ref().filter(|run| run.ready())?;
        match run.exchange {
            Some(Exchange::Done(at)) => run.times.ready.map(|ready| ready.max(at)),
            _ => run.times.ready,
        }
    }

    /// Reason why the program was not exchanged.
    pub(super) fn not_exchanged(&self) -> Option<&str> {
        match &self.run.as_ref()?.exchange {
            Some(Exchange::Failed(why)) => Some(why),
            _ => None,
        }
    }
}
