//! Calls that do more than [`ClusterDataClient::call`]: they build the request, check the reply, or split their work
//! into several requests. Errors and cancel safety are the same.

use std::time::Duration;

use prost::Message as _;
use wk_proto::cluster::v1 as pb;
use wk_types::features::{LEVEL_RETENTION, level_required};

use super::{CallError, ClusterDataClient};
use crate::requests::ClusterRequest;

/// Maximum number of receivers in one [`pb::CurrentRequest`], so that it delays no other read. A message without
/// receivers counts as one.
pub const CURRENT_RECEIVERS_MAX: usize = 1_000;
/// Maximum number of dead letters in one proposal.
const DEAD_LETTER_BATCH_LEN_MAX: usize = 500;
/// Maximum size of the dead letters in one proposal. A single one may be larger. Unit: bytes.
const DEAD_LETTER_BATCH_BYTES_MAX: usize = 2 << 20;

impl ClusterDataClient {
    /// Appends batches of several channels, with the timeout of the caller.
    ///
    /// # Errors
    /// [`CallError`]. Errors of single channels are in the reply.
    pub async fn append(&self, request: pb::AppendRequest, timeout: Duration) -> Result<pb::AppendReply, CallError> {
        let result = self.send_once(request.into_op(), timeout).await?;
        pb::AppendRequest::unwrap_reply(result).ok_or(CallError::Mismatch)
    }

    /// Reads single values in one batch. The responses have the order of the queries.
    ///
    /// # Errors
    /// [`CallError`], and [`CallError::Mismatch`] when the number of responses differs.
    pub async fn lookup(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        let count = queries.len();
        lookup_results(self.call(pb::LookupRequest { queries, partial: false }).await?, count)
    }

    /// Like [`Self::lookup`], for unrelated queries. A query whose shard has no leader soon gets the error
    /// [`pb::Code::NoLeader`] in its response, so that it does not delay the others.
    ///
    /// # Errors
    /// See [`Self::lookup`].
    pub async fn lookup_partial(&self, queries: Vec<pb::Query>) -> Result<Vec<pb::QueryResult>, CallError> {
        let count = queries.len();
        lookup_results(self.call(pb::LookupRequest { queries, partial: true }).await?, count)
    }

    /// Changes metadata. Returns the log index of the first command's entry.
    ///
    /// # Errors
    /// [`CallError`]. The commands of some shards may have been applied. All of them can be repeated.
    pub async fn propose(&self, commands: Vec<pb::Command>) -> Result<u64, CallError> {
        Ok(self.call(pb::ProposeRequest { commands }).await?.index)
    }

    /// Returns the heads of up to 4,096 channels in the order of the request. A head is the state of a channel, and of
    /// one user in it.
    ///
    /// # Errors
    /// [`CallError`], also when only one channel could not be read.
    pub async fn channel_heads(&self, channels: Vec<pb::HeadQuery>) -> Result<Vec<pb::Head>, CallError> {
        let queries = channels.into_iter().map(|head| pb::Query { kind: Some(pb::query::Kind::Head(head)) }).collect();
        let responses = self.lookup(queries).await?;
        let mut heads = Vec::with_capacity(responses.len());
        for response in responses {
            if let Some(error) = response.error {
                return Err(error.into());
            }
            heads.push(response.head.ok_or(CallError::Mismatch)?);
        }
        Ok(heads)
    }

    /// Stores dead letters. Each replaces one with the same key, so the call can be repeated. If an endpoint has more
    /// than 10,000 dead letters, the oldest are removed.
    ///
    /// # Errors
    /// [`CallError`]. Some dead letters may have been stored. `NotReady` for 10 minutes after an upgrade.
    pub async fn put_dead_letters(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.check_dead_letter_support()?;
        let mut commands = Vec::new();
        let mut bytes = 0;
        for dead_letter in dead_letters {
            let size = dead_letter.encoded_len();
            if !commands.is_empty()
                && (commands.len() == DEAD_LETTER_BATCH_LEN_MAX || bytes + size > DEAD_LETTER_BATCH_BYTES_MAX)
            {
                self.propose(std::mem::take(&mut commands)).await?;
                bytes = 0;
            }
            bytes += size;
            let routing_id = dead_letter.key.as_ref().map(|key| key.endpoint.clone()).unwrap_or_default();
            commands.push(pb::Command { routing_id, change: Some(pb::command::Change::DeadLetter(dead_letter)) });
        }
        if commands.is_empty() { Ok(()) } else { self.propose(commands).await.map(drop) }
    }

    /// Returns dead letters of an endpoint after `after`, oldest first, at most 1,000, and the total number. With
    /// `limit` 0 it returns only the number.
    ///
    /// # Errors
    /// [`CallError`]. `NotReady` for 10 minutes after an upgrade.
    pub async fn list_dead_letters(
        &self,
        endpoint: &str,
        after: Option<pb::DeadLetterKey>,
        limit: u32,
    ) -> Result<pb::DeadLettersReply, CallError> {
        self.check_dead_letter_support()?;
        self.call(pb::DeadLettersRequest { endpoint: endpoint.to_owned(), after, limit }).await
    }

    /// Removes dead letters.
    ///
    /// # Errors
    /// [`CallError`]. The call can be repeated. `NotReady` for 10 minutes after an upgrade.
    pub async fn remove_dead_letters(&self, keys: &[pb::DeadLetterKey]) -> Result<(), CallError> {
        self.check_dead_letter_support()?;
        for keys in keys.chunks(DEAD_LETTER_BATCH_LEN_MAX) {
            self.propose(keys.iter().map(remove_dead_letter_command).collect()).await?;
        }
        Ok(())
    }

