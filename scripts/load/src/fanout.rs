//! Benchmark of one group. The first member sends, with a few messages in flight. All others receive and acknowledge
//! them. The result counts deliveries.

use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::report::Report;
use crate::runner::{self, SharedCounter};

pub(crate) async fn run(options: &Options) -> anyhow::Result<Report> {
    let spawn_tasks = |clients: Vec<Client>, counter: &SharedCounter, tasks: &mut tokio::task::JoinSet<_>| {
        let mut clients = clients.into_iter();
        if let Some(sender) = clients.next() {
            tasks.spawn_local(send_loop(sender, options.clone(), counter.clone()));
        }
        for client in clients {
            tasks.spawn_local(receive_loop(client, counter.clone()));
        }
    };
    runner::run(options, "fanout", options.in_flight, spawn_tasks).await
}

async fn send_loop(mut client: Client, options: Options, counter: SharedCounter) -> anyhow::Result<()> {
    let payload = vec![b'x'; options.payload];
    let (mut in_flight, mut sent) = (0_usize, 0_u64);
    while !counter.is_stopped() {
        while in_flight < options.in_flight {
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

async fn receive_loop(mut client: Client, counter: SharedCounter) -> anyhow::Result<()> {
    while !counter.is_stopped() {
        client
            .read_frames(|frame, out| {
                if let ServerFrame::Recv(recv) = frame {
                    counter.increment();
                    let receipt =
                        Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    encode::recvack(out, &receipt, VERSION);
                }
                Ok(())
            })
            .await?;
        client.flush().await?;
    }
    Ok(())
}
