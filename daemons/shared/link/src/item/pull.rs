//! Items with which a channel worker requests channel data from a backend (`docs/protocol/webhooks.md` §6).

use bytes::{BufMut, BytesMut};
use wk_types::{ChannelType, Incarnation};

use super::Body;
use crate::body;
use crate::codec::{DecodeError, Reader};

/// Asks for the data of a channel. Settled when the worker has the [`Pulled`], see [`crate::verdicts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pull<'a> {
    /// Number of the question. It increases with each question within one run of the worker.
    pub number: u64,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Channel id, without the command suffix.
    pub channel_id: &'a str,
}

body!(Pull<'a>: number, channel_type, channel_id);

/// Result of a [`Pull`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Found {
    /// The backend did not answer, and there are no data from an earlier answer.
    Failed = 0,
    /// The data are stored.
    Rows = 1,
    /// The backend has no such channel.
    Nothing = 2,
}

/// Answer to a [`Pull`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pulled {
    /// Run of the worker that asked.
    pub worker: Incarnation,
    /// [`Pull::number`].
    pub number: u64,
    /// The answer.
    pub found: Found,
}

impl Body<'_> for Found {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(*self as u8);
    }

    fn read(r: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let found = r.u8(field)?;
        [Self::Failed, Self::Rows, Self::Nothing].into_iter().find(|known| *known as u8 == found).ok_or(DecodeError::Range(field))
    }
}

body!(Pulled: worker, number, found);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn rows_are_asked_for_and_found() {
        let pull = Pull { number: 1, channel_type: ChannelType::GROUP, channel_id: "g" };
        assert_eq!(Pull::decode(&Encoder::default().encode(&pull)), Ok(pull));
        for found in [Found::Failed, Found::Rows, Found::Nothing] {
            let pulled = Pulled { worker: 7, number: 1, found };
            assert_eq!(Pulled::decode(&Encoder::default().encode(&pulled)), Ok(pulled));
        }
    }
}
