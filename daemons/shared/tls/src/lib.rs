//! TLS certificates of a node. This crate reads them from PEM files, checks them, and replaces them while connections stay open.
//!
//! Parts: [`pem`] (parses the text), [`pair`] (a certificate with its key, and its validity at a time), [`certificates`] (the pair in use, which is
//! reloaded when its files change). The daemons that serve TLS and `wksupervisor check` use the same checks.
//!
//! Invariants
//! - An unusable pair never replaces a usable one.
//! - A connection keeps the certificate that it began with. Only new connections use the new one.
//!
//! Not included: sockets, client certificates, requests to certificate authorities.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod certificates;
pub mod pair;
mod pem;

pub use certificates::Certificates;
pub use pair::{Files, Notice, Pair, PairError, Standing};
