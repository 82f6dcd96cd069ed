//! Keys that identify a problem while it lasts. Their texts are part of alerts and of the file that tracks them, so
//! they must not change.

use std::fmt;

/// Kind of a problem, with the name of what has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProblemKey {
    Process(String),
    WebhookLag(String),
    DeadLetters(String),
    Plugin(String),
    NodeUnreachable,
    LostEntries,
    NoClients,
    NodeBlocked,
    NodeSlow,
    NoQuorum,
    ShardsStopped,
    ClusterSplit,
    EventsLost,
    Hook,
    Datasource,
    Disk,
    Backup,
    Supervisor,
    ConfigRefused,
    PendingSettings,
    PendingRestart,
    TokenAuthDisabled,
}

impl ProblemKey {
    /// Reads a stored key. `None`: a key of another release.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let named = |prefix: &str, key: fn(String) -> Self| text.strip_prefix(prefix).map(|name| key(name.to_owned()));
        Some(match text {
            "node" => Self::NodeUnreachable,
            "copy" => Self::LostEntries,
            "clients" => Self::NoClients,
            "waits" => Self::NodeBlocked,
            "majority" => Self::NoQuorum,
            "slow" => Self::NodeSlow,
            "shards" => Self::ShardsStopped,
            "split" => Self::ClusterSplit,
            "lost events" => Self::EventsLost,
            "hook" => Self::Hook,
            "datasource" => Self::Datasource,
            "disk" => Self::Disk,
            "backup" => Self::Backup,
            "supervisor" => Self::Supervisor,
            "configuration" => Self::ConfigRefused,
            "settings" => Self::PendingSettings,
            "news" => Self::PendingRestart,
            "logins" => Self::TokenAuthDisabled,
            _ => named("process ", Self::Process)
                .or_else(|| named("webhook ", Self::WebhookLag))
                .or_else(|| named("dead letters ", Self::DeadLetters))
                .or_else(|| named("plugin ", Self::Plugin))?,
        })
    }

    /// Returns whether the problem belongs to the whole cluster. Then the next serving node finds it too.
    pub(crate) fn is_cluster_wide(&self) -> bool {
        matches!(
            self,
            Self::Backup
                | Self::ShardsStopped
                | Self::ClusterSplit
                | Self::TokenAuthDisabled
                | Self::EventsLost
                | Self::Hook
                | Self::Datasource
                | Self::WebhookLag(_)
                | Self::DeadLetters(_)
                | Self::Plugin(_)
        )
    }
}

impl fmt::Display for ProblemKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Process(name) => return write!(f, "process {name}"),
            Self::WebhookLag(name) => return write!(f, "webhook {name}"),
            Self::DeadLetters(name) => return write!(f, "dead letters {name}"),
            Self::Plugin(name) => return write!(f, "plugin {name}"),
            Self::NodeUnreachable => "node",
            Self::LostEntries => "copy",
            Self::NoClients => "clients",
            Self::NodeBlocked => "waits",
            Self::NoQuorum => "majority",
            Self::NodeSlow => "slow",
            Self::ShardsStopped => "shards",
            Self::ClusterSplit => "split",
            Self::EventsLost => "lost events",
            Self::Hook => "hook",
            Self::Datasource => "datasource",
            Self::Disk => "disk",
            Self::Backup => "backup",
            Self::Supervisor => "supervisor",
            Self::ConfigRefused => "configuration",
            Self::PendingSettings => "settings",
            Self::PendingRestart => "news",
            Self::TokenAuthDisabled => "logins",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_keys_round_trip() {
        let keys = "process api@0,webhook crm,dead letters crm,plugin wk.filter,node,copy,clients,waits,majority,hook,\
                    datasource,disk,backup,supervisor,configuration,settings,news,logins,slow,shards,split";
        for text in keys.split(',') {
            assert_eq!(ProblemKey::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(ProblemKey::parse("weather"), None);
    }
}
