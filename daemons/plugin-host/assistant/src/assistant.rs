//! Handlers for the calls of the plugin host.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;
use tokio::sync::mpsc;
use wk_plugin::{Error, Host, RecvPacket, Response, Result};

use crate::answer::{Question, notify};
use crate::counts::LimitDecision;
use crate::failure::log;
use crate::history::History;
use crate::input::Input;
use crate::limits::BIND_RETRY_DELAY;
use crate::slots::{Admission, Slot};
use crate::state::State;

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Assistant {
    pub(crate) state: Arc<State>,
    /// Channel to the scheduler, which takes each question at once.
    pub(crate) question_tx: mpsc::Sender<Question>,
}

impl Assistant {
    /// If this fails, the kit calls it again.
    pub(crate) async fn set_up(self, host: Host) -> Result {
        self.state.update_config(&host);
        self.state.load_counts(&host).await;
        Ok(self.bind(&host).await?)
    }

    pub(crate) async fn reconfigure(self, host: Host) -> Result {
        self.state.update_config(&host);
        let config = self.state.config();
        // Retry until it works, or until the handler of a newer change takes over.
        while Arc::ptr_eq(&config, &self.state.config())
            && let Err(err) = self.bind(&host).await
        {
            log(&format!("the user is not bound yet: {err}"));
            tokio::time::sleep(BIND_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// Handles a message. The kit calls this at once, but runs the futures of a chat in order, from a queue without a
    /// limit. So a future holds the message only if it has a slot, and it does not wait for the answer.
    pub(crate) fn receive(self, host: Host, packet: RecvPacket) -> impl Future<Output = Result> {
        let is_for_assistant =
            self.state.config().settings.uid() == Ok(&packet.to_uid) && packet.from_uid != packet.to_uid;
        let history = History::new(host, packet);
        let input = if is_for_assistant { history.input(&history.packet.payload) } else { Input::Other };
        let admission = match input {
            Input::NewTopic | Input::Other => Admission::Ignore,
            _ => self.state.acquire_slot(&history.packet.from_uid),
        };
        let work = if matches!(admission, Admission::Ignore) { None } else { Some((history, input)) };
        async move {
            match (admission, work) {
                (Admission::Accept(slot), Some((history, input))) => self.admit(history, input, slot).await?,
                (Admission::Notify(_slot), Some((history, _))) => {
                    notify(&history, &self.state.config().settings.sorry_busy).await
                }
                _ => {}
            }
            Ok(())
        }
    }

    async fn admit(&self, mut history: History, input: Input, slot: Slot) -> Result {
        let settings = &self.state.config().settings;
        match input {
            Input::Question(prompt) => {
                match self.state.admit(&history.host, &history.packet.from_uid, settings).await {
                    LimitDecision::Answer => {
                        history.locate().await;
                        self.question_tx.send(Question { history, prompt, _slot: slot }).await?;
                    }
                    LimitDecision::Notify => notify(&history, &settings.sorry_limit).await,
                    LimitDecision::Ignore => {}
                }
            }
            Input::TooLong => notify(&history, &settings.sorry_long).await,
            Input::Media => notify(&history, &settings.sorry_media).await,
            Input::NewTopic | Input::Other => {}
        }
        Ok(())
    }

    /// `GET /plugins/wk.plugin.assistant/`.
    pub(crate) async fn status(self) -> Result<Response> {
        let state = &self.state;
        let counts = self.state.counts().await;
        let last_error =
            state.last_failure().map(|(time, failure)| json!({"time": time, "reason": failure.to_string()}));
        Ok(Response::json(&json!({
            "name": state.binding.bound_uid(),
            "problem": state.config().problem().map(|problem| problem.to_string()),
            "questions_today": counts.questions,
            "users_today": counts.user_count(),
            "running": state.running.load(Ordering::Relaxed),
            "waiting": state.waiting.load(Ordering::Relaxed),
            "last_error": last_error,
        })))
    }

    async fn bind(&self, host: &Host) -> std::result::Result<(), Error> {
        self.state.binding.set(host, self.state.config().settings.uid().ok()).await
    }
}
