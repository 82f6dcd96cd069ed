//! Handover: a new gateway program replaces this one in the same process. Clients stay connected, and only notice a pause
//! (`docs/architecture.md` §5).
//!
//! From the moment the reactors stop until the new program is executed, nothing else runs on this thread. So the state of hubs and links cannot
//! change. If a temporary problem prevents the handover, the reactors resume, and the handover is retried.

use std::io;
use std::ops::RangeInclusive;
use std::process::ExitCode;

use prost::Message as _;
use tokio::time::Instant;
use wk_lifecycle::{Context, Exit, Failure, OrExit, Order, Step};
use wk_link::ring::Window;
use wk_link::{Peer, sender};
use wk_proto::gateway::v1 as pb;
use wk_rpc::clock::monotonic_us;

use super::{Gateway, Serving};
use crate::config::Settings;
use crate::exchange::Command;
use crate::hubs;
use crate::limits::{HALT_TIMEOUT, HANDOVER_BYTES_MAX, HANDOVER_PAUSE, HANDOVER_SESSION_BYTES, HANDOVER_TIMEOUT, HANDSHAKES_DONE_WITHIN};
use crate::metrics::{Metrics, REEXEC_STEPS};
use crate::reactor::{self, Moved};

/// Version of the state that this program writes. Raise it only when a program that knows the previous version would misread the state.
const FORMAT: u32 = 1;

/// Formats that this program writes and reads.
pub(super) fn formats(context: &Context) -> RangeInclusive<u32> {
    wk_lifecycle::state_formats(FORMAT, context.config().mode)
}

/// Tells the running gateway whether this program could replace it.
pub fn answer_trial() -> ExitCode {
    wk_lifecycle::answer_trial(FORMAT, |config| {
        let settings = Settings::from_config(config, 0, 1).or_exit(Exit::BadConfig)?;
        reactor::try_out(settings.reactor).map_err(|err| Failure::new(err.exit(), err))
    })
}

/// State from the previous program that is needed to start the links.
#[derive(Debug, Default)]
pub(super) struct LinksLeft {
    pub(super) user: sender::Left,
    pub(super) push: sender::Left,
    pub(super) peers: Vec<Peer>,
    /// Clients from the previous program. They are served only after the links have started.
    pub(super) clients: Option<Clients>,
}

/// Clients of the previous program, for hubs and reactors.
#[derive(Debug)]
pub(super) struct Clients {
    pub(super) hubs: hubs::Left,
    pub(super) moved: Vec<Moved>,
    pub(super) moments: Moments,
}

/// Timestamps of a handover: its start, then the end of each step in [`REEXEC_STEPS`]. Unit: monotonic µs.
#[derive(Debug)]
pub(super) struct Moments(Vec<u64>);

impl Moments {
    /// Notes the end of a step.
    fn note(&mut self) {
        self.0.push(monotonic_us());
    }

    /// Records the end of the last step, and reports the duration of each step in the log and the metrics.
    pub(super) fn tell(mut self, metrics: &Metrics) {
        self.note();
        let mut steps = Vec::new();
        for (index, pair) in self.0.windows(2).enumerate().take(REEXEC_STEPS.len()) {
            let [from, to] = *pair else { continue };
            let us = to.saturating_sub(from);
            metrics.reexec_seconds.at(index).observe(us as f64 / 1e6);
            steps.push(format!("{} {:.1} ms", REEXEC_STEPS[index], us as f64 / 1e3));
        }
        tracing::info!(steps = steps.join(", "), "clients are served again");
    }
}

/// State that the previous program has left.
pub(super) struct Left {
    clients: reactor::Left,
    hubs: hubs::Left,
    links: LinksLeft,
    sealed: u32,
    moments: Moments,
}

/// Reads the state that the previous program wrote. `None`: this program was not started by a handover.
pub(super) fn written(context: &Context) -> Result<Option<pb::Handover>, Failure> {
    let Some(bytes) = context.handover().or_exit(Exit::Bug)? else { return Ok(None) };
    context.may_fail_at(Step::Unpack)?;
    decode(&bytes, &formats(context)).map(Some)
}

fn decode(bytes: &[u8], formats: &RangeInclusive<u32>) -> Result<pb::Handover, Failure> {
    let state = pb::Handover::decode(bytes).or_exit(Exit::Bug)?;
    if formats.contains(&state.format) {
        return Ok(state);
    }
    Err(Failure::new(Exit::Bug, format!("the state has format {}, this program reads {formats:?}", state.format)))
}

impl Left {
    /// Parses the state for this number of reactors. Nothing is taken over yet. `execed_us`: time when this program began.
    pub(super) fn read(state: pb::Handover, execed_us: u64, context: &Context, reactors: usize) -> Result<Self, Failure> {
        let links = &context.config().links;
        let window = Window::new(links.batches, links.batch_items);
        let left = wk_lifecycle::guarded(|| Self::try_read(state, execed_us, window, reactors)).ok().flatten();
        let left = left.ok_or_else(|| Failure::new(Exit::Bug, "the state of the previous program cannot be read"))?;
        let mut numbers: Vec<i32> = left.clients.sockets().collect();
        numbers.sort_unstable();
        match context.not_handed(&numbers) {
            None => Ok(left),
            Some(number) => Err(Failure::new(Exit::Bug, format!("the socket {number} of a client is missing"))),
        }
    }

    fn try_read(state: pb::Handover, execed_us: u64, window: Window, reactors: usize) -> Option<Self> {
        let pb::Handover { format: _, began_us, clients, hub, user, push, inboxes, conns_made, last_message_id: _, sealed, began_in: _ } =
            state;
        let clients = reactor::Left::read(clients, conns_made, reactors)?;
        Some(Self {
            hubs: hubs::Left::read(hub?, &clients.places(), reactors)?,
            links: LinksLeft {
                user: sender::Left::read(user?, window)?,
                push: sender::Left::read(push?, window)?,
                peers: inboxes.iter().map(Peer::unpack).collect::<Option<_>>()?,
                clients: None,
            },
            clients,
            sealed,
            moments: Moments(vec![began_us, execed_us]),
        })
    }

