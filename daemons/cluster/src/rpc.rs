//! gRPC services for the other daemons. Each method decodes, makes one call, and encodes. Decisions are made elsewhere.

pub mod admin;
pub mod data;
mod edit;
mod gather;
mod health;
mod import;
pub mod locks;
pub mod nodes;
mod outdated;
mod propose;
mod raft_log;
mod reads;
mod routed;
mod text_search;

pub use data::{DataService, Dispatcher};
pub use text_search::TextSearchPool;

use crate::error::Refusal;

/// Converts a refusal to the status of a unary call.
fn refusal_status(refusal: Refusal) -> tonic::Status {
    wk_rpc::status::with_code(refusal.code, refusal.detail.into_owned())
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::Code;

    use super::*;

    #[test]
    fn status_has_the_code_of_the_refusal() {
        assert_eq!(wk_rpc::status::code_from_status(&refusal_status(Refusal::fenced("x"))), Some(Code::Fenced));
    }
}
