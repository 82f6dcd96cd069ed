//! `wkctl plugins` and `wkctl plugin`: shows and changes plugins. The plugin host answers.

mod display;

use std::time::Duration;

use serde_json::{Map, Value};
use tokio::time::{Instant, sleep};
use tonic::{Code, Response, Status};
use wk_os::clock::unix_ms;
use wk_proto::plugin::v1 as pb;
use wk_proto::plugin::v1::host_client::HostClient;
use wk_rpc::limits::MESSAGE_BYTES_MAX;
use wk_types::{Daemon, Exit};

use crate::cli::{OutputFormat, PluginCommand};
use crate::daemon_client::DaemonChannel;
use crate::discovery::NodeSelector;
use crate::failure::Failure;
use crate::paint::Paint;
use crate::{daemon_client, json, prompt};

/// Timeout for one response. The plugin may have to end first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the download of a program.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Time that a change of settings waits for an unknown plugin, whose file may have just been put into the folder.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval at which such a plugin is looked up.
const REGISTRATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Log lines of each plugin in the list of all plugins.
const LOG_TAIL_LINES: u32 = 3;

pub(crate) type PluginHostClient = HostClient<DaemonChannel>;

pub(crate) async fn connect(node: NodeSelector<'_>) -> Result<PluginHostClient, Failure> {
    let channel = daemon_client::dial(Daemon::PluginHost, node).await?;
    Ok(HostClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Plugin ids and states, for shell completion. Empty if the plugin host does not answer.
pub(crate) async fn completion_names(node: NodeSelector<'_>) -> Vec<(String, String)> {
    let Ok(mut host) = connect(node).await else { return Vec::new() };
    let plugins =
        host.list(pb::ListRequest::default()).await.map(|reply| reply.into_inner().plugins).unwrap_or_default();
    plugins
        .iter()
        .map(|plugin| (display::plugin_name(plugin).to_owned(), display::state_label(plugin).to_owned()))
        .collect()
}

/// `wkctl plugins`.
pub(crate) async fn list(mut host: PluginHostClient, output: OutputFormat, paint: Paint) -> Result<Exit, Failure> {
    let plugins = await_response(host.list(pb::ListRequest::default())).await?.plugins;
    let mut logs = Vec::new();
    for plugin in &plugins {
        let request = pb::LogRequest { no: display::plugin_name(plugin).to_owned(), lines: LOG_TAIL_LINES };
        // A plugin that was started by hand has no log here.
        logs.push(host.log(request).await.map(|reply| reply.into_inner().lines).unwrap_or_default());
    }
    let with_logs: Vec<_> = plugins.iter().zip(logs).collect();
    let value = with_logs.iter().map(|(plugin, lines)| display::plugin_json(plugin, lines)).collect();
    let names = plugins.iter().map(display::plugin_name).collect();
    json::print(output, &value, names, || display::render_table(&with_logs, unix_ms(), paint))
}

/// `wkctl plugin …`.
pub(crate) async fn run(
    mut host: PluginHostClient,
    command: &PluginCommand,
    output: OutputFormat,
) -> Result<Exit, Failure> {
    match command {
        PluginCommand::Install { url } => {
            let name =
                await_with_timeout(INSTALL_TIMEOUT, host.install(pb::InstallRequest { url: url.clone() })).await?.name;
            json::print_success(output, &format!("{name} is installed"))
        }
        PluginCommand::Configure { plugin, pairs, stdin } => {
            let mut pairs = pairs.clone();
            if let Some(key) = stdin {
                // Some editors begin a file with a byte order mark.
                pairs.push((key.clone(), prompt::read_secret(key).await?.trim_start_matches('\u{feff}').to_owned()));
            }
            configure(host, plugin, &pairs, output).await
        }
        PluginCommand::Restart { plugin } => {
            let found = find_plugin(&mut host, plugin).await?;
            if !found.no.is_empty() && !found.enabled {
                await_response(host.enable(pb::EnableRequest { no: found.no, enabled: true })).await?;
            } else {
                await_response(host.restart(pb::RestartRequest { no: plugin.clone() })).await?;
            }
            json::print_success(output, &format!("{plugin} has started"))
        }
        PluginCommand::Stop { plugin } => {
            await_response(host.enable(pb::EnableRequest { no: plugin.clone(), enabled: false })).await?;
            json::print_success(output, &format!("{plugin} is stopped until `wkctl plugin restart {plugin}`"))
        }
        PluginCommand::Remove { plugin, purge } => {
            await_response(host.uninstall(pb::UninstallRequest { no: plugin.clone(), purge: *purge })).await?;
            json::print_success(
                output,
                &format!("{plugin} is removed{}", if *purge { " with its data" } else { "; its data stay" }),
            )
        }
        PluginCommand::Log { plugin, lines } => {
            let lines = await_response(host.log(pb::LogRequest { no: plugin.clone(), lines: *lines })).await?.lines;
            if lines.is_empty() && output != OutputFormat::Json && output != OutputFormat::Yaml {
                return Ok(Exit::Success);
            }
            json::print(output, &lines.iter().cloned().collect(), lines.iter().map(String::as_str).collect(), || {
                lines.join("\n")
            })
        }
        // INVARIANT: the caller handles the list, and commands about stored messages are handled by `webhooks`.
        PluginCommand::List
        | PluginCommand::Dead { .. }
        | PluginCommand::RetryDead { .. }
        | PluginCommand::Skip { .. }
        | PluginCommand::Replay { .. } => Ok(Exit::Bug),
    }
}

async fn find_plugin(host: &mut PluginHostClient, plugin_id: &str) -> Result<pb::Plugin, Failure> {
    let found = await_response(host.list(pb::ListRequest { no: plugin_id.to_owned() })).await?.plugins.pop();
    found.ok_or_else(|| {
        Failure::new(Exit::NotFound, format!("there is no plugin {plugin_id}: `wkctl plugins` lists them"))
    })
}

/// Changes the given keys and keeps the others. Without any keys, shows the configuration.
async fn configure(
    mut host: PluginHostClient,
    plugin_id: &str,
    pairs: &[(String, String)],
    output: OutputFormat,
) -> Result<Exit, Failure> {
    let deadline = Instant::now() + if pairs.is_empty() { Duration::ZERO } else { REGISTRATION_TIMEOUT };
    let plugin = loop {
        match find_plugin(&mut host, plugin_id).await {
            Err(failure) if failure.code == Exit::NotFound.code() && Instant::now() < deadline => {
                sleep(REGISTRATION_POLL_INTERVAL).await;
            }
            found => break found?,
        }
    };
    let mut config: Map<String, Value> = serde_json::from_str(&plugin.config).unwrap_or_default();
    if pairs.is_empty() {
        let value = Value::Object(config.clone());
        let names = plugin.template.iter().map(|field| field.name.as_str()).collect();
        return json::print(output, &value, names, || display::render_settings(&plugin, &config));
    }
    for (key, text) in pairs {
        if !plugin.template.is_empty() && !plugin.template.iter().any(|field| field.name == *key) {
            let known_keys: Vec<_> = plugin.template.iter().map(|field| field.name.as_str()).collect();
            return Err(Failure::new(
                Exit::Usage,
                format!("{plugin_id} has no key {key:?}: it has {}", known_keys.join(", ")),
            ));
        }
        if text.is_empty() {
            config.remove(key);
        } else {
            // The plugin host converts the value to the type that the plugin expects.
            config.insert(key.clone(), Value::String(text.clone()));
        }
    }
    let request = pb::ConfigureRequest {
        no: plugin.no.clone(),
        config: Value::Object(config).to_string(),
        texts_forbidden: false,
    };
    let is_applied = await_response(host.configure(request)).await?.pushed;
    json::print_success(
        output,
        &format!("{plugin_id} is configured{}", if is_applied { "" } else { "; the change applies when it connects" }),
    )
}

async fn await_response<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Failure> {
    await_with_timeout(RESPONSE_TIMEOUT, call).await
}

async fn await_with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Failure> {
    let Ok(response) = tokio::time::timeout(timeout, call).await else {
        let text = format!("the plugin host does not answer within {} s", timeout.as_secs());
        return Err(Failure::new(Exit::Unreachable, text));
    };
    response.map(Response::into_inner).map_err(|status| {
        let exit = match status.code() {
            Code::PermissionDenied => Exit::Denied,
            Code::NotFound => Exit::NotFound,
            Code::InvalidArgument | Code::FailedPrecondition => Exit::Usage,
            Code::DeadlineExceeded | Code::Aborted => Exit::Incomplete,
            Code::Unavailable | Code::Cancelled | Code::Unknown => Exit::Unreachable,
            _ => Exit::Bug,
        };
        Failure::new(exit, status.message())
    })
}
