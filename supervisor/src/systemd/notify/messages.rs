//! Decides which messages to send to systemd, from the state of the node. It uses no clock and no socket.

use std::time::{Duration, Instant};

use wk_ctl::event_format::state_name;
use wk_types::InstanceName;

use crate::observe::snapshot::Snapshot;
use crate::process_table::{NodeState, State};

/// Interval between two status lines, and between two requests for time.
const SEND_INTERVAL: Duration = Duration::from_secs(1);
/// Sent when all required daemons are ready.
const READY_MESSAGE: &str = "READY=1\n";
/// Additional time in each request.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// Asks systemd to wait for at least [`TIMEOUT_EXTENSION`] from now.
pub(super) fn extend_timeout_message() -> String {
    format!("EXTEND_TIMEOUT_USEC={}\n", TIMEOUT_EXTENSION.as_micros())
}

/// State of the messages sent so far.
#[derive(Debug, Default)]
pub(super) struct NotifyState {
    ready_sent: bool,
    stopping: bool,
    /// Whether `RELOADING=1` was sent, and no `READY=1` since then.
    reloading: bool,
    status: String,
    status_sent_at: Option<Instant>,
    /// Whether a newer status waits because of [`SEND_INTERVAL`].
    status_pending: bool,
    extended_at: Option<Instant>,
    /// Instances and their states at the last request for more time.
    last_states: Vec<(InstanceName, u64, State)>,
    in_transition: bool,
}

impl NotifyState {
    /// Returns `STOPPING=1` on the first call only.
    pub(super) fn on_stopping(&mut self) -> Option<String> {
        if self.stopping {
            return None;
        }
        self.stopping = true;
        Some("STOPPING=1\n".to_owned())
    }

    /// Returns `RELOADING=1`. Returns `None` during a stop and before the first `READY=1`, because the `READY=1` that
    /// ends a reload would wrongly say that clients are served.
    pub(super) fn on_reloading(&mut self, monotonic_us: u64) -> Option<String> {
        self.reloading = self.ready_sent && !self.stopping;
        self.reloading.then(|| format!("RELOADING=1\nMONOTONIC_USEC={monotonic_us}\n"))
    }

    /// The `READY=1` that systemd expects after `RELOADING=1`.
    pub(super) fn on_reloaded(&mut self) -> Option<String> {
        let was_reloading = std::mem::take(&mut self.reloading);
        if was_reloading && !self.stopping { Some(READY_MESSAGE.to_owned()) } else { None }
    }

    /// Messages to send now.
    pub(super) fn update(&mut self, now: Instant, snapshot: &Snapshot, has_deadline: bool) -> Vec<String> {
        let mut messages = Vec::new();
        if snapshot.node_status.admitted && !self.stopping && !std::mem::replace(&mut self.ready_sent, true) {
            messages.push(READY_MESSAGE.to_owned());
        }
        self.in_transition = self.stopping || !self.ready_sent;
        messages.extend(self.extend_timeout(now, snapshot, has_deadline));
        let due = self.status_sent_at.is_none_or(|at| now >= at + SEND_INTERVAL);
        let status = status_text(snapshot);
        self.status_pending = status != self.status;
        if due && self.status_pending {
            self.status_pending = false;
            self.status_sent_at = Some(now);
            self.status.clone_from(&status);
            messages.push(format!("STATUS={status}\n"));
        }
        messages
    }

    /// When to call [`Self::update`] again.
    pub(super) fn next_due(&self) -> Option<Instant> {
        let status = if self.status_pending { self.status_sent_at } else { None };
        let extension = if self.in_transition { self.extended_at } else { None };
        [status, extension].into_iter().flatten().min().map(|sent_at| sent_at + SEND_INTERVAL)
    }

