//! Gateway daemon: serves client connections with io_uring, or with epoll if io_uring is not available.
//!
//! The gateway owns the client connections. It parses client frames and answers PING itself. It passes CONNECTs and
//! SENDs to the user worker that owns the uid, and RECVACKs to the push worker. It writes the responses and messages
//! from workers to the clients, and encrypts the payloads of RECVs. It contains no business rules.
//!
//! Parts: [`reactor`] (threads with sockets, each with its own io_uring or epoll set), the [`hub`] of each reactor
//! (sessions, unanswered SENDs), and the main thread (links to the workers, life cycle). They communicate through
//! [`messages`], [`reactor::Command`] and [`hubs`]. [`connections`] lists clients for operators. A module imports only
//! from layers below it: `messages`, `session`, `reactor`, `hub`, `hubs`, `service`, in ascending order.
//!
//! Invariants
//! - Accepted input is never dropped silently. At a limit, the gateway stops reading from the client, or closes the
//!   connection and counts the reason in a metric.
//! - Every SEND that was passed to a worker is answered once: by a worker, or by the gateway after the deadline.
//! - CONNACK is written only after the push worker has received the session.
//! - Connection ids are not reused after a restart of the gateway, or after a reexec.
//!
//! The client protocol is `docs/reference/client.md`, cited in this crate as client.md.
//!
//! In a *reexec*, a new gateway program replaces this one in the same process, and the clients stay connected.
//! [`service`] controls the reexec. The state that the new program gets is the *handover*. Each part of it is
//! serialized next to its definition, in a `handover` module.
//!
//! Not done here: authentication, permissions, decryption of SEND payloads, message storage.

pub mod config;
pub mod connections;
pub mod copy_limit;
pub mod downlink;
mod follower;
pub mod hub;
pub mod hubs;
pub mod inflight;
pub mod limits;
pub mod login_admission;
pub mod messages;
pub mod metrics;
pub mod reactor;
pub mod responses;
pub mod router;
pub mod service;
pub mod session;
pub mod tokens;
pub mod traffic;
pub mod uplink;
pub mod wait_queue;
