//! Creates the two people, their group and their assistant for a session, and removes them when the session expires.

use wk_business::dto::{ChannelCreate, UpdateToken};
use wk_business::error::ApiError;
use wk_business::history::reference;
use wk_business::node::{Node, NodeError};
use wk_business::{channels, users};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::worker::v1::QuitRequest;
use wk_types::channel::person_channel_id;
use wk_types::demo::name;
use wk_types::{ChannelKey, ChannelType};

/// Device flag of a browser.
const WEB: u8 = 1;
/// Users of a session that can connect.
pub(super) const CLIENTS: [&str; 2] = ["ann", "ben"];
/// User that answers questions. It is also the third member of the group.
pub(super) const ASSISTANT: &str = "assistant";
/// Id of the group.
pub(super) const TEAM: &str = "team";
/// Members of the group.
const MEMBERS: [&str; 3] = ["ann", "ben", ASSISTANT];

/// Creates the group and both users, with this token.
pub(super) async fn make(node: &dyn Node, session: &str, token: &str) -> Result<(), ApiError> {
    for who in CLIENTS {
        let request = UpdateToken { uid: name(who, session), token: token.to_owned(), device_flag: WEB, ..UpdateToken::default() };
        users::set_token(node, request).await?;
    }
    let subscribers = MEMBERS.map(|who| name(who, session)).to_vec();
    let team =
        ChannelCreate { channel_id: name(TEAM, session), channel_type: ChannelType::GROUP.0, subscribers, ..ChannelCreate::default() };
    channels::create(node, team).await.map(drop)
}

/// Returns the channels of a session, each with the users who see it.
fn talks(session: &str) -> [(ChannelKey, &'static [&'static str]); 8] {
    let pair = |a, b| ChannelKey::new(person_channel_id(&name(a, session), &name(b, session)), ChannelType::PERSON);
    [
        (pair("ann", "ben"), &CLIENTS),
        (ChannelKey::new(name(TEAM, session), ChannelType::GROUP), &MEMBERS),
        (pair("ann", ASSISTANT), &["ann", ASSISTANT]),
        (pair("ben", ASSISTANT), &["ben", ASSISTANT]),
        // The page does not write to these, but a visitor may.
        (pair("ann", "ann"), &["ann"]),
        (pair("ben", "ben"), &["ben"]),
        (pair("ann", TEAM), &["ann", TEAM]),
        (pair("ben", TEAM), &["ben", TEAM]),
    ]
}

/// Closes the connections and removes all data. Idempotent.
pub(super) async fn remove(node: &dyn Node, session: &str) -> Result<(), NodeError> {
    for who in CLIENTS {
        let uid = name(who, session);
        node.quit(QuitRequest { uid: uid.clone(), device_flag: -1 }).await?;
        let row = |table: pb::Table, sub: u32| {
            let key = pb::RowKey { table: table.into(), id: uid.clone(), sub };
            pb::Command { routing_id: uid.clone(), change: Some(Change::Delete(key)) }
        };
        node.change_user(&uid, vec![row(pb::Table::Device, WEB.into()), row(pb::Table::User, 0)]).await?;
    }
    let team = name(TEAM, session);
    let channel = ChannelKey::new(team.as_str(), ChannelType::GROUP);
    let members = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(reference(&channel)) };
    let info = pb::RowKey { table: pb::Table::ChannelInfo.into(), id: team.clone(), sub: ChannelType::GROUP.0.into() };
    let changes = [Change::Clear(members), Change::Delete(info)];
    node.change_channel(&team, changes.map(|change| pb::Command { routing_id: team.clone(), change: Some(change) }).to_vec()).await?;
    for (channel, people) in talks(session) {
        node.clear_messages(pb::ClearRequest { channel: Some(reference(&channel)), before: None }).await?;
        let leave = people.iter().map(|who| {
            let uid = name(who, session);
            let change = pb::ConversationChange {
                uid: uid.clone(),
                channel: Some(reference(&channel)),
                how: pb::How::Leave.into(),
                ..pb::ConversationChange::default()
            };
            pb::Command { routing_id: uid, change: Some(Change::Conversation(change)) }
        });
        for command in leave {
            node.propose(vec![command]).await?;
        }
    }
    Ok(())
}
