//! The assistant: a plugin that turns a language model into a contact (`docs/build/assistant.md`).
//!
//! [`assistant`] admits a question ([`input`], [`slots`], [`counts`]), and [`scheduler`] starts its answer when the
//! [`queue`] allows it. [`answer`] reads the chat ([`history`], [`memory`]), asks the model ([`endpoint`],
//! [`attempt`]), decodes the response ([`events`], [`decoder`], [`reasoning`]) and passes the words on ([`relay`]).
//!
//! Invariants
//! - The chat is the only memory. The plugin stores no text, only the daily counts.
//! - The log and the status never contain the key, a user's text, or a message of the endpoint, which may quote both.

mod answer;
mod assistant;
mod attempt;
mod binding;
mod counts;
mod decoder;
mod endpoint;
mod events;
mod failure;
mod history;
mod input;
mod limits;
mod memory;
mod queue;
mod reasoning;
mod relay;
mod scheduler;
mod settings;
mod slots;
mod state;

use std::sync::Arc;

use wk_plugin::{Plugin, Result};

use crate::assistant::Assistant;
use crate::settings::{PLUGIN_NO, Settings};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result {
    // The error is ignored: it means that a provider is already installed.
    wk_tls::install_crypto_provider();
    let state = Arc::default();
    let (question_tx, question_rx) = tokio::sync::mpsc::channel(limits::WAITING_MAX);
    let assistant = Assistant { state: Arc::clone(&state), question_tx };
    let [on_setup, on_change, on_message, on_status] = std::array::from_fn(|_| assistant.clone());
    let plugin = Plugin::new(PLUGIN_NO)
        .version(env!("CARGO_PKG_VERSION"))
        .config(&Settings::default(), &["key"])
        .exposes_texts(&["name", "extraBody"])
        .check_config(|settings: Settings| Ok(settings.check()?))
        .setup(move |host, ()| on_setup.clone().set_up(host))
        .configured(move |host, ()| on_change.clone().reconfigure(host))
        .receive(move |host, message| on_message.clone().receive(host, message))
        .route("GET", "/", move |_, _| on_status.clone().status());
    // Cancel-safe: the process ends. The words so far stay in the chats.
    tokio::select! {
        result = plugin.run() => result,
        () = scheduler::run(state, question_rx) => Ok(()),
    }
}
