//! `wk.worker.v1.UserAdmin`: tokens, kicks, presence and rows of the users that this worker owns.

use std::sync::Arc;

use prost::Message;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wk_link::item::{Encoder, PersonRulesChanged};
use wk_link::{Kind, LinkSet, Outgoing, RetainUntil};
use wk_os::clock::unix_ms;
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::worker::v1::user_admin_server::UserAdmin;
use wk_proto::worker::v1::{
    ChangeReply, ChangeRequest, ForgetReply, ForgetRequest, KickReply, KickRequest, LoginsReply, LoginsRequest,
    OnlineReply, OnlineRequest, QuitReply, QuitRequest, SetTokenReply, SetTokenRequest,
};
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterDataClient, NodeTableWatch};
use wk_telemetry::Damaged;
use wk_types::{Bucket, ChannelType, ConnId, DeviceFlag, DeviceLevel, InstanceName, Reason};

use super::stopping_error;
use crate::changes::tracker::ChangeTracker;
use crate::changes::{check_owner, propose_with_retry, routing_id, to_status};
use crate::conversations::pending_updates::PendingUpdates;
use crate::inbox::{Event, Inbox};
use crate::limits::RULES_NOTIFY_TIMEOUT;
use crate::user::executor::Control;
use crate::user::kick;

/// Status of a successful call.
const STATUS_OK: u32 = 200;

#[derive(Debug, Clone)]
pub struct UserAdminService {
    pub instance: InstanceName,
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Control>>,
    /// Client for rows of users.
    pub cluster: ClusterDataClient,
    /// Node table with the owners of the buckets.
    pub table: NodeTableWatch,
    /// Links to the channel workers, for notices about changed rules.
    pub channel_workers: LinkSet,
    /// Changes of rows in progress.
    pub change_tracker: ChangeTracker,
    /// Applies changes of rows and lists.
    pub pending_updates: PendingUpdates,
    /// The backend signs tokens, so users may have a token without a device row.
    pub backend_signs_tokens: bool,
}

/// Kicks the devices of a sign-out when it is dropped: also if storing has failed, or the caller has stopped waiting.
struct KickOnDrop<'a> {
    inbox: &'a Inbox<Control>,
    uid: &'a str,
    flags: &'a [DeviceFlag],
}

impl Drop for KickOnDrop<'_> {
    fn drop(&mut self) {
        self.inbox.push(Event::Control(Control::Kick(self.uid.to_owned(), self.flags.to_vec(), kick::ON_DEVICE_QUIT)));
    }
}

impl UserAdminService {
    /// Drops cached rows of a uid. Returns when the pool has done so.
    async fn invalidate_cache(&self, uid: &str, flags: Vec<DeviceFlag>) -> Result<(), Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::Invalidate(uid.to_owned(), flags, reply_tx)));
        reply_rx.await.map_err(|_| stopping_error())
    }

    /// Reads the user's info, whether the user row exists, and the device rows.
    async fn read_rows(
        &self,
        uid: &str,
        flags: &[DeviceFlag],
    ) -> Result<(pb::ChannelInfoRow, bool, Vec<Option<pb::DeviceRow>>), Status> {
        let row_query = |table: pb::Table, sub: u32| pb::Query {
            kind: Some(pb::query::Kind::Row(pb::RowKey { table: table.into(), id: uid.to_owned(), sub })),
        };
        let mut queries =
            vec![row_query(pb::Table::ChannelInfo, u32::from(ChannelType::PERSON.0)), row_query(pb::Table::User, 0)];
        queries.extend(flags.iter().map(|flag| row_query(pb::Table::Device, u32::from(flag.0))));
        let responses = self.cluster.lookup(queries).await.map_err(|e| to_status(&e))?;
        if let Some(error) = responses.iter().find_map(|response| response.error.as_ref()) {
            return Err(with_code(error.code(), error.detail.clone()));
        }
        let mut values = responses.into_iter().map(|response| response.value);
        let info: Option<pb::ChannelInfoRow> = decode_row(uid, values.next().flatten().as_deref())?;
        let user_exists = values.next().flatten().is_some();
        let devices = values.map(|value| decode_row(uid, value.as_deref()));
        Ok((info.unwrap_or_default().without_expired(unix_ms()), user_exists, devices.collect::<Result<_, _>>()?))
    }

    /// Notifies every channel worker that rules of a user have changed. Waits at most [`RULES_NOTIFY_TIMEOUT`] for
    /// them. A worker that is down needs no notice, because it starts with an empty cache.
    async fn notify_channel_workers(&self, uid: &str) {
        let body = Encoder::default().encode(&PersonRulesChanged { uid });
        let bucket = Bucket::for_key(uid);
        let mut waits = Vec::new();
        for worker in self.channel_workers.addrs() {
            let item = Outgoing {
                bucket,
                kind: Kind::PersonRulesChanged,
                body: body.clone(),
                retain_until: RetainUntil::Settled,
            };
            waits.push(self.channel_workers.push_to_acked(worker, item));
        }
        let all = futures_util::future::join_all(waits);
        if tokio::time::timeout(RULES_NOTIFY_TIMEOUT, all).await.is_err() {
            tracing::warn!(uid, "not every channel worker has acknowledged the changed rules in time");
        }
    }
}

