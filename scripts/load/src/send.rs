//! Pairs of users. Each user sends to its peer with a fixed number of messages in flight, acknowledges what it
//! receives, and measures the time from SEND to SENDACK.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::bail;
use tokio::sync::Notify;
use tokio::task::LocalSet;
use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::client::{Client, VERSION};
use crate::cpu::available_cpu_share;
use crate::idle::connect_all;
use crate::report::{Measurement, Report, RunCounts};
use crate::{Destination, Options};

/// The warm-up lasts the measured time divided by this number. It opens channels and fills caches before the
/// measurement.
const WARM_UP_DIVISOR: u32 = 4;

#[derive(Default)]
struct RunState {
    measuring: Cell<bool>,
    stop: Cell<bool>,
    /// Notified when the wanted number of messages is acknowledged.
    target_reached: Notify,
    counts: RefCell<RunCounts>,
}

pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    let cpu_share = available_cpu_share();
    let state = Rc::new(RunState::default());
    let clients = connect_all(options).await?;
    let local = LocalSet::new();
    let run_clients = local.run_until(async {
        let mut tasks = tokio::task::JoinSet::new();
        for (index, client) in clients.into_iter().enumerate() {
            tasks.spawn_local(run_user(client, index, options.clone(), Rc::clone(&state)));
        }
        if options.messages == 0 {
            tokio::time::sleep(options.duration() / WARM_UP_DIVISOR).await;
        }
        state.measuring.set(true);
        let measure = async {
            if options.messages == 0 {
                tokio::time::sleep(options.duration()).await;
            } else {
                state.target_reached.notified().await;
            }
            state.measuring.set(false);
        };
        let (measurement, ()) = Measurement::run(options, cpu_share, measure).await;
        state.stop.set(true);
        while let Some(task) = tasks.try_join_next() {
            task??;
        }
        anyhow::Ok(measurement)
    });
    let measurement = run_clients.await?;
    let counts = state.counts.take();
    // A result is only valid if the messages were also received and acknowledged by their receivers. The last few may
    // still be in flight.
    if options.to == Destination::Online && (counts.received + options.connections as u64) * 10 < counts.messages * 9 {
        bail!("{} messages were acknowledged, but only {} received", counts.messages, counts.received);
    }
    Ok(Report::new("send", options.connections, options.in_flight, counts, &measurement))
}

/// Channel of message `n` of user `index`.
fn pick_channel(options: &Options, index: usize, n: u64) -> (String, ChannelType) {
    let prefix = &options.prefix;
    match options.to {
        Destination::Online => (format!("{prefix}{}", pick_peer(options, index, n)), ChannelType::PERSON),
        Destination::Offline => (format!("{prefix}{index}-offline"), ChannelType::PERSON),
        Destination::Group => (format!("{prefix}{index}-group"), ChannelType::GROUP),
    }
}

/// Receiver of message `n` of user `index`: its partner, or in turn one of `peers` neighbours on each side. So two
/// users write to each channel.
fn pick_peer(options: &Options, index: usize, n: u64) -> usize {
    let connections = options.connections;
    let peers = options.peers;
    if peers == 0 {
        return index ^ 1;
    }
    let round = usize::try_from(n).unwrap_or(0) % (2 * peers);
    let step = round / 2 + 1;
    if round.is_multiple_of(2) {
        (index + step) % connections
    } else {
        (index + connections - step % connections) % connections
    }
}

async fn run_user(mut client: Client, index: usize, options: Options, state: Rc<RunState>) -> anyhow::Result<()> {
    let in_flight = if options.senders == 0 || index < options.senders { options.in_flight } else { 0 };
    let payload = vec![b'x'; options.payload];
    let mut pending: VecDeque<(u32, Instant)> = VecDeque::new();
    let mut n = 0_u64;
    // The process id is part of each `client_msg_no`, so that a later run with the same prefix sends no duplicates.
    let pid = std::process::id();
    while !state.stop.get() {
        while pending.len() < in_flight {
            if options.pause > 0 {
                tokio::time::sleep(Duration::from_millis(options.pause)).await;
            }
            n += 1;
            let (channel_id, channel_type) = pick_channel(&options, index, n);
            let seq = client.queue_send(&channel_id, channel_type, &format!("{pid:x}-{index}-{n}"), &payload)?;
            pending.push_back((seq, Instant::now()));
        }
        client.flush().await?;
        client
            .read_frames(|frame, out| {
                match frame {
                    ServerFrame::Sendack(ack) => {
                        let position = pending.iter().position(|(seq, _)| *seq == ack.client_seq);
                        if let Some((_, sent_at)) = position.and_then(|position| pending.remove(position))
                            && state.measuring.get()
                        {
                            let mut counts = state.counts.borrow_mut();
                            counts.messages += u64::from(ack.reason.is_success());
                            counts.refused += u64::from(!ack.reason.is_success());
                            if options.messages != 0 && counts.messages >= options.messages {
                                state.target_reached.notify_one();
                            }
                            counts.latencies_us.push(u32::try_from(sent_at.elapsed().as_micros()).unwrap_or(u32::MAX));
                        }
                    }
                    ServerFrame::Recv(recv) => {
                        state.counts.borrow_mut().received += u64::from(state.measuring.get());
                        let receipt =
                            Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                        encode::recvack(out, &receipt, VERSION);
                    }
                    _ => {}
                }
                Ok(())
            })
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: Options,
    }

    #[test]
    fn users_are_spread_over_all_addresses() {
        let options = Cli::parse_from(["x", "--addr", "127.0.0.1:1,127.0.0.1:2"]).load;
        let ports = [0, 1, 2].map(|index| crate::pick_addr(&options.addrs, index).unwrap().port());
        assert_eq!(ports, [1, 2, 1]);
        assert_eq!(crate::pick_addr(&options.api_addrs, 0), None);
    }

    #[test]
    fn peer_count_determines_channel_count() {
        let options = Cli::parse_from(["x", "--addr", "127.0.0.1:1", "--connections", "20", "--peers", "3"]).load;
        let channels: BTreeSet<(usize, usize)> = (0..20)
            .flat_map(|index| (1..=6).map(move |n| (index, n)))
            .map(|(index, n)| (index, pick_peer(&options, index, n)))
            .map(|(a, b)| (a.min(b), a.max(b)))
            .collect();
        assert_eq!(channels.len(), 60);
        assert!(channels.iter().all(|(a, b)| a != b));
        let pair = Options { peers: 0, ..options };
        assert_eq!((pick_peer(&pair, 4, 9), pick_peer(&pair, 5, 9)), (5, 4));
    }
}
