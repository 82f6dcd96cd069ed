//! The whole configuration file: schema, defaults, environment, validation.
//!
//! The keys and the `WK_` environment names are those of the original's `wukongim.yaml`
//! (`configuration.md`), with additional sections. The supervisor loads the configuration once and passes
//! the resolved [`Config`] to every daemon as JSON. A daemon without a supervisor loads it in the same way.
//!
//! Only these functions do I/O: [`Env::from_process`], [`load_file`], [`load()`] for secrets in files, those for
//! the file of a [`ProtectionRecord`], and those that read the state of the machine, such as
//! [`machine_ip`] and [`runtime_dir`].

#![warn(missing_docs, clippy::missing_errors_doc)]

#[macro_use]
mod section;

mod access;
mod backend_addr;
mod check;
mod cluster_nodes;
mod encoding;
mod env;
pub mod events;
mod file;
mod key_hints;
mod kubernetes;
mod load;
mod machine;
mod old_release;
mod paths;
mod plausibility;
mod pool_ranges;
mod problem;
mod protections;
#[cfg(test)]
mod reference;
mod reload;
mod relocate;
mod removed;
mod runtime;
mod schema;
mod secret_file;
mod shared_settings;
pub mod signing;
mod typos;
mod unused;
mod v3_variables;
mod value;

pub use backend_addr::{is_grpc_addr, is_http_url};
pub use env::Env;
pub use load::{Inputs, JsonError, LoadedConfig, load, load_file};
pub use machine::{local_ip_for, machine_ip};
pub use problem::{ConfigError, Problem, Source};
pub use protections::{
    MissingKeys, ProtectionError, ProtectionRecord, ProtectionSettings, check_upgrade, file_enforces_expire,
};
pub use reload::{Effect, Reload};
pub use relocate::relocate;
pub use removed::removed_keys;
pub use runtime::{
    RUNTIME_BASE_BYTES_MAX, RuntimeError, assigned_node_id, is_trusted_base, publish_node_id, runtime_bases,
    runtime_dir,
};
pub use schema::*;
pub use shared_settings::differing_settings;
pub use value::{
    ByteSize, ClusterTokens, HostPort, KeepZero, ListenAddr, LogLevel, Network, NodeIdSetting, Orphans,
    ParseNetworkError, PeerNode, PoolSize, Restart, Secret, SecretUrl,
};
