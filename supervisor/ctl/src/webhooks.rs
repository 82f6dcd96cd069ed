//! `wkctl webhooks` and `wkctl webhook`: shows endpoints, waiting messages and *dead letters* (events whose delivery was given up). The
//! data comes from the api.

mod show;

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use tonic::transport::Channel;
use tonic::{Code as Grpc, Response, Status};
use wk_config::Env;
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_client::WebhooksClient;
use wk_proto::cluster::v1::{self as cluster, Code};
use wk_rpc::clock::unix_ms;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_rpc::status::code_of;
use wk_types::{Daemon, Exit};

use crate::cli::{Output, WebhookCommand};
use crate::failure::Failure;
use crate::paint::Paint;
use crate::{daemon, json};
pub(crate) use show::printable;

/// Timeout for one answer. A request to a backend that hangs ends after 30 s.
const ANSWER_WITHIN: Duration = Duration::from_secs(45);
/// Dead letters in one answer.
const DEAD_PAGE: u32 = 200;

pub(crate) type Api = WebhooksClient<Channel>;

pub(crate) async fn api(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<Api, Failure> {
    let channel = daemon::dial(Daemon::Api, runtime, node, env).await?;
    Ok(WebhooksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Connects to the plugin host. It has the same service for plugins that receive stored messages.
pub(crate) async fn of_plugins(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<Api, Failure> {
    let channel = daemon::dial(Daemon::PluginHost, runtime, node, env).await?;
    Ok(WebhooksClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Names and states, for completion. Empty if the api does not answer.
pub(crate) async fn names(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Vec<(String, String)> {
    let Ok(mut api) = api(runtime, node, env).await else { return Vec::new() };
    let endpoints = api.list(pb::ListRequest {}).await.map(|reply| reply.into_inner().endpoints).unwrap_or_default();
    endpoints.into_iter().map(|endpoint| (endpoint.name.clone(), show::state(&endpoint, now_ms()))).collect()
}

/// `wkctl webhooks`.
pub(crate) async fn list(mut api: Api, output: Output, paint: Paint) -> Result<Exit, Failure> {
    let endpoints = answer(api.list(pb::ListRequest {})).await?.endpoints;
    let value = endpoints.iter().map(show::endpoint).collect();
    let names = endpoints.iter().map(|endpoint| endpoint.name.as_str()).collect();
    json::print(output, &value, names, || show::table(&endpoints, now_ms(), paint))
}

/// `wkctl webhook …`, and the commands of `wkctl plugin …` about stored messages.
pub(crate) async fn run(mut api: Api, command: &WebhookCommand, output: Output) -> Result<Exit, Failure> {
    match command {
        WebhookCommand::Test { webhook } => {
            let reply = answer(api.test(pb::TestRequest { name: webhook.clone() })).await?;
            tested(webhook, &reply, output)
        }
        WebhookCommand::Dead { webhook, forget: false } => dead(api, webhook, output).await,
        WebhookCommand::Dead { webhook, forget: true } => {
            let letters = answer(api.forget_dead(pb::ForgetDeadRequest { name: webhook.clone(), upto: None })).await?.letters;
            finish(
                output,
                &serde_json::json!({ "forgotten": letters }),
                &format!("{letters} dead letters of {webhook} are forgotten"),
                true,
            )
        }
        WebhookCommand::RetryDead { webhook } => retry_dead(api, webhook, output).await,
        WebhookCommand::Skip { webhook } => {
            let reply = answer(api.skip(pb::SkipRequest { name: webhook.clone() })).await?;
            let value = serde_json::json!({ "passed_over": reply.waiting, "oldest_ms": reply.oldest_ms });
            finish(output, &value, &show::skipped(webhook, &reply, now_ms()), true)
        }
        WebhookCommand::Replay { webhook, from } => {
            let from_ms = from.unwrap_or(0);
            let reply = answer(api.replay(pb::ReplayRequest { name: webhook.clone(), from_ms })).await?;
            let value = serde_json::json!({ "from_ms": reply.from_ms });
            finish(output, &value, &show::replayed(webhook, from_ms, &reply), true)
        }
    }
}

/// Prints all dead letters, oldest first. For programs, prints one object a line.
async fn dead(mut api: Api, webhook: &str, output: Output) -> Result<Exit, Failure> {
    let (mut after, mut rows) = (None, Vec::new());
    loop {
        let request = cluster::DeadRequest { endpoint: webhook.to_owned(), after: after.take(), limit: DEAD_PAGE };
        let page = answer(api.dead(request)).await?;
        after = page.letters.last().and_then(|letter| letter.key.clone());
        for letter in &page.letters {
            match output {
                Output::Json | Output::Yaml => writeln!(io::stdout(), "{}", json::of_stream(&show::letter(letter), output))?,
                Output::Name => writeln!(io::stdout(), "{}", show::number(letter))?,
                Output::Table => rows.push(show::letter_row(letter)),
            }
        }
        if !page.more || after.is_none() {
            break;
        }
    }
    if output == Output::Table {
        writeln!(io::stdout(), "{}", show::letters(webhook, rows))?;
    }
    Ok(Exit::Done)
}

/// Sends all pages of dead letters once, or stops when the endpoint is down.
async fn retry_dead(mut api: Api, webhook: &str, output: Output) -> Result<Exit, Failure> {
    let mut sum = pb::RetryDeadReply::default();
    loop {
        let request = pb::RetryDeadRequest { name: webhook.to_owned(), after: sum.next.take() };
        let reply = answer(api.retry_dead(request)).await?;
        sum = pb::RetryDeadReply {
            taken: sum.taken + reply.taken,
            refused: sum.refused + reply.refused,
            gone: sum.gone + reply.gone,
            error: if reply.error.is_empty() { sum.error } else { reply.error },
            ..reply
        };
        if sum.next.is_none() {
            break;
        }
    }
    let value = serde_json::json!({ "taken": sum.taken, "refused": sum.refused, "gone": sum.gone, "down": sum.down, "error": sum.error });
    finish(output, &value, &show::retried(webhook, &sum), sum.refused == 0 && !sum.down)
}

/// Prints the result of a test.
pub(crate) fn tested(name: &str, reply: &pb::TestReply, output: Output) -> Result<Exit, Failure> {
    let value = serde_json::json!({ "taken": reply.taken, "error": reply.error, "took_ms": reply.took_ms });
    finish(output, &value, &show::tested(name, reply), reply.taken)
}

/// Prints the result. `done` is false if a backend did not accept something, and then the command fails.
fn finish(output: Output, value: &serde_json::Value, text: &str, done: bool) -> Result<Exit, Failure> {
    match output {
        Output::Table if !done => return Err(Failure::new(Exit::Incomplete, text)),
        Output::Name => {}
        _ => writeln!(io::stdout(), "{}", json::line(output, value, text, ""))?,
    }
    Ok(if done { Exit::Done } else { Exit::Incomplete })
}

/// Waits for the answer to one call.
pub(crate) async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    match tokio::time::timeout(ANSWER_WITHIN, call).await {
        Ok(answer) => answer.map(Response::into_inner).map_err(|status| failure(&status)),
        Err(_) => Err(Failure::new(Exit::Unreachable, format!("the api does not answer within {} s", ANSWER_WITHIN.as_secs()))),
    }
}

fn failure(status: &Status) -> Failure {
    let message = status.message();
    match (status.code(), code_of(status)) {
        (Grpc::NotFound, _) => Failure::new(Exit::Unknown, message),
        (Grpc::InvalidArgument | Grpc::FailedPrecondition, None) => Failure::new(Exit::Usage, message),
        (Grpc::Unimplemented, _) => Failure::new(
            Exit::Bug,
            "the daemon that runs is older than this wkctl and does not know the command: `wkctl roll api plugin-host`",
        ),
        (_, Some(Code::NotReady | Code::Overloaded | Code::NoLeader)) => {
            Failure::new(Exit::Temporary, format!("{message}; try again later"))
        }
        (Grpc::Unavailable | Grpc::Cancelled | Grpc::Unknown, _) => {
            Failure::new(Exit::Unreachable, format!("the api does not answer ({message}): look at `wkctl why api`"))
        }
        _ => Failure::new(Exit::Bug, format!("the api answered: {message}")),
    }
}

fn now_ms() -> u64 {
    u64::try_from(unix_ms()).unwrap_or(0)
}
