//! Retries or deletes dead letters (events that could not be delivered) at the request of an operator. A [`Sender`] does the sending.

use tokio::time::Instant;
use wk_proto::api::v1 as api;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::dead_letter::What;
use wk_rpc::{CallError, ClusterData};

use crate::limits::{DEAD_PAGE, DEAD_RETRY_TIME};

/// Storage of dead letters and messages. It is a trait so that tests can simulate failures.
#[tonic::async_trait]
pub trait Letters: Send + Sync + 'static {
    /// Returns letters of an endpoint after a key, oldest first.
    async fn read(&self, request: pb::DeadRequest) -> Result<pb::DeadReply, CallError>;
    /// Stores letters. A letter replaces one with the same key.
    async fn put(&self, letters: Vec<pb::DeadLetter>) -> Result<(), CallError>;
    /// Removes letters.
    async fn remove(&self, keys: &[pb::DeadKey]) -> Result<(), CallError>;
    /// Returns messages of a channel.
    async fn find(&self, request: pb::FindRequest) -> Result<pb::FindReply, CallError>;

    /// Compares copies of messages with the stored ones, see [`ClusterData::current`].
    async fn current(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::Current>, CallError> {
        Ok(vec![pb::Current::default(); copies.len()])
    }
}

#[tonic::async_trait]
impl Letters for ClusterData {
    async fn read(&self, request: pb::DeadRequest) -> Result<pb::DeadReply, CallError> {
        self.dead(&request.endpoint, request.after, request.limit).await
    }

    async fn put(&self, letters: Vec<pb::DeadLetter>) -> Result<(), CallError> {
        self.put_dead(letters).await
    }

    async fn remove(&self, keys: &[pb::DeadKey]) -> Result<(), CallError> {
        self.remove_dead(keys).await
    }

    async fn find(&self, request: pb::FindRequest) -> Result<pb::FindReply, CallError> {
        self.find(request).await
    }

    async fn current(&self, copies: &[pb::MessageCopy]) -> Result<Vec<pb::Current>, CallError> {
        self.current(copies).await
    }
}

/// Result of sending a letter again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sent {
    /// The consumer accepted it.
    Taken,
    /// The message has been deleted, or all receivers of a `msg.offline` have read it.
    Gone,
    /// The consumer refused it, for this reason.
    Refused(String),
    /// The consumer accepts nothing at the moment, for this reason.
    Away(String),
}

/// Sends dead letters again.
#[tonic::async_trait]
pub trait Sender: Send + Sync {
    /// Sends the letter once, without a retry.
    ///
    /// # Errors
    /// The message of the letter could not be read.
    async fn send(&self, letter: &pb::DeadLetter) -> Result<Sent, CallError>;
}

/// Sends letters after `request.after`, oldest first. Ends after one page, after [`DEAD_RETRY_TIME`], or when the consumer is away.
///
/// # Errors
/// Letters could not be read or changed. Some may be sent again later.
pub async fn retry(letters: &dyn Letters, sender: &dyn Sender, request: api::RetryDeadRequest) -> Result<api::RetryDeadReply, CallError> {
    let until = Instant::now() + DEAD_RETRY_TIME;
    let page = letters.read(pb::DeadRequest { endpoint: request.name, after: request.after, limit: DEAD_PAGE }).await?;
    let (mut reply, mut more) = (api::RetryDeadReply::default(), page.more);
    let mut done = Vec::new();
    let mut refused = Vec::new();
    let mut last = None;
    let mut failed = None;
    for letter in page.letters {
        if Instant::now() >= until {
            more = true;
            break;
        }
        let sent = match sender.send(&letter).await {
            Ok(sent) => sent,
            Err(err) => {
                failed = Some(err);
                break;
            }
        };
        let key = letter.key.clone().unwrap_or_default();
        last = Some(key.clone());
        match sent {
            Sent::Taken => {
                reply.taken += 1;
                done.push(key);
            }
            Sent::Gone => {
                reply.gone += 1;
                done.push(key);
            }
            Sent::Away(reason) => {
                reply.error = reason;
                reply.down = true;
                more = false;
                break;
            }
            Sent::Refused(reason) => {
                reply.refused += 1;
                reply.error.clone_from(&reason);
                if !matches!(letter.what, Some(What::Passed(_))) {
                    refused.push(pb::DeadLetter { reason, attempts: letter.attempts.saturating_add(1), ..letter });
                }
            }
        }
    }
    // First remove the accepted letters, so that they are not sent again if a later step fails.
    letters.remove(&done).await?;
    letters.put(refused).await?;
    reply.next = last.filter(|_| more);
    failed.map_or(Ok(reply), Err)
}

/// Removes the letters of an endpoint up to the key `request.upto`, or all of them if there is no key. Returns the number removed.
///
/// # Errors
/// Some letters may remain.
pub async fn forget(letters: &dyn Letters, request: &api::ForgetDeadRequest) -> Result<u64, CallError> {
    let ask = |limit| pb::DeadRequest { endpoint: request.name.clone(), after: None, limit };
    let mut left = letters.read(ask(0)).await?.count;
    let mut forgotten = 0;
    loop {
        let page = letters.read(ask(DEAD_PAGE)).await?;
        let is_meant =
            |key: &pb::DeadKey| request.upto.as_ref().is_none_or(|upto| (key.time_ms, key.number) <= (upto.time_ms, upto.number));
        let keys = page.letters.into_iter().filter_map(|letter| letter.key).filter(is_meant);
        let keys: Vec<_> = keys.take(usize::try_from(left).unwrap_or(usize::MAX)).collect();
        let count = u64::try_from(keys.len()).unwrap_or(0);
        if count == 0 {
            return Ok(forgotten);
        }
        letters.remove(&keys).await?;
        left = left.saturating_sub(count);
        forgotten += count;
    }
}
