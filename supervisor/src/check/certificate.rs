//! Checks the TLS certificate: whether the user of the node can read it, and whether clients will accept it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use wk_tls::{Files, Pair};

use super::finding::{Finding, error, fine, warning};
use super::run_as::{RunAs, Want};
use crate::config::Config;

const ABOUT: &str = "certificate";

pub(super) fn look(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let (certificate, key) = config.settings.tls_files();
    if certificate.as_os_str().is_empty() || !config.public.iter().any(|addr| addr.has_tls()) {
        // A key without a certificate is already reported as an invalid configuration.
        return Vec::new();
    }
    let closed: Vec<Finding> = [&certificate, &key].into_iter().filter_map(|file| closed(file, run_as)).collect();
    if !closed.is_empty() {
        return closed;
    }
    let pair = match Pair::read(&Files { certificate, key: key.clone() }) {
        Ok(pair) => pair,
        Err(err) => return vec![error(ABOUT, err.to_string(), err.cure())],
    };
    let mut found = vec![match pair.notice(wk_rpc::clock::unix_s()) {
        None => fine(ABOUT, format!("valid until {}", pair.last_day())),
        Some(notice) if notice.serves => warning(ABOUT, notice.text, notice.next),
        Some(notice) => error(ABOUT, notice.text, notice.next),
    }];
    found.extend(open(&key));
    found.extend(names(&config.settings, &pair));
    found
}

/// Reports a file that exists, but that the node cannot read.
fn closed(file: &Path, run_as: &RunAs) -> Option<Finding> {
    let (name, shown) = (&run_as.judge.name, file.display());
    if run_as.hides(file) {
        return Some(error(ABOUT, format!("{shown} is hidden by ProtectHome= of the unit"), "put it into /etc/wukongim"));
    }
    let closed = file.exists() && !run_as.judge.may(file, Want::Read);
    let next = "copy it for that user after each renewal (docs/tls.md)";
    closed.then(|| error(ABOUT, format!("{shown} cannot be read by {name}"), next))
}

/// Reports a key that every user of the machine can read.
fn open(key: &Path) -> Option<Finding> {
    let mode = fs::metadata(key).ok()?.permissions().mode();
    let shown = key.display();
    (mode & 0o004 != 0)
        .then(|| warning(ABOUT, format!("everybody on this machine can read the key in {shown}"), format!("chmod o-r {shown}")))
}

/// Checks that the certificate contains the names that `/route` gives to clients, because clients compare them.
fn names(config: &wk_config::Config, pair: &Pair) -> Vec<Finding> {
    let external = &config.external;
    let told = [("external.wssAddr", config.wss_addr, &external.wss_addr), ("external.tlsAddr", config.tls_addr, &external.tls_addr)];
    let judge = |(key, listener, told): (&str, Option<wk_config::ListenAddr>, &String)| {
        let listener = listener?.0.ip();
        let host = match (host(told), external.ip.as_str()) {
            ("", "") if listener.is_unspecified() => None,
            ("", "") => Some(listener.to_string()),
            ("", ip) => Some(ip.to_owned()),
            (host, _) => Some(host.to_owned()),
        };
        let next = format!("set {key} to a name in the certificate");
        match host {
            None => Some(warning(ABOUT, "/route tells clients an address of this machine, certificates are made for names", next)),
            Some(host) if !pair.is_for(&host) => {
                Some(warning(ABOUT, format!("/route tells clients {host}, which the certificate is not for"), next))
            }
            Some(_) => None,
        }
    };
    told.into_iter().filter_map(judge).collect()
}

/// Host of `wss://host:port/path` or `host:port`.
fn host(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    match authority.rsplit_once(':') {
        Some((host, port)) if port.chars().all(|c| c.is_ascii_digit()) => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use wk_testkit::authority::Authority;

    use super::super::finding::Level;
    use super::*;
    use crate::config::Source;

    /// Runs the check on this certificate chain and key. `extra` is added to the configuration.
    fn found(chain: &str, key: &str, extra: &str) -> Vec<Finding> {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        fs::write(dir.path().join("chain.pem"), chain).unwrap();
        fs::write(dir.path().join("key.pem"), key).unwrap();
        fs::set_permissions(dir.path().join("key.pem"), fs::Permissions::from_mode(0o600)).unwrap();
        let text = format!("rootDir: {root}\nwssAddr: 127.0.0.1:0\ntls: {{certFile: {root}/chain.pem, keyFile: {root}/key.pem}}\n{extra}");
        fs::write(dir.path().join("wukongim.yaml"), text).unwrap();
        let source = Source { file: Some(dir.path().join("wukongim.yaml")), ..Source::default() };
        let (run_as, _) = RunAs::of(&source, None);
        let config = Config::of(&source, &wk_config::Env::default(), run_as.judge.uid, |_| true, &[]).unwrap();
        look(&config, &run_as)
    }

    #[test]
    fn what_clients_will_say_is_said_before() {
        let authority = Authority::new("root").unwrap();
        let (chain, key) = authority.issue().unwrap();
        let levels = |found: &[Finding]| found.iter().map(|f| f.level).collect::<Vec<_>>();
        assert_eq!(levels(&found(&chain, &key, "")), [Level::Fine]);
        let named = found(&chain, &key, "external: {wssAddr: \"wss://im.example.com:443/ws\"}\n");
        assert!(named[1].level == Level::Warning && named[1].text.contains("im.example.com,"), "{named:?}");
        let day_s = 24 * 3600;
        let now_s = wk_rpc::clock::unix_s();
        for (days, level, word) in
            [([-80_i64, 10], Level::Warning, "ends on"), ([-90, -1], Level::Error, "has ended on"), ([1, 90], Level::Error, "begins on")]
        {
            let [from, until] = days.map(|days| now_s.saturating_add_signed(days * day_s));
            let found = found(&authority.sign(&key, from, until).unwrap(), &key, "");
            assert!(found[0].level == level && found[0].text.contains(word), "{found:?}");
        }
        let (other, _) = authority.issue().unwrap();
        let found = found(&other, &key, "");
        assert!(levels(&found) == [Level::Error] && found[0].text.contains("key.pem does not match"), "{found:?}");
    }

    #[test]
    fn the_host_of_an_address() {
        for (address, wanted) in
            [("wss://im.example.com:5210/x", "im.example.com"), ("im:1", "im"), ("wss://[::1]:5", "[::1]"), ("im", "im"), ("", "")]
        {
            assert_eq!(host(address), wanted);
        }
    }
}