    /// Takes over the state and the sockets. After this call, the previous program can no longer be restored. Returns the state for starting the
    /// links.
    pub(super) fn go_on(self, context: &Context) -> LinksLeft {
        let mut moments = self.moments;
        moments.note();
        let paused_ms = moments.0.last().zip(moments.0.first()).map_or(0, |(now, began)| now.saturating_sub(*began) / 1000);
        let others = if self.sealed == 0 { String::new() } else { format!(", {} over TLS connect again", self.sealed) };
        let count = self.clients.sockets().count();
        let mut open = context.took_over(&format!("{count} clients stayed connected and waited for {paused_ms} ms{others}"));
        let moved = self.clients.with_sockets(|number| open.as_mut()?.take(number));
        LinksLeft { clients: Some(Clients { hubs: self.hubs, moved, moments }), ..self.links }
    }
}

impl Gateway {
    /// Executes the new program and hands the clients over to it. Returns only if that fails; this program then continues to serve.
    pub(super) async fn hand_over(&self, state: &mut Serving, order: Order) -> Result<(), Failure> {
        let until = Instant::now() + HANDOVER_TIMEOUT;
        let why = loop {
            if !state.admitted || state.greeting.is_some() || self.context.drain_deadline().is_some() {
                order.refuse("it is not serving clients");
                return Ok(());
            }
            self.hubs.reports().accept_stopped = 0;
            self.reactors.main.post_one(Command::StopAccept);
            self.until(until, || self.hubs.reports().accept_stopped > 0).await?;
            self.shared.handshakes.hold(true);
            self.until(Instant::now() + HANDSHAKES_DONE_WITHIN, || self.shared.handshakes.under_way() == 0).await?;
            self.round()?;
            let attempt = self.execute(&order);
            self.shared.handshakes.hold(false);
            self.hubs.broadcast(|| Command::Resume);
            self.reactors.main.post_one(Command::Admit);
            let why = match attempt {
                Err(why) => why,
                Ok(error) => {
                    order.fail(&format!("the program cannot be executed: {error}"));
                    return Ok(());
                }
            };
            tracing::info!(why, "another program did not take over");
            if Instant::now() >= until {
                break why;
            }
            self.until(Instant::now() + HANDOVER_PAUSE, || false).await?;
        };
        order.fail(&format!("{why}; try again, or `wkctl restart gateway --fast`, which disconnects clients"));
        Ok(())
    }

    /// Serializes the state and executes the new program. Does not return on success. `Ok` has the error of a failed `exec`. `Err` has a temporary
    /// reason that prevented the handover, so the caller can retry. Most such reasons are checked before any TLS client is disconnected.
    fn execute(&self, order: &Order) -> Result<io::Error, String> {
        let (links, server) = self.links.get().zip(self.server.get()).ok_or("it has no links yet")?;
        let owed = || links.user.pack().zip(links.push.pack()).ok_or("buckets of workers are moving");
        if self.hubs.reports().accept_stopped == 0 {
            return Err("it did not stop accepting in time".to_owned());
        }
        let known = {
            let (user, push) = owed()?;
            // Estimate the size of the hubs' state from the items for user workers and the number of sessions. Serializing the hubs to measure it
            // would delay clients.
            2 * user.encoded_len() + push.encoded_len() + self.hubs.sessions() * HANDOVER_SESSION_BYTES
        };
        if self.shared.output.get() + known as u64 > HANDOVER_BYTES_MAX as u64 {
            return Err("too much data is in flight".to_owned());
        }
        let began_us = monotonic_us();
        self.context.may_fail_at(Step::Still).map_err(|failure| failure.chain())?;
        let mut still = self.reactors.stand_still(HALT_TIMEOUT).ok_or("its reactors were busy, or buffered too much data")?;
        let still_us = monotonic_us();
        let (user, push) = owed()?;
        let handover = pb::Handover {
            format: order.format(),
            began_us,
            clients: std::mem::take(&mut still.clients),
            hub: Some(self.hubs.pack()),
            user: Some(user),
            push: Some(push),
            inboxes: server.pack(),
            conns_made: still.conns_made,
            last_message_id: self.ids.last(),
            began_in: Some(self.context.began_in()),
            sealed: u32::try_from(still.sealed).unwrap_or(u32::MAX),
        };
        self.context.may_fail_at(Step::Pack).map_err(|failure| failure.chain())?;
        let bytes = handover.encode_to_vec();
        let [still_us, packed_us] = [still_us - began_us, monotonic_us() - still_us];
        tracing::info!(still_us, packed_us, bytes = bytes.len(), format = handover.format, "another program takes over");
        let Err(error) = order.execute(&self.context, &bytes);
        Ok(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_the_next_release_is_read_as_long_as_it_does_no_harm() {
        let mut bytes = pb::Handover { format: FORMAT, conns_made: 7, ..Default::default() }.encode_to_vec();
        // Field 900, which this release does not know.
        bytes.extend_from_slice(&[0xa0, 0x38, 1]);
        assert_eq!(decode(&bytes, &(1..=FORMAT)).unwrap().conns_made, 7);
        let next = pb::Handover { format: FORMAT + 1, ..Default::default() }.encode_to_vec();
        assert!(decode(&next, &(1..=FORMAT)).unwrap_err().chain().contains("has format"));
        assert!(decode(b"something else", &(1..=FORMAT)).is_err());
    }
}
