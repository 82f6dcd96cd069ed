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
use wk_types::channel::base_id;

use super::{channel_of, ended};
use crate::channel::members::Members;
use crate::channel::pool::Ask;
use crate::conversations::ledger::Ledger;
use crate::conversations::rebuild::Rebuild;
use crate::inbox::{Event, Inbox};

#[derive(Debug, Clone)]
pub struct ChannelAdminService {
    /// Inbox of the pool.
    pub inbox: Arc<Inbox<Ask>>,
    /// Applies changes of rows and lists.
    pub ledger: Ledger,
    /// Creates missing conversations.
    pub rebuild: Rebuild,
}

#[tonic::async_trait]
impl ChannelAdmin for ChannelAdminService {
    async fn change(&self, request: Request<ChangeRequest>) -> Result<Response<ChangeReply>, Status> {
        let commands = request.into_inner().commands;
        let mut channels: Vec<_> = commands.iter().filter_map(channel_of).map(|(id, kind)| (base_id(&id).to_owned(), kind)).collect();
        channels.sort_unstable();
        channels.dedup();
        let members = Members::after(&commands);
        let told = |applied: bool| {
            let (reply, heard) = oneshot::channel();
            let members = if applied || members == Members::Same { members } else { Members::Unknown };
            self.inbox.push(Event::Ask(Ask::Changed(channels, members, reply)));
            async { heard.await.map_err(|_| ended()) }
        };
        Ok(Response::new(ChangeReply { index: self.ledger.change(commands, told).await? }))
    }

    async fn rebuild_conversations(
        &self,
        request: Request<RebuildConversationsRequest>,
    ) -> Result<Response<RebuildConversationsReply>, Status> {
        let progress = if request.into_inner().start { self.rebuild.start().await? } else { self.rebuild.progress() };
        Ok(Response::new(progress))
    }

    async fn tags(&self, request: Request<TagsRequest>) -> Result<Response<TagsReply>, Status> {
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Tags(request.into_inner(), reply)));
        heard.await.map(Response::new).map_err(|_| ended())
    }

    async fn drop_tag(&self, request: Request<DropTagRequest>) -> Result<Response<DropTagReply>, Status> {
        let channel = request.into_inner().channel.unwrap_or_default();
        let kind = ChannelType(u8::try_from(channel.r#type).unwrap_or(0));
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Changed(vec![(base_id(&channel.id).to_owned(), kind)], Members::Unknown, reply)));
        heard.await.map_err(|_| ended())?;
        Ok(Response::new(DropTagReply {}))
    }

    async fn forget(&self, _: Request<ForgetRequest>) -> Result<Response<ForgetReply>, Status> {
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Forget(reply)));
        heard.await.map_err(|_| ended())?;
        Ok(Response::new(ForgetReply {}))
    }

    async fn events(&self, request: Request<EventsRequest>) -> Result<Response<EventsReply>, Status> {
        let (reply, answer) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::Events(request.into_inner(), reply)));
        Ok(Response::new(answer.await.map_err(|_| ended())?))
    }

    async fn reload_system_uids(&self, _: Request<ReloadSystemUidsRequest>) -> Result<Response<ReloadSystemUidsReply>, Status> {
        let (reply, heard) = oneshot::channel();
        self.inbox.push(Event::Ask(Ask::ReloadSystemUids(reply)));
        heard.await.map_err(|_| ended())?;
        Ok(Response::new(ReloadSystemUidsReply {}))
    }
}
