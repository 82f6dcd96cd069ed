//! Kit for WuKongIM plugins: programs that read messages, answer users, and add routes to the HTTP API. Plugins that
//! use it run with this server and with the original WuKongIM server, which is written in Go.
//!
//! ```no_run
//! use wk_plugin::{Host, Plugin, RecvPacket, Result};
//!
//! async fn answer(host: Host, message: RecvPacket) -> Result {
//!     host.reply(&message, &format!("you said: {}", message.text())).await?;
//!     Ok(())
//! }
//!
//! #[tokio::main]
//! async fn main() -> Result {
//!     Plugin::new("com.example.echo").receive(answer).run().await
//! }
//! ```
//!
//! If a handler fails or panics, only that call fails. The host gets the reason, and the plugin continues.

mod config;
mod frame;
mod host;
mod messages;
mod routes;
mod run;

use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub use host::{Error, Host, Stream};
pub use messages::{Conn, Header, RecvPacket, Request, Response, SendPacket, Sending, Stored};

use config::{Config, Validator};
use routes::Routes;

/// Error of a handler. Any error type can be converted.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;
/// Result of a handler.
pub type Result<T = ()> = std::result::Result<T, Failure>;

type HandlerFuture<T> = Pin<Box<dyn Future<Output = Result<T>> + Send>>;
/// Type-erased async handler.
pub(crate) type Handler<A, T> = Arc<dyn Fn(Host, A) -> HandlerFuture<T> + Send + Sync>;

fn box_handler<A, T, F, R>(handler: F) -> Handler<A, T>
where
    F: Fn(Host, A) -> R + Send + Sync + 'static,
    R: Future<Output = Result<T>> + Send + 'static,
{
    Arc::new(move |host, argument| Box::pin(handler(host, argument)))
}

/// A plugin, with its name and its handlers.
pub struct Plugin {
    plugin_no: String,
    version: String,
    priority: i32,
    /// Socket of the host, and the plugin's data folder. `None`: both are taken from the command line.
    place: Option<(PathBuf, PathBuf)>,
    config: Config,
    /// See [`Plugin::exposes_texts`].
    exposing_texts: Vec<String>,
    handlers: Handlers,
}

/// Handlers of a plugin.
#[derive(Clone, Default)]
pub(crate) struct Handlers {
    send: Option<Handler<SendPacket, SendPacket>>,
    persist_after: Option<Handler<Vec<Stored>, ()>>,
    receive: Option<Handler<RecvPacket, ()>>,
    routes: Routes,
    check_config: Option<Arc<Validator>>,
    setup: Option<Handler<(), ()>>,
    configured: Option<Handler<(), ()>>,
    stop: Option<Handler<(), ()>>,
}

impl fmt::Debug for Plugin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Plugin").field("no", &self.plugin_no).finish_non_exhaustive()
    }
}

macro_rules! handlers {
    ($( $(#[$meta:meta])* $name:ident($argument:ty) -> $result:ty; )*) => {$(
        $(#[$meta])*
        #[must_use]
        pub fn $name<F, R>(mut self, handler: F) -> Self
        where
            F: Fn(Host, $argument) -> R + Send + Sync + 'static,
            R: Future<Output = Result<$result>> + Send + 'static,
        {
            self.handlers.$name = Some(box_handler(handler));
            self
        }
    )*};
}

impl Plugin {
    /// Creates a plugin without handlers. `plugin_no` is its id, such as `com.example.echo`, and must be unique among
    /// all plugins.
    #[must_use]
    pub fn new(plugin_no: &str) -> Self {
        let (config, handlers) = Default::default();
        Self {
            plugin_no: plugin_no.to_owned(),
            version: "0.0.0".to_owned(),
            priority: 0,
            place: None,
            config,
            exposing_texts: Vec::new(),
            handlers,
        }
    }

    /// Sets the version, which operators see.
    #[must_use]
    pub fn version(self, version: &str) -> Self {
        Self { version: version.to_owned(), ..self }
    }

    /// Sets the priority. Plugins with a higher priority are called first. Default: 0.
    #[must_use]
    pub fn priority(self, priority: i32) -> Self {
        Self { priority, ..self }
    }

    /// Sets the socket of the host and the folder for the plugin's data. By default they are taken from the command
    /// line.
    #[must_use]
    pub fn place(self, socket: impl Into<PathBuf>, folder: impl Into<PathBuf>) -> Self {
        Self { place: Some((socket.into(), folder.into())), ..self }
    }

    /// Sets the configuration that operators can edit. Its fields and initial values are those of `default`.
    /// [`Host::config`] returns the current values. The values of fields in `secrets` are never shown.
    #[must_use]
    pub fn config<T: Serialize + DeserializeOwned>(mut self, default: &T, secrets: &[&str]) -> Self {
        self.config = Config::from_default(default, secrets);
        self
    }

    /// Sets a check that runs before a new configuration is stored. An error refuses the change, and is shown to the
    /// operator. There is no check while the plugin is not connected, nor on the original server.
    #[must_use]
    pub fn check_config<T: DeserializeOwned>(mut self, check: impl Fn(T) -> Result + Send + Sync + 'static) -> Self {
        self.handlers.check_config = Some(Arc::new(move |value| {
            T::deserialize(value).map_err(Into::into).and_then(&check).map_err(|err| err.to_string())
        }));
        self
    }

    /// Names the fields of the configuration that decide which texts of users leave the node, or who gets them. Only
    /// operators who may read texts can change these. Addresses and secrets need not be named.
    #[must_use]
    pub fn exposes_texts(self, fields: &[&str]) -> Self {
        Self { exposing_texts: fields.iter().map(|&name| name.to_owned()).collect(), ..self }
    }

    /// Adds a handler for requests to `/plugins/<no><path>`. A path segment such as `:name` matches any non-empty
    /// segment. The handler finds the matched text in [`Request::query`], under the key `name`.
    #[must_use]
    pub fn route<F, R>(mut self, method: &str, path: &str, handler: F) -> Self
    where
        F: Fn(Host, Request) -> R + Send + Sync + 'static,
        R: Future<Output = Result<Response>> + Send + 'static,
    {
        self.handlers.routes.add(method, path, box_handler(handler));
        self
    }

    handlers! {
        /// Sets the handler that is called for each message before it is stored. It can change the payload, or refuse
        /// the message by setting a `reason` other than 0 or 1.
        send(SendPacket) -> SendPacket;
        /// Sets the handler that is called for stored messages, in order. If it fails, this server sends the same
        /// messages again. The original server does not.
        persist_after(Vec<Stored>) -> ();
        /// Sets the handler that is called for messages to users who are bound to the plugin, so that the plugin can
        /// answer for them.
        receive(RecvPacket) -> ();
        /// Sets the handler that is called once, before all other handlers. If it fails, it is called again.
        setup(()) -> ();
        /// Sets the handler that is called when the configuration has changed.
        configured(()) -> ();
        /// Sets the handler that is called before the plugin exits.
        stop(()) -> ();
    }

    /// Runs until the host or the operator ends the plugin.
    ///
    /// # Errors
    /// The signal handlers cannot be installed, or the `stop` handler fails. An unavailable host is not an error: the
    /// plugin keeps trying to connect.
    pub async fn run(self) -> Result {
        run::run(self).await
    }
}
