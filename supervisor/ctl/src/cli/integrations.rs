//! Command lines for plugins, webhooks and receivers of alerts.

use clap::Subcommand;

use crate::time_arg::parse_past_time;

/// Commands about one plugin.
#[derive(Debug, Subcommand)]
pub(crate) enum PluginCommand {
    /// Lists the plugins, like `wkctl plugins`
    #[command(alias = "ls")]
    List,
    /// Downloads a plugin into the plugin folder and starts it
    Install {
        /// URL; ${os} and ${arch} are replaced with the values of this machine; append #sha256=… to verify the download
        url: String,
    },
    /// Changes the configuration of a plugin at once; without KEY=VALUE, shows it
    Configure {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
        /// Keys to set; an empty value unsets the key
        #[arg(value_name = "KEY=VALUE", value_parser = parse_key_value)]
        pairs: Vec<(String, String)>,
        /// Reads the value of this key from the first line of the input; keeps a secret out of the shell history
        #[arg(long, value_name = "KEY")]
        stdin: Option<String>,
    },
    /// Restarts a plugin, or starts one that was stopped
    Restart {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
    },
    /// Stops a plugin until `wkctl plugin restart`
    Stop {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
    },
    /// Stops a plugin and deletes its program and configuration
    Remove {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
        /// Delete its data too
        #[arg(long)]
        purge: bool,
    },
    /// Shows the last log lines of a plugin
    Log {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
        /// Number of lines, at most 200
        #[arg(short = 'n', long, default_value_t = 100)]
        lines: u32,
    },
    /// Shows dead letters: stored messages that the plugin refused repeatedly, or that expired
    Dead {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
        /// Delete the dead letters
        #[arg(long)]
        forget: bool,
    },
    /// Sends dead letters again, oldest first; exit code 5 if some are not accepted
    RetryDead {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
    },
    /// Skips the plugin's backlog of stored messages, so that it gets new ones at once
    Skip {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
    },
    /// Sends stored messages to a plugin again, in parallel with new ones
    Replay {
        /// Plugin id, as `wkctl plugins` shows it
        plugin: String,
        /// Where to begin: an age (2h) or a time (2026-05-01 08:00, with or without a time zone); default: the oldest
        /// stored message
        #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
        from: Option<u64>,
    },
}

impl PluginCommand {
    /// Converts a command about stored messages into the matching webhook command. Plugins receive stored messages like
    /// webhooks do.
    pub(crate) fn to_webhook_command(&self) -> Option<WebhookCommand> {
        Some(match self {
            Self::Dead { plugin, forget } => WebhookCommand::Dead { webhook: endpoint_name(plugin), forget: *forget },
            Self::RetryDead { plugin } => WebhookCommand::RetryDead { webhook: endpoint_name(plugin) },
            Self::Skip { plugin } => WebhookCommand::Skip { webhook: endpoint_name(plugin) },
            Self::Replay { plugin, from } => WebhookCommand::Replay { webhook: endpoint_name(plugin), from: *from },
            _ => return None,
        })
    }
}

fn endpoint_name(plugin: &str) -> String {
    format!("plugin:{plugin}")
}

/// Commands about one webhook.
#[derive(Debug, Subcommand)]
pub(crate) enum WebhookCommand {
    /// Lists the webhooks, like `wkctl webhooks`
    #[command(alias = "ls")]
    List,
    /// Sends a request without events; exit code 5 if it is not accepted
    Test {
        /// Name, as `wkctl webhooks` shows it
        webhook: String,
    },
    /// Shows dead letters: events that the backend refused repeatedly, or that expired
    Dead {
        /// Name, as `wkctl webhooks` shows it
        webhook: String,
        /// Delete the dead letters
        #[arg(long)]
        forget: bool,
    },
    /// Sends dead letters again, oldest first; exit code 5 if some are not accepted
    RetryDead {
        /// Name, as `wkctl webhooks` shows it
        webhook: String,
    },
    /// Skips the backlog, so that new messages are sent at once
    Skip {
        /// Name, as `wkctl webhooks` shows it
        webhook: String,
    },
    /// Sends old messages again, in parallel with new ones, and marks them with the header `webhook-replay: 1`
    Replay {
        /// Name, as `wkctl webhooks` shows it
        webhook: String,
        /// Where to begin: an age (2h) or a time (2026-05-01 08:00, with or without a time zone); default: the oldest
        /// stored message
        #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
        from: Option<u64>,
    },
}

/// Commands about one receiver of alerts.
#[derive(Debug, Subcommand)]
pub(crate) enum AlertCommand {
    /// Lists the receivers, like `wkctl alerts`
    #[command(alias = "ls")]
    List,
    /// Sends a test message; exit code 5 if it is not accepted
    Test {
        /// Name, as `wkctl alerts` shows it
        receiver: String,
    },
}

fn parse_key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
