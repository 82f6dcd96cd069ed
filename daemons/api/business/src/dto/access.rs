//! Rights of a user in a channel (`docs/reference/http.md` §7).

use serde::Serialize;

use super::decode::request;

request! {
    /// `POST /user/access`.
    #[schema(example = json!({"login_uid": "u1", "channel_id": "u2", "channel_type": 1}))]
    AccessQuery as "" {
        /// The user.
        #[schema(min_length = 1)]
        login_uid: String,
        /// Channel; for type 1 the other user.
        #[schema(min_length = 1)]
        channel_id: String,
        /// Channel type.
        #[schema(minimum = 1)]
        channel_type: u8,
    }
}

/// Rights of a user in a channel that the user may read.
#[derive(Debug, Clone, Serialize, utoipa::ToSchema)]
pub struct Access {
    /// Reason code that a SEND would get, apart from hooks and plugins. 1: the user may write.
    pub send_reason: u8,
}
