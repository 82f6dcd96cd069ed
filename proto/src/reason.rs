//! A problem or a result as a code with values. [`crate::reasons`] has the codes.

use std::fmt;
use std::ops::Deref;

use prost::Message as _;
use tonic::{Code, Status};

use v1::Reason;

pub mod v1 {
    tonic::include_proto!("wk.reason.v1");
}

impl Reason {
    /// Returns the reason that accompanies `text` in a message. Without one, the result has only the text.
    pub fn or_text(reason: Option<&Self>, text: &str) -> Self {
        reason.filter(|reason| reason.text == text).cloned().unwrap_or_else(|| text.into())
    }

    /// Returns the value for a field of a message. `None`: there is no code, so the text is enough.
    pub fn to_field(&self) -> Option<Self> {
        if self.code.is_empty() { None } else { Some(self.clone()) }
    }

    /// Whether this reason, or one that is a part of it, has the code.
    pub fn contains_code(&self, code: &str) -> bool {
        self.code == code || self.values.iter().any(|value| value.contains_code(code))
    }

    /// The English text.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Creates the error of a call, with this reason in its details.
    pub fn into_status(self, code: Code) -> Status {
        let details = self.encode_to_vec();
        Status::with_details(code, self.text, details.into())
    }

    /// Returns the reason of a failed call.
    pub fn from_status(status: &Status) -> Self {
        Self::or_text(Self::decode(status.details()).ok().as_ref(), status.message())
    }
}

impl Eq for Reason {}

impl std::error::Error for Reason {}

impl PartialEq<&str> for Reason {
    fn eq(&self, text: &&str) -> bool {
        self.text == *text
    }
}

impl Deref for Reason {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// Values that read the same in all languages.
macro_rules! plain_values {
    ($($type:ty),+) => {$(
        impl From<$type> for Reason {
            fn from(value: $type) -> Self {
                Self { text: value.to_string(), ..Self::default() }
            }
        }
    )+};
}
plain_values!(String, &String, &str, std::path::Display<'_>, i32, u16, u32, u64, usize);
