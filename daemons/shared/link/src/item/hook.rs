//! Items with which a channel worker asks a hook (a backend or a plugin) about a message, before it is stored or
//! delivered.

use bytes::{BufMut, BytesMut};
use wk_types::{ChannelType, ConnId, DeviceFlag, DeviceLevel, Incarnation, Reason};

use super::Body;
use crate::codec::{DecodeError, Reader};
use crate::impl_body;
use crate::record::Message;

/// Asks whether a message may be sent. Settled when the worker has the [`HookResponse`], see [`crate::hook_responses`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HookRequest<'a> {
    /// Id of the request. It increases with each request within one run of the worker.
    pub request_id: u64,
    /// Deadline, in monotonic ms of the node. After it the worker continues without a response.
    pub deadline_ms: u64,
    /// Connection of the sender; `NONE` for the HTTP API.
    pub conn: ConnId,
    /// Device of the connection.
    pub device: Device<'a>,
    /// Channel type.
    pub channel_type: ChannelType,
    /// Channel as the sender named it, without the command suffix.
    pub channel_id: &'a str,
    /// The message, including any change that an earlier hook made to the payload.
    pub message: Message<'a>,
}

/// Device of a connection. It is only filled in for requests to plugins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Device<'a> {
    /// Device class.
    pub flag: DeviceFlag,
    /// Device level.
    pub level: DeviceLevel,
    /// Device id; empty: unknown.
    pub id: &'a str,
}

impl_body!(Device<'a>: flag, level, id);

impl_body!(HookRequest<'a>: request_id, deadline_ms, conn, device, channel_type, channel_id, message);

/// Decision of a hook about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookDecision<'a> {
    /// The message may be sent.
    Allow,
    /// The message is neither stored nor delivered. The sender gets this reason, which is never success.
    Refuse(Reason),
    /// The message may be sent with this payload.
    ReplacePayload(&'a [u8]),
}

/// Response to a [`HookRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HookResponse<'a> {
    /// Incarnation of the worker that asked. After a restart, the worker ignores the response.
    pub worker_incarnation: Incarnation,
    /// [`HookRequest::request_id`].
    pub request_id: u64,
    /// Decision of the hook.
    pub decision: HookDecision<'a>,
}

const ALLOW: u8 = 0;
const REFUSE: u8 = 1;
const REPLACE_PAYLOAD: u8 = 2;

impl<'a> Body<'a> for HookDecision<'a> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Allow => out.put_u8(ALLOW),
            Self::Refuse(reason) => out.put_slice(&[REFUSE, reason.0]),
            Self::ReplacePayload(payload) => {
                out.put_u8(REPLACE_PAYLOAD);
                out.put_slice(payload);
            }
        }
    }

    fn read(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        match r.u8(field)? {
            ALLOW => Ok(Self::Allow),
            REFUSE => Ok(Self::Refuse(Reason(r.u8("reason")?))),
            REPLACE_PAYLOAD => Ok(Self::ReplacePayload(r.rest())),
            _ => Err(DecodeError::OutOfRange(field)),
        }
    }
}

impl_body!(HookResponse<'a>: worker_incarnation, request_id, decision);

/// Tells whether a plugin wants to be asked before a message is sent. Every worker gets it at its start and after each
/// change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendHook {
    /// True when there is such a plugin.
    pub enabled: bool,
}

impl_body!(SendHook: enabled);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn hook_items_round_trip() {
        let message = Message {
            message_id: 8,
            flags: 2,
            setting: 8,
            expire: 1,
            client_seq: 9,
            from_uid: "ann",
            client_msg_no: "no",
            topic: "t",
            stream_no: "",
            payload: b"hi",
        };
        let device = Device { flag: DeviceFlag(1), level: DeviceLevel::MASTER, id: "phone" };
        let conn = ConnId(3);
        let channel_type = ChannelType::PERSON;
        let request =
            HookRequest { request_id: 1, deadline_ms: 2, conn, device, channel_type, channel_id: "ben", message };
        let bytes = Encoder::default().encode(&request);
        assert_eq!(HookRequest::decode(&bytes), Ok(request));
        assert!((0..bytes.len()).all(|len| HookRequest::decode(&bytes[..len]).is_err()));
        for decision in [
            HookDecision::Allow,
            HookDecision::Refuse(Reason::NOT_ALLOW_SEND),
            HookDecision::ReplacePayload(b"ho"),
            HookDecision::ReplacePayload(b""),
        ] {
            let verdict = HookResponse { worker_incarnation: 7, request_id: 1, decision };
            assert_eq!(HookResponse::decode(&Encoder::default().encode(&verdict)), Ok(verdict));
        }
        for enabled in [false, true] {
            assert_eq!(SendHook::decode(&Encoder::default().encode(&SendHook { enabled })), Ok(SendHook { enabled }));
        }
    }
}
