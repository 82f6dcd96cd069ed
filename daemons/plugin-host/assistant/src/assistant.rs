//! Handlers for the calls of the plugin host.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::json;
use tokio::sync::mpsc;
use wk_plugin::{Error, Host, RecvPacket, Response, Result};

use crate::answer::{Question, notify};
use crate::counts::Verdict;
use crate::failure::log;
use crate::history::History;
use crate::limits::BIND_RETRY_DELAY;
use crate::memory::Input;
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

    /// Admits a question. The kit holds back the next message of the chat until this returns, in a queue without a
    /// limit. So this does not wait for the answer.
    pub(crate) async fn receive(self, host: Host, packet: RecvPacket) -> Result {
        let settings = &self.state.config().settings;
        if settings.uid() != Ok(&packet.to_uid) || packet.from_uid == packet.to_uid {
            return Ok(());
        }
        let mut history = History::new(host, packet);
        match history.input(&history.packet.payload) {
            Input::Question(text) => match self.state.admit(&history.host, &history.packet.from_uid, settings).await {
                Verdict::Answer => {
                    history.locate().await;
                    self.question_tx.send(Question { history, text }).await?;
                }
                Verdict::Notify => notify(&history, &settings.sorry_limit).await,
                Verdict::Ignore => {}
            },
            Input::TooLong => notify(&history, &settings.sorry_long).await,
            Input::NewTopic | Input::Other => {}
        }
        Ok(())
    }

    /// `GET /plugins/wk.plugin.assistant/`.
    pub(crate) async fn status(self) -> Result<Response> {
        let (state, counts) = (&self.state, self.state.counts().await);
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
