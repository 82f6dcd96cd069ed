//! Control calls to the workers that own a key.
//!
//! Each attempt looks up the owner in the node table. If the worker is no longer the owner, or cannot be reached, the
//! call is retried after the next change of the table (or a short delay) until the deadline. All calls here are
//! idempotent: they overwrite values, and never increment or append.

mod all_nodes;
mod locks;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::transport::Channel as GrpcChannel;
use tonic::{Code as GrpcCode, Response, Status};
use wk_proto::cluster::v1::admin_client::AdminClient;
use wk_proto::cluster::v1::nodes_client::NodesClient;
use wk_proto::cluster::v1::{
    ChannelRef, ClusterEventsReply, ClusterEventsRequest, Code, Command, DrainRequest, Events, EventsRequest, LogReply,
    LogRequest, NodesReply, NodesRequest, StatusReply, StatusRequest,
};
use wk_proto::worker::v1 as pb;
use wk_proto::worker::v1::channel_admin_client::ChannelAdminClient;
use wk_proto::worker::v1::user_admin_client::UserAdminClient;
use wk_rpc::limits::{FAILOVER_DEADLINE, MESSAGE_BYTES_MAX};
use wk_rpc::status::{code_from_status, is_retryable};
use wk_rpc::{InstanceRow, NodeTableWatch, Table, dial_lazy};
use wk_telemetry::IntCounter;
use wk_types::channel::strip_cmd_suffix;
use wk_types::{Bucket, Daemon, Incarnation, InstanceName, NodeId, Pool, ProcessAddr};

use crate::limits::{MANAGER_PAGE_DEADLINE, ONLINE_UIDS_MAX, OWNER_CALL_DEADLINE, OWNER_RETRY_DELAY};

pub use all_nodes::NodeReplies;

/// Failed call to an owner.
#[derive(Debug, thiserror::Error)]
pub enum OwnerError {
    /// No owner responded in time. The change may have been made.
    #[error("owner of bucket {bucket} is out of reach: {detail}")]
    Unreachable {
        /// Bucket of the key.
        bucket: u16,
        /// Error of the last attempt, for the log.
        detail: String,
    },
    /// A worker or the cluster daemon did not respond in time, or responded with an error.
    #[error("{instance} does not answer: {detail}")]
    NoResponse {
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
    /// Code with which the call was refused.
    pub fn code(&self) -> Option<Code> {
        if let Self::Refused { status, .. } = self { code_from_status(status) } else { None }
    }
}

/// One connection for each instance. It is replaced when the instance has a new incarnation.
type GrpcChannels = HashMap<(ProcessAddr, Daemon), (Incarnation, GrpcChannel)>;

/// Clients of all owners. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Owners {
    table: NodeTableWatch,
    /// Locked for a few instructions only.
    grpc_channels: Arc<Mutex<GrpcChannels>>,
    other_members: Arc<Mutex<BTreeSet<NodeId>>>,
    retries: IntCounter,
}

/// Failure of one attempt.
enum AttemptError {
    /// The call can be retried. The text is for the log.
    Retryable(String),
    /// The owner refused permanently.
    Refused(OwnerError),
}

/// An owner that can be called.
struct Owner {
    name: InstanceName,
    address: ProcessAddr,
    incarnation: Incarnation,
    grpc: GrpcChannel,
}

impl Owners {
    /// Finds owners in `table`; counts repeated calls in `retries`.
    pub fn new(table: NodeTableWatch, retries: IntCounter) -> Self {
        Self { table, grpc_channels: Arc::default(), other_members: Arc::default(), retries }
    }

    /// Returns the current node table.
    pub fn table(&self) -> Arc<Table> {
        self.table.get()
    }

    /// Returns the deadline of a call that begins now. In a cluster it leaves time for a failover.
    pub(super) fn deadline(&self, single_node: Duration) -> Instant {
        Instant::now() + if self.table.get().cluster_node_id().0 == 0 { single_node } else { FAILOVER_DEADLINE }
    }

