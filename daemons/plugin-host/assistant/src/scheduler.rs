//! Carries out the decisions of the [`Queue`], and owns the tasks of all answers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::answer::Question;
use crate::failure::log;
use crate::limits::NOTICES_MAX;
use crate::queue::{Decision, Queue};
use crate::state::State;

/// Runs until the channel of the questions is closed.
pub(crate) async fn run(state: Arc<State>, mut question_rx: mpsc::Receiver<Question>) {
    let mut queue = Queue::new();
    let mut answers = JoinSet::new();
    let mut notices = JoinSet::new();
    let mut origins_by_task = HashMap::new();
    loop {
        let deadline = queue.next_deadline();
        // Cancel-safe: all futures only wait.
        tokio::select! {
            question = question_rx.recv() => match question {
                Some(question) => queue.push(question.history.origin(), question, Instant::now()),
                None => return,
            },
            Some(ended) = answers.join_next_with_id() => {
                let task = ended.map_or_else(|panic| panic.id(), |(task, ())| task);
                if let Some(origin) = origins_by_task.remove(&task) {
                    queue.finish(&origin);
                }
            }
            Some(_) = notices.join_next() => {}
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {}
        }
        queue.running_max = state.config().settings.running_max();
        while let Some(decision) = queue.next_decision(Instant::now()) {
            match decision {
                Decision::Start(origin, question) => {
                    origins_by_task.insert(answers.spawn(question.answer(Arc::clone(&state))).id(), origin);
                }
                Decision::Refuse(question) if notices.len() < NOTICES_MAX => {
                    notices.spawn(question.refuse(Arc::clone(&state)));
                }
                Decision::Refuse(_) => log("a question was dropped: too many notices are in flight"),
            }
        }
        state.running.store(queue.running_count(), Ordering::Relaxed);
        state.waiting.store(queue.waiting_count(), Ordering::Relaxed);
    }
}
