//! Commands from the control thread.

use std::time::Duration;

use tokio::sync::mpsc;
use wk_config::BackoffPolicy;
use wk_proto::supervisor::v1 as pb;
use wk_types::{Exit, InstanceName};

use super::{Engine, Msg};
use crate::control::roles::Actor;
use crate::observe::events::Cause;
use crate::observe::logs::Position;
use crate::reload::values;
use crate::table::cause::Sent;
use crate::table::plan::Experience;
use crate::table::{InstanceView, Kind, Refusal, Request};

/// SIGKILL, which no process survives.
const KILL: i32 = 9;

/// Command for single instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    /// Put the instance on hold: do not restart it, and do not kill it if it hangs.
    Hold,
    /// End the hold.
    Unhold,
    /// Reset its crash history.
    Reset,
    /// Send a signal. After SIGKILL, the instance is restarted after this time. `None`: after the same pause as for a crash.
    Signal(i32, Option<Duration>),
}

/// Explanation of an instance's state.
#[derive(Debug, Clone)]
pub struct Why {
    /// Chain of causes: the instance, the one that it waits for, and so on to the root cause.
    pub chain: Vec<InstanceView>,
    /// Time since the last generation ended.
    pub last_end_ago: Option<Duration>,
    /// Log position at which the lines of the instance's last process begin. `None`: they are in another log file.
    pub log_from: Option<Position>,
    /// Present settings for its restart pauses.
    pub backoff: BackoffPolicy,
}

impl Engine {
    /// Starts or joins an operation. Returns its events until its end, or a refusal.
    pub(crate) fn operate(&mut self, request: Request, actor: &Actor) -> Result<mpsc::Receiver<pb::OpEvent>, Refusal> {
        let cancels = request.asked.cancel_on_disconnect;
        self.begin_for(request, Some(actor)).and_then(|id| self.listen(id, cancels))
    }

    /// Steps that an operation would take.
    pub(crate) fn plan(&self, request: &Request) -> Result<pb::PlanReply, Refusal> {
        let plan = self.table.plan(request, &Experience::of(self.starts.all()))?;
        let disconnects = self.table.disconnects(request, &values(&self.config.json)).unwrap_or_default();
        Ok(pb::PlanReply { disconnects: Some(disconnects.to_owned()), ..plan })
    }

    /// Cancels an operation. Returns a text that says what happens now.
    pub(crate) fn cancel(&mut self, op: u64, actor: &Actor) -> Result<String, Refusal> {
        let done = self.table.cancel(self.now(), op, &actor.to_string());
        if let Ok(text) = &done {
            self.event(Some(actor), "command", Cause::Command, None, format!("operation {op} cancelled: {text}"));
        }
        done
    }

    /// Handles a report that a connection between daemons makes no progress: probes the process at its other end.
    pub(crate) fn stall(&mut self, name: InstanceName, incarnation: u64) {
        self.counters.stalls.inc();
        self.table.stall(name, incarnation);
    }

    /// Records that a process has applied the node table of this epoch.
    pub(crate) fn epoch_acked(&mut self, name: InstanceName, incarnation: u64, epoch: u64) {
        self.table.ack_epoch(name, incarnation, epoch);
    }

    /// Past and future events of an operation.
    pub(crate) fn listen(&mut self, op: u64, cancel_on_disconnect: bool) -> Result<mpsc::Receiver<pb::OpEvent>, Refusal> {
        let (tx, rx) =
            self.operations.listen(op).ok_or_else(|| Refusal::new(Exit::Unknown, format!("operation {op} is not known (any more)")))?;
        if cancel_on_disconnect {
            self.tasks.run(async move {
                tx.closed().await;
                Msg::CallerLeft(op)
            });
        }
        Ok(rx)
    }

    /// Cancels an operation whose caller has disconnected (`--cancel-on-disconnect`).
    pub(super) fn caller_left(&mut self, op: u64) {
        if let Ok(text) = self.table.cancel(self.now(), op, "the end of its caller") {
            self.event(None, "command", Cause::Command, None, format!("operation {op} cancelled, its caller has left: {text}"));
        }
    }

