//! Protocol versions and the layout rules that depend on them (client.md §5, §16.1).

/// Latest protocol version that this server supports.
pub const VERSION_MAX: u8 = 6;
/// Version that is assumed if a JSON-RPC `connect` has no version, or version 0 (client.md §14.3).
pub const VERSION_JSONRPC_DEFAULT: u8 = 5;

/// Negotiated version of a connection, 0 to [`VERSION_MAX`]. 0 behaves like 1 (client.md §5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Version(u8);

impl Version {
    /// Version 1, the base.
    pub const V1: Self = Self(1);
    /// Version 2: stream fields.
    pub const V2: Self = Self(2);
    /// Version 3: expire.
    pub const V3: Self = Self(3);
    /// Version 4: server version and node id in CONNACK.
    pub const V4: Self = Self(4);
    /// Version 5: EVENT instead of stream fields.
    pub const V5: Self = Self(5);
    /// Version 6: 64-bit sequence numbers.
    pub const V6: Self = Self(6);

    /// Returns the version that both sides use: the client's version, but at most [`VERSION_MAX`].
    #[must_use]
    pub const fn negotiate(client: u8) -> Self {
        Self(if client < VERSION_MAX { client } else { VERSION_MAX })
    }

    /// Returns the number for the wire.
    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// True for versions 2 to 4, in which SEND and RECV have stream fields if their setting has the stream bit.
    #[must_use]
    pub const fn has_stream_fields(self) -> bool {
        self.0 >= 2 && self.0 < 5
    }

    /// True when SEND and RECV have the field `expire`: from version 3.
    #[must_use]
    pub const fn has_expire(self) -> bool {
        self.0 >= 3
    }

    /// True when CONNACK has the server version and the node id: from version 4. The specification tests the client's
    /// version (client.md §6.2). Testing the negotiated version gives the same result, because [`VERSION_MAX`] is at
    /// least 4.
    #[must_use]
    pub const fn has_server_version(self) -> bool {
        self.0 >= 4
    }

    /// True when the client supports EVENT: from version 5 (client.md §6.9).
    #[must_use]
    pub const fn has_event(self) -> bool {
        self.0 >= 5
    }

    /// True when sequence numbers have 8 bytes, and SENDACK has the client message number: from version 6
    /// (client.md §16.1).
    #[must_use]
    pub const fn has_wide_seq(self) -> bool {
        self.0 >= 6
    }
}

impl Default for Version {
    /// Returns [`Version::V5`], the version of a JSON-RPC client that does not state one.
    fn default() -> Self {
        Self(VERSION_JSONRPC_DEFAULT)
    }
}