    /// Requests more time while a start or stop makes progress, waits for other machines, or is limited by one of the
    /// supervisor's own deadlines.
    fn extend_timeout(&mut self, now: Instant, snapshot: &Snapshot, has_deadline: bool) -> Option<String> {
        if !self.in_transition || self.extended_at.is_some_and(|at| now < at + SEND_INTERVAL) {
            return None;
        }
        self.extended_at = Some(now);
        let instances: Vec<_> = snapshot.instances.iter().map(|i| (i.name, i.generation, i.state)).collect();
        let has_changed = std::mem::replace(&mut self.last_states, instances) != self.last_states;
        let waits_externally = snapshot.instances.iter().any(|i| i.waits_externally);
        if has_changed || has_deadline || waits_externally { Some(extend_timeout_message()) } else { None }
    }
}

/// Status text such as `5/6 ready · waiting: plugin-host@0 (starting 12 s) · restarts 2`.
fn status_text(snapshot: &Snapshot) -> String {
    let wanted = snapshot.instances.iter().filter(|i| i.wanted);
    let ready = wanted.clone().filter(|i| i.state == State::Ready).count();
    let mut text = match snapshot.node_state {
        // systemd calls the unit active while the supervisor runs, so `systemctl start` would do nothing.
        NodeState::Down => "down · `wkctl start` starts the daemons".to_owned(),
        NodeState::Stopping => "stopping".to_owned(),
        _ => format!("{ready}/{} ready", wanted.count()),
    };
    let waiting: Vec<String> = snapshot
        .instances
        .iter()
        .filter(|i| !matches!(i.state, State::Ready | State::Down))
        .map(|i| match i.uptime.as_secs() {
            0 => format!("{} ({})", i.name, state_name(i.state.into())),
            uptime_s => format!("{} ({} {uptime_s} s)", i.name, state_name(i.state.into())),
        })
        .collect();
    if let Some(first) = snapshot.instances.iter().find(|i| i.waits_externally) {
        // All other daemons wait for this one.
        text += &format!(" · {} {}", first.name, first.reason);
    } else if !waiting.is_empty() {
        text += &format!(" · waiting: {}", waiting.join(", "));
    }
    let restarts: u32 = snapshot.instances.iter().map(|i| i.restarts).sum();
    if restarts > 0 {
        text += &format!(" · restarts {restarts}");
    }
    if !snapshot.node_status.config_refused.is_empty() {
        text += " · configuration file refused, see `wkctl status`";
    }
    text
}

