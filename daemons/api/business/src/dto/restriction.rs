//! Bans and mutes of users (`docs/reference/http.md` §4).

use serde::Serialize;

use super::decode::request;

request! {
    /// `POST /user/ban`, `POST /user/mute`.
    #[schema(example = json!({"uid": "u9", "seconds": 86400, "reason": "spam"}))]
    #[schema(as = BarUser)]
    RestrictUserRequest as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
        /// Duration of the ban or mute. Unit: s. If it is missing, the ban or mute lasts until it is lifted.
        seconds: Option<u64>,
        /// Reason, for operators. The user does not see it.
        reason: String,
    }
}

request! {
    /// `POST /user/unban`, `POST /user/unmute`.
    #[schema(example = json!({"uid": "u9"}))]
    #[schema(as = FreeUser)]
    LiftRestrictionRequest as "" {
        /// User.
        #[schema(min_length = 1)]
        uid: String,
    }
}

/// Response of `GET /user/bans`.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = BarredUsers)]
pub struct UserRestrictionPage {
    /// Always 200.
    pub status: u32,
    /// The newest first.
    pub bans: Vec<UserRestriction>,
    /// Value of `from` for the next page. Missing on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<i64>,
}

/// A ban or a mute.
#[derive(Debug, Clone, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = BarredUser)]
pub struct UserRestriction {
    /// User.
    pub uid: String,
    /// `ban` or `mute`.
    pub kind: &'static str,
    /// Start time. Unit: s since 1970.
    pub since: i64,
    /// End time. 0: the ban or mute lasts until it is lifted. Unit: s since 1970.
    pub until: i64,
    /// Reason. May be empty.
    pub reason: String,
    /// Name of the operator who set it. Empty if a backend set it.
    pub by: String,
}
