//! Error codes in `tonic::Status`: the metadata `wk-code` has a value of `wk.cluster.v1.Code`.

use tonic::metadata::MetadataValue;
use tonic::{Code as GrpcCode, Status};
use wk_proto::cluster::v1::Code;

/// Metadata key of the code. The value is its decimal number.
pub const CODE_KEY: &str = "wk-code";

/// Creates a status with `code`, which also determines its gRPC code ([`grpc_code`]). `detail` is for logs.
#[must_use]
pub fn with_code(code: Code, detail: impl Into<String>) -> Status {
    let mut status = Status::new(grpc_code(code), detail);
    status.metadata_mut().insert(CODE_KEY, MetadataValue::from(i32::from(code)));
    status
}

/// Returns the code of a status. `None`: it has none, for example a transport error or a status of another service.
pub fn code_from_status(status: &Status) -> Option<Code> {
    let number: i32 = status.metadata().get(CODE_KEY)?.to_str().ok()?.parse().ok()?;
    Code::try_from(number).ok()
}

/// True when the call can be retried. Uses the code of the status, or else the gRPC code (the connection was lost or
/// refused).
pub fn is_retryable(status: &Status) -> bool {
    match code_from_status(status) {
        Some(code) => code.is_retryable(),
        None => matches!(status.code(), GrpcCode::Unavailable | GrpcCode::DeadlineExceeded | GrpcCode::Cancelled),
    }
}

/// Returns the gRPC code for one of our codes.
pub fn grpc_code(code: Code) -> GrpcCode {
    match code {
        Code::NotLeader | Code::StaleRoute | Code::Fenced | Code::LeaseExpired | Code::Importing => {
            GrpcCode::FailedPrecondition
        }
        Code::NoLeader | Code::NotReady => GrpcCode::Unavailable,
        Code::Overloaded | Code::DiskFull => GrpcCode::ResourceExhausted,
        Code::UnknownOutcome => GrpcCode::Unknown,
        Code::Rejected | Code::TooLarge => GrpcCode::InvalidArgument,
        Code::Damaged => GrpcCode::DataLoss,
        Code::Unspecified => GrpcCode::Internal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_round_trips_through_status() {
        let status = with_code(Code::Fenced, "generation 3 is over");
        assert_eq!(code_from_status(&status), Some(Code::Fenced));
        assert_eq!(status.code(), GrpcCode::FailedPrecondition);
        assert!(!is_retryable(&status));
        assert!(is_retryable(&with_code(Code::NotReady, "")));
        assert_eq!(code_from_status(&Status::internal("x")), None);
        assert!(is_retryable(&Status::unavailable("gone")));
    }
}
