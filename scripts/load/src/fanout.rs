//! Benchmark of one group. The first member sends, with a few messages in flight. All others receive and acknowledge
//! them. The result counts deliveries.

use std::time::{Duration, Instant};

use anyhow::ensure;
use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::report::Report;
use crate::runner::{self, SharedCounter};

/// Interval at which a sender with `--until-delivered` checks the number of deliveries.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    let spawn_tasks = |clients: Vec<Client>, counter: &SharedCounter, tasks: &mut tokio::task::JoinSet<_>| {
        let mut clients = clients.into_iter();
        if let Some(sender) = clients.next() {
            if options.until_delivered {
                tasks.spawn_local(paced_send_loop(sender, options.clone(), counter.clone()));
            } else {
                tasks.spawn_local(send_loop(sender, options.clone(), counter.clone()));
            }
        }
        for client in clients {
            tasks.spawn_local(receive_loop(client, counter.clone()));
        }
    };
    runner::run(options, "fanout", options.in_flight, spawn_tasks).await
}

async fn send_loop(mut client: Client, options: Options, counter: SharedCounter) -> anyhow::Result<()> {
    let payload = vec![b'x'; options.payload];
    let mut in_flight = 0_usize;
    let mut sent = 0_u64;
    while !counter.is_stopped() {
        while in_flight < options.in_flight && (options.messages == 0 || sent < options.messages) {
            sent += 1;
            client.queue_send(&options.group, ChannelType::GROUP, &format!("{}-{sent}", options.prefix), &payload)?;
            in_flight += 1;
        }
        client.flush().await?;
        client
            .read_frames(|frame, _| {
                in_flight -= usize::from(matches!(frame, ServerFrame::Sendack(_)));
                Ok(())
            })
            .await?;
    }
    Ok(())
}

/// Sends only as fast as the members receive, so that no backlog grows in a server whose deliveries are the bottleneck.
async fn paced_send_loop(mut client: Client, options: Options, counter: SharedCounter) -> anyhow::Result<()> {
    let payload = vec![b'x'; options.payload];
    let receivers = options.connections.saturating_sub(1).max(1) as u64;
    let start = Instant::now();
    let mut sent = 0_u64;
    let is_due = |sent| options.rate == 0 || Duration::from_secs(sent) / options.rate <= start.elapsed();
    while !counter.is_stopped() {
        while sent < counter.total() / receivers + options.in_flight as u64 && is_due(sent) {
            sent += 1;
            client.queue_send(&options.group, ChannelType::GROUP, &format!("{}-{sent}", options.prefix), &payload)?;
        }
        client.flush().await?;
        let read_acks = client.read_frames(|frame, _| {
            if let ServerFrame::Sendack(ack) = frame {
                ensure!(ack.reason.is_success(), "a message was refused: {}", ack.reason.name());
            }
            Ok(())
        });
        tokio::time::timeout(POLL_INTERVAL, read_acks).await.unwrap_or(Ok(()))?;
    }
    Ok(())
}

async fn receive_loop(mut client: Client, counter: SharedCounter) -> anyhow::Result<()> {
    while !counter.is_stopped() {
        client
            .read_frames(|frame, out| {
                if let ServerFrame::Recv(recv) = frame {
                    counter.increment();
                    let receipt =
                        Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    if !recv.flags.no_persist() {
                        encode::recvack(out, &receipt, VERSION);
                    }
                }
                Ok(())
            })
            .await?;
        client.flush().await?;
    }
    Ok(())
}
