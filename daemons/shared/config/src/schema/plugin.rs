//! Plugins.

use std::time::Duration;

use super::{TIME_MAX, millis, secs};
use crate::reload::{API, CHANNEL, CLUSTER, PLUGIN_HOST, restart};
use crate::value::{ByteSize, ListItem, Secret, SecretUrl, named_enum};

named_enum! {
    /// Order in which plugins see a message.
    PluginOrder {
        /// The plugin with the largest priority is first.
        #[default]
        Desc = "desc",
        /// The plugin with the smallest priority is first, as in the original up to 2.2.
        Legacy = "legacy",
    }
}

section! {
    /// Plugins.
    Plugin {
        /// True: programs in the plugin folder are started.
        enable: bool = true, "enable" => restart(CHANNEL | PLUGIN_HOST);
        /// True: programs that are added, replaced or removed later are started, restarted or stopped.
        hot_reload: bool = true, "hotReload" => restart(CHANNEL | PLUGIN_HOST);
        /// Maximum time for a plugin to stop.
        stop_timeout: Duration = secs(5), "stopTimeout", millis(100)..=secs(60) => restart(CHANNEL | PLUGIN_HOST);
        /// Memory limit of each plugin. A plugin that exceeds it is restarted.
        memory: ByteSize = ByteSize::gib(1), "memory", ByteSize::mib(16)..=ByteSize::gib(1024)
            => restart(CHANNEL | PLUGIN_HOST);
        /// Memory limits of single plugins, each as `<id>=<size>`.
        memory_of: Vec<PluginMemoryLimit> = Vec::new(), "memoryOf" => restart(CHANNEL | PLUGIN_HOST);
        /// Environment variables for plugins, as `<name>=<value>`.
        env: Vec<EnvVar> = Vec::new(), "env" => restart(CHANNEL | PLUGIN_HOST);
        /// Timeout for one plugin to check a message before it is sent.
        timeout: Duration = secs(1), "timeout", millis(10)..=TIME_MAX => restart(CHANNEL | PLUGIN_HOST);
        /// Timeout for all plugins together to check a message before it is sent.
        send_budget: Duration = secs(2), "sendBudget", millis(10)..=secs(4) => restart(CHANNEL | PLUGIN_HOST);
        /// Order in which plugins are asked. `desc`: the largest priority first. `legacy`: the smallest first.
        order: PluginOrder = PluginOrder::Desc, "order" => restart(CHANNEL | PLUGIN_HOST);
        /// True: a message is sent even if a plugin fails to answer. False: it is refused with reason 15.
        fail_open: bool = false, "failOpen" => restart(CHANNEL | PLUGIN_HOST);
        /// Ids of required plugins. While one of them is unavailable, all messages are refused with reason 15.
        required: Vec<String> = Vec::new(), "required" => restart(CHANNEL | PLUGIN_HOST);
        /// A bot is a user for whom a plugin answers. True: bots also answer other bots, so two of them may answer each
        /// other forever.
        bot_to_bot: bool = false, "botToBot" => restart(CHANNEL | PLUGIN_HOST);
        /// Maximum time that a plugin needs to handle a message to one of its bots. A plugin gets at most 1,800
        /// messages within this time, and further ones wait.
        receive_time: Duration = secs(10), "receiveTime", millis(1)..=secs(3600) => restart(CHANNEL | PLUGIN_HOST);
        /// Maximum time for a new plugin process to warm up before it is called.
        warmup: Duration = secs(3), "warmup", millis(0)..=secs(600) => restart(CHANNEL | PLUGIN_HOST);
        /// Maximum size of a frame to or from a plugin.
        max_frame: ByteSize = ByteSize::mib(16), "maxFrame", ByteSize::mib(1)..=ByteSize::mib(24)
            => restart(CHANNEL | PLUGIN_HOST);
        /// Folder with the programs of the plugins; not set: `<rootDir>/plugins`.
        dir: String = String::new(), "dir" => restart(CLUSTER | API | CHANNEL | PLUGIN_HOST);
        /// Folder with a data folder for each plugin; not set: `<dir>/plugindata`.
        sandbox_dir: String = String::new(), "sandboxDir" => restart(CLUSTER | CHANNEL | PLUGIN_HOST);
        /// Socket to which plugins connect; not set: inside the runtime folder.
        socket_path: String = String::new(), "socketPath" => restart(CHANNEL | PLUGIN_HOST);
        /// URLs of plugins that are installed at the start.
        install: Vec<SecretUrl> = Vec::new(), "install" => restart(CHANNEL | PLUGIN_HOST);
    }
}

/// Memory limit of one plugin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginMemoryLimit {
    /// Id ("number") of the plugin, such as `wk.plugin.search`.
    pub plugin_no: String,
    /// Memory limit.
    pub bytes: ByteSize,
}

impl ListItem for PluginMemoryLimit {
    const ALLOWED: &'static str = "plugins with a size each, such as wk.plugin.search=4GB";
    fn parse(text: &str) -> Option<Self> {
        let (plugin_no, size) = text.rsplit_once('=')?;
        let bytes = ByteSize::parse(size.trim()).filter(|bytes| *bytes >= ByteSize::mib(16))?;
        let plugin_no = plugin_no.trim();
        if plugin_no.is_empty() {
            return None;
        }
        Some(Self { plugin_no: plugin_no.to_owned(), bytes })
    }
    fn show(&self) -> String {
        format!("{}={}", self.plugin_no, self.bytes.0)
    }
}

/// Environment variable. Its value may be a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvVar {
    /// Name.
    pub name: String,
    /// Value.
    pub value: Secret,
}

impl ListItem for EnvVar {
    const ALLOWED: &'static str = "variables as NAME=value";
    const SECRET: bool = true;
    fn parse(text: &str) -> Option<Self> {
        let (name, value) = text.split_once('=')?;
        let name = name.trim();
        if name.is_empty() {
            return None;
        }
        Some(Self { name: name.to_owned(), value: Secret::new(value) })
    }
    fn show(&self) -> String {
        format!("{}={}", self.name, self.value.expose())
    }
}
