//! Retries or deletes dead letters (events that could not be delivered) at the request of an operator. A [`Resender`]
//! does the sending.

use tokio::time::Instant;
use wk_proto::api::v1 as api;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::Content;
use wk_rpc::{CallError, ClusterDataClient};

use crate::limits::{DEAD_LETTER_PAGE_SIZE, DEAD_LETTER_RETRY_TIMEOUT};

/// Storage of dead letters and messages. It is a trait so that tests can simulate failures.
#[tonic::async_trait]
pub trait DeadLetterStore: Send + Sync + 'static {
    /// Returns dead letters of an endpoint after a key, oldest first.
    async fn read(&self, request: pb::DeadLettersRequest) -> Result<pb::DeadLettersReply, CallError>;
    /// Stores dead letters. A dead letter replaces one with the same key.
    async fn put(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError>;
    /// Removes dead letters.
    async fn remove(&self, keys: &[pb::DeadLetterKey]) -> Result<(), CallError>;
    /// Returns messages of a channel.
    async fn find_messages(&self, request: pb::FindRequest) -> Result<pb::FindReply, CallError>;

    /// Compares copies of messages with the stored ones, see [`ClusterDataClient::current_versions`].
    async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        Ok(vec![pb::CurrentMessage::default(); copies.len()])
    }
}

#[tonic::async_trait]
impl DeadLetterStore for ClusterDataClient {
    async fn read(&self, request: pb::DeadLettersRequest) -> Result<pb::DeadLettersReply, CallError> {
        self.list_dead_letters(&request.endpoint, request.after, request.limit).await
    }

    async fn put(&self, dead_letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.put_dead_letters(dead_letters).await
    }

    async fn remove(&self, keys: &[pb::DeadLetterKey]) -> Result<(), CallError> {
        self.remove_dead_letters(keys).await
    }

    async fn find_messages(&self, request: pb::FindRequest) -> Result<pb::FindReply, CallError> {
        self.call(request).await
    }

    async fn current_versions(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::CurrentMessage>, CallError> {
        self.current_versions(copies).await
    }
}

/// Result of sending a dead letter again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ResendOutcome {
    /// The consumer accepted it.
    Accepted,
    /// The message has been deleted, or all receivers of a `msg.offline` have read it.
    Obsolete,
    /// The consumer refused it, for this reason.
    Refused(String),
    /// The consumer accepts nothing at the moment, for this reason.
    Unavailable(String),
}

/// Sends dead letters again.
#[tonic::async_trait]
pub trait Resender: Send + Sync {
    /// Sends the dead letter once, without a retry.
    ///
    /// # Errors
    /// The message of the dead letter could not be read.
    async fn send(&self, dead_letter: &pb::DeadLetter) -> Result<ResendOutcome, CallError>;
}

/// Sends dead letters after `request.after`, oldest first. Ends after one page, after [`DEAD_LETTER_RETRY_TIMEOUT`], or
/// when the consumer is unavailable. The page also ends before a message whose shard still deletes overdue messages.
///
/// # Errors
/// Dead letters could not be read or changed. Some may be sent again later.
pub async fn retry(
    store: &dyn DeadLetterStore,
    resender: &dyn Resender,
    request: api::RetryDeadRequest,
) -> Result<api::RetryDeadReply, CallError> {
    let deadline = Instant::now() + DEAD_LETTER_RETRY_TIMEOUT;
    let first_key = pb::DeadLetterKey { endpoint: request.name.clone(), ..pb::DeadLetterKey::default() };
    let mut last_key = request.after.clone().unwrap_or(first_key);
    let page = store
        .read(pb::DeadLettersRequest { endpoint: request.name, after: request.after, limit: DEAD_LETTER_PAGE_SIZE })
        .await?;
    let mut reply = api::RetryDeadReply::default();
    let mut has_more = page.more;
    let mut to_remove = Vec::new();
    let mut refused = Vec::new();
    let mut error = None;
    for dead_letter in page.letters {
        if Instant::now() >= deadline {
            has_more = true;
            break;
        }
        let outcome = match send_if_current(store, resender, &dead_letter).await {
            Ok(outcome) => outcome,
            // The cluster has already held the call for a while, so the caller may ask again at once.
            Err(CallError::Refused { code: pb::Code::NotReady, .. }) => {
                has_more = true;
                break;
            }
            Err(err) => {
                error = Some(err);
                break;
            }
        };
        let key = dead_letter.key.clone().unwrap_or_default();
        last_key.clone_from(&key);
        match outcome {
            ResendOutcome::Accepted => {
                reply.accepted += 1;
                to_remove.push(key);
            }
            ResendOutcome::Obsolete => {
                reply.deleted += 1;
                to_remove.push(key);
            }
            ResendOutcome::Unavailable(reason) => {
                reply.error = reason;
                reply.down = true;
                has_more = false;
                break;
            }
            ResendOutcome::Refused(reason) => {
                reply.refused += 1;
                reply.error.clone_from(&reason);
                if !matches!(dead_letter.content, Some(Content::Skipped(_))) {
                    refused.push(pb::DeadLetter {
                        reason,
                        attempts: dead_letter.attempts.saturating_add(1),
                        ..dead_letter
                    });
                }
            }
        }
    }
    // First remove the accepted dead letters, so that they are not sent again if a later step fails.
    store.remove(&to_remove).await?;
    store.put(refused).await?;
    reply.next = if has_more { Some(last_key) } else { None };
    match error {
        Some(err) => Err(err),
        None => Ok(reply),
    }
}

/// Compares the message of a dead letter first, because that waits longer for overdue deletions than a read does.
async fn send_if_current(
    store: &dyn DeadLetterStore,
    resender: &dyn Resender,
    dead_letter: &pb::DeadLetter,
) -> Result<ResendOutcome, CallError> {
    if let Some(Content::Message(position)) = &dead_letter.content {
        let copy =
            pb::MessageCopy { channel: position.channel.clone(), seq: position.seq.into(), ..Default::default() };
        if store.current_versions(&[copy]).await?.iter().any(|current| current.deleted) {
            return Ok(ResendOutcome::Obsolete);
        }
    }
    resender.send(dead_letter).await
}

/// Removes the dead letters of an endpoint up to the key `request.upto`, or all of them if there is no key. Returns the
/// number removed.
///
/// # Errors
/// Some dead letters may remain.
pub async fn delete(store: &dyn DeadLetterStore, request: &api::ForgetDeadRequest) -> Result<u64, CallError> {
    let page_request = |limit| pb::DeadLettersRequest { endpoint: request.name.clone(), after: None, limit };
    let mut remaining = store.read(page_request(0)).await?.count;
    let mut deleted = 0;
    loop {
        let page = store.read(page_request(DEAD_LETTER_PAGE_SIZE)).await?;
        let is_in_range = |key: &pb::DeadLetterKey| {
            request.upto.as_ref().is_none_or(|upto| (key.time_ms, key.number) <= (upto.time_ms, upto.number))
        };
        let keys = page.letters.into_iter().filter_map(|dead_letter| dead_letter.key).filter(is_in_range);
        let keys: Vec<_> = keys.take(usize::try_from(remaining).unwrap_or(usize::MAX)).collect();
        let count = u64::try_from(keys.len()).unwrap_or(0);
        if count == 0 {
            return Ok(deleted);
        }
        store.remove(&keys).await?;
        remaining = remaining.saturating_sub(count);
        deleted += count;
    }
}
