//! Adapts the configuration file in a backup to the machine on which the backup is restored.

use std::net::IpAddr;
use std::path::Path;

use crate::encoding::{self, Decoded};
use crate::file;
use crate::value::RawValue;

/// Keys with folders of the old machine, in lower case.
const DIR_KEYS: [&str; 8] = [
    "rootdir",
    "datadir",
    "storage.raftdir",
    "supervisor.runtimedir",
    "logger.dir",
    "plugin.dir",
    "plugin.sandboxdir",
    "plugin.socketpath",
];
/// Listeners for clients.
const CLIENT_LISTENER_KEYS: [&str; 5] = ["addr", "wsaddr", "wssaddr", "tlsaddr", "clients.addr"];
/// Listeners for backends and operators.
const BACKEND_LISTENER_KEYS: [&str; 4] = ["httpaddr", "httpsaddr", "manager.addr", "demo.addr"];
/// The only key of the section `cluster` that is kept, because the layout of the data depends on it.
const DATA_LAYOUT_KEY: &str = "cluster.slotgroupcount";

/// Returns the text of a configuration file for a restored node that uses `dirs`.
/// It has the settings of the old file `bytes`, except those specific to the old machine or its cluster. `None`:
/// `bytes` cannot be parsed.
#[must_use]
pub fn relocate(bytes: &[u8], dirs: &[(&str, &Path)]) -> Option<String> {
    let (Decoded::Text(text) | Decoded::Lossy(text)) = encoding::decode(bytes).ok()?;
    let parsed = file::parse("", &text);
    if !parsed.problems.is_empty() {
        return None;
    }
    let has_token = parsed.entries.get("managertoken").is_some_and(|entry| !entry.raw.to_text().is_empty());
    let mut entries: Vec<_> = parsed.entries.iter().collect();
    entries.sort_by_key(|(_, entry)| entry.line);
    let mut lines = String::new();
    let mut omitted = Vec::new();
    for (lower, entry) in entries {
        let lower = lower.as_str();
        let raw_text = entry.raw.to_text();
        let is_listener = CLIENT_LISTENER_KEYS.contains(&lower) || BACKEND_LISTENER_KEYS.contains(&lower);
        let is_advertised = lower.starts_with("external.") || lower.starts_with("intranet.");
        let value = match machine_specific_port(&raw_text) {
            _ if DIR_KEYS.contains(&lower) || (lower.starts_with("cluster.") && lower != DATA_LAYOUT_KEY) => None,
            Some(_) if is_advertised => None,
            // Keep the port, but replace the old machine's IP address with the default for this listener.
            Some(port) if is_listener => {
                let host = if CLIENT_LISTENER_KEYS.contains(&lower) || has_token { "0.0.0.0" } else { "127.0.0.1" };
                port.map(|port| quote(&format!("{host}:{port}")))
            }
            _ => Some(match &entry.raw {
                RawValue::Text(text) => quote(text),
                RawValue::List(items) => {
                    format!("[{}]", items.iter().map(|item| quote(item)).collect::<Vec<_>>().join(", "))
                }
            }),
        };
        match value {
            Some(value) => lines += &format!("{}: {value}\n", quote(&entry.key)),
            None => omitted.push(entry.key.as_str()),
        }
    }
    let mut header = "# The settings of the backup, for this machine.\n".to_owned();
    if !omitted.is_empty() {
        header += &format!("# Left out, because they belong to the old one: {}\n", omitted.join(", "));
    }
    let dirs = dirs.iter().map(|(key, dir)| format!("{key}: {}\n", quote(&dir.display().to_string())));
    Some(header + &dirs.collect::<String>() + &lines)
}

/// If the address contains the IP address of a specific machine, returns `Some` with its optional port.
/// Returns `None` for wildcard and loopback addresses, and for host names, which may also be valid for the new machine.
fn machine_specific_port(text: &str) -> Option<Option<u16>> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let text = text.split('/').next().unwrap_or_default();
    let (host, port) = match text.parse::<IpAddr>() {
        Ok(_) => (text, None),
        Err(_) => text.rsplit_once(':').map(|(host, port)| (host, port.parse().ok()))?,
    };
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    if ip.is_unspecified() || ip.is_loopback() { None } else { Some(port) }
}

/// Quotes a text for YAML, if it contains special characters.
fn quote(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c))
        && !text.eq_ignore_ascii_case("null");
    if is_plain { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, load};

    fn load_config(text: &str) -> crate::Config {
        load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config
    }

    #[test]
    fn keeps_all_but_machine_and_cluster_settings() {
        let old = "mode: release\nrootDir: /srv/old\ntokenAuthOn: on\nmanagerToken: \"a: #b\\\"ü\"\n\
                   addr: tcp://10.1.2.3:6100\nwsAddr: ws://0.0.0.0:6200\n\
                   httpAddr: 10.1.2.3:6001\nexternal: {ip: 10.1.2.3, wsAddr: 'wss://im.example.com'}\n\
                   logger: {level: 3, dir: /log}\n\
                   cluster: {nodeId: 7, slotGroupCount: 4, token: 0123456789abcdef0123, initNodes: ['7@10.1.2.3:1', \
                   '8@10.1.2.4:1']}\n\
                   webhook:\n  focusEvents: [msg.offline, msg.notify]\n  endpoints:\n    - {name: a, url: \
                   'http://10.9.9.9/a'}\n    - name: b\n      url: http://b\n";
        let text =
            relocate(old.as_bytes(), &[("rootDir", Path::new("/new")), ("dataDir", Path::new("/new/d: d"))]).unwrap();
        let before = load_config(old);
        let after = load_config(&text);
        assert_eq!((after.root_dir.as_str(), after.data_dir.as_str()), ("/new", "/new/d: d"), "{text}");
        assert_eq!(after.cluster, crate::Cluster { slot_group_count: 4, ..crate::Cluster::default() }, "{text}");
        assert_eq!(
            [after.addr, after.ws_addr, after.http_addr].map(|addr| addr.to_string()),
            ["0.0.0.0:6100", "0.0.0.0:6200", "0.0.0.0:6001"]
        );
        assert_eq!((after.external.ip.as_str(), &after.external.ws_addr), ("", &before.external.ws_addr));
        assert_eq!(
            (&after.webhook, &after.manager_token, after.mode),
            (&before.webhook, &before.manager_token, before.mode)
        );
        assert_eq!(after.protections(), before.protections());
        assert!(text.contains("cluster.nodeId"), "{text}");
        assert!(!text.contains("0123456789abcdef"), "{text}");
        assert!(relocate(b"a: [", &[]).is_none());
    }

    #[test]
    fn api_without_token_falls_back_to_loopback() {
        let text = relocate(b"httpAddr: 10.1.2.3:6001\nmanager: {addr: '[fe80::1]:6300'}\n", &[]).unwrap();
        let after = load_config(&text);
        assert_eq!(
            [after.http_addr, after.manager.addr].map(|addr| addr.to_string()),
            ["127.0.0.1:6001", "127.0.0.1:6300"]
        );
    }
}
