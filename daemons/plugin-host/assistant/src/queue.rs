//! Decides when a question is answered: in order of arrival, one in each chat, and a limited number at a time, for
//! each user and in total.

use std::collections::{HashSet, VecDeque};

use tokio::time::Instant;

use crate::limits::{RUNNING_MAX, USER_RUNNING_MAX, WAIT_TIMEOUT, WAITING_MAX};

/// Origin of a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Type and id of the channel, as the assistant sees it.
    pub(crate) chat: (u32, String),
    pub(crate) uid: String,
}

#[derive(Debug)]
pub(crate) struct Queue<T> {
    pub(crate) running_max: usize,
    running: Vec<Origin>,
    /// Oldest first.
    waiting: VecDeque<Waiting<T>>,
}

#[derive(Debug)]
struct Waiting<T> {
    origin: Origin,
    question: T,
    deadline: Instant,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision<T> {
    Start(Origin, T),
    /// The user is told to ask again.
    Refuse(T),
}

impl<T> Queue<T> {
    pub(crate) fn new() -> Self {
        Self { running_max: RUNNING_MAX, running: Vec::new(), waiting: VecDeque::new() }
    }

    pub(crate) fn push(&mut self, origin: Origin, question: T, now: Instant) {
        self.waiting.push_back(Waiting { origin, question, deadline: now + WAIT_TIMEOUT });
    }

    /// Records the end of an answer.
    pub(crate) fn finish(&mut self, origin: &Origin) {
        self.running.retain(|running| running != origin);
    }

    /// Call this after each change and at [`Self::next_deadline`], until it returns `None`.
    pub(crate) fn next_decision(&mut self, now: Instant) -> Option<Decision<T>> {
        if let Some(index) = self.first_startable() {
            let Waiting { origin, question, .. } = self.waiting.remove(index)?;
            self.running.push(origin.clone());
            return Some(Decision::Start(origin, question));
        }
        let refused = if self.waiting.len() > WAITING_MAX {
            self.waiting.pop_back()
        } else {
            self.next_deadline().filter(|deadline| *deadline <= now)?;
            self.waiting.pop_front()
        };
        refused.map(|waiting| Decision::Refuse(waiting.question))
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

    fn first_startable(&self) -> Option<usize> {
        if self.running.len() >= self.running_max {
            return None;
        }
        let mut busy_chats: HashSet<_> = self.running.iter().map(|running| &running.chat).collect();
        self.waiting.iter().position(|Waiting { origin, .. }| {
            busy_chats.insert(&origin.chat)
                && self.running.iter().filter(|running| running.uid == origin.uid).count() < USER_RUNNING_MAX
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn origin(chat: usize, user: usize) -> Origin {
        Origin { chat: (2, chat.to_string()), uid: user.to_string() }
    }

    fn ask<T>(queue: &mut Queue<T>, origin: Origin, question: T) -> Option<Decision<T>> {
        queue.push(origin, question, Instant::now());
        queue.next_decision(Instant::now())
    }

    fn finish<T>(queue: &mut Queue<T>, origin: &Origin) -> Option<Decision<T>> {
        queue.finish(origin);
        queue.next_decision(Instant::now())
    }

    #[test]
    fn busy_chat_does_not_hold_up_others() {
        let mut queue = Queue::new();
        for n in 0..RUNNING_MAX {
            assert_eq!(ask(&mut queue, origin(n, n), "first"), Some(Decision::Start(origin(n, n), "first")));
        }
        for (n, question) in [(0, "second"), (0, "third"), (99, "other")] {
            assert_eq!(ask(&mut queue, origin(n, n), question), None);
        }
        assert_eq!(finish(&mut queue, &origin(1, 1)), Some(Decision::Start(origin(99, 99), "other")));
        assert_eq!(finish(&mut queue, &origin(2, 2)), None);
        assert_eq!(finish(&mut queue, &origin(0, 0)), Some(Decision::Start(origin(0, 0), "second")));
        assert_eq!((queue.running_count(), queue.waiting_count()), (RUNNING_MAX - 1, 1));
    }

    #[test]
    fn user_with_many_chats_has_few_running_answers() {
        let mut queue = Queue::new();
        assert_eq!((0..RUNNING_MAX).filter_map(|chat| ask(&mut queue, origin(chat, 0), ())).count(), USER_RUNNING_MAX);
        assert!(ask(&mut queue, origin(99, 1), ()).is_some());
        assert_eq!(ask(&mut queue, origin(5, 1), ()), None, "the chat keeps its order");
        assert_eq!(finish(&mut queue, &origin(0, 0)), Some(Decision::Start(origin(USER_RUNNING_MAX, 0), ())));
    }

    #[tokio::test(start_paused = true)]
    async fn refuses_when_full_and_after_the_timeout() {
        let mut queue = Queue::new();
        let now = Instant::now();
        ask(&mut queue, origin(0, 0), 0);
        (1..=WAITING_MAX).for_each(|n| assert_eq!(ask(&mut queue, origin(0, n), n), None));
        assert_eq!(ask(&mut queue, origin(0, 0), 999), Some(Decision::Refuse(999)));
        assert_eq!(ask(&mut queue, origin(1, 0), 999), Some(Decision::Start(origin(1, 0), 999)));
        assert_eq!(
            (queue.next_decision(now + WAIT_TIMEOUT / 2), queue.next_deadline()),
            (None, Some(now + WAIT_TIMEOUT))
        );
        assert_eq!(queue.next_decision(now + WAIT_TIMEOUT), Some(Decision::Refuse(1)));
    }
}
