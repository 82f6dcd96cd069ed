//! Reexec: a new gateway program replaces this one in the same process. Clients stay connected, and only notice a pause
//! (`docs/internals/architecture.md` §5).
//!
//! From the moment the reactors stop until the new program is executed, nothing else runs on this thread. So the state
//! of hubs and links cannot change. If a temporary problem prevents the reexec, the reactors resume, and the reexec is
//! retried.
//!
//! The timeouts of the steps grow with the number of sessions, and the supervisor does not take the silence for a hang.
//! Only buffered data is limited. The new program must serve within 3 s plus that extra time.

use std::io;
use std::ops::RangeInclusive;
use std::process::ExitCode;

use prost::Message as _;
use tokio::time::Instant;
use wk_lifecycle::{Context, Exit, Failure, OrExit, ReexecCommand, ReexecStep};
use wk_link::outbox::Window;
use wk_link::{Peer, sender};
use wk_os::clock::monotonic_us;
use wk_proto::gateway::v1 as pb;
use wk_proto::link::v1::Senders;
use wk_types::limits::reexec_extra_time;

use super::{Gateway, ServeState};
use crate::config::Settings;
use crate::hubs;
use crate::limits::{
    FREEZE_TIMEOUT, HANDOVER_BYTES_MAX, REEXEC_RETRY_DELAY, REEXEC_TIMEOUT, REEXEC_TLS_HANDSHAKE_TIMEOUT,
};
use crate::metrics::{Metrics, REEXEC_STEPS};
use crate::reactor::{self, Command, RestoredConns};
use crate::uplink::Links;

/// Version of the state that this program writes. Raise it only when a program that knows the previous version would
/// misread the state.
const STATE_FORMAT: u32 = 1;

/// Formats that this program writes and reads.
pub(super) fn supported_formats(context: &Context) -> RangeInclusive<u32> {
    wk_lifecycle::state_formats(STATE_FORMAT, context.config().mode)
}

/// Tells the running gateway whether this program could replace it.
pub fn respond_to_trial() -> ExitCode {
    wk_lifecycle::respond_to_trial(STATE_FORMAT, |config| {
        let settings = Settings::from_config(config, 0, 1).or_exit(Exit::BadConfig)?;
        reactor::probe_driver(settings.driver).map_err(|err| Failure::new(err.exit_code(), err))
    })
}

/// State from the previous program that is needed to start the links.
#[derive(Debug, Default)]
pub(super) struct LinksHandover {
    pub(super) user: sender::SenderHandover,
    pub(super) push: sender::SenderHandover,
    pub(super) peers: Vec<Peer>,
    /// Clients from the previous program. They are served only after the links have started.
    pub(super) clients: Option<RestoredClients>,
}

/// Clients of the previous program, for hubs and reactors.
#[derive(Debug)]
pub(super) struct RestoredClients {
    pub(super) hubs: hubs::HubsHandover,
    pub(super) conns: Vec<RestoredConns>,
    pub(super) timeline: ReexecTimeline,
}

/// Timestamps of a reexec: its start, then the end of each step in [`REEXEC_STEPS`]. Unit: monotonic µs.
#[derive(Debug)]
pub(super) struct ReexecTimeline(Vec<u64>);

impl ReexecTimeline {
    /// Notes the end of a step.
    fn mark(&mut self) {
        self.0.push(monotonic_us());
    }

    /// Records the end of the last step, and reports the duration of each step in the log and the metrics.
    pub(super) fn report(mut self, metrics: &Metrics) {
        self.mark();
        let mut steps = Vec::new();
        for (index, pair) in self.0.windows(2).enumerate().take(REEXEC_STEPS.len()) {
            let [from, to] = *pair else { continue };
            let elapsed_us = to.saturating_sub(from);
            metrics.reexec_seconds.at(index).observe(elapsed_us as f64 / 1e6);
            steps.push(format!("{} {:.1} ms", REEXEC_STEPS[index], elapsed_us as f64 / 1e3));
        }
        tracing::info!(steps = steps.join(", "), "clients are served again");
    }
}

/// State that the previous program has left.
pub(super) struct ParsedHandover {
    clients: reactor::ConnsHandover,
    hubs: hubs::HubsHandover,
    links: LinksHandover,
    dropped_tls_conns: u32,
    timeline: ReexecTimeline,
}

