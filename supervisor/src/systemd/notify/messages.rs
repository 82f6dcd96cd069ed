//! Decides which messages to send to systemd, from the state of the node. It uses no clock and no socket.

use std::time::{Duration, Instant};

use wk_ctl::words::state_name;
use wk_types::InstanceName;

use crate::engine::Snapshot;
use crate::table::{Overall, State};

/// Pause between two status lines, and between two requests for time.
const EVERY: Duration = Duration::from_secs(1);
/// Sent when all required daemons are ready.
const READY: &str = "READY=1\n";
/// Additional time in each request.
const MORE: Duration = Duration::from_secs(30);

/// Asks systemd to wait for at least [`MORE`] from now.
pub(super) fn more_time() -> String {
    format!("EXTEND_TIMEOUT_USEC={}\n", MORE.as_micros())
}

/// State of the messages sent so far.
#[derive(Debug, Default)]
pub(super) struct Messages {
    ready: bool,
    stopping: bool,
    /// Whether `RELOADING=1` was sent, and no `READY=1` since then.
    reloading: bool,
    status: String,
    spoken: Option<Instant>,
    /// Whether a newer status waits because of [`EVERY`].
    waiting: bool,
    extended: Option<Instant>,
    /// Instances and their states at the last request for more time.
    seen: Vec<(InstanceName, u64, State)>,
    under_way: bool,
}

impl Messages {
    /// Returns `STOPPING=1` on the first call only.
    pub(super) fn stopping(&mut self) -> Option<String> {
        (!std::mem::replace(&mut self.stopping, true)).then(|| "STOPPING=1\n".to_owned())
    }

    /// Returns `RELOADING=1`. Returns `None` during a stop and before the first `READY=1`, because the `READY=1` that ends a reload would
    /// wrongly say that clients are served.
    pub(super) fn reloading(&mut self, at: u64) -> Option<String> {
        self.reloading = self.ready && !self.stopping;
        self.reloading.then(|| format!("RELOADING=1\nMONOTONIC_USEC={at}\n"))
    }

    /// The `READY=1` that systemd expects after `RELOADING=1`.
    pub(super) fn reloaded(&mut self) -> Option<String> {
        (std::mem::take(&mut self.reloading) && !self.stopping).then(|| READY.to_owned())
    }

    /// Messages to send now.
    pub(super) fn turn(&mut self, now: Instant, snapshot: &Snapshot, bounded: bool) -> Vec<String> {
        let mut messages = Vec::new();
        if snapshot.node.admitted && !self.stopping && !std::mem::replace(&mut self.ready, true) {
            messages.push(READY.to_owned());
        }
        self.under_way = self.stopping || !self.ready;
        messages.extend(self.extend(now, snapshot, bounded));
        let due = self.spoken.is_none_or(|at| now >= at + EVERY);
        let status = status(snapshot);
        self.waiting = status != self.status;
        if due && self.waiting {
            self.waiting = false;
            self.spoken = Some(now);
            self.status.clone_from(&status);
            messages.push(format!("STATUS={status}\n"));
        }
        messages
    }

    /// When to call [`Self::turn`] again.
    pub(super) fn next(&self) -> Option<Instant> {
        let status = self.spoken.filter(|_| self.waiting).map(|at| at + EVERY);
        let extension = self.extended.filter(|_| self.under_way).map(|at| at + EVERY);
        [status, extension].into_iter().flatten().min()
    }

    /// Requests more time while a start or stop makes progress, waits for other machines, or is limited by one of the supervisor's own deadlines.
    fn extend(&mut self, now: Instant, snapshot: &Snapshot, bounded: bool) -> Option<String> {
        if !self.under_way || self.extended.is_some_and(|at| now < at + EVERY) {
            return None;
        }
        self.extended = Some(now);
        let there: Vec<_> = snapshot.instances.iter().map(|i| (i.name, i.generation, i.state)).collect();
        let moved = std::mem::replace(&mut self.seen, there) != self.seen;
        (moved || bounded || snapshot.instances.iter().any(|i| i.waits)).then(more_time)
    }
}

/// Status text such as `5/6 ready · waiting: plugin-host@0 (starting 12 s) · restarts 2`.
fn status(snapshot: &Snapshot) -> String {
    let wanted = snapshot.instances.iter().filter(|i| i.wanted);
    let ready = wanted.clone().filter(|i| i.state == State::Ready).count();
    let mut text = match snapshot.overall {
        // systemd calls the unit active while the supervisor runs, so `systemctl start` would do nothing.
        Overall::Down => "down · `wkctl start` starts the daemons".to_owned(),
        Overall::Stopping => "stopping".to_owned(),
        _ => format!("{ready}/{} ready", wanted.count()),
    };
    let slow = |i: &&crate::table::InstanceView| !matches!(i.state, State::Ready | State::Down);
    let waiting: Vec<String> = snapshot
        .instances
        .iter()
        .filter(slow)
        .map(|i| match i.up.as_secs() {
            0 => format!("{} ({})", i.name, state_name(i.state.into())),
            up => format!("{} ({} {up} s)", i.name, state_name(i.state.into())),
        })
        .collect();
    if let Some(first) = snapshot.instances.iter().find(|i| i.waits) {
        // All other daemons wait for this one.
        text += &format!(" · {} {}", first.name, first.why);
    } else if !waiting.is_empty() {
        text += &format!(" · waiting: {}", waiting.join(", "));
    }
    let restarts: u32 = snapshot.instances.iter().map(|i| i.restarts).sum();
    if restarts > 0 {
        text += &format!(" · restarts {restarts}");
    }
    if !snapshot.node.config_refused.is_empty() {
        text += " · configuration file refused, see `wkctl status`";
    }
    text
}

