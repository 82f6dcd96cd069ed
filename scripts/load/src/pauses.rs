//! Measures how long senders wait while something happens to the cluster. Each user writes to one partner, so all its
//! messages need the same two shards: its own, and that of the channel.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Serialize;
use tokio::task::{JoinSet, LocalSet};
use wk_types::ChannelType;
use wk_wire::{Recvack, ServerFrame, encode};

use crate::Options;
use crate::client::{Client, VERSION};
use crate::idle::connect_all;

/// Time in which the channels are created. Its waits do not count.
const WARM_UP: Duration = Duration::from_secs(1);
/// A message that is not acknowledged within this time fails the run.
const SEND_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Default)]
struct RunState {
    measuring: Cell<bool>,
    stop: Cell<bool>,
    refused: Cell<u64>,
}

#[derive(Debug, Serialize)]
struct PauseReport {
    /// Longest wait of each sender, in ascending order.
    waits_ms: Vec<u128>,
    longest_ms: u128,
    /// SENDs that were refused and then repeated.
    refused: u64,
}

/// Prints a line when the measurement begins, and the report when standard input has ended.
pub(crate) async fn run(options: &Options) -> anyhow::Result<()> {
    let clients = connect_all(options).await?;
    let state = Rc::new(RunState::default());
    let work = async {
        let mut tasks = JoinSet::new();
        for (index, client) in clients.into_iter().enumerate() {
            tasks.spawn_local(run_user(client, index, options.clone(), Rc::clone(&state)));
        }
        tokio::time::sleep(WARM_UP).await;
        state.measuring.set(true);
        crate::print_line("measuring");
        tokio::task::spawn_blocking(|| std::io::copy(&mut std::io::stdin(), &mut std::io::sink())).await??;
        state.stop.set(true);
        // The connections stay open until the last sender is done.
        let users = tasks.join_all().await.into_iter();
        users.map(|user| user.map(|(longest, _)| longest.as_millis())).collect::<anyhow::Result<Vec<u128>>>()
    };
    let mut waits_ms = LocalSet::new().run_until(work).await?;
    waits_ms.sort_unstable();
    let longest_ms = waits_ms.last().copied().unwrap_or(0);
    crate::print_line(&serde_json::to_string(&PauseReport { waits_ms, longest_ms, refused: state.refused.get() })?);
    Ok(())
}

/// Returns the longest wait of this user, and its connection.
async fn run_user(
    mut client: Client,
    index: usize,
    options: Options,
    state: Rc<RunState>,
) -> anyhow::Result<(Duration, Client)> {
    let peer_uid = format!("{}{}", options.prefix, index ^ 1);
    let payload = vec![b'x'; options.payload];
    let pause = Duration::from_millis(options.pause);
    // Stagger the senders over one pause.
    tokio::time::sleep(pause * u32::try_from(index)? / u32::try_from(options.connections)?).await;
    let mut longest = Duration::ZERO;
    let mut sent = 0_u64;
    while !state.stop.get() {
        sent += 1;
        let client_msg_no = format!("{:x}-{index}-{sent}", std::process::id());
        let start = Instant::now();
        let is_measured = state.measuring.get();
        let send = async {
            while !try_send(&mut client, &peer_uid, &client_msg_no, &payload).await? {
                state.refused.set(state.refused.get() + 1);
                tokio::time::sleep(pause).await;
            }
            anyhow::Ok(())
        };
        tokio::time::timeout(SEND_TIMEOUT, send).await.context("a message was not acknowledged in time")??;
        if is_measured {
            longest = longest.max(start.elapsed());
        }
        tokio::time::sleep(pause).await;
    }
    Ok((longest, client))
}

/// Sends a message and waits for its SENDACK. Returns whether it was accepted.
async fn try_send(client: &mut Client, peer_uid: &str, client_msg_no: &str, payload: &[u8]) -> anyhow::Result<bool> {
    let seq = client.queue_send(peer_uid, ChannelType::PERSON, client_msg_no, payload)?;
    let mut accepted = None;
    loop {
        client.flush().await?;
        if let Some(is_accepted) = accepted {
            return Ok(is_accepted);
        }
        client
            .read_frames(|frame, out| {
                match frame {
                    ServerFrame::Sendack(ack) if ack.client_seq == seq => accepted = Some(ack.reason.is_success()),
                    ServerFrame::Recv(recv) => {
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
}
