//! `wk.worker.v1.UserAdmin`: tokens, kicks, presence and rows of the users that this worker owns.

use std::sync::Arc;

use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use wk_link::item::{Encoder, PersonRulesChanged};
use wk_link::{Keep, Kind, LinkSet, Outgoing};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::Code;
use wk_proto::worker::v1::user_admin_server::UserAdmin;
use wk_proto::worker::v1::{
    ChangeReply, ChangeRequest, ForgetReply, ForgetRequest, KickReply, KickRequest, LoginsReply, LoginsRequest, OnlineReply, OnlineRequest,
    QuitReply, QuitRequest, SetTokenReply, SetTokenRequest,
};
use wk_rpc::clock::unix_ms;
use wk_rpc::limits::CONTROL_DEADLINE;
use wk_rpc::status::with_code;
use wk_rpc::{ClusterData, TableWatch};
use wk_types::{Bucket, ChannelType, ConnId, DeviceFlag, DeviceLevel, InstanceName, Reason};

use super::changes::Changes;
use super::{check_owner, ended, propose, routing_id, to_status};
use crate::conversations::ledger::Ledger;
use crate::inbox::{Event, Inbox};
use crate::limits::RULES_WAIT;
use crate::user::kick;
use crate::user::pool::Ask;

/// Status of a successful call.
const OK: u32 = 200;

#[derive(Debug, Clone)]
pub struct UserAdminService {
    pub me: InstanceName,
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Ask>>,
    /// Client for rows of users.
    pub cluster: ClusterData,
    /// Node table with the owners of the buckets.
    pub table: TableWatch,
    /// Links to the channel workers, for notices about changed rules.
    pub channels: LinkSet,
    /// Changes of rows in progress.
    pub changes: Changes,
    /// Applies changes of rows and lists.
    pub ledger: Ledger,
    /// The backend signs tokens, so users may have a token without a device row.
    pub signs_tokens: bool,
}

impl UserAdminService {
    /// Drops cached rows of a uid. Returns when the pool has done so.
    async fn changed(&self, uid: &str, flags: Vec<DeviceFlag>) -> Result<(), Status> {
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Changed(uid.to_owned(), flags, reply)));
        heard.await.map_err(|_| ended())
    }

    /// Reads the user's info, whether the user row exists, and the device rows.
    async fn rows(&self, uid: &str, flags: &[DeviceFlag]) -> Result<(pb::ChannelInfoRow, bool, Vec<Option<pb::DeviceRow>>), Status> {
        let key = |table: pb::Table, sub: u32| pb::Query {
            of: Some(pb::query::Of::Row(pb::RowKey { table: table.into(), id: uid.to_owned(), sub })),
        };
        let mut queries = vec![key(pb::Table::ChannelInfo, u32::from(ChannelType::PERSON.0)), key(pb::Table::User, 0)];
        queries.extend(flags.iter().map(|f| key(pb::Table::Device, u32::from(f.0))));
        let answers = self.cluster.lookup(queries).await.map_err(|e| to_status(&e))?;
        if let Some(error) = answers.iter().find_map(|a| a.error.as_ref()) {
            return Err(with_code(error.code(), error.detail.clone()));
        }
        let mut values = answers.into_iter().map(|a| a.value);
        let unreadable = |_| with_code(Code::Unspecified, "stored row cannot be read");
        let info = values.next().flatten().map(|v| pb::ChannelInfoRow::decode(&*v)).transpose().map_err(unreadable)?;
        let user = values.next().flatten().is_some();
        let devices = values.map(|value| value.map(|v| pb::DeviceRow::decode(&*v)).transpose().map_err(unreadable));
        Ok((info.unwrap_or_default().at(unix_ms()), user, devices.collect::<Result<_, _>>()?))
    }

    /// Tells every channel worker that rules of a person have changed. Waits at most [`RULES_WAIT`] for them. A worker that is down needs no
    /// notice, because it starts with an empty cache.
    async fn tell_channels(&self, uid: &str) {
        let body = Encoder::default().encode(&PersonRulesChanged { uid });
        let bucket = Bucket::of(uid);
        let item = || Outgoing { bucket, kind: Kind::PersonRulesChanged, body: body.clone(), keep: Keep::UntilSettled };
        let push = |place| self.channels.push_wait(place, item());
        let waits: Vec<_> = self.channels.places().into_iter().map(push).collect();
        let all = futures_util::future::join_all(waits);
        if tokio::time::timeout(RULES_WAIT, all).await.is_err() {
            tracing::warn!(uid, "not every channel worker has heard of changed rules in time");
        }
    }
}

