//! Tokens with which users log in. A backend signs them with `clients.secret`, so the node does not have to store them
//! (`docs/reference/client.md` §8.3).

use std::time::Duration;

use ring::hmac::{Algorithm, HMAC_SHA256, HMAC_SHA384, HMAC_SHA512, Key};
use serde::Deserialize;
use serde_json::Value;
use wk_telemetry::LogRateLimiter;
use wk_types::{DeviceFlag, DeviceLevel, SYSTEM_UID};

use crate::{TokenParts, decode};

/// Maximum length of a token. It limits the CPU time that an unauthenticated client can make the node spend. Unit:
/// bytes.
const TOKEN_BYTES_MAX: usize = 4 << 10;
/// Time by which `nbf` may be ahead of the node's clock. Unit: ms.
const NBF_TOLERANCE_MS: i64 = 60_000;
/// Largest `iat` or `nbf` that is read as seconds, in the year 5138.
const UNIX_SECONDS_MAX: f64 = 1e11;
/// Period of each warning in the log.
const WARN_INTERVAL: Duration = Duration::from_secs(10);

/// Values of `alg`, in the order of the keys of one secret.
const ALGORITHMS: [(&str, Algorithm); 3] = [("HS256", HMAC_SHA256), ("HS384", HMAC_SHA384), ("HS512", HMAC_SHA512)];

/// Keys of the backend. By default there are none, and no token is valid.
#[derive(Debug, Clone, Default)]
pub struct UserTokenKeys(Vec<[Key; 3]>);

/// Login for which a token is checked.
#[derive(Debug, Clone, Copy)]
pub struct LoginAttempt<'a> {
    /// User who logs in.
    pub uid: &'a str,
    /// Device class of the login.
    pub device_flag: DeviceFlag,
    /// Time of the last sign-out of this user and device class; 0: there was none. Unit: ms since 1970.
    pub signed_out_ms: i64,
    /// Current time. Unit: ms since 1970.
    pub now_ms: i64,
}

/// Cause for which a signed token is refused. The text is for the developer of the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error texts describe the variants")]
pub enum TokenRefusal {
    #[error("the token is not a JSON Web Token of at most 4 KiB")]
    Malformed,
    #[error("alg is not HS256, HS384 or HS512")]
    UnsupportedAlgorithm,
    #[error(
        "the signature does not match clients.secret: sign with the text of the secret, not decoded from base64 or hex"
    )]
    BadSignature,
    #[error("sub is not the uid of this login")]
    SubjectMismatch,
    #[error("no token is valid for the system account")]
    SystemAccount,
    #[error("flag is missing or is not a number from 0 to 255")]
    InvalidFlag,
    #[error("flag is not the deviceFlag of this login")]
    FlagMismatch,
    #[error("level is not a number from 0 to 255")]
    InvalidLevel,
    #[error("exp is missing or is not a number")]
    InvalidExpiry,
    #[error("the token has expired (exp)")]
    Expired,
    #[error("the token is not valid yet: nbf is more than 60 s ahead of the node's clock")]
    NotYetValid,
    #[error("iat is not a number")]
    InvalidIssuedAt,
    #[error("the user was signed out or erased after the token was issued (iat), or the token has no iat")]
    SignedOut,
}

impl TokenRefusal {
    /// Writes the cause to the log. Each cause has its own rate limit, so that a frequent one does not hide the others.
    pub fn log(self, uid: &str) {
        const CAUSES: usize = TokenRefusal::SignedOut as usize + 1;
        static WARN_LIMITERS: [LogRateLimiter; CAUSES] = [const { LogRateLimiter::every(WARN_INTERVAL) }; CAUSES];
        if let Some(suppressed) = WARN_LIMITERS[self as usize].check() {
            tracing::warn!(uid, cause = %self, suppressed, "a signed token was refused");
        }
    }
}

/// Claims of a token. Others are ignored. Their types are checked one by one, so that a refusal can name the claim.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Claims {
    sub: Value,
    exp: Value,
    iat: Value,
    nbf: Value,
    /// Device class for which the token is valid. It is required. Otherwise a client that was logged out by
    /// `/user/device_quit` could reuse its token with another device class.
    flag: Value,
    level: Value,
}