    pub async fn set_token(&self, request: pb::SetTokenRequest) -> Result<u32, OwnerError> {
        let bucket = Bucket::for_key(&request.uid);
        let call = |grpc| {
            let request = request.clone();
            async move { user_client(grpc).set_token(request).await }
        };
        Ok(self.call(Pool::User, bucket, call).await?.status)
    }

    pub async fn sign_out(&self, request: pb::QuitRequest) -> Result<(), OwnerError> {
        let bucket = Bucket::for_key(&request.uid);
        let call = |grpc| {
            let request = request.clone();
            async move { user_client(grpc).quit(request).await }
        };
        self.call(Pool::User, bucket, call).await.map(drop)
    }

    pub async fn kick(&self, request: pb::KickRequest) -> Result<(), OwnerError> {
        let bucket = Bucket::for_key(&request.uid);
        let call = |grpc| {
            let request = request.clone();
            async move { user_client(grpc).kick(request).await }
        };
        self.call(Pool::User, bucket, call).await.map(drop)
    }

    /// Reads the reports of all user workers about logins. Also returns the workers that do not respond.
    pub async fn login_reports(&self, request: pb::LoginsRequest) -> (Vec<pb::LoginsReply>, Vec<InstanceName>) {
        let table = self.table.get();
        let workers = table.rows_on_all_nodes(Daemon::Worker(Pool::User)).filter(|(_, row)| row.is_dialable());
        let calls = workers.map(|(address, row)| {
            let mut worker = user_client(self.grpc_channel_at(address, row));
            let request = request.clone();
            async move { (row.name, timeout(MANAGER_PAGE_DEADLINE, worker.logins(request)).await) }
        });
        let mut replies = Vec::new();
        let mut unresponsive = Vec::new();
        for (name, result) in join_all(calls).await {
            match result {
                Ok(Ok(reply)) => replies.push(reply.into_inner()),
                Ok(Err(_)) | Err(_) => unresponsive.push(name),
            }
        }
        (replies, unresponsive)
    }

    /// Reads cached receivers from the channel's owner, or from all channel workers.
    pub async fn tags(&self, request: pb::TagsRequest) -> Result<Vec<pb::Tag>, OwnerError> {
        if let Some(channel) = &request.channel {
            let call = |grpc| {
                let request = request.clone();
                async move { channel_client(grpc).tags(request).await }
            };
            return Ok(self.call(Pool::Channel, Bucket::for_key(strip_cmd_suffix(&channel.id)), call).await?.tags);
        }
        let table = self.table.get();
        let daemon = Daemon::Worker(Pool::Channel);
        let workers = table.rows_on_all_nodes(daemon);
        let workers = workers.filter(|(address, row)| row.is_dialable() && table.is_active_on(daemon, address.node()));
        let calls = workers.map(|(address, row)| {
            let mut worker = channel_client(self.grpc_channel_at(address, row));
            let request = request.clone();
            async move { self.await_if_listed(address, row, worker.tags(request)).await }
        });
        Ok(try_join_all(calls).await?.into_iter().flatten().flat_map(|reply| reply.tags).collect())
    }

    /// Drops the cached receivers of a channel.
    pub async fn drop_tag(&self, channel: ChannelRef) -> Result<(), OwnerError> {
        let bucket = Bucket::for_key(strip_cmd_suffix(&channel.id));
        let request = pb::DropTagRequest { channel: Some(channel) };
        let call = |grpc| {
            let request = request.clone();
            async move { channel_client(grpc).drop_tag(request).await }
        };
        self.call(Pool::Channel, bucket, call).await.map(drop)
    }

    /// Reads the state of the cluster daemon's replicated logs.
    ///
    /// # Errors
    /// [`OwnerError::NoResponse`].
    pub async fn raft_groups(&self) -> Result<StatusReply, OwnerError> {
        let (instance, mut cluster) = self.cluster_client()?;
        await_response(instance, cluster.status(StatusRequest {})).await
    }