    fn check_dead_letter_support(&self) -> Result<(), CallError> {
        if self.feature_level() >= LEVEL_RETENTION {
            return Ok(());
        }
        let detail = level_required("dead letters", LEVEL_RETENTION);
        Err(CallError::Refused { code: pb::Code::NotReady, detail, retry_after: Duration::ZERO })
    }

    /// Returns the results of stream events, in the order of `streams`.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn stream_events(&self, streams: Vec<pb::StreamRef>) -> Result<Vec<pb::Events>, CallError> {
        let request = pb::EventsRequest { streams, ..pb::EventsRequest::default() };
        read_all_events(request, |page| self.call(page)).await
    }

    /// Compares copies of messages with the stored ones. The responses have the order of the copies.
    ///
    /// # Errors
    /// [`CallError`]. The copies must not be sent then; try again later.
    pub async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        let (owners, parts): (Vec<usize>, Vec<_>) = split_copies(copies).unzip();
        let mut replies = Vec::with_capacity(parts.len());
        while let Some(rest) = parts.get(replies.len()..).filter(|rest| !rest.is_empty()) {
            let request = next_current_request(rest);
            let requested = request.messages.len();
            let messages = self.call(request).await?.messages;
            if !(1..=requested).contains(&messages.len()) {
                return Err(CallError::Mismatch);
            }
            replies.extend(messages);
        }
        let mut all: Vec<pb::CurrentMessage> = Vec::with_capacity(copies.len());
        for (owner, mut reply) in owners.into_iter().zip(replies) {
            let Some(current) = all.get_mut(owner) else {
                all.push(reply);
                continue;
            };
            current.deleted = reply.deleted;
            current.record = reply.record;
            current.readers.append(&mut reply.readers);
            current.muted.append(&mut reply.muted);
            current.hidden.append(&mut reply.hidden);
        }
        Ok(all)
    }

    /// Saves the cursors of consumers.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn save_cursors(&self, cursors: Vec<pb::Cursor>) -> Result<(), CallError> {
        self.call(pb::SaveCursorsRequest { cursors, owner: None }).await.map(drop)
    }

    /// Saves cursors as the new owner of their buckets. After this call, writes of earlier owners to these buckets are
    /// refused. Returns the applied index of each group; all existing entries are at or below it.
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn take_over_buckets(&self, cursors: Vec<pb::Cursor>, owner: pb::Owner) -> Result<Vec<u64>, CallError> {
        Ok(self.call(pb::SaveCursorsRequest { cursors, owner: Some(owner) }).await?.applied)
    }

    /// Returns the saved cursors of a consumer, and the applied index of each channel group. It covers the groups of
    /// `buckets`, or all if that is empty, except [`pb::LoadCursorsReply::stopped_groups`].
    ///
    /// # Errors
    /// [`CallError`].
    pub async fn load_cursors(&self, consumer: &str, buckets: &[u16]) -> Result<pb::LoadCursorsReply, CallError> {
        let buckets = buckets.iter().copied().map(u32::from).collect();
        self.call(pb::LoadCursorsRequest { consumer: consumer.to_owned(), buckets, partial: true }).await
    }
}

/// Returns the results of a lookup with `count` queries, in their order.
///
/// # Errors
/// [`CallError::Mismatch`] when the number of results differs.
pub fn lookup_results(reply: pb::LookupReply, count: usize) -> Result<Vec<pb::QueryResult>, CallError> {
    if reply.results.len() == count { Ok(reply.results) } else { Err(CallError::Mismatch) }
}

/// Returns the stored state of all streams of `request`, in their order and within its limits. `call` sends one
/// request; if its reply ends early, it is called again for the remaining streams.
///
/// # Errors
/// Those of `call`, and [`CallError::Mismatch`].
pub async fn read_all_events<F, E>(
    mut request: pb::EventsRequest,
    call: impl Fn(pb::EventsRequest) -> F,
) -> Result<Vec<pb::Events>, E>
where
    F: Future<Output = Result<pb::EventsReply, E>>,
    E: From<CallError>,
{
    let mut all = Vec::with_capacity(request.streams.len());
    while !request.streams.is_empty() {
        let page = call(request.clone()).await?.events;
        if page.is_empty() || page.len() > request.streams.len() {
            return Err(CallError::Mismatch.into());
        }
        request.streams.drain(..page.len());
        for mut events in page {
            request.apply_limits(&mut events);
            all.push(events);
        }
    }
    Ok(all)
}

/// Splits the copies that have too many receivers for a request. Each part comes with the index of its copy.
fn split_copies(copies: &[pb::MessageCopy]) -> impl Iterator<Item = (usize, pb::MessageCopy)> {
    copies.iter().enumerate().flat_map(|(index, copy)| {
        let no_receivers = copy.receivers.is_empty().then_some(&[][..]);
        copy.receivers.chunks(CURRENT_RECEIVERS_MAX).chain(no_receivers).map(move |receivers| {
            (index, pb::MessageCopy { channel: copy.channel.clone(), receivers: receivers.to_vec(), ..*copy })
        })
    })
}

/// A request for as many of the first messages as fit into it.
fn next_current_request(copies: &[pb::MessageCopy]) -> pb::CurrentRequest {
    let mut receiver_count = 0;
    let fitting = copies.iter().take_while(|copy| {
        receiver_count += copy.receivers.len().max(1);
        receiver_count <= CURRENT_RECEIVERS_MAX
    });
    pb::CurrentRequest { messages: fitting.cloned().collect() }
}

fn remove_dead_letter_command(key: &pb::DeadLetterKey) -> pb::Command {
    let change = Some(pb::command::Change::RemoveDeadLetter(key.clone()));
    pb::Command { routing_id: key.endpoint.clone(), change }
}
