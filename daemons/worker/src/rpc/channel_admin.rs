//! `wk.worker.v1.ChannelAdmin`: changes of rows and lists of the channels that this worker owns.

use std::sync::Arc;

use tokio::sync::oneshot;
use tonic::{Request, Response, Status};
use wk_proto::cluster::v1::{EventsReply, EventsRequest};
use wk_proto::worker::v1::channel_admin_server::ChannelAdmin;
use wk_proto::worker::v1::{
    ChangeReply, ChangeRequest, DropTagReply, DropTagRequest, ForgetReply, ForgetRequest, RebuildConversationsReply,
    RebuildConversationsRequest, ReloadSystemUidsReply, ReloadSystemUidsRequest, TagsReply, TagsRequest,
};
use wk_types::ChannelType;
use wk_types::channel::strip_cmd_suffix;

use super::{affected_channel, stopping_error};
use crate::changes::members::MemberChange;
use crate::channel::executor::Control;
use crate::conversations::pending_updates::PendingUpdates;
use crate::conversations::rebuild::RebuildJob;
use crate::inbox::{Event, Inbox};

#[derive(Debug, Clone)]
pub struct ChannelAdminService {
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Control>>,
    /// Applies changes of rows and lists.
    pub pending_updates: PendingUpdates,
    /// Creates missing conversations.
    pub rebuild: RebuildJob,
}

#[tonic::async_trait]
impl ChannelAdmin for ChannelAdminService {
    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeReply>, Status> {
        let commands = request.into_inner().commands;
        let mut channels: Vec<_> = commands
            .iter()
            .filter_map(affected_channel)
            .map(|(id, channel_type)| (strip_cmd_suffix(&id).to_owned(), channel_type))
            .collect();
        channels.sort_unstable();
        channels.dedup();
        let invalidate = |member_change| {
            let (reply_tx, reply_rx) = oneshot::channel();
            self.inbox.push(Event::Control(Control::Invalidate(channels, member_change, reply_tx)));
            async { reply_rx.await.map_err(|_| stopping_error()) }
        };
        Ok(Response::new(ChangeReply { index: self.pending_updates.apply_list_change(commands, invalidate).await? }))
    }

    async fn rebuild_conversations(
        &self,
        request: Request<RebuildConversationsRequest>,
    ) -> Result<Response<RebuildConversationsReply>, Status> {
        let progress = if request.into_inner().start { self.rebuild.start().await? } else { self.rebuild.progress() };
        Ok(Response::new(progress))
    }

    async fn tags(&self, request: Request<TagsRequest>) -> Result<Response<TagsReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::ListTags(request.into_inner(), reply_tx)));
        reply_rx.await.map(Response::new).map_err(|_| stopping_error())
    }

    async fn drop_tag(&self, request: Request<DropTagRequest>) -> Result<Response<DropTagReply>, Status> {
        let channel = request.into_inner().channel.unwrap_or_default();
        let channel_type =
            ChannelType::try_from(channel.r#type).map_err(|err| Status::invalid_argument(err.to_string()))?;
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::Invalidate(
            vec![(strip_cmd_suffix(&channel.id).to_owned(), channel_type)],
            MemberChange::Unknown,
            reply_tx,
        )));
        reply_rx.await.map_err(|_| stopping_error())?;
        Ok(Response::new(DropTagReply {}))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::InvalidateAll(reply_tx)));
        reply_rx.await.map_err(|_| stopping_error())?;
        Ok(Response::new(ForgetReply {}))
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<EventsReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::ReadStreams(request.into_inner(), reply_tx)));
        Ok(Response::new(reply_rx.await.map_err(|_| stopping_error())?))
    }

    async fn reload_system_uids(
        &self,
        _: Request<ReloadSystemUidsRequest>,
    ) -> Result<Response<ReloadSystemUidsReply>, Status> {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.inbox.push(Event::Control(Control::ReloadSystemUids(reply_tx)));
        reply_rx.await.map_err(|_| stopping_error())?;
        Ok(Response::new(ReloadSystemUidsReply {}))
    }
}