    pub(super) fn begin(&mut self, request: Request) -> Result<u64, Refusal> {
        self.begin_for(request, None)
    }

    fn begin_for(&mut self, request: Request, actor: Option<&Actor>) -> Result<u64, Refusal> {
        // A retry of a finished operation gets the same result, and the work is not repeated.
        if let Some(id) = self.operations.by_key(&request.asked.idempotency_key) {
            return Ok(id);
        }
        if self.leaving.has_begun() && request.kind != Kind::Stop {
            return Err(Refusal::new(Exit::Temporary, "the supervisor is ending"));
        }
        if let Kind::Scale(daemon, slots) = request.kind {
            self.afford(daemon, slots)?;
        }
        for (daemon, slots) in self.table.surge_need(&request) {
            self.afford(daemon, slots)?;
        }
        if request.kind == Kind::Start {
            let opened = self.ports.open(&self.config.public, &mut self.notifier);
            opened.map_err(|e| Refusal::new(Exit::RolledBack, format!("start failed: {e}; nothing was started")))?;
        }
        let id = self.table.begin(self.now(), request.clone())?;
        if request.kind == Kind::Stop && request.asked.supervisor_too {
            self.leaving.begin();
        }
        if self.operations.request(id).is_none() {
            self.operations.open(id, &request, actor);
            let what = match request.kind {
                Kind::Scale(daemon, slots) => format!("{daemon}={slots}"),
                _ if request.asked.names.is_empty() => "everything".to_owned(),
                _ => request.asked.names.join(", "),
            };
            let cause = Cause::of_op(request.kind);
            self.event(actor, "operation", cause, None, format!("operation {id}: {} {what}", request.kind.name()));
        }
        Ok(id)
    }

    /// Holds, resets or signals instances. Returns a sentence that says what was done.
    pub(crate) fn mark(&mut self, mark: Mark, names: &[String], actor: &Actor) -> Result<String, Refusal> {
        let (done, word) = match mark {
            Mark::Hold => (self.table.hold(names)?, "held"),
            Mark::Unhold => (self.table.unhold(names)?, "no longer held"),
            Mark::Reset => (self.table.reset(names)?, "reset"),
            Mark::Signal(signal, back_after) => (self.send_signal(names, Sent { signal, by: actor.to_string() }, back_after)?, "signalled"),
        };
        for name in &done {
            let text = match mark {
                Mark::Signal(signal, _) => format!("signal {signal} sent"),
                _ => word.to_owned(),
            };
            self.event(Some(actor), "command", Cause::Command, Some(*name), text);
        }
        // Publish first, so that a caller that asks for the status after the answer sees the change.
        self.publish();
        let list: Vec<String> = done.iter().map(ToString::to_string).collect();
        Ok(if list.is_empty() { format!("nothing was to be {word}") } else { format!("{word}: {}", list.join(", ")) })
    }

    fn send_signal(&mut self, names: &[String], sent: Sent, back_after: Option<Duration>) -> Result<Vec<InstanceName>, Refusal> {
        let (found, back_after) = (self.table.resolve(names)?, back_after.filter(|_| sent.signal == KILL));
        if back_after.is_some() {
            self.table.come_back(&found)?;
        }
        let mut done = Vec::new();
        for name in found {
            let Some(delivered) = self.children.deliver(name, sent.signal) else { continue };
            delivered.map_err(|e| Refusal::new(Exit::Bug, format!("{name}: {e}")))?;
            self.table.signalled(name, sent.clone());
            if let Some(back_after) = back_after {
                self.table.kill(name, back_after);
            }
            done.push(name);
        }
        if done.is_empty() { Err(Refusal::new(Exit::NothingRuns, "none of them has a process")) } else { Ok(done) }
    }

    /// Explains the state of an instance. `None`: it does not exist.
    pub(crate) fn why(&self, name: InstanceName) -> Option<Why> {
        let now = self.now();
        let chain = self.table.chain(now, name);
        let last_end_ago = chain.first()?.last_end.as_ref().map(|end| now.saturating_sub(end.at));
        let backoff = self.config.spec.policy(name.daemon).backoff;
        Some(Why { chain, last_end_ago, log_from: self.children.log_from(name), backoff })
    }
}
