//! Connected users who send at a fixed rate during a wave, whether the server responds or not.
//!
//! They have their own thread. On the busy main thread, they would measure the delays of this program.

use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};
use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::cpu::{as_f64, round_to_3_decimals};
use crate::idle::connect_all;

/// A SEND is prompt if it succeeds within this time after it was due.
const PROMPT_DEADLINE: Duration = Duration::from_secs(1);

/// The running senders. A drop stops them.
pub(super) struct Senders {
    stop_tx: oneshot::Sender<()>,
    thread: JoinHandle<anyhow::Result<Outcomes>>,
}

/// Outcomes of the SENDs. Message `n` is due `n` intervals after the start, and the users take turns. So the messages
/// of a user whose connection has failed still count as due.
pub(super) struct Outcomes {
    start: Instant,
    interval: Duration,
    /// Times at which the prompt SENDs were due.
    prompt: Vec<Instant>,
    /// Number of connections that have failed.
    pub(super) closed: usize,
}

impl Senders {
    /// Returns when all are logged in.
    pub(super) async fn start(options: Options) -> anyhow::Result<Self> {
        ensure!(options.connections >= 2, "--senders must be at least 2");
        ensure!(options.rate > 0, "--rate is missing");
        let (ready_tx, ready_rx) = oneshot::channel();
        let (stop_tx, stop_rx) = oneshot::channel();
        let thread = spawn_blocking(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(run_users(&options, ready_tx, stop_rx))
        });
        if ready_rx.await.is_err() {
            thread.await?.context("log in the senders")?;
            bail!("the senders have ended");
        }
        Ok(Self { stop_tx, thread })
    }

    /// Stops after the deadline of the SENDs that are due by now.
    pub(super) async fn stop(self) -> anyhow::Result<Outcomes> {
        sleep(PROMPT_DEADLINE).await;
        drop(self.stop_tx);
        self.thread.await?
    }
}

impl Outcomes {
    fn due_time(&self, n: u32) -> Instant {
        self.start + self.interval * n
    }

    pub(super) fn count_due(&self, period: Range<Instant>) -> usize {
        let due_times = (0..).map(|n| self.due_time(n));
        due_times.take_while(|due| *due < period.end).filter(|due| period.contains(due)).count()
    }

    /// Share of the SENDs due in `period` that were prompt.
    pub(super) fn prompt_share(&self, period: Range<Instant>) -> f64 {
        let prompt = self.prompt.iter().filter(|due| period.contains(due)).count();
        round_to_3_decimals(as_f64(prompt as u64) / as_f64(self.count_due(period).max(1) as u64))
    }
}

async fn run_users(
    options: &Options,
    ready_tx: oneshot::Sender<()>,
    stop_rx: oneshot::Receiver<()>,
) -> anyhow::Result<Outcomes> {
    let clients = connect_all(options).await?;
    let interval = Duration::from_secs(1) / options.rate;
    let outcomes = RefCell::new(Outcomes { start: Instant::now(), interval, prompt: Vec::new(), closed: 0 });
    ready_tx.send(()).ok();
    let mut users = Vec::new();
    for (position, client) in clients.into_iter().enumerate() {
        let outcomes = &outcomes;
        users.push(async move {
            if run_user(client, position, options, outcomes).await.is_err() {
                outcomes.borrow_mut().closed += 1;
            }
        });
    }
    // Neither future is used afterwards.
    tokio::select! {
        _ = join_all(users) => {}
        _ = stop_rx => {}
    }
    Ok(outcomes.into_inner())
}

/// Writes to the next user. Returns only if the connection fails.
async fn run_user(
    mut client: Client,
    position: usize,
    options: &Options,
    outcomes: &RefCell<Outcomes>,
) -> anyhow::Result<()> {
    let peer_uid = format!("{}{}", options.prefix, options.first + (position + 1) % options.connections);
    let payload = vec![b'x'; options.payload];
    let users = u32::try_from(options.connections)?;
    let first_turn = u32::try_from(position)?;
    // The first sequence of a client is 1.
    let due_time = |client_seq: u32| outcomes.borrow().due_time(first_turn + client_seq.saturating_sub(1) * users);
    let pid = std::process::id();
    let mut next_seq = 1;
    loop {
        while due_time(next_seq) <= Instant::now() {
            let client_msg_no = format!("{pid:x}-{position}-{next_seq}");
            next_seq = client.queue_send(&peer_uid, ChannelType::PERSON, &client_msg_no, &payload)? + 1;
        }
        client.flush().await?;
        let read = client.read_frames(|frame, out| {
            match frame {
                ServerFrame::Sendack(ack) => {
                    let due = due_time(ack.client_seq);
                    if ack.reason.is_success() && due.elapsed() <= PROMPT_DEADLINE {
                        outcomes.borrow_mut().prompt.push(due);
                    }
                }
                ServerFrame::Recv(recv) => {
                    let ack = Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    encode::recvack(out, &ack, VERSION);
                }
                _ => {}
            }
            Ok(())
        });
        // Both are cancel-safe: `read_frames` waits only before it has read anything.
        tokio::select! {
            result = read => result?,
            () = sleep_until(due_time(next_seq)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sends_without_a_response_count_as_failed() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let prompt = vec![at(0), at(2), at(5)];
        let outcomes = Outcomes { start, interval: Duration::from_secs(1), prompt, closed: 0 };
        assert_eq!(outcomes.count_due(at(1)..at(5)), 4);
        assert_eq!(outcomes.prompt_share(at(1)..at(5)).to_string(), "0.25");
    }
}