#[tonic::async_trait]
impl UserAdmin for UserAdminService {
    async fn set_token(&self, request: Request<SetTokenRequest>) -> Result<Response<SetTokenReply>, Status> {
        let req = request.into_inner();
        let _guard = self.change_tracker.begin(&self.table, self.instance, Bucket::for_key(&req.uid))?;
        let flag = parse_device_flag(req.device_flag)?;
        let (info, user_exists, devices) = self.read_rows(&req.uid, &[flag]).await?;
        let refusal = match (info.ban, info.disband) {
            (true, _) => Some(Reason::BAN),
            (_, true) => Some(Reason::DISBAND),
            _ => None,
        };
        if let Some(reason) = refusal {
            return Ok(Response::new(SetTokenReply { status: u32::from(reason.0) }));
        }
        let mut commands = Vec::with_capacity(2);
        if !user_exists {
            let row = pb::UserRow { created_at_ms: unix_ms() };
            commands.push(put_command(&req.uid, pb::Table::User, 0, row.encode_to_vec()));
        }
        let quit_ms = devices.into_iter().flatten().next().map_or(0, |device| device.quit_ms);
        let row = pb::DeviceRow { token: req.token, level: req.device_level, updated_at_ms: unix_ms(), quit_ms };
        commands.push(put_command(&req.uid, pb::Table::Device, req.device_flag, row.encode_to_vec()));
        let result = propose_with_retry(&self.cluster, commands, Instant::now() + CONTROL_DEADLINE).await;
        self.invalidate_cache(&req.uid, vec![flag]).await?;
        result?;
        if req.device_level == u32::from(DeviceLevel::MASTER.0) {
            self.inbox.push(Event::Control(Control::Kick(req.uid, vec![flag], kick::ON_NEW_TOKEN)));
        }
        Ok(Response::new(SetTokenReply { status: STATUS_OK }))
    }

    async fn quit(&self, request: Request<QuitRequest>) -> Result<Response<QuitReply>, Status> {
        let req = request.into_inner();
        let _guard = self.change_tracker.begin(&self.table, self.instance, Bucket::for_key(&req.uid))?;
        let flags = match u32::try_from(req.device_flag) {
            Ok(value) => vec![parse_device_flag(value)?],
            Err(_) => DeviceFlag::STANDARD.to_vec(),
        };
        // A sign-out of all standard classes revokes the signed tokens of every class.
        let revokes_all = req.device_flag < 0 && self.backend_signs_tokens;
        let kicked = if revokes_all { (0..=u8::MAX).map(DeviceFlag).collect() } else { flags.clone() };
        let _kick = KickOnDrop { inbox: &self.inbox, uid: &req.uid, flags: &kicked };
        let (_, _, devices) = self.read_rows(&req.uid, &flags).await?;
        let now_ms = self.cluster.clock().now_ms();
        let row = pb::DeviceRow {
            token: String::new(),
            level: u32::from(DeviceLevel::MASTER.0),
            updated_at_ms: now_ms,
            quit_ms: now_ms,
        };
        let value = row.encode_to_vec();
        let to_revoke = flags.iter().zip(devices).filter(|(_, device)| device.is_some() || self.backend_signs_tokens);
        let commands: Vec<_> = to_revoke
            .map(|(flag, _)| put_command(&req.uid, pb::Table::Device, u32::from(flag.0), value.clone()))
            .collect();
        if !commands.is_empty() {
            let result = propose_with_retry(&self.cluster, commands, Instant::now() + CONTROL_DEADLINE).await;
            self.invalidate_cache(&req.uid, flags.clone()).await?;
            result?;
        }
        Ok(Response::new(QuitReply {}))
    }