/// Reads the state that the previous program wrote. `None`: this program was not started by a reexec.
pub(super) fn read_handover(context: &Context) -> Result<Option<pb::Handover>, Failure> {
    let Some(bytes) = context.handover_state().or_exit(Exit::Bug)? else { return Ok(None) };
    context.fail_point(ReexecStep::LoadState)?;
    decode(&bytes, &supported_formats(context)).map(Some)
}

fn decode(bytes: &[u8], formats: &RangeInclusive<u32>) -> Result<pb::Handover, Failure> {
    let state = pb::Handover::decode(bytes).or_exit(Exit::Bug)?;
    if formats.contains(&state.format) {
        return Ok(state);
    }
    Err(Failure::new(Exit::Bug, format!("the state has format {}, this program reads {formats:?}", state.format)))
}

impl ParsedHandover {
    /// Parses the state for this number of reactors. Nothing is taken over yet. `exec_us`: time when this program
    /// began.
    pub(super) fn unpack(
        state: pb::Handover,
        exec_us: u64,
        context: &Context,
        reactor_count: usize,
    ) -> Result<Self, Failure> {
        let links = &context.config().links;
        let window = Window::new(links.batches, links.batch_items);
        let handover =
            wk_lifecycle::catch_panic(|| Self::try_unpack(state, exec_us, window, reactor_count)).ok().flatten();
        let handover =
            handover.ok_or_else(|| Failure::new(Exit::Bug, "the state of the previous program cannot be read"))?;
        let mut fds: Vec<i32> = handover.clients.socket_fds().collect();
        fds.sort_unstable();
        match context.find_invalid_fd(&fds) {
            None => Ok(handover),
            Some(fd) => Err(Failure::new(Exit::Bug, format!("the socket {fd} of a client is missing"))),
        }
    }

    fn try_unpack(state: pb::Handover, exec_us: u64, window: Window, reactor_count: usize) -> Option<Self> {
        let pb::Handover {
            format: _,
            began_us,
            clients,
            hub,
            user,
            push,
            inboxes,
            conn_ids_assigned: conn_ids_issued,
            last_message_id: _,
            tls_handshakes: dropped_tls_conns,
            start_term: _,
        } = state;
        let clients = reactor::ConnsHandover::unpack(clients, conn_ids_issued, reactor_count)?;
        Some(Self {
            hubs: hubs::HubsHandover::unpack(hub?, &clients.locations(), reactor_count)?,
            links: LinksHandover {
                user: sender::SenderHandover::unpack(user?, window)?,
                push: sender::SenderHandover::unpack(push?, window)?,
                peers: inboxes.iter().map(Peer::unpack).collect::<Option<_>>()?,
                clients: None,
            },
            clients,
            dropped_tls_conns,
            timeline: ReexecTimeline(vec![began_us, exec_us]),
        })
    }

    /// Takes over the state and the sockets. After this call, the previous program can no longer be restored. Returns
    /// the state for starting the links.
    pub(super) fn commit(self, context: &Context) -> LinksHandover {
        let mut timeline = self.timeline;
        timeline.mark();
        let paused_ms =
            timeline.0.last().zip(timeline.0.first()).map_or(0, |(now, began)| now.saturating_sub(*began) / 1000);
        let tls_note = if self.dropped_tls_conns == 0 {
            String::new()
        } else {
            format!(", {} over TLS connect again", self.dropped_tls_conns)
        };
        let count = self.clients.socket_fds().count();
        let mut inherited = context
            .complete_reexec(&format!("{count} clients stayed connected and waited for {paused_ms} ms{tls_note}"));
        let conns = self.clients.attach_sockets(|fd| inherited.as_mut()?.take(fd));
        LinksHandover { clients: Some(RestoredClients { hubs: self.hubs, conns, timeline }), ..self.links }
    }
}

