//! Items with which a channel worker asks a hook (a backend or a plugin) about a message, before it is stored or delivered.

use bytes::{BufMut, BytesMut};
use wk_types::{ChannelType, ConnId, DeviceFlag, DeviceLevel, Incarnation, Reason};

use super::Body;
use crate::body;
use crate::codec::{DecodeError, Reader};
use crate::record::Message;

/// Asks whether a message may be sent. Settled when the worker has the [`Verdict`], see [`crate::verdicts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ask<'a> {
    /// Number of the question. It increases with each question within one run of the worker.
    pub number: u64,
    /// Deadline, in monotonic ms of the node. After it the worker continues without an answer.
    pub until_ms: u64,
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

/// Device of a connection. It is only filled in for questions to plugins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Device<'a> {
    /// Device class.
    pub flag: DeviceFlag,
    /// Device level.
    pub level: DeviceLevel,
    /// Device id; empty: unknown.
    pub id: &'a str,
}

body!(Device<'a>: flag, level, id);

body!(Ask<'a>: number, until_ms, conn, device, channel_type, channel_id, message);

/// Answer of a hook about a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer<'a> {
    /// The message may be sent.
    Allow,
    /// The message is neither stored nor delivered. The sender gets this reason, which is never success.
    Refuse(Reason),
    /// The message may be sent with this payload.
    Change(&'a [u8]),
}

/// Answer to an [`Ask`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Verdict<'a> {
    /// Incarnation of the worker that asked. After a restart, the worker ignores the answer.
    pub worker: Incarnation,
    /// [`Ask::number`].
    pub number: u64,
    /// The answer.
    pub answer: Answer<'a>,
}

const ALLOW: u8 = 0;
const REFUSE: u8 = 1;
const CHANGE: u8 = 2;

impl<'a> Body<'a> for Answer<'a> {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Allow => out.put_u8(ALLOW),
            Self::Refuse(reason) => out.put_slice(&[REFUSE, reason.0]),
            Self::Change(payload) => {
                out.put_u8(CHANGE);
                out.put_slice(payload);
            }
        }
    }

    fn read(r: &mut Reader<'a>, field: &'static str) -> Result<Self, DecodeError> {
        match r.u8(field)? {
            ALLOW => Ok(Self::Allow),
            REFUSE => Ok(Self::Refuse(Reason(r.u8("reason")?))),
            CHANGE => Ok(Self::Change(r.rest())),
            _ => Err(DecodeError::Range(field)),
        }
    }
}

body!(Verdict<'a>: worker, number, answer);

/// Tells whether a plugin wants to be asked before a message is sent. Every worker gets it at its start and after each change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SendHook {
    /// True when there is such a plugin.
    pub wanted: bool,
}

body!(SendHook: wanted);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::Encoder;

    #[test]
    fn questions_and_answers_survive_the_way() {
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
        let (conn, channel_type) = (ConnId(3), ChannelType::PERSON);
        let ask = Ask { number: 1, until_ms: 2, conn, device, channel_type, channel_id: "ben", message };
        let bytes = Encoder::default().encode(&ask);
        assert_eq!(Ask::decode(&bytes), Ok(ask));
        assert!((0..bytes.len()).all(|cut| Ask::decode(&bytes[..cut]).is_err()));
        for answer in [Answer::Allow, Answer::Refuse(Reason::NOT_ALLOW_SEND), Answer::Change(b"ho"), Answer::Change(b"")] {
            let verdict = Verdict { worker: 7, number: 1, answer };
            assert_eq!(Verdict::decode(&Encoder::default().encode(&verdict)), Ok(verdict));
        }
        for wanted in [false, true] {
            assert_eq!(SendHook::decode(&Encoder::default().encode(&SendHook { wanted })), Ok(SendHook { wanted }));
        }
    }
}
