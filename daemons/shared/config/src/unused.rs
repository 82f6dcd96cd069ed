//! Keys of the original that are accepted but have no effect (`docs/reference/configuration.md` §2).

/// Keys in lower case. A trailing `.` accepts the whole section.
const UNUSED_KEYS: &[&str] = &[
    "ginmode",
    "violent",
    "unittest",
    "deadlockcheck",
    "oldv1api",
    "migratestartstep",
    "timingwheeltick",
    "timingwheelsize",
    "eventpoolsize",
    "deliverymsgpoolsize",
    "handlepoolsize",
    "gopool.",
    "usermsgqueuemaxsize",
    "external.autogetexternalip",
    "auth.supertoken",
    "logger.tracemaxmsgcount",
    "logger.loki.",
    "channel.cachecount",
    "channel.createifnoexist",
    "tmpchannel.",
    "conversation.cacheexpire",
    "conversation.bytespersave",
    "conversation.savepoolsize",
    "conversation.workernum",
    "conversation.workerscaninterval",
    "messageretry.workercount",
    "streamcache.",
    "datasource.channelinfoon",
    "agent.webhook.maxpushcount",
    "cluster.tickinterval",
    "cluster.heartbeatintervaltick",
    "cluster.electionintervaltick",
    "cluster.channeldestoryafteridletick",
    "cluster.channelreactorsubcount",
    "cluster.slotreactorsubcount",
    "db.",
    "trace.servicename",
    "trace.servicehostname",
    "reactor.",
    "corereactor.",
    "deliver.",
];

/// Keys that are in the schema but have no effect. Other such keys are marked in the shipped `wukongim.yaml`.
pub(crate) const UNUSED_SCHEMA_KEYS: [&str; 7] = [
    "auth.on",
    "auth.kind",
    "pprofOn",
    "logger.lineNum",
    "channel.onlineCmdChannelId",
    "cluster.apiUrl",
    "benchApi.token",
];

/// True for a known key without an effect. The key must be in lower case.
pub(crate) fn is_unused(key: &str) -> bool {
    UNUSED_KEYS.iter().any(|k| *k == key || (k.ends_with('.') && key.starts_with(k)))
}

/// True for a key that only files of the original have. The key must be in lower case.
pub(crate) fn is_original_only(key: &str) -> bool {
    is_unused(key)
        || UNUSED_SCHEMA_KEYS.iter().any(|unused| unused.eq_ignore_ascii_case(key)) && !is_in_new_section(key)
}

/// True when the key is in a section that the original does not have. An unknown key there is an error, because it
/// cannot come from the original.
pub(crate) fn is_in_new_section(key: &str) -> bool {
    const NEW_SECTIONS: &[&str] = &[
        "raft",
        "storage",
        "channelruntime",
        "membership",
        "gateway",
        "proxyprotocol",
        "limits",
        "workers",
        "supervisor",
        "benchapi",
        "hooks",
        "clients",
        "alerts",
        "retention",
        "tls",
    ];
    key.split('.').next().is_some_and(|section| NEW_SECTIONS.contains(&section)) || key.starts_with("webhook.endpoints")
}
