//! Builds the request for a dead letter that an operator sends again.

use bytes::Bytes;
use wk_config::events::MSG_UPDATED;
use wk_journal::Trouble;
use wk_journal::dead::{Letters, Sender, Sent};
use wk_link::record::Stored;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::MessageChange;
use wk_proto::cluster::v1::dead_letter::What;
use wk_rpc::CallError;
use wk_types::ChannelType;

use super::{Endpoints, offline_letters};
use crate::webhook::notify::element;

/// Sends dead letters to an endpoint again.
pub(super) struct Again<'a> {
    pub(super) endpoints: &'a dyn Endpoints,
    pub(super) letters: &'a dyn Letters,
    pub(super) name: &'a str,
}

#[tonic::async_trait]
impl Sender for Again<'_> {
    async fn send(&self, letter: &cluster::DeadLetter) -> Result<Sent, CallError> {
        let (body, agent) = match &letter.what {
            Some(What::Body(body)) => match offline_letters::refreshed(self.letters, &letter.event, body).await? {
                Some(body) => (body.into(), false),
                None => return Ok(Sent::Gone),
            },
            Some(What::Message(place)) => match message(self.letters, place, letter.event == MSG_UPDATED).await? {
                Some(found) => found,
                None => return Ok(Sent::Gone),
            },
            Some(What::Passed(_)) | None => {
                return Ok(Sent::Refused(
                    "these messages were passed over together: your backend can read them with /channel/messagesync".into(),
                ));
            }
        };
        Ok(match self.endpoints.send(self.name, &letter.event, body, agent).await {
            Ok(()) => Sent::Taken,
            Err(failure) if failure.trouble == Trouble::Away => Sent::Away(failure.reason),
            Err(failure) => Sent::Refused(failure.reason),
        })
    }
}

/// Builds the body for a message. Also returns true if the message is in an agent channel. `None`: the message has been deleted.
async fn message(letters: &dyn Letters, place: &cluster::Position, is_update: bool) -> Result<Option<(Bytes, bool)>, CallError> {
    let found = letters.find(cluster::FindRequest { channel: place.channel.clone(), seqs: vec![place.seq], ..Default::default() }).await?;
    let channel = place.channel.clone().unwrap_or_default();
    let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
    let Some(stored) = Stored::read_all(&found.records).unwrap_or_default().pop() else { return Ok(None) };
    let change = match stored.edited.map(|edited| edited.change) {
        _ if !is_update => MessageChange::Unspecified,
        Some(MessageChange::Unspecified) => MessageChange::BackendEdit,
        Some(change) => change,
        // Only the end of a stream is reported without an edit.
        None => MessageChange::StreamEnd,
    };
    Ok(element(&channel, &stored, change).map(|json| ([b"[", &json[..], b"]"].concat().into(), kind == ChannelType::AGENT)))
}
