//! Connections that log in and stay silent, optionally after a burst of messages.

use std::time::Duration;

use anyhow::Context;
use futures_util::StreamExt;
use tokio::task::{JoinSet, LocalSet};
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};

/// A login that takes longer counts as refused.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Logins in flight.
const LOGINS_IN_FLIGHT: usize = 32;
/// Longest wait until all connections have received their burst.
const BURST_TIMEOUT: Duration = Duration::from_secs(300);
/// Read buffer of a connection during a burst, so that one read takes many messages. Unit: bytes.
const BURST_READ_BYTES: usize = 8 << 10;

/// Prints the number of connections, and holds them until standard input ends. With `--messages`, a second line says
/// that all have confirmed their burst.
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let (mut clients, refusal) = connect_until_refused(options).await?;
    let reason = refusal.map(|err| format!("{err:#}")).unwrap_or_default();
    crate::print_line(format!("{} {reason}", clients.len()).trim());
    if options.messages > 0 {
        let local = LocalSet::new();
        let bursts = local.run_until(receive_bursts(clients, options.messages));
        clients = tokio::time::timeout(BURST_TIMEOUT, bursts).await.context("the burst has not arrived")??;
        crate::print_line("confirmed");
    }
    let mut input = std::io::stdin();
    // This blocks the runtime, which has nothing else to do: the clients are silent, and the kernel handles their
    // connections.
    std::io::copy(&mut input, &mut std::io::sink())?;
    drop(clients);
    Ok(())
}

async fn receive_bursts(clients: Vec<Client>, messages: u64) -> anyhow::Result<Vec<Client>> {
    let mut tasks = JoinSet::new();
    for client in clients {
        tasks.spawn_local(receive_burst(client, messages));
    }
    let mut confirmed = Vec::new();
    while let Some(task) = tasks.join_next().await {
        confirmed.push(task??);
    }
    Ok(confirmed)
}

/// Receives `messages` stored messages of one channel, and only then sends their RECVACKs.
async fn receive_burst(mut client: Client, messages: u64) -> anyhow::Result<Client> {
    client.read_buf.reserve(BURST_READ_BYTES);
    let mut received = 0;
    let mut newest_seq = 0;
    while received < messages {
        let read = client.read_frames(|frame, out| {
            // A resend does not count.
            if let ServerFrame::Recv(recv) = frame
                && recv.message_seq > newest_seq
            {
                newest_seq = recv.message_seq;
                received += 1;
                let ack = Recvack { flags: recv.flags, message_id: recv.message_id, message_seq: recv.message_seq };
                encode::recvack(out, &ack, VERSION);
            }
            Ok(())
        });
        read.await?;
    }
    client.flush().await?;
    Ok(client)
}

/// Logs in all clients, and returns them in the order of their users.
pub(crate) async fn connect_all(options: &Options) -> anyhow::Result<Vec<Client>> {
    let (clients, refusal) = connect_until_refused(options).await?;
    refusal.map_or(Ok(clients), Err)
}

/// Logs in clients until all are connected or one is refused. Returns the clients and the reason of the refusal. The
/// first login must succeed.
async fn connect_until_refused(options: &Options) -> anyhow::Result<(Vec<Client>, Option<anyhow::Error>)> {
    let mut clients = Vec::with_capacity(options.connections);
    let mut logins = futures_util::stream::iter(options.first..options.first + options.connections)
        .map(|index| async move {
            tokio::time::timeout(LOGIN_TIMEOUT, connect_with_retries(options, index))
                .await
                .unwrap_or_else(|_| Err(anyhow::anyhow!("no CONNACK in time")))
        })
        .buffered(LOGINS_IN_FLIGHT);
    while let Some(login) = logins.next().await {
        match login {
            Ok(client) => clients.push(client),
            Err(err) if !clients.is_empty() => return Ok((clients, Some(err))),
            Err(err) => return Err(err),
        }
    }
    Ok((clients, None))
}

async fn connect_with_retries(options: &Options, index: usize) -> anyhow::Result<Client> {
    for _ in 0..options.login_retries {
        if let Ok(client) = Client::connect(options, index, options.web_socket).await {
            return Ok(client);
        }
    }
    Client::connect(options, index, options.web_socket).await
}