impl UserTokenKeys {
    /// Creates the keys from `clients.secret`.
    #[must_use]
    pub fn new<'a>(secrets: impl IntoIterator<Item = &'a str>) -> Self {
        Self(
            secrets
                .into_iter()
                .map(|secret| ALGORITHMS.map(|(_, algorithm)| Key::new(algorithm, secret.as_bytes())))
                .collect(),
        )
    }

    /// True if there is at least one key and `token` has the three parts of a JWT. The signature is not checked.
    #[must_use]
    pub fn may_have_signed(&self, token: &str) -> bool {
        !self.0.is_empty() && token.matches('.').count() == 2
    }

    /// True if one of the keys has signed the token. Its claims are not checked.
    #[must_use]
    pub fn has_signed(&self, token: &str) -> bool {
        self.verified_claims(token).is_ok()
    }

    fn verified_claims(&self, token: &str) -> Result<Claims, TokenRefusal> {
        if token.len() > TOKEN_BYTES_MAX {
            return Err(TokenRefusal::Malformed);
        }
        let parts = TokenParts::parse(token).map_err(|_| TokenRefusal::Malformed)?;
        let algorithm_index = ALGORITHMS
            .iter()
            .position(|(name, _)| *name == parts.algorithm)
            .ok_or(TokenRefusal::UnsupportedAlgorithm)?;
        if !self.0.iter().any(|keys| parts.is_signed_with(&keys[algorithm_index])) {
            return Err(TokenRefusal::BadSignature);
        }
        decode(parts.claims).ok_or(TokenRefusal::Malformed)
    }

    /// Checks a token for this login, and returns the device level that it grants.
    ///
    /// # Errors
    /// The first cause for which the token is not valid for this login.
    pub fn verify_login(&self, token: &str, login: &LoginAttempt<'_>) -> Result<DeviceLevel, TokenRefusal> {
        let Claims { sub, exp, iat, nbf, flag, level } = self.verified_claims(token)?;
        let is_subject = sub == login.uid || sub.as_number().is_some_and(|number| number.to_string() == login.uid);
        if !is_subject {
            return Err(TokenRefusal::SubjectMismatch);
        }
        // The system account may write to everybody. A backend might sign a token for it if it lets users choose their
        // uids.
        if login.uid == SYSTEM_UID {
            return Err(TokenRefusal::SystemAccount);
        }
        if as_u8(&flag).ok_or(TokenRefusal::InvalidFlag)? != login.device_flag.0 {
            return Err(TokenRefusal::FlagMismatch);
        }
        let level = if level.is_null() { 0 } else { as_u8(&level).ok_or(TokenRefusal::InvalidLevel)? };
        // COMPAT: `exp` is always read as seconds. Libraries compute it from an `iat` in milliseconds, and such tokens
        // would expire at once.
        let expires_ms = exp.as_f64().ok_or(TokenRefusal::InvalidExpiry)? * 1000.0;
        if expires_ms < login.now_ms.saturating_add(1) as f64 {
            return Err(TokenRefusal::Expired);
        }
        let latest_ms = login.now_ms.saturating_add(NBF_TOLERANCE_MS) as f64;
        let not_before = nbf.as_f64().or_else(|| nbf.as_str()?.parse().ok());
        // A text can be parsed as NaN, which must not count as started.
        let has_started = not_before.is_none_or(|time| to_unix_ms(time, login.uid) <= latest_ms);
        if !has_started {
            return Err(TokenRefusal::NotYetValid);
        }
        let issued_ms =
            if iat.is_null() { 0.0 } else { to_unix_ms(iat.as_f64().ok_or(TokenRefusal::InvalidIssuedAt)?, login.uid) };
        let is_current = login.signed_out_ms == 0 || issued_ms >= login.signed_out_ms as f64;
        if !is_current {
            return Err(TokenRefusal::SignedOut);
        }
        Ok(if level == DeviceLevel::MASTER.0 { DeviceLevel::MASTER } else { DeviceLevel::SLAVE })
    }
}

fn as_u8(claim: &Value) -> Option<u8> {
    claim.as_u64().and_then(|number| u8::try_from(number).ok())
}