    /// Reads the nodes of the cluster, and the state of the cluster.
    ///
    /// # Errors
    /// [`OwnerError::NoResponse`].
    pub async fn nodes(&self) -> Result<NodesReply, OwnerError> {
        let (instance, grpc) = self.cluster_grpc_channel()?;
        await_response(instance, NodesClient::new(grpc).list(NodesRequest {})).await
    }

    /// Reads the newest events of the cluster. `limit`: 0 for all.
    ///
    /// # Errors
    /// [`OwnerError::NoResponse`].
    pub async fn cluster_events(&self, limit: u32) -> Result<ClusterEventsReply, OwnerError> {
        let (instance, grpc) = self.cluster_grpc_channel()?;
        await_response(instance, NodesClient::new(grpc).list_events(ClusterEventsRequest { limit })).await
    }

    /// Asks the cluster daemon to remove the node with this address.
    ///
    /// # Errors
    /// UNAVAILABLE until the removal is complete.
    pub async fn remove_node(&self, address: String) -> Result<(), tonic::Status> {
        let (_, grpc) = self.cluster_grpc_channel().map_err(|err| tonic::Status::unavailable(err.to_string()))?;
        let request = wk_proto::cluster::v1::RemoveRequest { node: 0, address };
        locks::await_reply(NodesClient::new(grpc).remove(request)).await.map(drop)
    }

    /// Drains or resumes a node. Its work moves afterwards.
    ///
    /// # Errors
    /// The refusal of the cluster daemon.
    pub async fn drain_node(&self, request: DrainRequest) -> Result<(), Status> {
        let (_, grpc) = self.cluster_grpc_channel().map_err(|err| Status::unavailable(err.to_string()))?;
        locks::await_reply(NodesClient::new(grpc).drain(request)).await.map(drop)
    }

    /// Reads entries of one of the replicated logs.
    ///
    /// # Errors
    /// [`OwnerError::NoResponse`].
    pub async fn raft_log(&self, request: LogRequest) -> Result<LogReply, OwnerError> {
        let (instance, mut cluster) = self.cluster_client()?;
        await_response(instance, cluster.log(request)).await
    }

    fn cluster_client(&self) -> Result<(InstanceName, AdminClient<GrpcChannel>), OwnerError> {
        let (instance, grpc) = self.cluster_grpc_channel()?;
        Ok((instance, AdminClient::new(grpc).max_decoding_message_size(MESSAGE_BYTES_MAX)))
    }

    fn cluster_grpc_channel(&self) -> Result<(InstanceName, GrpcChannel), OwnerError> {
        let instance = InstanceName { daemon: Daemon::Cluster, slot: 0 };
        let table = self.table.get();
        let row = table.instance(instance).filter(|row| row.is_dialable());
        let row = row.ok_or_else(|| OwnerError::NoResponse { instance, detail: "not in the node table".to_owned() })?;
        Ok((instance, self.local_grpc_channel(row)))
    }

    /// Reads the connections of all these users. Owners are called in parallel, with at most [`ONLINE_UIDS_MAX`] users
    /// in each call. If an owner refuses because its users have moved, the new owners are called. Within one call, the
    /// owner decides the order.
    ///
    /// # Errors
    /// [`OwnerError`] of an owner that refuses, or when the deadline has passed before every owner has responded.
    pub async fn online_conns(&self, uids: Vec<String>) -> Result<Vec<pb::OnlineConn>, OwnerError> {
        let deadline = self.deadline(OWNER_CALL_DEADLINE);
        let mut table = self.table.clone();
        let mut remaining = uids;
        let mut conns = Vec::new();
        loop {
            let calls =
                join_all(self.group_by_owner(remaining).into_iter().map(|uids| self.query_online(uids, deadline)))
                    .await;
            let mut failure = None;
            remaining = Vec::new();
            for (uids, result) in calls {
                match result {
                    Ok(reply) => conns.extend(reply.conns),
                    Err(AttemptError::Refused(err)) => return Err(err),
                    Err(AttemptError::Retryable(detail)) => {
                        failure = Some((first_bucket(&uids), detail));
                        remaining.extend(uids);
                    }
                }
            }
            let Some((bucket, detail)) = failure else { return Ok(conns) };
            self.wait_before_retry(&mut table, deadline, bucket, detail).await?;
        }
    }

