//! Notifies the online devices of a user when the user has changed a conversation.

use serde::Serialize;

use crate::dto::{Blob, MessageSend, SendHeader};
use crate::node::Node;
use crate::sending;

/// `type` of a command in the payload of a message.
const COMMAND_PAYLOAD_TYPE: u8 = 99;

/// Sends a command. It is not stored, because a device reloads its conversations when it reconnects. The user is its
/// sender, so it causes no `msg.offline`.
pub(super) async fn notify(node: &dyn Node, uid: &str, command: &str, param: &(impl Serialize + Sync)) {
    let payload = serde_json::json!({ "type": COMMAND_PAYLOAD_TYPE, "cmd": command, "param": param });
    let request = MessageSend {
        header: SendHeader { no_persist: 1, sync_once: 1, ..SendHeader::default() },
        from_uid: uid.to_owned(),
        subscribers: vec![uid.to_owned()],
        payload: Blob(payload.to_string().into_bytes()),
        ..MessageSend::default()
    };
    if let Err(err) = sending::send(node, request).await {
        tracing::debug!(%err, uid, command, "cannot notify the devices of a user");
    }
}