    async fn kick(&self, request: Request<KickRequest>) -> Result<Response<KickReply>, Status> {
        let KickRequest { uid, conn, silent } = request.into_inner();
        check_owner(&self.table, self.instance, Bucket::for_key(&uid))?;
        let action = if silent { kick::SILENT } else { kick::BY_OPERATOR };
        self.inbox.push(Event::Control(Control::KickConn(uid, ConnId(conn), action)));
        Ok(Response::new(KickReply {}))
    }

    async fn online(&self, request: Request<OnlineRequest>) -> Result<Response<OnlineReply>, Status> {
        let uids = request.into_inner().uids;
        for uid in &uids {
            check_owner(&self.table, self.instance, Bucket::for_key(uid))?;
        }
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::Online(uids, reply_tx)));
        let conns = reply_rx.await.map_err(|_| stopping_error())?;
        let conns = conns.ok_or_else(|| with_code(Code::NotReady, "sessions are not complete yet"))?;
        Ok(Response::new(OnlineReply { conns }))
    }

    async fn logins(&self, request: Request<LoginsRequest>) -> Result<Response<LoginsReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::Logins(request.into_inner(), reply_tx)));
        Ok(Response::new(reply_rx.await.map_err(|_| stopping_error())?))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::InvalidateAll(reply_tx)));
        reply_rx.await.map_err(|_| stopping_error())?;
        Ok(Response::new(ForgetReply {}))
    }

    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeReply>, Status> {
        let commands = request.into_inner().commands;
        let uid = routing_id(&commands)?.to_owned();
        let flags = commands.iter().filter_map(changed_device_flag).collect();
        let invalidate = |_| async {
            self.invalidate_cache(&uid, flags).await?;
            self.notify_channel_workers(&uid).await;
            Ok(())
        };
        Ok(Response::new(ChangeReply { index: self.pending_updates.apply_list_change(commands, invalidate).await? }))
    }
}

fn parse_device_flag(value: u32) -> Result<DeviceFlag, Status> {
    u8::try_from(value).map(DeviceFlag).map_err(|_| with_code(Code::Rejected, "device flag is above 255"))
}

fn put_command(uid: &str, table: pb::Table, sub: u32, value: Vec<u8>) -> pb::Command {
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    let change = pb::command::Change::Put(pb::PutRow { key: Some(key), value });
    pb::Command { routing_id: uid.to_owned(), change: Some(change) }
}

/// Decodes a stored row of a user, and reports it if it is damaged.
fn decode_row<T: Message + Default>(uid: &str, value: Option<&[u8]>) -> Result<Option<T>, Status> {
    value.map(T::decode).transpose().map_err(|err| {
        Damaged::report_row("channel or device row", uid, err);
        with_code(Code::Unspecified, "stored row cannot be read")
    })
}

/// Flag of the device row that a command changes.
fn changed_device_flag(command: &pb::Command) -> Option<DeviceFlag> {
    let key = match command.change.as_ref()? {
        pb::command::Change::Put(put) => put.key.as_ref()?,
        pb::command::Change::Delete(key) => key,
        _ => return None,
    };
    if key.table() != pb::Table::Device {
        return None;
    }
    u8::try_from(key.sub).ok().map(DeviceFlag)
}
