//! Request and response of an operator's sign-in.

use serde::Serialize;

use super::decode::request;

request! {
    /// `POST /manager/login`.
    #[schema(example = json!({"username": "admin", "password": "secret"}))]
    Login as "" of (r#"struct { Username string "json:\"username\""; Password string "json:\"password\"" }"#) {
        /// Name of the operator, as in `auth.users`, or `admin`.
        #[schema(min_length = 1)]
        username: String,
        /// Password.
        #[schema(min_length = 1)]
        password: String,
    }
}

/// A session.
#[derive(Debug, Serialize, PartialEq, Eq, utoipa::ToSchema)]
#[schema(as = LoggedIn)]
pub struct LoginResponse {
    /// The operator.
    pub username: String,
    /// For the header `Authorization: Bearer …`.
    pub token: String,
    /// End of the session. Unit: seconds since 1970.
    pub exp: u64,
    /// Entries `resource:actions`, separated by commas. `*` means all.
    pub permissions: String,
}