impl Gateway {
    /// Executes the new program and hands the clients over to it. Returns only if that fails; this program then
    /// continues to serve.
    pub(super) async fn reexec(&self, state: &mut ServeState, command: ReexecCommand) -> Result<(), Failure> {
        let deadline = Instant::now() + REEXEC_TIMEOUT;
        let reason = loop {
            if !state.accepts_clients || state.connect_deadline.is_some() || self.context.drain_deadline().is_some() {
                command.fall_back_to_restart("it is not serving clients");
                return Ok(());
            }
            self.hubs.reports().accept_stopped = 0;
            self.reactors.main.post_one(Command::StopAccept);
            self.tick_until(deadline, || self.hubs.reports().accept_stopped > 0).await?;
            self.shared.tls_handshakes.set_hold(true);
            self.tick_until(Instant::now() + REEXEC_TLS_HANDSHAKE_TIMEOUT, || {
                self.shared.tls_handshakes.in_progress() == 0
            })
            .await?;
            self.tick()?;
            let attempt = self.try_exec(&command);
            self.shared.tls_handshakes.set_hold(false);
            self.hubs.broadcast(|| Command::Resume);
            self.reactors.main.post_one(Command::StartAccept);
            let reason = match attempt {
                Err(reason) => reason,
                Ok(error) => {
                    command.fail(&format!("the program cannot be executed: {error}"));
                    return Ok(());
                }
            };
            tracing::info!(reason, "reexec attempt failed");
            if Instant::now() >= deadline {
                break reason;
            }
            self.tick_until(Instant::now() + REEXEC_RETRY_DELAY, || false).await?;
        };
        command.fail(&format!("{reason}; try again, or `wkctl restart gateway --fast`, which disconnects clients"));
        Ok(())
    }

    /// Serializes the state and executes the new program. Does not return on success. `Ok` has the error of a failed
    /// `exec`. `Err` has a temporary reason that prevented the reexec, so the caller can retry. Most such reasons are
    /// checked before any TLS client is disconnected.
    fn try_exec(&self, command: &ReexecCommand) -> Result<io::Error, String> {
        let (links, server) = self.links.get().zip(self.link_server.get()).ok_or("it has no links yet")?;
        if self.hubs.reports().accept_stopped == 0 {
            return Err("it did not stop accepting in time".to_owned());
        }
        let estimated_bytes = {
            let (user, push) = pack_links(links)?;
            // The hubs have a second copy of each SEND. Serializing them to measure it would delay clients.
            2 * user.encoded_len() + push.encoded_len()
        };
        if self.shared.output_budget.used_bytes() + estimated_bytes as u64 > HANDOVER_BYTES_MAX as u64 {
            return Err("too much data is in flight".to_owned());
        }
        let began_us = monotonic_us();
        self.context.fail_point(ReexecStep::Pause).map_err(|failure| failure.error_chain())?;
        let freeze_timeout = FREEZE_TIMEOUT + reexec_extra_time(self.hubs.session_count() as u64);
        let mut frozen =
            self.reactors.freeze(freeze_timeout).ok_or("its reactors were busy, or buffered too much data")?;
        let frozen_us = monotonic_us();
        let (user, push) = pack_links(links)?;
        let handover = pb::Handover {
            format: command.state_format(),
            began_us,
            clients: std::mem::take(&mut frozen.clients),
            hub: Some(self.hubs.pack()),
            user: Some(user),
            push: Some(push),
            inboxes: server.pack(),
            conn_ids_assigned: frozen.conn_ids_issued,
            last_message_id: self.id_allocator.last_id(),
            start_term: Some(self.context.start_term()),
            tls_handshakes: u32::try_from(frozen.dropped_tls_conns).unwrap_or(u32::MAX),
        };
        self.context.fail_point(ReexecStep::SaveState).map_err(|failure| failure.error_chain())?;
        let bytes = handover.encode_to_vec();
        let [frozen_us, packed_us] = [frozen_us - began_us, monotonic_us() - frozen_us];
        tracing::info!(frozen_us, packed_us, bytes = bytes.len(), format = handover.format, "starting the reexec");
        let Err(error) = command.execute(&self.context, &bytes);
        Ok(error)
    }
}

/// Serializes the links to the user workers and to the push workers. The error is the reason for a retry.
fn pack_links(links: &Links) -> Result<(Senders, Senders), &'static str> {
    links.user.pack().zip(links.push.pack()).ok_or("buckets of workers are moving")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decode_accepts_unknown_fields_but_not_a_newer_format() {
        let mut bytes =
            pb::Handover { format: STATE_FORMAT, conn_ids_assigned: 7, ..Default::default() }.encode_to_vec();
        // Field 900, which this release does not know.
        bytes.extend_from_slice(&[0xa0, 0x38, 1]);
        assert_eq!(decode(&bytes, &(1..=STATE_FORMAT)).unwrap().conn_ids_assigned, 7);
        let next = pb::Handover { format: STATE_FORMAT + 1, ..Default::default() }.encode_to_vec();
        assert!(decode(&next, &(1..=STATE_FORMAT)).unwrap_err().error_chain().contains("has format"));
        assert!(decode(b"something else", &(1..=STATE_FORMAT)).is_err());
    }
}
