//! Responses of channel workers to messages that this process has sent.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use wk_link::RefusedItem;
use wk_link::item::{ApiSendack, Body as _, ChannelSend};
use wk_types::MessageId;

type Waiters = Arc<Mutex<HashMap<MessageId, oneshot::Sender<ApiSendack>>>>;

/// Requests that wait for a response. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct PendingSends {
    waiters: Waiters,
}

impl PendingSends {
    /// Registers a message, so that its response can be waited for.
    #[must_use]
    pub fn register(&self, message_id: MessageId) -> AckWaiter {
        let (tx, rx) = oneshot::channel();
        self.waiters.lock().insert(message_id, tx);
        AckWaiter { message_id, rx, waiters: Arc::clone(&self.waiters) }
    }

    /// Delivers the refusal with which a channel worker has settled a message.
    pub fn refuse(&self, item: &RefusedItem) {
        if let Ok(send) = ChannelSend::decode(&item.body) {
            self.complete(ApiSendack {
                ack: item.refusal.to_sendack(send.message.message_id),
                code: item.refusal.code,
            });
        }
    }

    /// Delivers a response. It is dropped if no request waits for it any more.
    pub fn complete(&self, response: ApiSendack) {
        if let Some(tx) = self.waiters.lock().remove(&response.ack.message_id) {
            let _ignored = tx.send(response);
        }
    }
}

/// Response that a request waits for. Dropping it ends the wait.
#[derive(Debug)]
pub struct AckWaiter {
    message_id: MessageId,
    rx: oneshot::Receiver<ApiSendack>,
    waiters: Waiters,
}

impl AckWaiter {
    /// Waits for the response. `None`: there will be none, because the message was lost on the link, or the worker has
    /// reported a failure.
    pub async fn wait(mut self, settled: oneshot::Receiver<()>) -> Option<ApiSendack> {
        // Cancel-safe: both branches only wait.
        tokio::select! {
            Ok(response) = &mut self.rx => Some(response),
            // If there is a response, it arrives before the link reports the message as done (`settled`).
            _ = settled => self.rx.try_recv().ok(),
        }
    }
}

impl Drop for AckWaiter {
    fn drop(&mut self) {
        self.waiters.lock().remove(&self.message_id);
    }
}

#[cfg(test)]
mod tests {
    use wk_link::item::Sendack;
    use wk_types::Reason;

    use super::*;

    #[tokio::test]
    async fn ack_is_delivered_to_its_waiter() {
        let pending = PendingSends::default();
        let one = pending.register(1);
        let two = pending.register(2);
        let three = pending.register(3);
        let ack_for = |message_id| {
            let ack = Sendack { message_id, stored_id: 7, message_seq: 3, reason: Reason::SUCCESS };
            ApiSendack { ack, code: wk_proto::cluster::v1::Code::Unspecified }
        };
        pending.complete(ack_for(1));
        pending.complete(ack_for(9));
        let (_unsettled_tx, unsettled_rx) = oneshot::channel();
        assert_eq!(one.wait(unsettled_rx).await, Some(ack_for(1)));
        pending.complete(ack_for(2));
        let (settled_tx, settled_rx) = oneshot::channel();
        settled_tx.send(()).unwrap();
        assert_eq!(two.wait(settled_rx).await, Some(ack_for(2)));
        let (lost_tx, lost_rx) = oneshot::channel();
        drop(lost_tx);
        assert_eq!(three.wait(lost_rx).await, None);
        assert!(pending.waiters.lock().is_empty());
    }
}
