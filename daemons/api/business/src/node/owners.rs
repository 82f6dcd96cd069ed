//! Control calls to the workers that own a key.
//!
//! Each attempt looks up the owner in the node table. If the worker is no longer the owner, or cannot be reached, the call is retried after the
//! next change of the table (or a short pause) until the deadline. All calls here are idempotent: they overwrite values, and never increment or
//! append.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::future::Future;
use std::sync::Arc;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code as GrpcCode, Response, Status};
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{
    ChannelRef, Code, Command, Events, EventsRequest, LogReply, LogRequest, NodesReply, NodesRequest, StatusReply, StatusRequest,
};
use wk_proto::gateway::v1::gateway_admin_client::GatewayAdminClient;
use wk_proto::gateway::v1::{ConnectionsReply, ConnectionsRequest};
use wk_proto::worker::v1 as pb;
use wk_proto::worker::v1::channel_admin_client::ChannelAdminClient;
use wk_proto::worker::v1::user_admin_client::UserAdminClient;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::{code_of, retryable};
use wk_rpc::{Row, Table, TableWatch, dial_lazy};
use wk_telemetry::IntCounter;
use wk_types::channel::base_id;
use wk_types::{Bucket, Daemon, Incarnation, InstanceName, Place, Pool};

use crate::limits::{ONLINE_UIDS_MAX, OWNER_DEADLINE, OWNER_RETRY_PAUSE, PAGE_DEADLINE};

/// Failed call to an owner.
#[derive(Debug, thiserror::Error)]
pub enum OwnerError {
    /// No owner answered in time. The change may have been made.
    #[error("owner of bucket {bucket} is out of reach: {detail}")]
    OutOfReach {
        /// Bucket of the key.
        bucket: u16,
        /// Error of the last attempt, for the log.
        detail: String,
    },
    /// A gateway or the cluster daemon did not answer in time, or answered with an error.
    #[error("{instance} does not answer: {detail}")]
    Silent {
        instance: InstanceName,
        /// Description for the log.
        detail: String,
    },
    /// The owner refused permanently.
    #[error("owner {instance} refused")]
    Refused {
        instance: InstanceName,
        /// Status of the refusal.
        #[source]
        status: Box<Status>,
    },
}

impl OwnerError {
    /// Whether the change was refused because a disk is nearly full.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Refused { status, .. } if code_of(status) == Some(Code::DiskFull))
    }
}

/// One connection for each instance. It is replaced when the instance has a new incarnation.
type Channels = HashMap<(Place, Daemon), (Incarnation, Channel)>;

/// Clients of all owners. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Owners {
    table: TableWatch,
    /// Locked for a few instructions only.
    channels: Arc<Mutex<Channels>>,
    retries: IntCounter,
}

/// Failure of one attempt.
enum Failed {
    /// The call can be retried. The text is for the log.
    Again(String),
    /// The owner refused permanently.
    Refused(OwnerError),
}

/// An owner that can be called.
struct Owner {
    name: InstanceName,
    channel: Channel,
}

impl Owners {
    /// Finds owners in `table`; counts repeated calls in `retries`.
    pub fn new(table: TableWatch, retries: IntCounter) -> Self {
        Self { table, channels: Arc::default(), retries }
    }

    /// Returns the current node table.
    pub fn table(&self) -> Arc<Table> {
        self.table.get()
    }

    pub async fn set_token(&self, request: pb::SetTokenRequest) -> Result<u32, OwnerError> {
        let bucket = Bucket::of(&request.uid);
        let call = |channel| {
            let request = request.clone();
            async move { user_client(channel).set_token(request).await }
        };
        Ok(self.call(Pool::User, bucket, call).await?.status)
    }

    pub async fn quit(&self, request: pb::QuitRequest) -> Result<(), OwnerError> {
        let bucket = Bucket::of(&request.uid);
        let call = |channel| {
            let request = request.clone();
            async move { user_client(channel).quit(request).await }
        };
        self.call(Pool::User, bucket, call).await.map(drop)
    }

    pub async fn kick(&self, request: pb::KickRequest) -> Result<(), OwnerError> {
        let bucket = Bucket::of(&request.uid);
        let call = |channel| {
            let request = request.clone();
            async move { user_client(channel).kick(request).await }
        };
        self.call(Pool::User, bucket, call).await.map(drop)
    }

    /// Sends a request to every gateway, on all nodes.
    ///
    /// # Errors
    /// [`OwnerError::Silent`] when a gateway does not answer, because the list would be incomplete.
    pub async fn connections(&self, request: ConnectionsRequest) -> Result<Vec<ConnectionsReply>, OwnerError> {
        let table = self.table.get();
        let gateways = table.everywhere(Daemon::Gateway).filter(|(_, row)| row.dialable());
        let asked = gateways.map(|(place, row)| {
            let mut gateway = GatewayAdminClient::new(self.channel_at(place, row)).max_decoding_message_size(MESSAGE_BYTES_MAX);
            let request = request.clone();
            async move { answer(row.name, gateway.connections(request)).await }
        });
        try_join_all(asked).await
    }

