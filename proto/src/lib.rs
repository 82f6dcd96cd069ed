//! Contracts between processes: code generated from the `.proto` files of this crate, and a few helpers for its types.
//!
//! Packages have versions. A change that old readers cannot ignore needs a new package.

#![expect(
    missing_docs,
    clippy::allow_attributes,
    clippy::allow_attributes_without_reason,
    clippy::missing_errors_doc,
    clippy::too_many_lines,
    clippy::default_trait_access,
    reason = "generated code; fields and units are documented in the .proto files"
)]

/// Services that the api offers to the other processes of its node.
pub mod api {
    pub mod v1 {
        tonic::include_proto!("wk.api.v1");
    }
}

/// Cluster daemon: append, lookups, metadata, ids, journal, locks.
pub mod cluster {
    pub mod v1 {
        tonic::include_proto!("wk.cluster.v1");
    }
}

/// Calls from the api to gateways, and the state that a gateway hands over during an upgrade.
pub mod gateway {
    pub mod v1 {
        tonic::include_proto!("wk.gateway.v1");

        impl std::fmt::Debug for TlsKeys {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct("TlsKeys").field("records", &self.records).finish_non_exhaustive()
            }
        }
    }
}

/// Calls from the supervisor to daemons: activation, admission, quiesce, metrics and logs.
pub mod lifecycle {
    pub mod v1 {
        tonic::include_proto!("wk.lifecycle.v1");
    }
}

/// Links: the streams that carry messages between daemons.
pub mod link {
    pub mod v1 {
        tonic::include_proto!("wk.link.v1");
    }
}

/// The table of a node's processes.
pub mod node {
    pub mod v1 {
        tonic::include_proto!("wk.node.v1");
    }
}

/// Protocol between the cluster daemons of different nodes.
pub mod peer {
    pub mod v1 {
        tonic::include_proto!("wk.peer.v1");
    }
}

/// Management of plugins, served by the plugin host.
pub mod plugin {
    pub mod v1 {
        tonic::include_proto!("wk.plugin.v1");
    }
}

/// Control of a node.
pub mod supervisor {
    pub mod v1 {
        tonic::include_proto!("wk.supervisor.v1");
    }
}

/// Control calls to the worker that owns a user or channel.
pub mod worker {
    pub mod v1 {
        tonic::include_proto!("wk.worker.v1");
    }
}

/// Events for backends over gRPC.
pub mod wkhook {
    tonic::include_proto!("wkhook");
}

/// Protocol between plugins and the plugin host.
pub mod wkplugin {
    tonic::include_proto!("wkplugin");
}

mod bindings;
mod database_query;
mod error;
pub mod events;
mod locks;
mod nodes;
pub mod reason;
pub mod reasons;
mod restrictions;
pub mod search_plugin;

pub use bindings::Binding;
pub use database_query::DatabaseQuery;
pub use reason::v1::Reason;

/// Beginning of the names of the spool's queues that hold the files of a daemon of the serving node.
pub const FILE_QUEUE_PREFIX: &str = "@files/";
