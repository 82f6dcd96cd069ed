//! A moderate load that records every answer, and checks the records against the history.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio::task::JoinSet;
use wk_testkit::client::{Client, Event, Login};
use wk_testkit::http::Api;

/// One acknowledged message: sender pair number, payload, id, sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AckedMessage {
    pub(crate) pair: usize,
    pub(crate) text: String,
    pub(crate) message_id: i64,
    pub(crate) message_seq: u64,
}

/// Pairs of users that send to each other until they are stopped, with a few messages in flight.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    acked: Arc<watch::Sender<u64>>,
    senders: JoinSet<anyhow::Result<Vec<AckedMessage>>>,
}

impl Load {
    pub(crate) fn start(tcp: SocketAddr, pairs: usize) -> Self {
        let (stop, acked) = (Arc::new(AtomicBool::new(false)), Arc::new(watch::Sender::new(0)));
        let mut senders = JoinSet::new();
        for pair in 0..pairs {
            senders.spawn(run_sender(tcp, pair, Arc::clone(&stop), Arc::clone(&acked)));
        }
        Self { stop, acked, senders }
    }

    /// Waits until this many messages were acknowledged in all.
    pub(crate) async fn wait_acked(&self, count: u64) -> anyhow::Result<()> {
        let mut acked = self.acked.subscribe();
        let wait = acked.wait_for(|&n| n >= count);
        tokio::time::timeout(wk_testkit::TEST_TIMEOUT, wait)
            .await
            .map_err(|_| anyhow::anyhow!("only {} acknowledged", self.acked_count()))??;
        Ok(())
    }

    pub(crate) fn acked_count(&self) -> u64 {
        *self.acked.borrow()
    }

    /// Stops the senders and returns all acknowledged messages.
    pub(crate) async fn finish(self) -> anyhow::Result<Vec<AckedMessage>> {
        self.stop.store(true, Ordering::Relaxed);
        self.join_senders().await
    }

    /// Waits until the server has closed every connection, and returns all acknowledged messages.
    pub(crate) async fn wait_closed(self) -> anyhow::Result<Vec<AckedMessage>> {
        tokio::time::timeout(wk_testkit::TEST_TIMEOUT, self.join_senders())
            .await
            .map_err(|_| anyhow::anyhow!("connections are still open"))?
    }

    async fn join_senders(mut self) -> anyhow::Result<Vec<AckedMessage>> {
        let mut messages = Vec::new();
        while let Some(sender) = self.senders.join_next().await {
            messages.extend(sender??);
        }
        Ok(messages)
    }
}

pub(crate) fn pair_uids(pair: usize) -> (String, String) {
    (format!("left{pair}"), format!("right{pair}"))
}

/// Sends until it is stopped or the server closes the connection. Each text contains its number.
async fn run_sender(
    tcp: SocketAddr,
    pair: usize,
    stop: Arc<AtomicBool>,
    acked: Arc<watch::Sender<u64>>,
) -> anyhow::Result<Vec<AckedMessage>> {
    let (sender_uid, receiver_uid) = pair_uids(pair);
    let mut client = Client::connect(tcp, &Login::new(&sender_uid)).await?;
    let mut in_flight: HashMap<u32, String> = HashMap::new();
    let mut records = Vec::new();
    let mut n = 0_u64;
    while !stop.load(Ordering::Relaxed) || !in_flight.is_empty() {
        while in_flight.len() < 4 && !stop.load(Ordering::Relaxed) {
            let text = format!("{pair}/{n}");
            n += 1;
            match client.send(&receiver_uid, 1, &text, text.as_bytes()).await {
                Ok(seq) => in_flight.insert(seq, text),
                Err(_) => return Ok(records),
            };
        }
        match client.next_event().await? {
            Event::Ack(ack) => {
                let text = in_flight.remove(&ack.client_seq).unwrap_or_default();
                if ack.reason.is_success() {
                    acked.send_modify(|n| *n += 1);
                    records.push(AckedMessage { pair, text, message_id: ack.message_id, message_seq: ack.message_seq });
                }
            }
            Event::Closed => return Ok(records),
            _ => {}
        }
    }
    Ok(records)
}

/// Checks that every acknowledged message is in the history with its id and sequence, that sequences have no gaps, that
/// there are no duplicates, and that each sender's order is kept.
pub(crate) async fn check_history(api: &Api, pairs: usize, acked: &[AckedMessage]) -> anyhow::Result<()> {
    use base64::Engine as _;
    for pair in 0..pairs {
        let (sender_uid, receiver_uid) = pair_uids(pair);
        let history = api.history(&receiver_uid, &sender_uid, 1).await?;
        let mut by_text = HashMap::new();
        let mut last_counter = None;
        for (index, message) in history.iter().enumerate() {
            let seq = message["message_seq"].as_u64().unwrap_or(0);
            anyhow::ensure!(seq == index as u64 + 1, "{receiver_uid}: sequence {seq} at place {index}");
            let text = String::from_utf8(
                base64::engine::general_purpose::STANDARD.decode(message["payload"].as_str().unwrap_or_default())?,
            )?;
            let counter: u64 = text.rsplit('/').next().unwrap_or_default().parse()?;
            anyhow::ensure!(
                last_counter.is_none_or(|l| l < counter),
                "{receiver_uid}: {counter} after {last_counter:?}"
            );
            last_counter = Some(counter);
            let id = message["message_id"].as_i64().unwrap_or(0);
            anyhow::ensure!(by_text.insert(text.clone(), (id, seq)).is_none(), "{text} is stored twice");
        }
        for ack in acked.iter().filter(|a| a.pair == pair) {
            anyhow::ensure!(
                by_text.get(&ack.text) == Some(&(ack.message_id, ack.message_seq)),
                "acknowledged {ack:?}, but the log has {:?}",
                by_text.get(&ack.text)
            );
        }
    }
    Ok(())
}