    /// Reads the reports of all user workers about logins. Also returns the workers that do not answer.
    pub async fn logins(&self, request: pb::LoginsRequest) -> (Vec<pb::LoginsReply>, Vec<InstanceName>) {
        let table = self.table.get();
        let workers = table.everywhere(Daemon::Worker(Pool::User)).filter(|(_, row)| row.dialable());
        let asked = workers.map(|(place, row)| {
            let (mut worker, request) = (user_client(self.channel_at(place, row)), request.clone());
            async move { (row.name, timeout(PAGE_DEADLINE, worker.logins(request)).await) }
        });
        let (mut replies, mut silent) = (Vec::new(), Vec::new());
        for (name, answer) in join_all(asked).await {
            match answer {
                Ok(Ok(reply)) => replies.push(reply.into_inner()),
                Ok(Err(_)) | Err(_) => silent.push(name),
            }
        }
        (replies, silent)
    }

    /// Reads cached receivers from the channel's owner, or from all channel workers.
    pub async fn tags(&self, request: pb::TagsRequest) -> Result<Vec<pb::Tag>, OwnerError> {
        if let Some(channel) = &request.channel {
            let call = |channel| {
                let request = request.clone();
                async move { channel_client(channel).tags(request).await }
            };
            return Ok(self.call(Pool::Channel, Bucket::of(base_id(&channel.id)), call).await?.tags);
        }
        let table = self.table.get();
        let workers = table.instances_of(Daemon::Worker(Pool::Channel)).filter(|row| row.dialable());
        let asked = workers.map(|row| async {
            let mut client = channel_client(self.channel_to(row));
            answer(row.name, client.tags(request.clone())).await
        });
        Ok(try_join_all(asked).await?.into_iter().flat_map(|reply| reply.tags).collect())
    }

    /// Drops the cached receivers of a channel.
    pub async fn drop_tag(&self, channel: ChannelRef) -> Result<(), OwnerError> {
        let bucket = Bucket::of(base_id(&channel.id));
        let request = pb::DropTagRequest { channel: Some(channel) };
        let call = |channel| {
            let request = request.clone();
            async move { channel_client(channel).drop_tag(request).await }
        };
        self.call(Pool::Channel, bucket, call).await.map(drop)
    }

    /// Reads the state of the cluster daemon's replicated logs.
    ///
    /// # Errors
    /// [`OwnerError::Silent`].
    pub async fn groups(&self) -> Result<StatusReply, OwnerError> {
        let (instance, mut cluster) = self.cluster()?;
        answer(instance, cluster.status(StatusRequest {})).await
    }

    /// Reads the nodes of the cluster, and the state of the cluster.
    ///
    /// # Errors
    /// [`OwnerError::Silent`].
    pub async fn nodes(&self) -> Result<NodesReply, OwnerError> {
        let (instance, channel) = self.cluster_channel()?;
        answer(instance, NodesClient::new(channel).list(NodesRequest {})).await
    }

    /// Reads entries of one of the replicated logs.
    ///
    /// # Errors
    /// [`OwnerError::Silent`].
    pub async fn log(&self, request: LogRequest) -> Result<LogReply, OwnerError> {
        let (instance, mut cluster) = self.cluster()?;
        answer(instance, cluster.log(request)).await
    }