    /// Groups users by their current owner in the table, at most [`ONLINE_UIDS_MAX`] in each group.
    pub fn group_by_owner(&self, uids: Vec<String>) -> Vec<Vec<String>> {
        let table = self.table.get();
        let mut groups: BTreeMap<Option<ProcessAddr>, Vec<String>> = BTreeMap::new();
        for uid in uids {
            groups.entry(table.owner(Daemon::Worker(Pool::User), Bucket::for_key(&uid))).or_default().push(uid);
        }
        groups
            .into_values()
            .flat_map(|uids| uids.chunks(ONLINE_UIDS_MAX).map(<[String]>::to_vec).collect::<Vec<_>>())
            .collect()
    }

    /// Asks the owner of these users once.
    async fn query_online(
        &self,
        uids: Vec<String>,
        deadline: Instant,
    ) -> (Vec<String>, Result<pb::OnlineReply, AttemptError>) {
        let request = pb::OnlineRequest { uids: uids.clone() };
        let call = |grpc| async move { user_client(grpc).online(request).await };
        let result = self.attempt(Pool::User, first_bucket(&uids), deadline, call).await;
        (uids, result)
    }

    /// Changes the rows of a user (channel type 1).
    pub async fn change_user(&self, uid: &str, commands: Vec<Command>) -> Result<(), OwnerError> {
        let request = pb::ChangeRequest { commands };
        let call = |grpc| {
            let request = request.clone();
            async move { user_client(grpc).change(request).await }
        };
        self.call(Pool::User, Bucket::for_key(uid), call).await.map(drop)
    }

    /// Changes rows of a channel; `routing_id` is its base id.
    pub async fn change_channel(&self, routing_id: &str, commands: Vec<Command>) -> Result<(), OwnerError> {
        let request = pb::ChangeRequest { commands };
        let call = |grpc| {
            let request = request.clone();
            async move { channel_client(grpc).change(request).await }
        };
        self.call(Pool::Channel, Bucket::for_key(routing_id), call).await.map(drop)
    }

    /// Reads the current state of streams in one channel. If the response reaches its size limit, it has only the first
    /// streams.
    pub async fn live_stream_state(&self, channel_id: &str, request: EventsRequest) -> Result<Vec<Events>, OwnerError> {
        let call = |grpc| {
            let request = request.clone();
            async move { channel_client(grpc).events(request).await }
        };
        Ok(self.call(Pool::Channel, Bucket::for_key(strip_cmd_suffix(channel_id)), call).await?.events)
    }

    /// Makes every channel worker read the system accounts again. Returns when all of them use the new list.
    ///
    /// # Errors
    /// [`OwnerError`] when one of them has not responded in time.
    pub async fn reload_system_uids(&self) -> Result<(), OwnerError> {
        let call =
            |grpc| async { channel_client(grpc).reload_system_uids(pb::ReloadSystemUidsRequest {}).await.map(drop) };
        self.broadcast(Pool::Channel, call).await
    }

    /// Makes every user and channel worker drop its cached rows. Returns when none of them uses old rows.
    ///
    /// # Errors
    /// [`OwnerError`] when one of them has not responded in time.
    pub async fn invalidate_caches(&self) -> Result<(), OwnerError> {
        self.broadcast(Pool::User, |grpc| async { user_client(grpc).forget(pb::ForgetRequest {}).await.map(drop) })
            .await?;
        self.broadcast(Pool::Channel, |grpc| async {
            channel_client(grpc).forget(pb::ForgetRequest {}).await.map(drop)
        })
        .await
    }

