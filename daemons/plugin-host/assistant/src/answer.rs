//! Answers one question.

use std::sync::Arc;

use tokio::sync::mpsc;
use wk_plugin::Stream;

use crate::failure::{Failure, log};
use crate::history::History;
use crate::input::Prompt;
use crate::limits::PIECES_QUEUED_MAX;
use crate::memory::Text;
use crate::relay::{Output, relay};
use crate::slots::Slot;
use crate::state::{Config, State};

/// A question that has been counted.
#[derive(Debug)]
pub(crate) struct Question {
    pub(crate) history: History,
    pub(crate) prompt: Prompt,
    pub(crate) _slot: Slot,
}

/// The message with the answer.
struct Reply<'a> {
    history: &'a History,
    /// Opened at the first word, because the node ends a stream that is silent for a minute.
    stream: Option<Stream>,
}

impl Question {
    pub(crate) async fn answer(self, state: Arc<State>) {
        let history = &self.history;
        let config = state.config();
        let Some(texts) = history.texts(&self.prompt, &config.settings.apologies()).await else {
            return state.refund(&history.host, &history.packet.from_uid, false).await;
        };
        let mut reply = Reply { history, stream: None };
        let question_bytes = texts.last().map_or(0, |question| question.content.len());
        match reply.generate(&config, &texts).await {
            Ok(()) => state.reset_failures(&history.host),
            Err(Failure::Truncated) => {
                state.reset_failures(&history.host);
                reply.apologize(&config.settings.sorry_cut).await;
            }
            // If the instructions take most of the context, the operator has to shorten them.
            Err(Failure::ContextExceeded) if question_bytes > config.settings.instructions.len() => {
                log(&format!("a question of {question_bytes} bytes does not fit the context of the model"));
                state.refund(&history.host, &history.packet.from_uid, false).await;
                reply.apologize(&config.settings.sorry_long).await;
            }
            Err(failure) => {
                let may_be_billed = reply.stream.is_some() || failure.may_be_billed();
                state.refund(&history.host, &history.packet.from_uid, may_be_billed).await;
                state.record_failure(&history.host, failure);
                reply.apologize(&config.settings.sorry).await;
            }
        }
        if let Some(stream) = reply.stream
            && let Err(err) = stream.close().await
        {
            log(&format!("an answer was not closed: {err}"));
        }
    }

    /// Tells the user to ask again.
    pub(crate) async fn refuse(self, state: Arc<State>) {
        state.refund(&self.history.host, &self.history.packet.from_uid, false).await;
        notify(&self.history, &state.config().settings.sorry_busy).await;
    }
}

impl Reply<'_> {
    async fn generate(&mut self, config: &Config, texts: &[Text]) -> Result<(), Failure> {
        let endpoint = config.endpoint.as_ref().map_err(Failure::clone)?;
        let (piece_tx, piece_rx) = mpsc::channel(PIECES_QUEUED_MAX);
        let ask = async {
            endpoint.ask(&config.settings, texts, piece_tx).await;
            std::future::pending().await
        };
        // Cancel-safe: the relay decides when the answer ends, and then the request is cancelled.
        tokio::select! {
            result = relay(piece_rx, self) => result,
            never = ask => never,
        }
    }

    async fn apologize(&self, apology: &str) {
        let Some(stream) = &self.stream else { return notify(self.history, apology).await };
        if let Err(err) = stream.write(&format!("\n\n{apology}")).await {
            log(&format!("an apology was not sent: {err}"));
        }
    }
}

impl Output for Reply<'_> {
    async fn write(&mut self, text: &str) -> Result<bool, Failure> {
        let stream = match &self.stream {
            Some(stream) => stream,
            // The model may have taken minutes. An answer after an erasure would stay in the erased chat.
            None if self.history.must_stay_silent().await => return Ok(false),
            None => self.stream.insert(self.history.host.open_stream(&self.history.packet).await?),
        };
        stream.write(text).await?;
        Ok(true)
    }
}

/// Replies with a text of the settings, unless it is empty or the assistant must stay silent.
pub(crate) async fn notify(history: &History, text: &str) {
    if !text.is_empty()
        && !history.must_stay_silent().await
        && let Err(err) = history.host.reply(&history.packet, text).await
    {
        log(&format!("an apology was not sent: {err}"));
    }
}
