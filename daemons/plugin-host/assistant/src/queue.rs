//! Decides when a question is answered: in order of arrival, one in each chat, and a limited number at a time.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::limits::{RUNNING_MAX, WAIT_TIMEOUT, WAITING_MAX};

/// Type and id of a channel, as the assistant sees it.
pub(crate) type Chat = (u32, String);

#[derive(Debug)]
pub(crate) struct Queue<T> {
    running: Vec<Chat>,
    /// Oldest first. INVARIANT: none of them can start.
    waiting: VecDeque<Waiting<T>>,
}

#[derive(Debug)]
struct Waiting<T> {
    chat: Chat,
    question: T,
    deadline: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision<T> {
    Start(Chat, T),
    /// The user is told to ask again.
    Refuse(T),
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self { running: Vec::new(), waiting: VecDeque::new() }
    }

    /// Adds a question. `None`: it waits.
    pub(crate) fn push(&mut self, chat: Chat, question: T, now: Instant) -> Option<Decision<T>> {
        if self.running.len() < RUNNING_MAX && !self.running.contains(&chat) {
            return Some(self.start(chat, question));
        }
        if self.waiting.len() >= WAITING_MAX {
            return Some(Decision::Refuse(question));
        }
        self.waiting.push_back(Waiting { chat, question, deadline: now + WAIT_TIMEOUT });
        None
    }

    /// Records the end of an answer, and starts the oldest question that can start now.
    pub(crate) fn finish(&mut self, chat: &Chat) -> Option<Decision<T>> {
        self.running.retain(|running| running != chat);
        let index = self.waiting.iter().position(|waiting| !self.running.contains(&waiting.chat))?;
        let Waiting { chat, question, .. } = self.waiting.remove(index)?;
        Some(self.start(chat, question))
    }

    /// Refuses the oldest question if it has waited too long.
    pub(crate) fn expire(&mut self, now: Instant) -> Option<Decision<T>> {
        self.next_deadline().filter(|deadline| *deadline <= now)?;
        self.waiting.pop_front().map(|waiting| Decision::Refuse(waiting.question))
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.waiting.front().map(|waiting| waiting.deadline)
    }

    pub(crate) fn running_count(&self) -> usize {
        self.running.len()
    }

    pub(crate) fn waiting_count(&self) -> usize {
        self.waiting.len()
    }

    fn start(&mut self, chat: Chat, question: T) -> Decision<T> {
        self.running.push(chat.clone());
        Decision::Start(chat, question)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chat(number: usize) -> Chat {
        (1, number.to_string())
    }

    #[test]
    fn busy_chat_does_not_hold_up_others() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        for number in 0..RUNNING_MAX {
            assert_eq!(queue.push(chat(number), "first", now), Some(Decision::Start(chat(number), "first")));
        }
        for (number, question) in [(0, "second"), (0, "third"), (99, "other")] {
            assert_eq!(queue.push(chat(number), question, now), None);
        }
        assert_eq!(queue.finish(&chat(1)), Some(Decision::Start(chat(99), "other")));
        assert_eq!(queue.finish(&chat(2)), None);
        assert_eq!(queue.finish(&chat(0)), Some(Decision::Start(chat(0), "second")));
        assert_eq!((queue.running_count(), queue.waiting_count()), (RUNNING_MAX - 1, 1));
    }

    #[test]
    fn refuses_when_full_and_after_the_timeout() {
        let (mut queue, now) = (Queue::new(), Instant::now());
        queue.push(chat(0), 0, now);
        (1..=WAITING_MAX).for_each(|number| assert_eq!(queue.push(chat(0), number, now), None));
        assert_eq!(queue.push(chat(0), 999, now), Some(Decision::Refuse(999)));
        assert_eq!(queue.push(chat(1), 999, now), Some(Decision::Start(chat(1), 999)));
        assert_eq!((queue.expire(now + WAIT_TIMEOUT / 2), queue.next_deadline()), (None, Some(now + WAIT_TIMEOUT)));
        assert_eq!(queue.expire(now + WAIT_TIMEOUT), Some(Decision::Refuse(1)));
    }
}
