//! Tokens of test clients. Test nodes have a fixed `clients.secret`, so a login needs no request to the api.

use ring::hmac::{HMAC_SHA256, Key};
use serde_json::{Value, json};
use wk_os::clock::unix_ms;

/// `clients.secret` of test nodes.
pub const SECRET: &str = "0123456789abcdef0123456789abcdef";
/// Line for `extra_yaml` that takes the secret away. Only the tokens of `/user/token` are valid then, as by default.
pub const STORED_TOKENS_ONLY: &str = "clients.secret: []\n";

/// Start of the year 2100, which no wrong clock of a test reaches. Unit: s since 1970.
const EXPIRES_AT_S: u64 = 4_102_444_800;

/// Signs a token for this user and device class. Its level is slave, so the login kicks no other device. Only a later
/// sign-out ends it.
pub fn token_for(uid: &str, device_flag: u8) -> String {
    sign(&json!({"sub": uid, "flag": device_flag, "iat": unix_ms() as f64 / 1000.0, "exp": EXPIRES_AT_S}))
}

/// Signs any claims with [`SECRET`].
pub fn sign(claims: &Value) -> String {
    wk_token::sign(&Key::new(HMAC_SHA256, SECRET.as_bytes()), claims)
}

/// Returns the line of the configuration with [`SECRET`], or nothing if `extra_yaml` has the line `clients.secret:`.
pub fn secret_line(extra_yaml: &str) -> String {
    if extra_yaml.lines().any(|line| line.starts_with("clients.secret:")) {
        String::new()
    } else {
        format!("clients.secret: {SECRET}\n")
    }
}
