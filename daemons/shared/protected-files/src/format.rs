//! Formats of the protected files. They show gross damage of a file that has no checksum yet, because it comes from an
//! earlier release or from a backup.

use std::path::Path;

/// Unit: bytes.
const SECRET_BYTES_MIN: usize = 64;
/// Length of the last part of a password hash: 32 bytes in Base64.
const PASSWORD_DIGEST_CHARS: usize = 43;

/// Format of a protected file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// One JSON value.
    Json,
    /// Lines of JSON, which are only appended. A crash may leave broken lines.
    AuditLog,
    /// Argon2 hash as a PHC string.
    PasswordHash,
    /// Text of a key.
    Secret,
    /// Only the name of the file matters.
    Marker,
}

impl Format {
    /// Derives the format from the name of the file.
    pub fn for_file(path: impl AsRef<Path>) -> Self {
        match path.as_ref().file_name().and_then(|name| name.to_str()).unwrap_or_default() {
            "ledger" | "ledger.1" => Self::AuditLog,
            "password" => Self::PasswordHash,
            "jwt.secret" => Self::Secret,
            name if name == "operators" || name.ends_with(".json") => Self::Json,
            _ => Self::Marker,
        }
    }

    /// Whether a release can have written this content.
    pub fn accepts(self, content: &[u8]) -> bool {
        match self {
            Self::Json => serde_json::from_slice::<serde_json::Value>(content).is_ok(),
            Self::AuditLog => content.is_empty() || content.contains(&b'{'),
            Self::PasswordHash => as_text(content)
                .and_then(|text| text.trim().strip_prefix("$argon2")?.rsplit_once('$'))
                .is_some_and(|(_, digest)| digest.len() >= PASSWORD_DIGEST_CHARS),
            Self::Secret => as_text(content).is_some_and(|text| text.len() >= SECRET_BYTES_MIN),
            Self::Marker => true,
        }
    }
}

fn as_text(content: &[u8]) -> Option<&str> {
    str::from_utf8(content).ok().filter(|text| !text.contains('\0'))
}