/// Snapshot of a node that serves clients.
#[cfg(test)]
pub(super) fn ready_snapshot() -> Snapshot {
    tests::snapshot(true, NodeState::Ready, Vec::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process_table::InstanceView;

    fn view(name: &str, state: State, uptime_s: u64) -> InstanceView {
        InstanceView {
            name: name.parse().unwrap(),
            state,
            pid: 1,
            generation: 1,
            incarnation: 1,
            uptime: Duration::from_secs(uptime_s),
            restarts: 1,
            last_restart: None,
            lease_restarts: 0,
            last_lease_restart: None,
            reason: Default::default(),
            failure: None,
            lacks_requirement: false,
            waits_for: None,
            crash_loop: false,
            fallback: None,
            wanted: true,
            is_removed: false,
            adopted: false,
            on_hold: false,
            last_exit: None,
            weighted_crashes: 0,
            next_attempt: None,
            waits_externally: false,
            capabilities: wk_proto::lifecycle::v1::ActivateReply::default(),
        }
    }

    pub(super) fn snapshot(accepts_clients: bool, node_state: NodeState, instances: Vec<InstanceView>) -> Snapshot {
        let node_status = wk_proto::supervisor::v1::Snapshot { admitted: accepts_clients, ..Default::default() };
        Snapshot { node_state, instances, node_status, ..Snapshot::empty() }
    }

    #[test]
    fn status_lists_pending_instances() {
        let instances = vec![view("cluster@0", State::Ready, 60), view("plugin-host@0", State::Starting, 12)];
        let text = status_text(&snapshot(true, NodeState::Degraded, instances));
        assert_eq!(text, "1/2 ready · waiting: plugin-host@0 (starting 12 s) · restarts 2");
        let stopping = status_text(&snapshot(true, NodeState::Stopping, vec![view("gateway@0", State::Draining, 0)]));
        assert_eq!(stopping, "stopping · waiting: gateway@0 (draining) · restarts 1");
    }

    #[test]
    fn external_wait_extends_timeout_and_shows_in_status() {
        let mut state = NotifyState::default();
        let start = Instant::now();
        let cluster = InstanceView {
            waits_externally: true,
            reason: "waits for node 2".into(),
            ..view("cluster@0", State::Starting, 90)
        };
        let waiting = snapshot(false, NodeState::Starting, vec![cluster, view("api@0", State::Waiting, 90)]);
        state.update(start, &waiting, false);
        for hour in 1..9 {
            let sent = state.update(start + SEND_INTERVAL * 3_600 * hour, &waiting, false);
            assert_eq!(sent, [extend_timeout_message()], "nothing changes, but systemd must keep waiting");
        }
        assert_eq!(status_text(&waiting), "0/2 ready · cluster@0 waits for node 2 · restarts 2");
    }

    #[test]
    fn reload_is_paired_and_only_between_ready_and_stop() {
        let mut state = NotifyState::default();
        let start = Instant::now();
        assert_eq!(
            (state.on_reloading(7), state.on_reloaded()),
            (None, None),
            "no reload is reported before the first READY=1"
        );
        state.update(start, &ready_snapshot(), false);
        assert_eq!(
            (state.on_reloading(8), state.on_reloaded()),
            (Some("RELOADING=1\nMONOTONIC_USEC=8\n".to_owned()), Some(READY_MESSAGE.to_owned()))
        );
        assert_eq!(state.on_reloaded(), None);
        state.on_reloading(9);
        state.on_stopping();
        assert_eq!((state.on_reloaded(), state.on_reloading(10), state.on_reloaded()), (None, None, None), "it leaves");
    }

    #[test]
    fn ready_is_sent_once_and_status_is_rate_limited() {
        let mut state = NotifyState::default();
        let start = Instant::now();
        let starting = snapshot(false, NodeState::Starting, vec![view("cluster@0", State::Starting, 0)]);
        let ready = snapshot(true, NodeState::Ready, vec![view("cluster@0", State::Ready, 0)]);
        let first = state.update(start, &starting, true);
        assert_eq!(first.len(), 2, "{first:?}");
        assert!(first[0] == extend_timeout_message(), "{first:?}");
        assert!(first[1].starts_with("STATUS="), "{first:?}");
        assert_eq!(state.update(start, &ready, false), [READY_MESSAGE]);
        assert_eq!(state.next_due(), Some(start + SEND_INTERVAL), "the newer status is delayed by the send interval");
        assert_eq!(state.update(start + SEND_INTERVAL, &ready, false), ["STATUS=1/1 ready · restarts 1\n"]);
        assert_eq!(state.update(start + SEND_INTERVAL * 2, &ready, false), [""; 0]);
        assert_eq!(state.next_due(), None);
    }

    #[test]
    fn timeout_is_extended_only_on_progress_or_deadline() {
        let mut state = NotifyState::default();
        let start = Instant::now();
        let stuck = snapshot(false, NodeState::Starting, vec![view("cluster@0", State::Starting, 0)]);
        let extends = |sent: Vec<String>| sent.contains(&extend_timeout_message());
        assert!(extends(state.update(start, &stuck, false)), "the first update counts as progress");
        assert!(!extends(state.update(start + SEND_INTERVAL, &stuck, false)));
        assert!(extends(state.update(start + SEND_INTERVAL * 2, &stuck, true)));
        let progressed = snapshot(false, NodeState::Starting, vec![view("cluster@0", State::Ready, 0)]);
        assert!(extends(state.update(start + SEND_INTERVAL * 3, &progressed, false)));
        let ready = snapshot(true, NodeState::Ready, vec![view("cluster@0", State::Ready, 0)]);
        assert!(!extends(state.update(start + SEND_INTERVAL * 4, &ready, true)), "no start or stop is in progress");
        assert_eq!(state.on_stopping(), Some("STOPPING=1\n".to_owned()));
        assert!(extends(state.update(start + SEND_INTERVAL * 5, &ready, true)));
    }
}
