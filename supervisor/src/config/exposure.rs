//! Finds the changes of a configuration that let more machines in.

use std::net::SocketAddr;

use wk_config::Config as Settings;
use wk_types::Daemon;

use super::{Config, LoadError, PublicAddr, peer_addr, public_addrs};

/// Listeners of `new` that other machines can reach, and that were closed to some of them with `old`.
fn opened_addrs(old: &Settings, new: &Settings) -> Vec<PublicAddr> {
    let old_addrs = all_addrs(old);
    let mut addrs = all_addrs(new);
    addrs.retain(|new| {
        !new.addr.ip().is_loopback() && !old_addrs.iter().any(|old| old.key == new.key && covers(old.addr, new.addr))
    });
    addrs
}

/// Refuses more access while a variable may be missing, because that could be the token that protects it.
pub(super) fn reject_if_incomplete(running: &Settings, new: &Config) -> Result<(), LoadError> {
    let Some(problem) = new.env_file_problems.iter().find(|problem| problem.may_hide_a_setting()) else {
        return Ok(());
    };
    let opened = opened_addrs(running, &new.settings);
    let changes: Vec<String> = opened.iter().map(|addr| format!("open {} = {}", addr.key, addr.addr)).collect();
    if changes.is_empty() {
        return Ok(());
    }
    Err(LoadError::IncompleteVariables { problem: problem.clone(), change: changes.join(", ") })
}

fn all_addrs(settings: &Settings) -> Vec<PublicAddr> {
    let mut addrs = public_addrs(settings);
    addrs.extend(peer_addr(&settings.cluster));
    if settings.demo.on {
        let addr = settings.demo.addr.0;
        addrs.push(PublicAddr { daemon: Daemon::Api, name: "demo", label: "demo", key: "demo.addr", addr });
    }
    addrs
}

/// Whether everybody who reaches `new` has reached `old` too.
fn covers(old: SocketAddr, new: SocketAddr) -> bool {
    old == new || old.port() == new.port() && old.ip().is_unspecified() && (old.is_ipv6() || new.is_ipv4())
}

#[cfg(test)]
mod tests {
    use wk_config::Inputs;

    use super::*;

    fn settings(text: &str) -> Settings {
        wk_config::load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config
    }

    #[test]
    fn only_wider_addresses_count_as_opened() {
        let old = settings("addr: tcp://0.0.0.0:5100");
        for (text, opened) in [
            ("addr: tcp://10.0.0.1:5100", None),
            ("httpAddr: 127.0.0.1:6001", None),
            ("addr: tcp://0.0.0.0:6100", Some("addr")),
            ("addr: 'tcp://[::]:5100'", Some("addr")),
            ("httpAddr: 10.0.0.1:5001", Some("httpAddr")),
            ("demo: {addr: '0.0.0.0:5173'}", Some("demo.addr")),
        ] {
            let keys: Vec<&str> = opened_addrs(&old, &settings(text)).iter().map(|addr| addr.key).collect();
            assert_eq!(keys, opened.as_slice(), "{text}");
        }
    }
}
