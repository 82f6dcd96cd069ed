//! `wkctl webhooks` and `wkctl webhook`: shows endpoints, waiting messages and *dead letters* (events whose delivery
//! was given up). The data comes from the api.

mod display;

use std::io::{self, Write};
use std::time::Duration;

use tonic::{Code as GrpcCode, Response, Status};
use wk_os::clock::unix_ms_u64;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_client::WebhooksClient;
use wk_proto::cluster::v1::{self as cluster, Code};
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::code_from_status;
use wk_types::{Daemon, Exit};

use crate::cli::{OutputFormat, WebhookCommand};
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::paint::Paint;
use crate::{daemon_client, json};
pub(crate) use display::sanitize;

/// Timeout for one response. A request to a backend that hangs ends after 30 s.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
const DEAD_LETTER_PAGE_SIZE: u32 = 200;

pub(crate) type ApiClient = WebhooksClient<DaemonChannel>;

pub(crate) async fn connect(node: NodeSelector<'_>) -> Result<ApiClient, Failure> {
    let channel = daemon_client::dial(Daemon::Api, node).await?;
    Ok(WebhooksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Connects to the plugin host. It has the same service for plugins that receive stored messages.
pub(crate) async fn connect_plugin_host(node: NodeSelector<'_>) -> Result<ApiClient, Failure> {
    let channel = daemon_client::dial(Daemon::PluginHost, node).await?;
    Ok(WebhooksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Names and states, for completion. Empty if the api does not answer.
pub(crate) async fn completion_names(node: NodeSelector<'_>) -> Vec<(String, String)> {
    let Ok(mut api) = connect(node).await else { return Vec::new() };
    let endpoints = api.list(pb::ListRequest {}).await.map(|reply| reply.into_inner().endpoints).unwrap_or_default();
    endpoints
        .into_iter()
        .map(|endpoint| (endpoint.name.clone(), display::state_with_duration(&endpoint, unix_ms_u64())))
        .collect()
}

/// `wkctl webhooks`.
pub(crate) async fn list(mut api: ApiClient, output: OutputFormat, paint: Paint) -> Result<Exit, Failure> {
    let endpoints = await_response(api.list(pb::ListRequest {})).await?.endpoints;
    let value = endpoints.iter().map(display::endpoint_json).collect();
    let names = endpoints.iter().map(|endpoint| endpoint.name.as_str()).collect();
    json::print(output, &value, names, || display::render_table(&endpoints, unix_ms_u64(), paint))
}

/// `wkctl webhook …`, and the commands of `wkctl plugin …` about stored messages.
pub(crate) async fn run(mut api: ApiClient, command: &WebhookCommand, output: OutputFormat) -> Result<Exit, Failure> {
    match command {
        // INVARIANT: the caller handles the list.
        WebhookCommand::List => Ok(Exit::Bug),
        WebhookCommand::Test { webhook } => {
            let reply = await_response(api.test(pb::TestRequest { name: webhook.clone() })).await?;
            print_test_result(webhook, &reply, output)
        }
        WebhookCommand::Dead { webhook, forget: false } => print_dead_letters(api, webhook, output).await,
        WebhookCommand::Dead { webhook, forget: true } => {
            let deleted = await_response(api.forget_dead(pb::ForgetDeadRequest { name: webhook.clone(), upto: None }))
                .await?
                .letters;
            print_result(
                output,
                &serde_json::json!({ "forgotten": deleted }),
                &format!("{deleted} dead letters of {webhook} were deleted"),
                true,
            )
        }
        WebhookCommand::RetryDead { webhook } => retry_dead_letters(api, webhook, output).await,
        WebhookCommand::Skip { webhook } => {
            let reply = await_response(api.skip(pb::SkipRequest { name: webhook.clone() })).await?;
            let value = serde_json::json!({ "passed_over": reply.waiting, "oldest_ms": reply.oldest_ms });
            print_result(output, &value, &display::format_skip_result(webhook, &reply, unix_ms_u64()), true)
        }
        WebhookCommand::Replay { webhook, from } => {
            let from_ms = from.unwrap_or(0);
            let reply = await_response(api.replay(pb::ReplayRequest { name: webhook.clone(), from_ms })).await?;
            let value = serde_json::json!({ "from_ms": reply.from_ms });
            print_result(output, &value, &display::format_replay_result(webhook, from_ms, &reply), true)
        }
    }
}

/// Prints all dead letters, oldest first. For programs, prints one object a line.
async fn print_dead_letters(mut api: ApiClient, webhook: &str, output: OutputFormat) -> Result<Exit, Failure> {
    let mut after = None;
    let mut rows = Vec::new();
    loop {
        let request = cluster::DeadLettersRequest {
            endpoint: webhook.to_owned(),
            after: after.take(),
            limit: DEAD_LETTER_PAGE_SIZE,
        };
        let page = await_response(api.dead(request)).await?;
        after = page.letters.last().and_then(|dead_letter| dead_letter.key.clone());
        for dead_letter in &page.letters {
            match output {
                OutputFormat::Json | OutputFormat::Yaml => {
                    writeln!(io::stdout(), "{}", json::stream_item(&display::dead_letter_json(dead_letter), output))?
                }
                OutputFormat::Name => writeln!(io::stdout(), "{}", display::dead_letter_number(dead_letter))?,
                OutputFormat::Table => rows.push(display::dead_letter_row(dead_letter)),
            }
        }
        if !page.more || after.is_none() {
            break;
        }
    }
    if output == OutputFormat::Table {
        writeln!(io::stdout(), "{}", display::dead_letter_table(webhook, rows))?;
    }
    Ok(Exit::Success)
}

/// Sends all pages of dead letters once, or stops when the endpoint is down.
async fn retry_dead_letters(mut api: ApiClient, webhook: &str, output: OutputFormat) -> Result<Exit, Failure> {
    let mut total = pb::RetryDeadReply::default();
    loop {
        let request = pb::RetryDeadRequest { name: webhook.to_owned(), after: total.next.take() };
        let reply = await_response(api.retry_dead(request)).await?;
        total = pb::RetryDeadReply {
            accepted: total.accepted + reply.accepted,
            refused: total.refused + reply.refused,
            deleted: total.deleted + reply.deleted,
            error: if reply.error.is_empty() { total.error } else { reply.error },
            ..reply
        };
        if total.next.is_none() {
            break;
        }
    }
    let value = serde_json::json!({ "taken": total.accepted, "refused": total.refused, "gone": total.deleted,
        "down": total.down, "error": total.error });
    print_result(output, &value, &display::format_retry_result(webhook, &total), total.refused == 0 && !total.down)
}

/// Prints the result of a test.
pub(crate) fn print_test_result(name: &str, reply: &pb::TestReply, output: OutputFormat) -> Result<Exit, Failure> {
    let value = serde_json::json!({ "taken": reply.accepted, "error": reply.error, "took_ms": reply.took_ms });
    print_result(output, &value, &display::format_test_result(name, reply), reply.accepted)
}

/// Prints the result. `succeeded` is false if a backend did not accept something, and then the command fails.
fn print_result(output: OutputFormat, value: &serde_json::Value, text: &str, succeeded: bool) -> Result<Exit, Failure> {
    match output {
        OutputFormat::Table if !succeeded => return Err(Failure::new(Exit::Incomplete, text)),
        OutputFormat::Name => {}
        _ => writeln!(io::stdout(), "{}", json::render_line(output, value, text, ""))?,
    }
    Ok(if succeeded { Exit::Success } else { Exit::Incomplete })
}

/// Waits for the response to one call.
pub(crate) async fn await_response<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    match tokio::time::timeout(RESPONSE_TIMEOUT, call).await {
        Ok(response) => response.map(Response::into_inner).map_err(|status| status_failure(&status)),
        Err(_) => Err(Failure::new(
            Exit::Unreachable,
            format!("the api does not answer within {} s", RESPONSE_TIMEOUT.as_secs()),
        )),
    }
}

fn status_failure(status: &Status) -> Failure {
    let message = status.message();
    match (status.code(), code_from_status(status)) {
        (GrpcCode::PermissionDenied, _) => Failure::new(Exit::Denied, message),
        (GrpcCode::NotFound, _) => Failure::new(Exit::NotFound, message),
        (GrpcCode::InvalidArgument | GrpcCode::FailedPrecondition, None) => Failure::new(Exit::Usage, message),
        (GrpcCode::Unimplemented, _) => Failure::new(
            Exit::Bug,
            "the running daemon is older than this wkctl and does not know the command: run `wkctl roll api \
             plugin-host`",
        ),
        (_, Some(Code::NotReady | Code::Overloaded | Code::NoLeader)) => {
            Failure::new(Exit::Temporary, format!("{message}; try again later"))
        }
        (GrpcCode::Unavailable | GrpcCode::Cancelled | GrpcCode::Unknown, _) => {
            Failure::new(Exit::Unreachable, format!("the api does not answer ({message}): look at `wkctl why api`"))
        }
        _ => Failure::new(Exit::Bug, format!("the api answered: {message}")),
    }
}
