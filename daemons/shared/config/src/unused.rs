//! Keys that are accepted but have no effect (`docs/reference/configuration.md` §2).

/// Keys of the original, in lower case. A trailing `.` accepts the whole section.
const ORIGINAL_KEYS: &[&str] = &[
    "ginmode",
    "violent",
    "unittest",
    "pprofon",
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
    "monitor.",
    "auth.on",
    "auth.kind",
    "auth.supertoken",
    "logger.linenum",
    "logger.tracemaxmsgcount",
    "logger.loki.",
    "channel.cachecount",
    "channel.onlinecmdchannelid",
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
    "cluster.apiurl",
    "cluster.grpcaddr",
    "cluster.tickinterval",
    "cluster.heartbeatintervaltick",
    "cluster.electionintervaltick",
    "cluster.channeldestoryafteridletick",
    "cluster.channelreactorsubcount",
    "cluster.slotreactorsubcount",
    "db.",
    "trace.endpoint",
    "trace.servicename",
    "trace.servicehostname",
    "reactor.",
    "corereactor.",
    "deliver.",
];

/// Keys that copies of our own example file may have, in the same form.
const EXAMPLE_KEYS: &[&str] = &[
    "conversation.syncinterval",
    "conversation.synconce",
    "cluster.role",
    "cluster.slotcount",
    "cluster.reqtimeout",
    "cluster.pongmaxtick",
    "membership.autojoin",
    "benchapi.",
];

/// True for a known key without an effect. The key must be in lower case.
pub(crate) fn is_unused(key: &str) -> bool {
    is_original_only(key) || is_listed(EXAMPLE_KEYS, key)
}

/// True for a section with such keys. Its name must be in lower case.
pub(crate) fn has_unused_keys(section: &str) -> bool {
    let prefix = format!("{section}.");
    ORIGINAL_KEYS.iter().chain(EXAMPLE_KEYS).any(|key| key.starts_with(&prefix))
}

/// True for a key that only files of the original have. The key must be in lower case.
pub(crate) fn is_original_only(key: &str) -> bool {
    is_listed(ORIGINAL_KEYS, key)
}

fn is_listed(list: &[&str], key: &str) -> bool {
    list.iter().any(|listed| *listed == key || (listed.ends_with('.') && key.starts_with(listed)))
}

/// True when the key is in a section that the original does not have. An unknown key there is an error, because it
/// cannot come from the original.
pub(crate) fn is_in_new_section(key: &str) -> bool {
    const NEW_SECTIONS: &[&str] = &[
        "raft",
        "storage",
        "channelruntime",
        "gateway",
        "proxyprotocol",
        "limits",
        "workers",
        "supervisor",
        "hooks",
        "clients",
        "alerts",
        "retention",
        "tls",
    ];
    key.split('.').next().is_some_and(|section| NEW_SECTIONS.contains(&section)) || key.starts_with("webhook.endpoints")
}