#[tonic::async_trait]
impl UserAdmin for UserAdminService {
    async fn set_token(&self, request: Request<SetTokenRequest>) -> Result<Response<SetTokenReply>, Status> {
        let r = request.into_inner();
        let _change = self.changes.begin(&self.table, self.me, Bucket::of(&r.uid))?;
        let flag = flag(r.device_flag)?;
        let (info, user_exists, devices) = self.rows(&r.uid, &[flag]).await?;
        let refused = match (info.ban, info.disband) {
            (true, _) => Some(Reason::BAN),
            (_, true) => Some(Reason::DISBAND),
            _ => None,
        };
        if let Some(reason) = refused {
            return Ok(Response::new(SetTokenReply { status: u32::from(reason.0) }));
        }
        let mut commands = Vec::with_capacity(2);
        if !user_exists {
            let row = pb::UserRow { created_at_ms: unix_ms() };
            commands.push(put(&r.uid, pb::Table::User, 0, row.encode_to_vec()));
        }
        let quit_ms = devices.into_iter().flatten().next().map_or(0, |device| device.quit_ms);
        let row = pb::DeviceRow { token: r.token, level: r.device_level, updated_at_ms: unix_ms(), quit_ms };
        commands.push(put(&r.uid, pb::Table::Device, r.device_flag, row.encode_to_vec()));
        let stored = propose(&self.cluster, commands, Instant::now() + CONTROL_DEADLINE).await;
        self.changed(&r.uid, vec![flag]).await?;
        stored?;
        if r.device_level == u32::from(DeviceLevel::MASTER.0) {
            self.inbox.push(Event::Ask(Ask::Kick(r.uid, vec![flag], kick::BY_TOKEN)));
        }
        Ok(Response::new(SetTokenReply { status: OK }))
    }

    async fn quit(&self, request: Request<QuitRequest>) -> Result<Response<QuitReply>, Status> {
        let r = request.into_inner();
        let _change = self.changes.begin(&self.table, self.me, Bucket::of(&r.uid))?;
        let flags = match u32::try_from(r.device_flag) {
            Ok(number) => vec![flag(number)?],
            Err(_) => DeviceFlag::STANDARD.to_vec(),
        };
        let (_, _, devices) = self.rows(&r.uid, &flags).await?;
        let now_ms = unix_ms();
        let row = pb::DeviceRow { token: String::new(), level: u32::from(DeviceLevel::MASTER.0), updated_at_ms: now_ms, quit_ms: now_ms };
        let value = row.encode_to_vec();
        let stored = flags.iter().zip(devices).filter(|(_, device)| device.is_some() || self.signs_tokens);
        let commands: Vec<_> = stored.map(|(f, _)| put(&r.uid, pb::Table::Device, u32::from(f.0), value.clone())).collect();
        if !commands.is_empty() {
            let stored = propose(&self.cluster, commands, Instant::now() + CONTROL_DEADLINE).await;
            self.changed(&r.uid, flags.clone()).await?;
            stored?;
        }
        self.inbox.push(Event::Ask(Ask::Kick(r.uid, flags, kick::BY_QUIT)));
        Ok(Response::new(QuitReply {}))
    }

    async fn kick(&self, request: Request<KickRequest>) -> Result<Response<KickReply>, Status> {
        let KickRequest { uid, conn, silent } = request.into_inner();
        check_owner(&self.table, self.me, Bucket::of(&uid))?;
        let order = if silent { kick::IN_SILENCE } else { kick::BY_OPERATOR };
        self.inbox.push(Event::Ask(Ask::KickConn(uid, ConnId(conn), order)));
        Ok(Response::new(KickReply {}))
    }

    async fn online(&self, request: Request<OnlineRequest>) -> Result<Response<OnlineReply>, Status> {
        let uids = request.into_inner().uids;
        for uid in &uids {
            check_owner(&self.table, self.me, Bucket::of(uid))?;
        }
        let (reply, answer) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Online(uids, reply)));
        let conns = answer.await.map_err(|_| ended())?;
        let conns = conns.ok_or_else(|| with_code(Code::NotReady, "sessions are not complete yet"))?;
        Ok(Response::new(OnlineReply { conns }))
    }

    async fn logins(&self, request: Request<LoginsRequest>) -> Result<Response<LoginsReply>, Status> {
        let (reply, answer) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Logins(request.into_inner(), reply)));
        Ok(Response::new(answer.await.map_err(|_| ended())?))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Forget(reply)));
        heard.await.map_err(|_| ended())?;
        Ok(Response::new(ForgetReply {}))
    }

    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeReply>, Status> {
        let commands = request.into_inner().commands;
        let uid = routing_id(&commands)?.to_owned();
        let flags = commands.iter().filter_map(device_flag).collect();
        let told = |_| async {
            self.changed(&uid, flags).await?;
            self.tell_channels(&uid).await;
            Ok(())
        };
        Ok(Response::new(ChangeReply { index: self.ledger.change(commands, told).await? }))
    }
}

fn flag(number: u32) -> Result<DeviceFlag, Status> {
    u8::try_from(number).map(DeviceFlag).map_err(|_| with_code(Code::Rejected, "device flag is above 255"))
}

fn put(uid: &str, table: pb::Table, sub: u32, value: Vec<u8>) -> pb::Command {
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    let change = pb::command::Change::Put(pb::PutRow { key: Some(key), value });
    pb::Command { routing_id: uid.to_owned(), change: Some(change) }
}

/// Flag of the device row that a command changes.
fn device_flag(command: &pb::Command) -> Option<DeviceFlag> {
    let key = match command.change.as_ref()? {
        pb::command::Change::Put(put) => put.key.as_ref()?,
        pb::command::Change::Delete(key) => key,
        _ => return None,
    };
    let is_device = key.table() == pb::Table::Device;
    is_device.then(|| u8::try_from(key.sub).ok().map(DeviceFlag)).flatten()
}