    /// Calls every worker of a pool. Workers that start in the meantime need no call, because they have not read old
    /// data.
    async fn broadcast<F>(&self, pool: Pool, call: impl Fn(GrpcChannel) -> F) -> Result<(), OwnerError>
    where
        F: Future<Output = Result<(), Status>>,
    {
        let deadline = self.deadline(OWNER_CALL_DEADLINE);
        let mut table = self.table.clone();
        let mut acknowledged = HashSet::new();
        loop {
            let current = self.table.get();
            let workers = current
                .rows_on_all_nodes(Daemon::Worker(pool))
                .filter(|(_, row)| row.is_dialable() && !acknowledged.contains(&row.incarnation));
            let calls = workers.map(|(address, row)| {
                let future = call(self.grpc_channel_at(address, row));
                async move {
                    let response = self.while_listed(row.name.daemon, address, row.incarnation, future);
                    (row, timeout_at(deadline, response).await)
                }
            });
            let calls = join_all(calls).await;
            let mut failure = None;
            for (row, result) in calls {
                match result {
                    Ok(Some(Ok(()))) => drop(acknowledged.insert(row.incarnation)),
                    // A worker restarts before its node returns to the table.
                    Ok(None) => {}
                    Ok(Some(Err(status))) => failure = Some(format!("{}: {}", row.name, status.message())),
                    Err(_) => failure = Some(format!("{}: no answer in time", row.name)),
                }
            }
            let Some(detail) = failure else { return Ok(()) };
            self.wait_before_retry(&mut table, deadline, Bucket::for_key(""), detail).await?;
        }
    }

    /// Calls the owner of `bucket` until it responds, refuses permanently, or the deadline passes.
    async fn call<T, F>(&self, pool: Pool, bucket: Bucket, call: impl Fn(GrpcChannel) -> F) -> Result<T, OwnerError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let deadline = self.deadline(OWNER_CALL_DEADLINE);
        let mut table = self.table.clone();
        loop {
            match self.attempt(pool, bucket, deadline, &call).await {
                Ok(response) => return Ok(response),
                Err(AttemptError::Refused(err)) => return Err(err),
                Err(AttemptError::Retryable(detail)) => {
                    self.wait_before_retry(&mut table, deadline, bucket, detail).await?
                }
            }
        }
    }

    /// Calls the owner of `bucket` once.
    async fn attempt<T, F>(
        &self,
        pool: Pool,
        bucket: Bucket,
        deadline: Instant,
        call: impl FnOnce(GrpcChannel) -> F,
    ) -> Result<T, AttemptError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let Some(owner) = self.find_owner(pool, bucket) else {
            return Err(AttemptError::Retryable("no owner in the node table".to_owned()));
        };
        let response = self.while_listed(owner.name.daemon, owner.address, owner.incarnation, call(owner.grpc));
        match timeout_at(deadline, response).await {
            Ok(Some(Ok(response))) => Ok(response.into_inner()),
            Ok(None) => Err(AttemptError::Retryable(format!("{}: no longer in the node table", owner.name))),
            Ok(Some(Err(status))) if should_retry(&status) => {
                Err(AttemptError::Retryable(format!("{}: {}", owner.name, status.message())))
            }
            Ok(Some(Err(status))) => {
                Err(AttemptError::Refused(OwnerError::Refused { instance: owner.name, status: Box::new(status) }))
            }
            Err(_) => Err(AttemptError::Retryable(format!("{}: no answer in time", owner.name))),
        }
    }

    /// Waits for a call to a process. `None`: the process is on another node and has left the table. A dead node may
    /// never end the call by itself.
    async fn while_listed<F: Future>(
        &self,
        daemon: Daemon,
        address: ProcessAddr,
        incarnation: Incarnation,
        call: F,
    ) -> Option<F::Output> {
        let mut table = self.table.clone();
        let has_left = move |table: &Table| {
            table.row(daemon, address).is_none_or(|row| row.incarnation != incarnation).then_some(())
        };
        // Cancel-safe: the calls are idempotent.
        tokio::select! {
            output = call => Some(output),
            () = table.wait_for(has_left), if !address.is_local() => None,
        }
    }

    /// Like [`await_response`], for a call that goes to the processes of all nodes. `None`: the process has left the
    /// table, so it has nothing to report.
    async fn await_if_listed<T>(
        &self,
        address: ProcessAddr,
        row: &InstanceRow,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<Option<T>, OwnerError> {
        let deadline = Instant::now() + OWNER_CALL_DEADLINE;
        let response = async move {
            let result = await_response(row.name, call).await;
            if result.is_err() && !address.is_local() {
                // A node that has just died stays in the table for a moment.
                sleep_until(deadline).await;
            }
            result
        };
        self.while_listed(row.name.daemon, address, row.incarnation, Box::pin(response)).await.transpose()
    }

    /// Waits for the next change of the table, or for a short delay. Fails when there is no time for another attempt.
    async fn wait_before_retry(
        &self,
        table: &mut NodeTableWatch,
        deadline: Instant,
        bucket: Bucket,
        detail: String,
    ) -> Result<(), OwnerError> {
        if Instant::now() + OWNER_RETRY_DELAY >= deadline {
            return Err(OwnerError::Unreachable { bucket: bucket.index(), detail });
        }
        self.retries.inc();
        // The next attempt follows after a change of the table or after the timeout. Cancelling the wait loses nothing.
        drop(timeout(OWNER_RETRY_DELAY, table.changed()).await);
        Ok(())
    }

    /// Finds the owner of a bucket in the current table, with a connection to its current incarnation.
    fn find_owner(&self, pool: Pool, bucket: Bucket) -> Option<Owner> {
        let table = self.table.get();
        let owner = table.owner(Daemon::Worker(pool), bucket)?;
        let row = table.row(Daemon::Worker(pool), owner).filter(|row| row.is_dialable())?;
        Some(Owner {
            name: row.name,
            address: owner,
            incarnation: row.incarnation,
            grpc: self.grpc_channel_at(owner, row),
        })
    }

    /// Connection to this incarnation of an instance on this node.
    fn local_grpc_channel(&self, row: &InstanceRow) -> GrpcChannel {
        self.grpc_channel_at(row.name.process_addr(), row)
    }

    /// Connection to this incarnation of the instance at `address`.
    fn grpc_channel_at(&self, address: ProcessAddr, row: &InstanceRow) -> GrpcChannel {
        let mut grpc_channels = self.grpc_channels.lock();
        match grpc_channels.get(&(address, row.name.daemon)) {
            Some((incarnation, grpc)) if *incarnation == row.incarnation => grpc.clone(),
            _ => {
                let grpc = dial_lazy(&row.link_socket);
                grpc_channels.insert((address, row.name.daemon), (row.incarnation, grpc.clone()));
                grpc
            }
        }
    }
}

