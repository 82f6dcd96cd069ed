//! Hosts the node table on `node.sock` when systemd supervises the daemons (`systemd/wukongim.target`).
//!
//! [`members`] is the pure part: it decides which daemons are present, which may work, and how they share the work.
//! [`TableServer`] does the I/O.
//!
//! Absent on purpose: all other functions of the supervisor. Processes are started and stopped by systemd.

pub mod members;
mod probe;
mod server;

pub use server::TableServer;
