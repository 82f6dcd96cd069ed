//! Tokens with which users log in. A backend signs them with `clients.secret`, so the node does not have to store them
//! (`docs/protocol/client.md` §8.3).

use ring::hmac::{HMAC_SHA256, Key};
use serde::Deserialize;
use wk_types::{DeviceFlag, DeviceLevel, SYSTEM_UID};

use crate::read;

/// Maximum length of a token. It limits the CPU time that an unauthenticated client can make the node spend. Unit: bytes.
const TOKEN_BYTES_MAX: usize = 4 << 10;

/// Keys of the backend. By default there are none, and no token is valid.
#[derive(Debug, Clone, Default)]
pub struct Keys(Vec<Key>);

/// Login for which a token is checked.
#[derive(Debug, Clone, Copy)]
pub struct Login<'a> {
    /// User who logs in.
    pub uid: &'a str,
    /// Device class of the login.
    pub flag: DeviceFlag,
    /// Time of the last `/user/device_quit` for this user and device class; 0: there was none. Unit: ms since 1970.
    pub quit_ms: i64,
    /// Current time. Unit: ms since 1970.
    pub now_ms: i64,
}

/// Claims of a token. Other claims are ignored. Times are seconds since 1970. They are `f64`, because some libraries write fractions of a second.
#[derive(Deserialize)]
struct Claims {
    sub: String,
    exp: f64,
    #[serde(default)]
    iat: f64,
    /// Device class for which the token is valid. It is required. Otherwise a client that was logged out by `/user/device_quit` could reuse its token
    /// with another device class.
    flag: u8,
    #[serde(default)]
    level: u8,
}

impl Keys {
    /// Creates the keys from `clients.secret`.
    #[must_use]
    pub fn new<'a>(secrets: impl IntoIterator<Item = &'a str>) -> Self {
        Self(secrets.into_iter().map(|secret| Key::new(HMAC_SHA256, secret.as_bytes())).collect())
    }

    /// True if there is at least one key and `token` has the three parts of a JWT. The signature is not checked.
    #[must_use]
    pub fn may_have_signed(&self, token: &str) -> bool {
        !self.0.is_empty() && token.matches('.').count() == 2
    }

    /// Checks a token for this login, and returns the device level that it grants. `None`: the token is not valid for this login.
    #[must_use]
    pub fn level(&self, token: &str, login: &Login<'_>) -> Option<DeviceLevel> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let claims = self.0.iter().find_map(|key| read::<Claims>(key, token).ok())?;
        let is_at_or_after = |seconds: f64, ms: i64| seconds * 1000.0 >= ms as f64;
        let holds = claims.sub == login.uid
            // Never accept a token for the system account, which may write to everybody. A backend might sign one if it lets users choose their uids.
            && login.uid != SYSTEM_UID
            && claims.flag == login.flag.0
            && is_at_or_after(claims.exp, login.now_ms.saturating_add(1))
            && (login.quit_ms == 0 || is_at_or_after(claims.iat, login.quit_ms));
        holds.then_some(if claims.level == DeviceLevel::MASTER.0 { DeviceLevel::MASTER } else { DeviceLevel::SLAVE })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sign;

    const SECRET: &str = "0123456789abcdef0123456789abcdef";
    const ANN: Login<'_> = Login { uid: "ann", flag: DeviceFlag(1), quit_ms: 0, now_ms: 50_000 };

    fn signed(secret: &str, claims: &Value) -> String {
        sign(&Key::new(HMAC_SHA256, secret.as_bytes()), claims)
    }

    #[test]
    fn a_token_counts_for_its_user_device_and_time() {
        let keys = Keys::new(["another one, which is being replaced", SECRET]);
        let level = |claims: Value, login: &Login<'_>| keys.level(&signed(SECRET, &claims), login);
        let (slave, master) = (Some(DeviceLevel::SLAVE), Some(DeviceLevel::MASTER));
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1}), &ANN), slave);
        assert_eq!(level(json!({"sub": "ann", "exp": 50.5, "iat": 1.5, "flag": 1, "level": 1, "name": "Ann"}), &ANN), master);
        for claims in [
            json!({"sub": "ben", "exp": 51, "flag": 1}),
            json!({"exp": 51, "flag": 1}),
            json!({"sub": "ann", "flag": 1}),
            json!({"sub": "ann", "exp": 50, "flag": 1}),
            json!({"sub": "ann", "exp": 51}),
            json!({"sub": "ann", "exp": 51, "flag": 0}),
            json!({"sub": "ann", "exp": 51, "flag": "1"}),
        ] {
            assert_eq!(level(claims.clone(), &ANN), None, "{claims}");
        }
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1, "more": "x".repeat(TOKEN_BYTES_MAX)}), &ANN), None);
        let system = Login { uid: SYSTEM_UID, ..ANN };
        assert_eq!(level(json!({"sub": SYSTEM_UID, "exp": 51, "flag": 1}), &system), None);
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 7}), &Login { flag: DeviceFlag(7), ..ANN }), slave);
        // `/user/device_quit` revokes tokens that were issued before it, and tokens without `iat`.
        let quit = Login { quit_ms: 40_500, ..ANN };
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1, "iat": 41}), &quit), slave);
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1, "iat": 40.5}), &quit), slave, "in the same second");
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1, "iat": 40}), &quit), None);
        assert_eq!(level(json!({"sub": "ann", "exp": 51, "flag": 1}), &quit), None);
    }

    #[test]
    fn only_the_keys_of_the_backend_sign() {
        let claims = json!({"sub": "ann", "exp": 51, "flag": 1});
        let token = signed(SECRET, &claims);
        assert!(Keys::new([SECRET]).level(&token, &ANN).is_some());
        for keys in [Keys::default(), Keys::new(["another secret of thirty-two characters"])] {
            assert_eq!(keys.level(&token, &ANN), None);
        }
        assert_eq!(Keys::new([SECRET]).level("t1", &ANN), None);
    }

    #[test]
    fn takes_what_other_libraries_sign() {
        // Signed with the HMAC of Python's standard library. It expires in 2100.
        let token = "eyJhbGciOiJIUzI1NiIsInR5cCI6IkpXVCJ9.eyJzdWIiOiJhbm4iLCJmbGFnIjoxLCJleHAiOjQxMDI0NDQ4MDAsImlhdCI6MX0.Lb91Qi-rfpBf4WQjLI8ePS2jcXcvAH-jWONA6ZakMyQ";
        assert_eq!(Keys::new([SECRET]).level(token, &ANN), Some(DeviceLevel::SLAVE));
    }
}
