//! Adapts the configuration file in a backup to the machine on which the backup is restored.

use std::net::IpAddr;
use std::path::Path;

use crate::file;
use crate::text::{self, Decoded};
use crate::value::Raw;

/// Keys with folders of the old machine, in lower case.
const FOLDERS: [&str; 8] = [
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
const FOR_CLIENTS: [&str; 5] = ["addr", "wsaddr", "wssaddr", "tlsaddr", "clients.addr"];
/// Listeners for backends and operators.
const FOR_BACKENDS: [&str; 4] = ["httpaddr", "httpsaddr", "manager.addr", "demo.addr"];
/// The only key of the section `cluster` that is kept, because the layout of the data depends on it.
const OF_THE_DATA: &str = "cluster.slotgroupcount";

/// Returns the text of a configuration file for a restored node that uses `folders`.
/// It has the settings of the old file `bytes`, except those specific to the old machine or its cluster. `None`: `bytes` cannot be parsed.
#[must_use]
pub fn moved(bytes: &[u8], folders: &[(&str, &Path)]) -> Option<String> {
    let (Decoded::Text(text) | Decoded::Marked(text)) = text::decode(bytes).ok()?;
    let read = file::parse("", &text);
    if !read.problems.is_empty() {
        return None;
    }
    let has_token = read.entries.get("managertoken").is_some_and(|entry| !entry.raw.show().is_empty());
    let mut entries: Vec<_> = read.entries.iter().collect();
    entries.sort_by_key(|(_, entry)| entry.line);
    let (mut lines, mut left_out) = (String::new(), Vec::new());
    for (lower, entry) in entries {
        let lower = lower.as_str();
        let typed = entry.raw.show();
        let listener = FOR_CLIENTS.contains(&lower) || FOR_BACKENDS.contains(&lower);
        let told = lower.starts_with("external.") || lower.starts_with("intranet.");
        let value = match address(&typed) {
            _ if FOLDERS.contains(&lower) || (lower.starts_with("cluster.") && lower != OF_THE_DATA) => None,
            Some(_) if told => None,
            // Keep the port, but replace the old machine's IP address with the default for this listener.
            Some(port) if listener => {
                let host = if FOR_CLIENTS.contains(&lower) || has_token { "0.0.0.0" } else { "127.0.0.1" };
                port.map(|port| quoted(&format!("{host}:{port}")))
            }
            _ => Some(match &entry.raw {
                Raw::Text(text) => quoted(text),
                Raw::List(items) => format!("[{}]", items.iter().map(|item| quoted(item)).collect::<Vec<_>>().join(", ")),
            }),
        };
        match value {
            Some(value) => lines += &format!("{}: {value}\n", quoted(&entry.key)),
            None => left_out.push(entry.key.as_str()),
        }
    }
    let mut head = "# The settings of the backup, for this machine.\n".to_owned();
    if !left_out.is_empty() {
        head += &format!("# Left out, because they belong to the old one: {}\n", left_out.join(", "));
    }
    let folders = folders.iter().map(|(key, folder)| format!("{key}: {}\n", quoted(&folder.display().to_string())));
    Some(head + &folders.collect::<String>() + &lines)
}

/// If the address contains the IP address of a specific machine, returns `Some` with its optional port.
/// Returns `None` for wildcard and loopback addresses, and for host names, which may also be valid for the new machine.
fn address(text: &str) -> Option<Option<u16>> {
    let text = text.split_once("://").map_or(text, |(_, rest)| rest);
    let text = text.split('/').next().unwrap_or_default();
    let (host, port) = match text.parse::<IpAddr>() {
        Ok(_) => (text, None),
        Err(_) => text.rsplit_once(':').map(|(host, port)| (host, port.parse().ok()))?,
    };
    let ip: IpAddr = host.trim_matches(['[', ']']).parse().ok()?;
    (!ip.is_unspecified() && !ip.is_loopback()).then_some(port)
}

/// Quotes a text for YAML, if it contains special characters.
fn quoted(text: &str) -> String {
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-/".contains(c))
        && !text.eq_ignore_ascii_case("null");
    if is_plain { text.to_owned() } else { serde_json::Value::from(text).to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, load};

    fn read(text: &str) -> crate::Config {
        load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config
    }

    #[test]
    fn all_but_the_old_machine_and_its_cluster_is_taken_along() {
        let old = "mode: release\nrootDir: /srv/old\ntokenAuthOn: on\nmanagerToken: \"a: #b\\\"ü\"\naddr: tcp://10.1.2.3:6100\nwsAddr: ws://0.0.0.0:6200\n\
                   httpAddr: 10.1.2.3:6001\nexternal: {ip: 10.1.2.3, wsAddr: 'wss://im.example.com'}\nlogger: {level: 3, dir: /log}\n\
                   cluster: {nodeId: 7, slotGroupCount: 4, token: 0123456789abcdef0123, initNodes: ['7@10.1.2.3:1', '8@10.1.2.4:1']}\n\
                   webhook:\n  focusEvents: [msg.offline, msg.notify]\n  endpoints:\n    - {name: a, url: 'http://10.9.9.9/a'}\n    - name: b\n      url: http://b\n";
        let text = moved(old.as_bytes(), &[("rootDir", Path::new("/new")), ("dataDir", Path::new("/new/d: d"))]).unwrap();
        let (before, now) = (read(old), read(&text));
        assert_eq!((now.root_dir.as_str(), now.data_dir.as_str()), ("/new", "/new/d: d"), "{text}");
        assert_eq!(now.cluster, crate::Cluster { slot_group_count: 4, ..crate::Cluster::default() }, "{text}");
        assert_eq!([now.addr, now.ws_addr, now.http_addr].map(|addr| addr.to_string()), ["0.0.0.0:6100", "0.0.0.0:6200", "0.0.0.0:6001"]);
        assert_eq!((now.external.ip.as_str(), &now.external.ws_addr), ("", &before.external.ws_addr));
        assert_eq!((&now.webhook, &now.manager_token, now.mode), (&before.webhook, &before.manager_token, before.mode));
        assert_eq!(now.protections(), before.protections());
        assert!(text.contains("cluster.nodeId") && !text.contains("0123456789abcdef"), "{text}");
        assert!(moved(b"a: [", &[]).is_none());
    }

    #[test]
    fn an_api_for_one_network_is_not_opened_to_all() {
        let text = moved(b"httpAddr: 10.1.2.3:6001\nmanager: {addr: '[fe80::1]:6300'}\n", &[]).unwrap();
        let now = read(&text);
        assert_eq!([now.http_addr, now.manager.addr].map(|addr| addr.to_string()), ["127.0.0.1:6001", "127.0.0.1:6300"]);
    }
}
