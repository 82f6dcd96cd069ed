//! `wkctl plugins` and `wkctl plugin`: shows and changes plugins. The plugin host answers.

mod show;

use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use wk_config::Env;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;
use wk_rpc::clock::unix_ms;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, Exit};

use crate::cli::{Output, PluginCommand};
use crate::failure::Failure;
use crate::paint::Paint;
use crate::{daemon, json};

/// Timeout for one answer. The plugin may have to end first.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Timeout for the download of a program.
const INSTALL_WITHIN: Duration = Duration::from_secs(600);
/// Log lines of each plugin in the list of all plugins.
const LINES_SHOWN: u32 = 3;

pub(crate) type Host = HostClient<Channel>;

pub(crate) async fn host(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Result<Host, Failure> {
    let channel = daemon::dial(Daemon::PluginHost, runtime, node, env).await?;
    Ok(HostClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Plugin ids and states, for shell completion. Empty if the plugin host does not answer.
pub(crate) async fn names(runtime: Option<&Path>, node: Option<u16>, env: &Env) -> Vec<(String, String)> {
    let Ok(mut host) = host(runtime, node, env).await else { return Vec::new() };
    let plugins = host.list(pb::ListRequest::default()).await.map(|reply| reply.into_inner().plugins).unwrap_or_default();
    plugins.iter().map(|plugin| (show::name(plugin).to_owned(), show::state(plugin).to_owned())).collect()
}

/// `wkctl plugins`.
pub(crate) async fn list(mut host: Host, output: Output, paint: Paint) -> Result<Exit, Failure> {
    let plugins = answer(host.list(pb::ListRequest::default())).await?.plugins;
    let mut logs = Vec::new();
    for plugin in &plugins {
        let request = pb::LogRequest { no: show::name(plugin).to_owned(), lines: LINES_SHOWN };
        // A plugin that was started by hand has no log here.
        logs.push(host.log(request).await.map(|reply| reply.into_inner().lines).unwrap_or_default());
    }
    let shown: Vec<_> = plugins.iter().zip(logs).collect();
    let value = shown.iter().map(|(plugin, lines)| show::value(plugin, lines)).collect();
    let names = plugins.iter().map(show::name).collect();
    json::print(output, &value, names, || show::table(&shown, unix_ms(), paint))
}

/// `wkctl plugin …`.
pub(crate) async fn run(mut host: Host, command: &PluginCommand, output: Output) -> Result<Exit, Failure> {
    match command {
        PluginCommand::Install { url } => {
            let name = within(INSTALL_WITHIN, host.install(pb::InstallRequest { url: url.clone() })).await?.name;
            json::done(output, &format!("{name} is installed"))
        }
        PluginCommand::Configure { plugin, pairs } => configure(host, plugin, pairs, output).await,
        PluginCommand::Restart { plugin } => {
            let known = find(&mut host, plugin).await?;
            if !known.no.is_empty() && !known.enabled {
                answer(host.enable(pb::EnableRequest { no: known.no, enabled: true })).await?;
            } else {
                answer(host.restart(pb::RestartRequest { no: plugin.clone() })).await?;
            }
            json::done(output, &format!("{plugin} has started"))
        }
        PluginCommand::Stop { plugin } => {
            answer(host.enable(pb::EnableRequest { no: plugin.clone(), enabled: false })).await?;
            json::done(output, &format!("{plugin} is stopped until `wkctl plugin restart {plugin}`"))
        }
        PluginCommand::Remove { plugin, purge } => {
            answer(host.uninstall(pb::UninstallRequest { no: plugin.clone(), purge: *purge })).await?;
            json::done(output, &format!("{plugin} is removed{}", if *purge { " with its data" } else { "; its data stay" }))
        }
        PluginCommand::Log { plugin, lines } => {
            let lines = answer(host.log(pb::LogRequest { no: plugin.clone(), lines: *lines })).await?.lines;
            if lines.is_empty() && output != Output::Json && output != Output::Yaml {
                return Ok(Exit::Done);
            }
            json::print(output, &lines.iter().cloned().collect(), lines.iter().map(String::as_str).collect(), || lines.join("\n"))
        }
        // INVARIANT: commands about stored messages are handled by `webhooks`.
        PluginCommand::Dead { .. } | PluginCommand::RetryDead { .. } | PluginCommand::Skip { .. } | PluginCommand::Replay { .. } => {
            Ok(Exit::Bug)
        }
    }
}

async fn find(host: &mut Host, no: &str) -> Result<pb::Plugin, Failure> {
    let found = answer(host.list(pb::ListRequest { no: no.to_owned() })).await?.plugins.pop();
    found.ok_or_else(|| Failure::new(Exit::Unknown, format!("there is no plugin {no}: `wkctl plugins` lists them")))
}

/// Changes the given keys and keeps the others. Without any keys, shows the configuration.
async fn configure(mut host: Host, no: &str, pairs: &[(String, String)], output: Output) -> Result<Exit, Failure> {
    let plugin = find(&mut host, no).await?;
    let mut config: Map<String, Value> = serde_json::from_str(&plugin.config).unwrap_or_default();
    if pairs.is_empty() {
        let value = Value::Object(config.clone());
        let names = plugin.template.iter().map(|field| field.name.as_str()).collect();
        return json::print(output, &value, names, || show::settings(&plugin, &config));
    }
    for (key, text) in pairs {
        if !plugin.template.is_empty() && !plugin.template.iter().any(|field| field.name == *key) {
            let known: Vec<_> = plugin.template.iter().map(|field| field.name.as_str()).collect();
            return Err(Failure::new(Exit::Usage, format!("{no} has no key {key:?}: it has {}", known.join(", "))));
        }
        if text.is_empty() {
            config.remove(key);
        } else {
            // The plugin host converts the value to the type that the plugin expects.
            config.insert(key.clone(), Value::String(text.clone()));
        }
    }
    let request = pb::ConfigureRequest { no: plugin.no.clone(), config: Value::Object(config).to_string() };
    let pushed = answer(host.configure(request)).await?.pushed;
    json::done(output, &format!("{no} is configured{}", if pushed { "" } else { "; the change applies when it connects" }))
}

async fn answer<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    within(ANSWER_WITHIN, call).await
}

async fn within<T>(time: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    let silent = || Failure::new(Exit::Unreachable, format!("the plugin host does not answer within {} s", time.as_secs()));
    let answer = tokio::time::timeout(time, call).await.map_err(|_| silent())?;
    answer.map(Response::into_inner).map_err(|status| {
        let exit = match status.code() {
            Code::NotFound => Exit::Unknown,
            Code::InvalidArgument | Code::FailedPrecondition => Exit::Usage,
            Code::DeadlineExceeded | Code::Aborted => Exit::Incomplete,
            Code::Unavailable | Code::Cancelled | Code::Unknown => Exit::Unreachable,
            _ => Exit::Bug,
        };
        Failure::new(exit, status.message())
    })
}
