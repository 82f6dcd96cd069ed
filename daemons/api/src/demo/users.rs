//! Creates the two users, their group and their assistant for a session, and removes them when the session expires.

use wk_business::dto::{ChannelCreate, UpdateToken};
use wk_business::error::ApiError;
use wk_business::node::queries::{channel_ref, clear_messages, propose};
use wk_business::node::{Node, NodeError};
use wk_business::{channels, users};
use wk_proto::cluster::v1 as pb;
use wk_proto::cluster::v1::command::Change;
use wk_proto::worker::v1::QuitRequest;
use wk_types::channel::person_channel_id;
use wk_types::demo::make_id;
use wk_types::{ChannelKey, ChannelType};

const WEB_DEVICE_FLAG: u8 = 1;
/// Users of a session that can connect.
pub(super) const CLIENT_ROLES: [&str; 2] = ["ann", "ben"];
/// User that answers questions. It is also the third member of the group.
pub(super) const ASSISTANT: &str = "assistant";
/// Name of the group, from which its id is built.
pub(super) const GROUP_NAME: &str = "team";
/// Members of the group.
const MEMBERS: [&str; 3] = ["ann", "ben", ASSISTANT];

/// Creates the group and both users, with this token.
pub(super) async fn create_users(node: &dyn Node, session_id: &str, token: &str) -> Result<(), ApiError> {
    for role in CLIENT_ROLES {
        let request = UpdateToken {
            uid: make_id(role, session_id),
            token: token.to_owned(),
            device_flag: WEB_DEVICE_FLAG,
            ..UpdateToken::default()
        };
        users::set_token(node, request).await?;
    }
    let subscribers = MEMBERS.map(|role| make_id(role, session_id)).to_vec();
    let group = ChannelCreate {
        channel_id: make_id(GROUP_NAME, session_id),
        channel_type: ChannelType::GROUP.0,
        subscribers,
        ..ChannelCreate::default()
    };
    channels::create(node, group).await.map(drop)
}

/// Returns the channels of a session, each with the users who see it.
fn session_channels(session_id: &str) -> [(ChannelKey, &'static [&'static str]); 8] {
    let person_channel = |a, b| {
        ChannelKey::new(person_channel_id(&make_id(a, session_id), &make_id(b, session_id)), ChannelType::PERSON)
    };
    [
        (person_channel("ann", "ben"), &CLIENT_ROLES),
        (ChannelKey::new(make_id(GROUP_NAME, session_id), ChannelType::GROUP), &MEMBERS),
        (person_channel("ann", ASSISTANT), &["ann", ASSISTANT]),
        (person_channel("ben", ASSISTANT), &["ben", ASSISTANT]),
        // The page does not write to these, but a visitor may.
        (person_channel("ann", "ann"), &["ann"]),
        (person_channel("ben", "ben"), &["ben"]),
        (person_channel("ann", GROUP_NAME), &["ann", GROUP_NAME]),
        (person_channel("ben", GROUP_NAME), &["ben", GROUP_NAME]),
    ]
}

/// Closes the connections and removes all data. Idempotent.
pub(super) async fn remove(node: &dyn Node, session_id: &str) -> Result<(), NodeError> {
    for role in CLIENT_ROLES {
        let uid = make_id(role, session_id);
        node.sign_out(QuitRequest { uid: uid.clone(), device_flag: -1 }).await?;
        node.change_user(
            &uid,
            vec![
                delete_row_command(&uid, pb::Table::Device, WEB_DEVICE_FLAG.into()),
                delete_row_command(&uid, pb::Table::User, 0),
            ],
        )
        .await?;
    }
    let group_id = make_id(GROUP_NAME, session_id);
    let channel = ChannelKey::new(group_id.as_str(), ChannelType::GROUP);
    let members = pb::ListKey { list: pb::List::Subscribers.into(), channel: Some(channel_ref(&channel)) };
    let info =
        pb::RowKey { table: pb::Table::ChannelInfo.into(), id: group_id.clone(), sub: ChannelType::GROUP.0.into() };
    let changes = [Change::Clear(members), Change::Delete(info)];
    node.change_channel(
        &group_id,
        changes.map(|change| pb::Command { routing_id: group_id.clone(), change: Some(change) }).to_vec(),
    )
    .await?;
    for (channel, roles) in session_channels(session_id) {
        clear_messages(node, pb::ClearRequest { channel: Some(channel_ref(&channel)), before: None }).await?;
        let leave_commands = roles.iter().map(|role| {
            let uid = make_id(role, session_id);
            let change = pb::ConversationChange {
                uid: uid.clone(),
                channel: Some(channel_ref(&channel)),
                merge_mode: pb::MergeMode::Leave.into(),
                ..pb::ConversationChange::default()
            };
            pb::Command { routing_id: uid, change: Some(Change::Conversation(change)) }
        });
        for command in leave_commands {
            propose(node, vec![command]).await?;
        }
    }
    Ok(())
}

fn delete_row_command(uid: &str, table: pb::Table, sub: u32) -> pb::Command {
    let key = pb::RowKey { table: table.into(), id: uid.to_owned(), sub };
    pb::Command { routing_id: uid.to_owned(), change: Some(Change::Delete(key)) }
}
