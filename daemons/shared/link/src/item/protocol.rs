//! The protocol that a client speaks.

use wk_types::JsonDialect;

/// Protocol of a connection. `V` is its negotiated version: a number in items, and `wk_wire::Version` in the programs
/// that encode frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientProtocol<V> {
    /// Binary frames.
    Binary {
        /// Negotiated version.
        version: V,
        /// Payloads are encrypted with the keys of the session.
        encrypted: bool,
        /// Dialect that the configuration or the URL asks for. It has an effect only if the connection turns out to
        /// speak JSON-RPC.
        requested_dialect: JsonDialect,
    },
    /// JSON-RPC. Payloads are never encrypted.
    JsonRpc {
        /// Negotiated version.
        version: V,
        /// Form of responses and notifications.
        dialect: JsonDialect,
    },
}

impl<V: Copy> ClientProtocol<V> {
    /// Binary frames without encryption.
    pub const fn binary(version: V) -> Self {
        Self::Binary { version, encrypted: false, requested_dialect: JsonDialect::V2 }
    }

    /// JSON-RPC in the default dialect.
    pub const fn json_rpc(version: V) -> Self {
        Self::JsonRpc { version, dialect: JsonDialect::V2 }
    }

    /// Negotiated version.
    pub fn version(self) -> V {
        match self {
            Self::Binary { version, .. } | Self::JsonRpc { version, .. } => version,
        }
    }

    /// Dialect of JSON-RPC that is in use, or was asked for.
    pub fn dialect(self) -> JsonDialect {
        match self {
            Self::Binary { requested_dialect: dialect, .. } | Self::JsonRpc { dialect, .. } => dialect,
        }
    }

    /// True for JSON-RPC.
    pub fn is_json(self) -> bool {
        matches!(self, Self::JsonRpc { .. })
    }

    /// True when payloads are encrypted.
    pub fn is_encrypted(self) -> bool {
        matches!(self, Self::Binary { encrypted: true, .. })
    }

    /// Replaces the version, perhaps by one of another type.
    #[must_use]
    pub fn with_version<W>(self, version: W) -> ClientProtocol<W> {
        match self {
            Self::Binary { encrypted, requested_dialect, .. } => {
                ClientProtocol::Binary { version, encrypted, requested_dialect }
            }
            Self::JsonRpc { dialect, .. } => ClientProtocol::JsonRpc { version, dialect },
        }
    }

    /// Replaces the dialect.
    #[must_use]
    pub fn with_dialect(self, dialect: JsonDialect) -> Self {
        match self {
            Self::Binary { version, encrypted, .. } => Self::Binary { version, encrypted, requested_dialect: dialect },
            Self::JsonRpc { version, .. } => Self::JsonRpc { version, dialect },
        }
    }

    /// Sets whether payloads are encrypted. Has no effect on JSON-RPC.
    #[must_use]
    pub fn with_encryption(self, encrypted: bool) -> Self {
        match self {
            Self::Binary { version, requested_dialect, .. } => Self::Binary { version, encrypted, requested_dialect },
            Self::JsonRpc { .. } => self,
        }
    }

    /// JSON-RPC with this version, in the dialect that was asked for.
    #[must_use]
    pub fn to_json_rpc(self) -> Self {
        Self::JsonRpc { version: self.version(), dialect: self.dialect() }
    }
}

#[cfg(test)]
mod tests {
    use crate::item::{Body as _, Encoder, Session};

    #[test]
    fn session_keeps_the_bits_of_each_protocol() {
        const BITS_OFFSET: usize = 9;
        // Binary, encrypted binary and JSON-RPC, in each dialect.
        for encoding_bits in [0, 2, 1] {
            for dialect_bits in [0, 4, 4 | 16] {
                let mut body = [0; 56];
                body[BITS_OFFSET] = encoding_bits | dialect_bits;
                let session = Session::decode(&body).unwrap();
                assert_eq!(session.protocol.is_json(), encoding_bits == 1);
                assert_eq!(session.protocol.is_encrypted(), encoding_bits == 2);
                assert_eq!(Encoder::default().encode(&session), body[..]);
            }
        }
    }
}
