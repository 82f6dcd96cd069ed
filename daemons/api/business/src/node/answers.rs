//! Answers of channel workers to messages that this process has sent.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use wk_link::item::ApiSendack;
use wk_types::MessageId;

type Waiting = Arc<Mutex<HashMap<MessageId, oneshot::Sender<ApiSendack>>>>;

/// Requests that wait for an answer. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Answers {
    waiting: Waiting,
}

impl Answers {
    /// Registers a message, so that its answer can be waited for.
    #[must_use]
    pub fn expect(&self, message_id: MessageId) -> Expected {
        let (answered, answer) = oneshot::channel();
        self.waiting.lock().insert(message_id, answered);
        Expected { message_id, answer, waiting: Arc::clone(&self.waiting) }
    }

    /// Delivers an answer. It is dropped if no request waits for it any more.
    pub fn came(&self, answer: ApiSendack) {
        if let Some(answered) = self.waiting.lock().remove(&answer.ack.message_id) {
            let _gone = answered.send(answer);
        }
    }
}

/// Answer that a request waits for. Dropping it ends the wait.
#[derive(Debug)]
pub struct Expected {
    message_id: MessageId,
    answer: oneshot::Receiver<ApiSendack>,
    waiting: Waiting,
}

impl Expected {
    /// Waits for the answer. `None`: there will be none, because the message was lost on the link, or the worker has reported a failure.
    pub async fn unless_settled(mut self, settled: oneshot::Receiver<()>) -> Option<ApiSendack> {
        // Cancel-safe: both branches only wait.
        tokio::select! {
            Ok(answer) = &mut self.answer => Some(answer),
            // If there is an answer, it arrives before the link reports the message as done (`settled`).
            _ = settled => self.answer.try_recv().ok(),
        }
    }
}

impl Drop for Expected {
    fn drop(&mut self) {
        self.waiting.lock().remove(&self.message_id);
    }
}

#[cfg(test)]
mod tests {
    use wk_link::item::Sendack;
    use wk_types::Reason;

    use super::*;

    #[tokio::test]
    async fn an_answer_finds_who_waits_for_it() {
        let answers = Answers::default();
        let one = answers.expect(1);
        let two = answers.expect(2);
        let three = answers.expect(3);
        let answer = |message_id| {
            let ack = Sendack { message_id, stored_id: 7, message_seq: 3, reason: Reason::SUCCESS };
            ApiSendack { ack, code: None }
        };
        answers.came(answer(1));
        answers.came(answer(9));
        let (_open, unsettled) = oneshot::channel();
        assert_eq!(one.unless_settled(unsettled).await, Some(answer(1)));
        answers.came(answer(2));
        let (settled, is_settled) = oneshot::channel();
        settled.send(()).unwrap();
        assert_eq!(two.unless_settled(is_settled).await, Some(answer(2)));
        let (lost, is_lost) = oneshot::channel();
        drop(lost);
        assert_eq!(three.unless_settled(is_lost).await, None);
        assert!(answers.waiting.lock().is_empty());
    }
}
