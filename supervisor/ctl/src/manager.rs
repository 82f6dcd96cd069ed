//! `wkctl manager password`: sets a new password for the manager pages. The api changes it.

use std::io;
use std::path::Path;

use wk_config::Env;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::access_client::AccessClient;
use wk_types::{Daemon, Exit};

use crate::cli::OutputFormat;
use crate::failure::Failure;
use crate::webhooks::await_response;
use crate::{daemon_client, json};

/// Changes the password. `from_stdin`: reads the new one from the first line of the input.
pub(crate) async fn set_password(
    runtime_dir: Option<&Path>,
    node: Option<u16>,
    from_stdin: bool,
    output: OutputFormat,
    env: &Env,
) -> Result<Exit, Failure> {
    let password = if from_stdin { read_password(&mut io::stdin().lock())? } else { String::new() };
    let mut api = AccessClient::new(daemon_client::dial(Daemon::Api, runtime_dir, node, env).await?);
    let reply = await_response(api.set_password(pb::SetPasswordRequest { password })).await?;
    // With `-o name`, scripts get the password itself.
    json::print(
        output,
        &serde_json::json!({ "name": reply.name, "password": reply.password }),
        vec![reply.password.as_str()],
        || format_reply(&reply),
    )
}

pub(crate) fn read_password(input: &mut impl io::BufRead) -> Result<String, Failure> {
    let mut line = String::new();
    input.read_line(&mut line)?;
    let password = line.trim_end_matches(['\n', '\r']);
    if password.is_empty() {
        Err(Failure::new(Exit::Usage, "the first line of the input is empty"))
    } else {
        Ok(password.to_owned())
    }
}

fn format_reply(reply: &pb::SetPasswordReply) -> String {
    let pb::SetPasswordReply { name, password } = reply;
    if password.is_empty() {
        format!("{name} has the new password; all sessions of {name} have ended")
    } else {
        format!("{name} signs in with {password} from now on; it is not shown again. All sessions of {name} have ended")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_password_from_first_line() {
        for (input, password) in [("my own \n", "my own "), ("a\r\nb", "a"), ("a", "a")] {
            assert_eq!(read_password(&mut input.as_bytes()).unwrap(), password);
        }
        assert!(read_password(&mut "\nb".as_bytes()).is_err() && read_password(&mut "".as_bytes()).is_err());
    }
}
