//! Secrets of webhook endpoints, in the form of Standard Webhooks.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::value::Secret;

/// Length of a key. Unit: bytes. Source: Standard Webhooks, "Signature scheme".
const KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// Returns the key in a secret. `None`: the secret has another form.
pub fn decode_key(secret: &Secret) -> Option<Vec<u8>> {
    let text = secret.expose();
    let key = STANDARD.decode(text.strip_prefix("whsec_").unwrap_or(text)).ok()?;
    KEY_BYTES.contains(&key.len()).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_base64_with_or_without_prefix() {
        let key_len = |text: &str| decode_key(&Secret::new(text)).map(|key| key.len());
        assert_eq!(key_len("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"), Some(24));
        assert_eq!(key_len("MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"), Some(24));
        assert!(
            ["", "whsec_", "whsec_c2hvcnQ=", "hunter2", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaS"]
                .iter()
                .all(|text| key_len(text).is_none())
        );
    }
}
