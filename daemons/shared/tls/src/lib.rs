//! TLS certificates of a node. This crate reads them from PEM files, checks them, and replaces them while connections
//! stay open.
//!
//! Parts: [`pem`] (parses the text), [`cert_pair`] (a certificate with its key, and its validity at a time),
//! [`certificates`] (the pair in use, which is reloaded when its files change). The daemons that serve TLS and
//! `wksupervisor check` use the same checks. [`crypto_provider`] has the algorithms of all TLS connections.
//!
//! Invariants
//! - An unusable pair never replaces a usable one.
//! - A connection keeps the certificate that it began with. Only new connections use the new one.
//!
//! Not included: sockets, client certificates, requests to certificate authorities.

#![warn(missing_docs, clippy::missing_errors_doc)]

pub mod cert_pair;
pub mod certificates;
mod crypto;
mod pem;

pub use cert_pair::{CertError, CertFiles, CertPair, CertProblem, Validity};
pub use certificates::Certificates;
pub use crypto::{crypto_provider, install_crypto_provider};
