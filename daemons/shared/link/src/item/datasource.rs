//! Items with which a channel worker requests channel data from a backend (`docs/reference/webhook-protocol.md` §6).

use bytes::{BufMut, BytesMut};
use wk_types::{ChannelType, Incarnation};

use super::Body;
use crate::codec::{DecodeError, Reader};
use crate::impl_body;

/// Asks for the data of a channel. Settled when the worker has the [`DatasourceResponse`], see
/// [`crate::hook_responses`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatasourceRequest<'a> {
    /// Id of the request. It increases with each request within one run of the worker.
    pub request_id: u64,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Channel id, without the command suffix.
    pub channel_id: &'a str,
}

impl_body!(DatasourceRequest<'a>: request_id, channel_type, channel_id);

/// Result of a [`DatasourceRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum DatasourceOutcome {
    /// The backend did not answer, and there are no data from an earlier response.
    Failed = 0,
    /// The data are stored.
    Stored = 1,
    /// The backend has no such channel.
    NotFound = 2,
}

/// Response to a [`DatasourceRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DatasourceResponse {
    /// Run of the worker that asked.
    pub worker_incarnation: Incarnation,
    /// [`DatasourceRequest::request_id`].
    pub request_id: u64,
    /// Outcome of the request.
    pub outcome: DatasourceOutcome,
}

impl Body<'_> for DatasourceOutcome {
    fn encode(&self, out: &mut BytesMut) {
        out.put_u8(*self as u8);
    }

    fn read(r: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let code = r.u8(field)?;
        [Self::Failed, Self::Stored, Self::NotFound]
            .into_iter()
            .find(|outcome| *outcome as u8 == code)
            .ok_or(DecodeError::OutOfRange(field))
    }
}

impl_body!(DatasourceResponse: worker_incarnation, request_id, outcome);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn datasource_items_round_trip() {
        let request = DatasourceRequest { request_id: 1, channel_type: ChannelType::GROUP, channel_id: "g" };
        assert_eq!(DatasourceRequest::decode(&Encoder::default().encode(&request)), Ok(request));
        for outcome in [DatasourceOutcome::Failed, DatasourceOutcome::Stored, DatasourceOutcome::NotFound] {
            let response = DatasourceResponse { worker_incarnation: 7, request_id: 1, outcome };
            assert_eq!(DatasourceResponse::decode(&Encoder::default().encode(&response)), Ok(response));
        }
    }
}
