//! Items of the links: their meaning and encoding.
//!
//! The sender encodes each struct, and the receiver decodes it without copying. The kind of an item is sent separately
//! from its body.

use bytes::{Bytes, BytesMut};

pub use crate::codec::Body;

mod clock;
mod conn;
mod datasource;
mod event;
mod frame;
mod hook;
mod message;
mod notice;
mod protocol;

pub use clock::{send_accepted_ms, to_local_clock};
pub use conn::{ConnClosed, Connack, Connect, Kick, Session, Subscription};
pub use datasource::{DatasourceOutcome, DatasourceRequest, DatasourceResponse};
pub use event::{EditNotice, Event, EventDone, EventOut, EventRefusal, MessagesDeleted};
pub use frame::{FrameOut, Receipt};
pub use hook::{Device, HookDecision, HookRequest, HookResponse, SendHook};
pub use message::{
    ApiSendack, Audience, ChannelSend, ChannelSendWithDevice, Deliver, PersonRulesChanged, Receivers, RefusedSend,
    Send, Sendack,
};
pub use notice::{OfflineNotice, OnlineNotice, UserBindings};
pub use protocol::ClientProtocol;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// Kind of an item. Numbers are never reused.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Kind {
            $($(#[$doc])* $name = $number,)*
        }

        impl Kind {
            /// Returns the kind with this number.
            pub fn from_u8(n: u8) -> Option<Self> {
                match n {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }
        }

        impl Kinds {
            /// Kinds that this build understands and announces to its peers.
            pub const SUPPORTED: Self = Self($(1 << $number)|*);
        }
    };
}

kinds! {
    /// [`Connect`], gateway → user.
    Connect = 1,
    /// [`Send`], gateway → user.
    Send = 2,
    /// [`ConnClosed`], gateway → user.
    Closed = 3,
    /// [`Session`], gateway → push: the connection is authenticated. Also sent to a user worker that did not
    /// authenticate it itself.
    SessionUp = 4,
    /// [`ConnClosed`], gateway → push.
    SessionDown = 5,
    /// No body, gateway → user, push: the following sessions replace all sessions of this gateway.
    SnapshotBegin = 6,
    /// No body: end of the snapshot.
    SnapshotEnd = 7,
    /// [`Connack`], user → gateway.
    Connack = 8,
    /// [`Kick`], user → gateway.
    Kick = 9,
    /// [`ChannelSend`], user and api → channel.
    ChannelSend = 11,
    /// [`PersonRulesChanged`], user → channel.
    PersonRulesChanged = 12,
    /// [`Deliver`], channel → push.
    Deliver = 13,
    /// [`OfflineNotice`], push → api.
    Offline = 16,
    /// [`OnlineNotice`], user → api.
    Online = 17,
    /// [`Event`], api → channel.
    Event = 18,
    /// [`EventDone`], channel → api.
    EventDone = 19,
    /// [`EventOut`], channel → push.
    EventOut = 21,
    /// [`Sendack`], user and channel → gateway; [`ApiSendack`], channel → api.
    Sendack = 23,
    /// [`HookRequest`], channel → api and plugin host.
    Ask = 24,
    /// [`HookResponse`], api and plugin host → channel.
    Verdict = 25,
    /// [`DatasourceRequest`], channel → api.
    Pull = 26,
    /// [`DatasourceResponse`], api → channel.
    Pulled = 27,
    /// [`Subscription`], gateway → push.
    Subscribe = 28,
    /// [`Subscription`], gateway → push: the subscription has ended.
    Unsubscribe = 29,
    /// [`OfflineNotice`], push → plugin host: some of the users are bound to plugins.
    Receive = 30,
    /// [`SendHook`], plugin host → user and channel.
    SendHook = 31,
    /// [`UserBindings`], plugin host → push.
    Bound = 32,
    /// [`EditNotice`], api → channel → push.
    EditNotice = 33,
    /// [`FrameOut`], push → gateway.
    FrameOut = 34,
    /// Several [`Receipt`]s, gateway → push.
    Receipts = 35,
    /// [`MessagesDeleted`], api → channel.
    MessagesDeleted = 36,
    /// [`RefusedSend`], user → channel.
    RefusedSend = 37,
    /// [`crate::routes::BucketSet`], channel → push: refuse the items of this link that are not begun, except those of
    /// these buckets.
    Recall = 38,
}

/// Set of kinds that a peer understands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kinds(u64);

impl Kinds {
    /// Returns the set that a peer announces: bit *n* for kind *n*.
    pub fn from_bits(bits: u64) -> Self {
        Self(bits)
    }

    /// Returns the bits to announce.
    pub fn bits(self) -> u64 {
        self.0
    }

    /// True when the kind is in the set.
    pub fn contains(self, kind: Kind) -> bool {
        self.0 >> (kind as u8) & 1 == 1
    }

    /// True when all kinds of `other` are in the set.
    pub fn contains_all(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the kinds that are in both sets.
    #[must_use]
    pub fn intersection(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

/// Encodes bodies into shared chunks, so that many items need one allocation.
#[derive(Debug, Default)]
pub struct Encoder {
    chunk: BytesMut,
}

/// Size of a chunk. It is small compared with the queues, because one unsettled item keeps its whole chunk in memory.
/// Unit: bytes.
const CHUNK_BYTES: usize = 16 << 10;

impl Encoder {
    /// Encodes a body and returns its bytes.
    pub fn encode<'a>(&mut self, body: &impl Body<'a>) -> Bytes {
        if self.chunk.capacity() < 512 {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES);
        }
        body.encode(&mut self.chunk);
        self.chunk.split().freeze()
    }

    /// Copies bytes into a chunk and returns them.
    pub fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.chunk.capacity() < bytes.len() {
            self.chunk = BytesMut::with_capacity(CHUNK_BYTES.max(bytes.len()));
        }
        self.chunk.extend_from_slice(bytes);
        self.chunk.split().freeze()
    }
}
