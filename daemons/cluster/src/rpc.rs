//! gRPC services for nodes, locks and operators. Each method decodes, makes one call, and encodes. Decisions are made
//! elsewhere.

pub mod admin;
mod health;
pub mod locks;
pub mod nodes;
mod raft_log;

use wk_cluster_state::error::RequestRefusal;

/// Converts a refusal to the status of a unary call.
fn refusal_status(refusal: RequestRefusal) -> tonic::Status {
    wk_rpc::status::with_code(refusal.code, refusal.detail.into_owned())
}

#[cfg(test)]
mod tests {
    use wk_proto::cluster::v1::Code;

    use super::*;

    #[test]
    fn status_has_the_code_of_the_refusal() {
        assert_eq!(wk_rpc::status::code_from_status(&refusal_status(RequestRefusal::fenced("x"))), Some(Code::Fenced));
    }
}