    fn cluster(&self) -> Result<(InstanceName, AdminClient<Channel>), OwnerError> {
        let (instance, channel) = self.cluster_channel()?;
        Ok((instance, AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX)))
    }

    fn cluster_channel(&self) -> Result<(InstanceName, Channel), OwnerError> {
        let instance = InstanceName { daemon: Daemon::Cluster, slot: 0 };
        let table = self.table.get();
        let row = table.instance(instance).filter(|row| row.dialable());
        let row = row.ok_or_else(|| OwnerError::Silent { instance, detail: "not in the node table".to_owned() })?;
        Ok((instance, self.channel_to(row)))
    }

    /// Reads the connections of all these users. Owners are called in parallel, with at most [`ONLINE_UIDS_MAX`] users in each call. If an owner
    /// refuses because its users have moved, the new owners are called. Within one call, the owner decides the order.
    ///
    /// # Errors
    /// [`OwnerError`] of an owner that refuses, or when the deadline has passed before every owner has answered.
    pub async fn online(&self, uids: Vec<String>) -> Result<Vec<pb::OnlineConn>, OwnerError> {
        let until = Instant::now() + OWNER_DEADLINE;
        let mut table = self.table.clone();
        let (mut wanted, mut conns) = (uids, Vec::new());
        loop {
            let asked = join_all(self.by_owner(wanted).into_iter().map(|uids| self.ask_online(uids, until))).await;
            let mut failed = None;
            wanted = Vec::new();
            for (uids, answer) in asked {
                match answer {
                    Ok(reply) => conns.extend(reply.conns),
                    Err(Failed::Refused(err)) => return Err(err),
                    Err(Failed::Again(detail)) => {
                        failed = Some((bucket_of(&uids), detail));
                        wanted.extend(uids);
                    }
                }
            }
            let Some((bucket, detail)) = failed else { return Ok(conns) };
            self.pause(&mut table, until, bucket, detail).await?;
        }
    }

    /// Groups users by their current owner in the table, at most [`ONLINE_UIDS_MAX`] in each group.
    fn by_owner(&self, uids: Vec<String>) -> Vec<Vec<String>> {
        let table = self.table.get();
        let mut shares: BTreeMap<Option<Place>, Vec<String>> = BTreeMap::new();
        for uid in uids {
            shares.entry(table.owner(Daemon::Worker(Pool::User), Bucket::of(&uid))).or_default().push(uid);
        }
        shares.into_values().flat_map(|uids| uids.chunks(ONLINE_UIDS_MAX).map(<[String]>::to_vec).collect::<Vec<_>>()).collect()
    }

    /// Asks the owner of these users once.
    async fn ask_online(&self, uids: Vec<String>, until: Instant) -> (Vec<String>, Result<pb::OnlineReply, Failed>) {
        let request = pb::OnlineRequest { uids: uids.clone() };
        let call = |channel| async move { user_client(channel).online(request).await };
        let answer = self.attempt(Pool::User, bucket_of(&uids), until, call).await;
        (uids, answer)
    }

    /// Changes the rows of a user (channel type 1).
    pub async fn change_user(&self, uid: &str, commands: Vec<Command>) -> Result<(), OwnerError> {
        let request = pb::ChangeRequest { commands };
        let call = |channel| {
            let request = request.clone();
            async move { user_client(channel).change(request).await }
        };
        self.call(Pool::User, Bucket::of(uid), call).await.map(drop)
    }

    /// Changes rows of a channel; `routing_id` is its base id.
    pub async fn change_channel(&self, routing_id: &str, commands: Vec<Command>) -> Result<(), OwnerError> {
        let request = pb::ChangeRequest { commands };
        let call = |channel| {
            let request = request.clone();
            async move { channel_client(channel).change(request).await }
        };
        self.call(Pool::Channel, Bucket::of(routing_id), call).await.map(drop)
    }

    /// Reads the current state of streams in one channel. If the answer reaches its size limit, it has only the first streams.
    pub async fn events(&self, channel_id: &str, request: EventsRequest) -> Result<Vec<Events>, OwnerError> {
        let call = |channel| {
            let request = request.clone();
            async move { channel_client(channel).events(request).await }
        };
        Ok(self.call(Pool::Channel, Bucket::of(base_id(channel_id)), call).await?.events)
    }

    /// Makes every channel worker read the system accounts again. Returns when all of them use the new list.
    ///
    /// # Errors
    /// [`OwnerError`] when one of them has not answered in time.
    pub async fn reload_system_uids(&self) -> Result<(), OwnerError> {
        let call = |channel| async { channel_client(channel).reload_system_uids(pb::ReloadSystemUidsRequest {}).await.map(drop) };
        self.tell(Pool::Channel, call).await
    }

    /// Makes every user and channel worker drop its cached rows. Returns when none of them uses old rows.
    ///
    /// # Errors
    /// [`OwnerError`] when one of them has not answered in time.
    pub async fn forget(&self) -> Result<(), OwnerError> {
        self.tell(Pool::User, |channel| async { user_client(channel).forget(pb::ForgetRequest {}).await.map(drop) }).await?;
        self.tell(Pool::Channel, |channel| async { channel_client(channel).forget(pb::ForgetRequest {}).await.map(drop) }).await
    }

    /// Calls every worker of a pool. Workers that start in the meantime need no call, because they have not read old data.
    async fn tell<F>(&self, pool: Pool, call: impl Fn(Channel) -> F) -> Result<(), OwnerError>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let until = Instant::now() + OWNER_DEADLINE;
        let mut table = self.table.clone();
        let mut told = HashSet::new();
        loop {
            let current = self.table.get();
            let workers = current.everywhere(Daemon::Worker(pool)).filter(|(_, row)| row.dialable() && !told.contains(&row.incarnation));
            let asked = workers.map(|(place, row)| {
                let called = call(self.channel_at(place, row));
                async move { (row, timeout_at(until, called).await) }
            });
            let asked = join_all(asked).await;
            let mut failed = None;
            for (row, answer) in asked {
                match answer {
                    Ok(Ok(())) => drop(told.insert(row.incarnation)),
                    Ok(Err(status)) => failed = Some(format!("{}: {}", row.name, status.message())),
                    Err(_) => failed = Some(format!("{}: no answer in time", row.name)),
                }
            }
            let Some(detail) = failed else { return Ok(()) };
            self.pause(&mut table, until, Bucket::of(""), detail).await?;
        }
    }

    /// Calls the owner of `bucket` until it answers, refuses permanently, or the deadline passes.
    async fn call<T, F>(&self, pool: Pool, bucket: Bucket, call: impl Fn(Channel) -> F) -> Result<T, OwnerError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let until = Instant::now() + OWNER_DEADLINE;
        let mut table = self.table.clone();
        loop {
            match self.attempt(pool, bucket, until, &call).await {
                Ok(answer) => return Ok(answer),
                Err(Failed::Refused(err)) => return Err(err),
                Err(Failed::Again(detail)) => self.pause(&mut table, until, bucket, detail).await?,
            }
        }
    }

    /// Calls the owner of `bucket` once.
    async fn attempt<T, F>(&self, pool: Pool, bucket: Bucket, until: Instant, call: impl FnOnce(Channel) -> F) -> Result<T, Failed>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let Some(owner) = self.owner(pool, bucket) else { return Err(Failed::Again("no owner in the node table".to_owned())) };
        match timeout_at(until, call(owner.channel)).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) if repeatable(&status) => Err(Failed::Again(format!("{}: {}", owner.name, status.message()))),
            Ok(Err(status)) => Err(Failed::Refused(OwnerError::Refused { instance: owner.name, status: Box::new(status) })),
            Err(_) => Err(Failed::Again(format!("{}: no answer in time", owner.name))),
        }
    }

    /// Waits for the next change of the table, or for a short pause. Fails when there is no time for another attempt.
    async fn pause(&self, table: &mut TableWatch, until: Instant, bucket: Bucket, detail: String) -> Result<(), OwnerError> {
        if Instant::now() + OWNER_RETRY_PAUSE >= until {
            return Err(OwnerError::OutOfReach { bucket: bucket.index(), detail });
        }
        self.retries.inc();
        // The next attempt follows after a change of the table or after the timeout. Cancelling the wait loses nothing.
        drop(timeout(OWNER_RETRY_PAUSE, table.changed()).await);
        Ok(())
    }

    /// Finds the owner of a bucket in the current table, with a connection to its current incarnation.
    fn owner(&self, pool: Pool, bucket: Bucket) -> Option<Owner> {
        let table = self.table.get();
        let owner = table.owner(Daemon::Worker(pool), bucket)?;
        let row = table.row(Daemon::Worker(pool), owner).filter(|row| row.dialable())?;
        Some(Owner { name: row.name, channel: self.channel_at(owner, row) })
    }

    /// Connection to this incarnation of an instance on this node.
    fn channel_to(&self, row: &Row) -> Channel {
        self.channel_at(row.name.place(), row)
    }

    /// Connection to this incarnation of the instance at `place`.
    fn channel_at(&self, place: Place, row: &Row) -> Channel {
        let mut channels = self.channels.lock();
        match channels.get(&(place, row.name.daemon)) {
            Some((incarnation, channel)) if *incarnation == row.incarnation => channel.clone(),
            _ => {
                let channel = dial_lazy(&row.link_socket);
                channels.insert((place, row.name.daemon), (row.incarnation, channel.clone()));
                channel
            }
        }
    }
}

/// Waits for the answer of an instance, at most for [`OWNER_DEADLINE`].
async fn answer<T>(instance: InstanceName, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, OwnerError> {
    let silent = |detail| OwnerError::Silent { instance, detail };
    match timeout(OWNER_DEADLINE, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(silent(status.message().to_owned())),
        Err(_) => Err(silent("no answer in time".to_owned())),
    }
}

/// Bucket of the first user. It is enough to find the owner, because all these users have the same one.
fn bucket_of(uids: &[String]) -> Bucket {
    Bucket::of(uids.first().map_or("", String::as_str))
}

/// Whether the call can be retried: the owner has changed, could not be reached, or could not finish.
fn repeatable(status: &Status) -> bool {
    // A connection that breaks during a call appears as Unknown or Internal, without one of our codes.
    let broken = code_of(status).is_none() && matches!(status.code(), GrpcCode::Unknown | GrpcCode::Internal);
    retryable(status) || broken || code_of(status) == Some(Code::Fenced)
}

fn user_client(channel: Channel) -> UserAdminClient<Channel> {
    UserAdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn channel_client(channel: Channel) -> ChannelAdminClient<Channel> {
    ChannelAdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests;
