//! Benchmark of one group. The first member sends, with a few messages in flight. All others receive and acknowledge them. The result
//! counts deliveries.

use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Load;
use crate::client::{Client, VERSION};
use crate::counted::{self, Tally};
use crate::report::Report;

pub(crate) async fn run(load: &Load) -> anyhow::Result<Report> {
    let begin = |clients: Vec<Client>, tally: &Tally, tasks: &mut tokio::task::JoinSet<_>| {
        let mut clients = clients.into_iter();
        if let Some(sender) = clients.next() {
            tasks.spawn_local(talk(sender, load.clone(), tally.clone()));
        }
        for client in clients {
            tasks.spawn_local(listen(client, tally.clone()));
        }
    };
    counted::run(load, "fanout", load.in_flight, begin).await
}

async fn talk(mut client: Client, load: Load, tally: Tally) -> anyhow::Result<()> {
    let payload = vec![b'x'; load.payload];
    let (mut under_way, mut n) = (0_usize, 0_u64);
    while !tally.is_over() {
        while under_way < load.in_flight {
            n += 1;
            client.queue_send(&load.group, ChannelType::GROUP, &format!("{}-{n}", load.prefix), &payload)?;
            under_way += 1;
        }
        client.flush().await?;
        client
            .read(|frame, _| {
                under_way -= usize::from(matches!(frame, ServerFrame::Sendack(_)));
                Ok(())
            })
            .await?;
    }
    Ok(())
}

async fn listen(mut client: Client, tally: Tally) -> anyhow::Result<()> {
    while !tally.is_over() {
        client
            .read(|frame, out| {
                if let ServerFrame::Recv(recv) = frame {
                    tally.add();
                    let receipt = Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                    encode::recvack(out, &receipt, VERSION);
                }
                Ok(())
            })
            .await?;
        client.flush().await?;
    }
    Ok(())
}