/// Snapshot of a node that serves clients.
#[cfg(test)]
pub(super) fn ready() -> Snapshot {
    tests::snapshot(true, Overall::Ready, Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::InstanceView;

    fn view(name: &str, state: State, up: u64) -> InstanceView {
        InstanceView {
            name: name.parse().unwrap(),
            state,
            pid: 1,
            generation: 1,
            incarnation: 1,
            up: Duration::from_secs(up),
            restarts: 1,
            last_restart: None,
            why: String::new(),
            crash_loop: false,
            wanted: true,
            adopted: false,
            held: false,
            last_end: None,
            crashes: 0,
            next_attempt: None,
            waits: false,
            means: wk_proto::lifecycle::v1::ActivateReply::default(),
        }
    }

    pub(super) fn snapshot(admitted: bool, overall: Overall, instances: Vec<InstanceView>) -> Snapshot {
        let node = wk_proto::supervisor::v1::Snapshot { admitted, ..Default::default() };
        Snapshot { overall, instances, node, ..Snapshot::empty() }
    }

    #[test]
    fn status_names_who_is_waited_for() {
        let there = vec![view("cluster@0", State::Ready, 60), view("plugin-host@0", State::Starting, 12)];
        let text = status(&snapshot(true, Overall::Degraded, there));
        assert_eq!(text, "1/2 ready · waiting: plugin-host@0 (starting 12 s) · restarts 2");
        let leaving = status(&snapshot(true, Overall::Stopping, vec![view("gateway@0", State::Draining, 0)]));
        assert_eq!(leaving, "stopping · waiting: gateway@0 (draining) · restarts 1");
    }

    #[test]
    fn a_start_that_waits_for_other_machines_goes_on_and_names_them() {
        let (mut messages, start) = (Messages::default(), Instant::now());
        let cluster = InstanceView { waits: true, why: "waits for node 2".into(), ..view("cluster@0", State::Starting, 90) };
        let waiting = snapshot(false, Overall::Starting, vec![cluster, view("api@0", State::Waiting, 90)]);
        messages.turn(start, &waiting, false);
        for hour in 1..9 {
            let said = messages.turn(start + EVERY * 3_600 * hour, &waiting, false);
            assert_eq!(said, [more_time()], "nothing changes, but systemd must keep waiting");
        }
        assert_eq!(status(&waiting), "0/2 ready · cluster@0 waits for node 2 · restarts 2");
    }

    #[test]
    fn a_reload_is_told_in_pairs_and_only_between_ready_and_stopping() {
        let (mut messages, start) = (Messages::default(), Instant::now());
        assert_eq!((messages.reloading(7), messages.reloaded()), (None, None), "a start is no reload, and nothing is ready yet");
        messages.turn(start, &ready(), false);
        assert_eq!(
            (messages.reloading(8), messages.reloaded()),
            (Some("RELOADING=1\nMONOTONIC_USEC=8\n".to_owned()), Some(READY.to_owned()))
        );
        assert_eq!(messages.reloaded(), None);
        messages.reloading(9);
        messages.stopping();
        assert_eq!((messages.reloaded(), messages.reloading(10), messages.reloaded()), (None, None, None), "it leaves");
    }

    #[test]
    fn ready_is_said_once_and_a_status_a_second() {
        let (mut messages, start) = (Messages::default(), Instant::now());
        let starting = snapshot(false, Overall::Starting, vec![view("cluster@0", State::Starting, 0)]);
        let ready = snapshot(true, Overall::Ready, vec![view("cluster@0", State::Ready, 0)]);
        let first = messages.turn(start, &starting, true);
        assert!(first.len() == 2 && first[0] == more_time() && first[1].starts_with("STATUS="), "{first:?}");
        assert_eq!(messages.turn(start, &ready, false), [READY]);
        assert_eq!(messages.next(), Some(start + EVERY), "the newer status waits");
        assert_eq!(messages.turn(start + EVERY, &ready, false), ["STATUS=1/1 ready · restarts 1\n"]);
        assert_eq!(messages.turn(start + EVERY * 2, &ready, false), [""; 0]);
        assert_eq!(messages.next(), None);
    }

    #[test]
    fn more_time_only_with_progress_or_a_deadline_of_ours() {
        let (mut messages, start) = (Messages::default(), Instant::now());
        let stuck = snapshot(false, Overall::Starting, vec![view("cluster@0", State::Starting, 0)]);
        let extends = |messages: Vec<String>| messages.contains(&more_time());
        assert!(extends(messages.turn(start, &stuck, false)), "the first look is progress");
        assert!(!extends(messages.turn(start + EVERY, &stuck, false)));
        assert!(extends(messages.turn(start + EVERY * 2, &stuck, true)));
        let moved = snapshot(false, Overall::Starting, vec![view("cluster@0", State::Ready, 0)]);
        assert!(extends(messages.turn(start + EVERY * 3, &moved, false)));
        let ready = snapshot(true, Overall::Ready, vec![view("cluster@0", State::Ready, 0)]);
        assert!(!extends(messages.turn(start + EVERY * 4, &ready, true)), "nothing is under way");
        assert_eq!(messages.stopping(), Some("STOPPING=1\n".to_owned()));
        assert!(extends(messages.turn(start + EVERY * 5, &ready, true)));
    }
}