/// Converts `iat` or `nbf` to ms since 1970. They should be seconds, but some backends write milliseconds or smaller
/// units.
fn to_unix_ms(time: f64, uid: &str) -> f64 {
    static WARN_LIMITER: LogRateLimiter = LogRateLimiter::every(WARN_INTERVAL);
    if time <= UNIX_SECONDS_MAX {
        return time * 1000.0;
    }
    if let Some(suppressed) = WARN_LIMITER.check() {
        tracing::warn!(
            uid,
            suppressed,
            "iat or nbf of a signed token is in milliseconds or smaller units: write seconds, or the token may never \
             expire"
        );
    }
    [time, time / 1e3].into_iter().find(|ms| *ms <= UNIX_SECONDS_MAX * 1000.0).unwrap_or(time / 1e6)
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use serde_json::json;

    use super::*;
    use crate::{BASE64, encode, sign};

    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    const ANN: LoginAttempt<'_> =
        LoginAttempt { uid: "ann", device_flag: DeviceFlag(1), signed_out_ms: 0, now_ms: 50_000 };

    fn sign_claims(secret: &str, claims: &Value) -> String {
        sign(&Key::new(HMAC_SHA256, secret.as_bytes()), claims)
    }

    /// Checks a valid token for [`ANN`] in which some claims are replaced.
    fn verify_with(overrides: &Value, login: &LoginAttempt<'_>) -> Result<DeviceLevel, TokenRefusal> {
        let mut claims = json!({"sub": "ann", "exp": 51, "flag": 1});
        claims.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        UserTokenKeys::new(["another one, which is being replaced", SECRET])
            .verify_login(&sign_claims(SECRET, &claims), login)
    }

    #[test]
    fn checks_subject_device_and_time_claims() {
        let slave = Ok(DeviceLevel::SLAVE);
        let master = Ok(DeviceLevel::MASTER);
        for (claims, expected) in [
            (json!({}), slave),
            (json!({"exp": 50.5, "iat": 1.5, "level": 1, "name": "Ann"}), master),
            (json!({"nbf": 110, "iat": 9_999, "aud": "billing", "level": null}), slave),
            (json!({"nbf": "soon"}), slave),
            (json!({"nbf": 111}), Err(TokenRefusal::NotYetValid)),
            (json!({"sub": "ben"}), Err(TokenRefusal::SubjectMismatch)),
            (json!({"sub": null}), Err(TokenRefusal::SubjectMismatch)),
            (json!({"exp": null}), Err(TokenRefusal::InvalidExpiry)),
            (json!({"exp": 50}), Err(TokenRefusal::Expired)),
            (json!({"flag": null}), Err(TokenRefusal::InvalidFlag)),
            (json!({"flag": "1"}), Err(TokenRefusal::InvalidFlag)),
            (json!({"flag": 0}), Err(TokenRefusal::FlagMismatch)),
            (json!({"level": "1"}), Err(TokenRefusal::InvalidLevel)),
            (json!({"iat": "1"}), Err(TokenRefusal::InvalidIssuedAt)),
            (json!({"more": "x".repeat(TOKEN_BYTES_MAX)}), Err(TokenRefusal::Malformed)),
        ] {
            assert_eq!(verify_with(&claims, &ANN), expected, "{claims}");
        }
        assert_eq!(
            verify_with(&json!({"sub": SYSTEM_UID}), &LoginAttempt { uid: SYSTEM_UID, ..ANN }),
            Err(TokenRefusal::SystemAccount)
        );
        assert_eq!(verify_with(&json!({"sub": 4711}), &LoginAttempt { uid: "4711", ..ANN }), slave);
        assert_eq!(verify_with(&json!({"flag": 7}), &LoginAttempt { device_flag: DeviceFlag(7), ..ANN }), slave);
    }

    #[test]
    fn sign_out_revokes_earlier_tokens_in_any_iat_unit() {
        const SIGNED_OUT_MS: i64 = 1_800_000_000_500;
        let signed_out = LoginAttempt { signed_out_ms: SIGNED_OUT_MS, now_ms: SIGNED_OUT_MS + 1_000, ..ANN };
        let refusal_for_iat =
            |iat: Value| verify_with(&json!({"exp": 1_800_003_600, "iat": iat, "nbf": iat}), &signed_out).err();
        for (before, after) in
            [(json!(1_800_000_000), json!(1_800_000_001)), (json!(1_800_000_000.25), json!(1_800_000_000.5))]
        {
            assert_eq!((refusal_for_iat(before), refusal_for_iat(after)), (Some(TokenRefusal::SignedOut), None));
        }
        for unit in [1, 1_000, 1_000_000] {
            assert_eq!(
                (
                    refusal_for_iat(json!((SIGNED_OUT_MS - 1) * unit)),
                    refusal_for_iat(json!((SIGNED_OUT_MS + 1) * unit))
                ),
                (Some(TokenRefusal::SignedOut), None)
            );
        }
        assert_eq!(refusal_for_iat(Value::Null), Some(TokenRefusal::SignedOut));
    }

    #[test]
    fn accepts_only_configured_keys_and_algorithms() {
        let claims = json!({"sub": "ann", "exp": 51, "flag": 1});
        let token = |name: &str, algorithm| {
            let signing_input = format!("{}.{}", encode(&json!({"alg": name})), encode(&claims));
            format!(
                "{signing_input}.{}",
                BASE64.encode(ring::hmac::sign(&Key::new(algorithm, SECRET.as_bytes()), signing_input.as_bytes()))
            )
        };
        for (name, algorithm) in ALGORITHMS {
            assert_eq!(
                UserTokenKeys::new([SECRET]).verify_login(&token(name, algorithm), &ANN),
                Ok(DeviceLevel::SLAVE)
            );
            for keys in [UserTokenKeys::default(), UserTokenKeys::new(["another secret of thirty-two characters"])] {
                assert_eq!(keys.verify_login(&token(name, algorithm), &ANN), Err(TokenRefusal::BadSignature));
            }
        }
        let refusals = [token("none", HMAC_SHA256), token("HS512", HMAC_SHA256), "t1".into()]
            .map(|token| UserTokenKeys::new([SECRET]).verify_login(&token, &ANN));
        assert_eq!(
            refusals,
            [TokenRefusal::UnsupportedAlgorithm, TokenRefusal::BadSignature, TokenRefusal::Malformed].map(Err)
        );
    }

    #[test]
    fn accepts_token_signed_by_another_library() {
        // Signed with the HMAC of Python's standard library. It expires in 2100.
        let token = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbm4iLCJmbGFnIjoxLCJleHAiOjQxMDI0NDQ4MDAsImlhdCI6MX0.Lb91Qi-rfpBf4WQjLI8ePS2jcXcvAH-jWONA6ZakMyQ";
        assert_eq!(UserTokenKeys::new([SECRET]).verify_login(token, &ANN), Ok(DeviceLevel::SLAVE));
    }
}
