//! `wkctl manager password`: sets a new password for the manager pages. The api changes it.

use wk_proto::api::v1 as pb;
use wk_proto::api::v1::access_client::AccessClient;
use wk_types::{Daemon, Exit};

use crate::cli::OutputFormat;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::webhooks::await_response;
use crate::{daemon_client, json, prompt};

/// Changes the password. `from_stdin`: reads the new one from the first line of the input.
pub(crate) async fn set_password(
    node: NodeSelector<'_>,
    from_stdin: bool,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let password = if from_stdin { prompt::read_secret("new password").await? } else { String::new() };
    let mut api = AccessClient::new(daemon_client::dial(Daemon::Api, node).await?);
    let reply = await_response(api.set_password(pb::SetPasswordRequest { password })).await?;
    // With `-o name`, scripts get the password itself.
    json::print(
        output,
        &serde_json::json!({ "name": reply.name, "password": reply.password }),
        vec![reply.password.as_str()],
        || format_reply(&reply),
    )
}

fn format_reply(reply: &pb::SetPasswordReply) -> String {
    let pb::SetPasswordReply { name, password } = reply;
    if password.is_empty() {
        format!("{name} has the new password; all sessions of {name} have ended")
    } else {
        format!("{name} signs in with {password} from now on; it is not shown again. All sessions of {name} have ended")
    }
}