/// Waits for the response of an instance, at most for [`OWNER_CALL_DEADLINE`].
async fn await_response<T>(
    instance: InstanceName,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, OwnerError> {
    let no_response = |detail| OwnerError::NoResponse { instance, detail };
    match timeout(OWNER_CALL_DEADLINE, call).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(no_response(status.message().to_owned())),
        Err(_) => Err(no_response("no answer in time".to_owned())),
    }
}

/// Bucket of the first user. It is enough to find the owner, because all these users have the same one.
fn first_bucket(uids: &[String]) -> Bucket {
    Bucket::for_key(uids.first().map_or("", String::as_str))
}

/// Whether the call can be retried: the owner has changed, could not be reached, or could not finish.
fn should_retry(status: &Status) -> bool {
    // A connection that breaks during a call appears as Unknown or Internal, without one of our codes.
    let is_conn_broken =
        code_from_status(status).is_none() && matches!(status.code(), GrpcCode::Unknown | GrpcCode::Internal);
    is_retryable(status) || is_conn_broken || code_from_status(status) == Some(Code::Fenced)
}

fn user_client(grpc: GrpcChannel) -> UserAdminClient<GrpcChannel> {
    UserAdminClient::new(grpc).max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX)
}

fn channel_client(grpc: GrpcChannel) -> ChannelAdminClient<GrpcChannel> {
    ChannelAdminClient::new(grpc)
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests;
