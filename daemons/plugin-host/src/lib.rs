//! Plugin host daemon. It runs the plugins of a node and communicates with them, so that a plugin that crashes or hangs
//! does not affect other daemons.
//!
//! Parts
//! - *The protocol of plugins*, without I/O, as in the original WuKongIM server: [`frames`], [`envelope`].
//! - *Connections*: [`socket`] has the address for plugins, [`conn_task`] handles a connection. [`conn`] makes calls
//!   and receives their responses, and [`outbox`] has the frames to be sent.
//! - *Plugins*: [`registry`] decides which connection gets calls, [`plugin_record`] stores data across restarts,
//!   [`settings`] is the configuration of plugins, [`host`] is the shared state. [`programs`] manages files and
//!   processes.
//! - *Calls*: [`send_hook`] passes messages to plugins before they are stored, and [`persist_hook`] afterwards.
//!   [`bindings`] lists the users for whom plugins answer, and [`receive_hook`] passes the messages for these users to
//!   their plugins. [`route`] forwards HTTP requests. [`calls`] finds the plugin and keeps statistics,
//!   [`circuit_breaker`] pauses failing plugins, [`keyed_queues`] keeps calls in order, [`receive_queue`] serves
//!   senders in turn, and [`receive_limiter`] limits the rate. [`search_index`] knows what the search plugin lacks.
//! - *Interfaces*: [`links`] connects to the workers, and [`rpc`] serves the api and operators. [`backlog_service`]
//!   lets operators manage messages that plugins have not accepted. [`requests`] handles requests from plugins, mostly
//!   by calling the HTTP API through [`node_api`].
//!
//! Invariants
//! - A plugin may never answer. So the number of calls to it is limited, each call has a deadline, and no lock is held
//!   during a call.
//! - Heartbeats are answered before anything else. If the host delayed them for a second, it would lose all plugins at
//!   once.
//! - A response never reaches the wrong call, because request ids are never reused.

mod backlog_service;
mod bindings;
mod calls;
mod circuit_breaker;
mod conn;
mod conn_task;
mod envelope;
mod frames;
mod host;
mod keyed_queues;
mod limits;
mod links;
mod metrics;
mod node_api;
mod outbox;
mod persist_hook;
mod plugin_record;
pub mod programs;
mod receive_hook;
mod receive_limiter;
mod receive_queue;
mod registry;
mod requests;
mod route;
mod rpc;
mod search_index;
mod send_hook;
pub mod service;
mod settings;
mod socket;
