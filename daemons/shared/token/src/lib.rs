//! JSON Web Tokens (RFC 7515, 7519), signed with HMAC. They are implemented here with `ring`, which TLS needs anyway.
//!
//! [`sign`] and [`verify`] work with any claims, and only with HS256. [`UserTokenKeys`] checks the tokens with which
//! users log in.

#![warn(missing_docs, clippy::missing_errors_doc)]

mod users;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use ring::hmac::{self, Key};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub use users::{LoginAttempt, TokenRefusal, UserTokenKeys};

#[derive(Deserialize)]
struct Header {
    alg: String,
}

/// Reason why a token is invalid. The error texts are the same as in the original WuKongIM server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token does not have three parts.
    #[error("token is malformed: token contains an invalid number of segments")]
    SegmentCount,
    /// Signed with another key, expired, or damaged.
    #[error("Invalid token")]
    Invalid,
}

/// A token that was split, but not verified.
struct TokenParts<'a> {
    algorithm: String,
    /// The claims, still encoded.
    claims: &'a str,
    signing_input: &'a str,
    signature: Vec<u8>,
}

impl<'a> TokenParts<'a> {
    fn parse(token: &'a str) -> Result<Self, TokenError> {
        let (signing_input, signature) = token.rsplit_once('.').ok_or(TokenError::SegmentCount)?;
        let (header, claims) =
            signing_input.split_once('.').filter(|(_, rest)| !rest.contains('.')).ok_or(TokenError::SegmentCount)?;
        let signature = BASE64.decode(signature).map_err(|_| TokenError::Invalid)?;
        Ok(Self {
            algorithm: decode::<Header>(header).ok_or(TokenError::Invalid)?.alg,
            claims,
            signing_input,
            signature,
        })
    }

    fn is_signed_with(&self, key: &Key) -> bool {
        hmac::verify(key, self.signing_input.as_bytes(), &self.signature).is_ok()
    }
}

fn encode(value: &impl Serialize) -> String {
    BASE64.encode(serde_json::to_vec(value).unwrap_or_default())
}

fn decode<T: DeserializeOwned>(text: &str) -> Option<T> {
    serde_json::from_slice(&BASE64.decode(text).ok()?).ok()
}

/// Creates a token with these claims.
#[must_use]
pub fn sign(key: &Key, claims: &impl Serialize) -> String {
    let signing_input = format!("{}.{}", encode(&serde_json::json!({ "alg": "HS256", "typ": "JWT" })), encode(claims));
    let signature = BASE64.encode(hmac::sign(key, signing_input.as_bytes()));
    format!("{signing_input}.{signature}")
}

/// Returns the claims of a token that was signed with this key. The caller checks the expiry time.
///
/// # Errors
/// The text is not a token, was signed with another key, or has claims that cannot be deserialized as `T`.
pub fn verify<T: DeserializeOwned>(key: &Key, token: &str) -> Result<T, TokenError> {
    let parts = TokenParts::parse(token)?;
    if parts.algorithm != "HS256" || !parts.is_signed_with(key) {
        return Err(TokenError::Invalid);
    }
    decode(parts.claims).ok_or(TokenError::Invalid)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn rejects_tampered_and_foreign_tokens() {
        let key = Key::new(hmac::HMAC_SHA256, b"one");
        let other = Key::new(hmac::HMAC_SHA256, b"two");
        let claims = json!({"username": "ann"});
        let token = sign(&key, &claims);
        assert_eq!(verify::<Value>(&key, &token), Ok(claims));
        assert_eq!(verify::<Value>(&other, &token), Err(TokenError::Invalid));
        let parts: Vec<&str> = token.split('.').collect();
        let forged_claims = encode(&json!({"username": "boss"}));
        for bad in [
            format!("{}.{forged_claims}.{}", parts[0], parts[2]),
            format!("{}.{}.", encode(&json!({"alg": "none"})), parts[1]),
        ] {
            assert_eq!(verify::<Value>(&key, &bad), Err(TokenError::Invalid), "{bad}");
        }
        for bad in ["", "x", "a.b", "a.b.c.d"] {
            assert_eq!(verify::<Value>(&key, bad), Err(TokenError::SegmentCount), "{bad}");
        }
    }
}
