//! Tokens and sessions of operators.

use ring::hmac::Key;
use serde::{Deserialize, Serialize};
use wk_token::TokenError;

/// Content of a token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    /// Issuer.
    #[serde(default)]
    pub(super) iss: String,
    /// Time of issue. Unit: seconds since 1970.
    #[serde(default)]
    pub(super) iat: u64,
    /// Expiry time. Unit: seconds since 1970.
    #[serde(default)]
    pub(super) exp: u64,
    /// Name of the operator.
    #[serde(default)]
    pub(super) username: String,
    /// Keyed hash of the operator's password, so that a new password makes the token invalid.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[serde(rename = "mark")]
    pub(super) fingerprint: String,
}

/// Returns the claims of a valid token. `now_s`: seconds since 1970.
pub(super) fn verify(key: &Key, token: &str, now_s: u64) -> Result<Claims, TokenError> {
    wk_token::verify::<Claims>(key, token)
        .and_then(|claims| if claims.exp > now_s { Ok(claims) } else { Err(TokenError::Invalid) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::hmac::HMAC_SHA256;
    use serde_json::json;

    #[test]
    fn token_is_valid_until_it_expires() {
        let key = Key::new(HMAC_SHA256, b"one");
        let claims = Claims { iss: "w".into(), iat: 10, exp: 20, username: "ann".into(), fingerprint: String::new() };
        let token = wk_token::sign(&key, &claims);
        assert_eq!(verify(&key, &token, 19), Ok(claims));
        assert_eq!(verify(&key, &token, 20), Err(TokenError::Invalid));
        // Programs that know `jwt.secret` set only the required claims.
        let minimal = wk_token::sign(&key, &json!({"username": "ann", "exp": 20}));
        assert_eq!(verify(&key, &minimal, 19).map(|claims| claims.username), Ok("ann".into()));
    }
}
