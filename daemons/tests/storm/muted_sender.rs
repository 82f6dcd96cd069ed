//! A client that is muted and unmuted while it sends, and that often reconnects and repeats its unanswered SENDs. Its
//! acknowledged messages must be in the history, and its refused ones must not.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::ensure;
use serde_json::json;
use tokio::time::Instant;
use wk_testkit::client::{Client, Login};
use wk_testkit::load::plan::Rng;
use wk_testkit::node::Node;
use wk_types::limits::SEND_DEADLINE;

pub(crate) const UID: &str = "often-muted";
const GROUP: &str = "often-muted-group";
/// Number of SENDs on each connection.
const BURST_LEN: usize = 6;

/// Call this before the faults begin.
pub(crate) async fn create_group(node: &Node) -> anyhow::Result<()> {
    node.api().await?.create_group(GROUP, &[UID]).await
}

/// Sends until `is_done`. Then checks the history.
pub(crate) async fn run(node: &Node, seed: u64, is_done: &AtomicBool) -> anyhow::Result<()> {
    let api = node.api().await?;
    let addr = node.tcp_addr().await?;
    let mut rng = Rng::new(seed);
    let mut acknowledged = BTreeSet::new();
    let mut refused = BTreeSet::new();
    let mut first_unanswered = 0;
    while !is_done.load(Ordering::Relaxed) {
        // Logins and requests may fail during a fault.
        let Ok(mut client) = Client::connect(addr, &Login::new(UID)).await else { continue };
        let sent_at = Instant::now();
        let mut sent = Vec::new();
        for number in (first_unanswered..).take(BURST_LEN).map(|n: u32| n.to_string()) {
            sent.push((client.send(GROUP, 2, &number, b"hello").await?, number));
        }
        drop(api.post_ok(["/user/mute", "/user/unmute"][rng.below(2)], &json!({"uid": UID})).await);
        for (client_seq, number) in sent.into_iter().take(rng.below(BURST_LEN)) {
            let ack = client.wait_ack(client_seq).await?;
            first_unanswered += 1;
            if ack.reason.is_success() {
                acknowledged.insert(number);
            } else if sent_at.elapsed() < SEND_DEADLINE {
                // After the deadline, a repetition may be refused without the log.
                refused.insert(number);
            }
        }
    }
    let history = api.history(UID, GROUP, 2).await?;
    let stored: BTreeSet<_> =
        history.iter().filter_map(|row| row["client_msg_no"].as_str()).map(String::from).collect();
    ensure!(!refused.is_empty(), "no message was refused");
    ensure!(stored.len() == history.len(), "a message is stored twice");
    ensure!(acknowledged.is_subset(&stored), "lost: {:?}", &acknowledged - &stored);
    ensure!(refused.is_disjoint(&stored), "refused and stored: {:?}", &refused & &stored);
    Ok(())
}
