//! Variants of JSON-RPC that a connection can use (`docs/reference/client.md` §14.7).

/// Form of the responses and notifications that a JSON-RPC client gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum JsonDialect {
    /// Keys are in camelCase and payloads in base64. A refused `send` gets a result with its reason code.
    #[default]
    V2,
    /// Each key is also sent in snake_case, and a refused `send` gets an error.
    SnakeCase,
    /// Like `SnakeCase`, and a payload that is a JSON object is sent as an object.
    V3,
}

impl JsonDialect {
    /// Returns the dialect of a client that uses keys in snake_case, or has asked for version 3, or both.
    pub fn new(has_snake_case: bool, is_v3: bool) -> Self {
        match (has_snake_case, is_v3) {
            (_, true) => Self::V3,
            (true, false) => Self::SnakeCase,
            (false, false) => Self::V2,
        }
    }

    /// Whether each key is also sent in snake_case.
    pub fn has_snake_case(self) -> bool {
        self != Self::V2
    }
}
