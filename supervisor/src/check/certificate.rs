//! Checks the TLS certificate: whether the user of the node can read it, and whether clients will accept it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use wk_tls::CertPair;

use super::finding::{Finding, error, passed, warning};
use super::run_as::{Permission, RunAs};
use crate::config::Config;

const SUBJECT: &str = "certificate";

/// Reports files from which the node cannot take a certificate.
pub(super) fn check_files(config: &Config, run_as: &RunAs) -> Vec<Finding> {
    let Some(files) = config.cert_files() else { return Vec::new() };
    let unreadable: Vec<Finding> =
        [&files.certificate, &files.key].into_iter().filter_map(|file| check_readable(file, run_as)).collect();
    if !unreadable.is_empty() {
        return unreadable;
    }
    CertPair::read(&files).err().map(|err| error(SUBJECT, err.to_string(), err.advice())).into_iter().collect()
}

/// Checks the dates and names of a readable certificate. They stop no start, because the other ports still work, and a
/// renewed certificate is taken up without a restart.
pub(super) fn check_for_clients(config: &Config) -> Vec<Finding> {
    let Some(files) = config.cert_files() else { return Vec::new() };
    let Ok(cert_pair) = CertPair::read(&files) else { return Vec::new() };
    let mut findings = vec![match cert_pair.problem(wk_os::clock::unix_s()) {
        None => passed(SUBJECT, format!("valid until {}", cert_pair.expiry_date())),
        Some(problem) if problem.is_serving => warning(SUBJECT, problem.text, problem.advice),
        Some(problem) => error(SUBJECT, problem.text, problem.advice),
    }];
    findings.extend(check_key_mode(&files.key));
    findings.extend(check_host_names(&config.settings, &cert_pair));
    findings
}

/// Reports a file that exists, but that the node cannot read.
fn check_readable(file: &Path, run_as: &RunAs) -> Option<Finding> {
    let name = &run_as.account.name;
    let display_path = file.display();
    if run_as.is_hidden(file) {
        return Some(error(
            SUBJECT,
            format!("{display_path} is hidden by ProtectHome= of the unit"),
            "put it into /etc/wukongim",
        ));
    }
    if !file.exists() || run_as.account.can_access(file, Permission::Read) {
        return None;
    }
    let advice = "copy it for that user after each renewal (docs/operate/tls.md)";
    Some(error(SUBJECT, format!("{display_path} cannot be read by {name}"), advice))
}

/// Reports a key that every user of the machine can read.
fn check_key_mode(key: &Path) -> Option<Finding> {
    let mode = fs::metadata(key).ok()?.permissions().mode();
    if mode & 0o004 == 0 {
        return None;
    }
    let display_path = key.display();
    Some(warning(
        SUBJECT,
        format!("everybody on this machine can read the key in {display_path}"),
        format!("chmod o-r {display_path}"),
    ))
}

/// Checks that the certificate contains the names that `/route` gives to clients, because clients compare them.
fn check_host_names(config: &wk_config::Config, cert_pair: &CertPair) -> Vec<Finding> {
    let external = &config.external;
    let advertised = [
        ("external.wssAddr", config.wss_addr, &external.wss_addr),
        ("external.tlsAddr", config.tls_addr, &external.tls_addr),
    ];
    let mut findings = Vec::new();
    for (key, listener, advertised) in advertised {
        let Some(listener) = listener else { continue };
        let listener = listener.0.ip();
        let host = match (host_of(advertised), external.ip.as_str()) {
            ("", "") if listener.is_unspecified() => None,
            ("", "") => Some(listener.to_string()),
            ("", ip) => Some(ip.to_owned()),
            (host, _) => Some(host.to_owned()),
        };
        let advice = format!("set {key} to a name in the certificate");
        match host {
            None => findings.push(warning(
                SUBJECT,
                "/route tells clients an IP address of this machine, but certificates are usually issued for host \
                 names",
                advice,
            )),
            Some(host) if !cert_pair.matches_host(&host) => findings.push(warning(
                SUBJECT,
                format!("/route tells clients {host}, which the certificate does not cover"),
                advice,
            )),
            Some(_) => {}
        }
    }
    findings
}

/// Host of `wss://host:port/path` or `host:port`.
fn host_of(address: &str) -> &str {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    match authority.rsplit_once(':') {
        Some((host, port)) if port.chars().all(|c| c.is_ascii_digit()) => host,
        _ => authority,
    }
}

#[cfg(test)]
mod tests {
    use wk_testkit::cert_authority::CertAuthority;

    use super::super::finding::Level;
    use super::*;
    use crate::config::ConfigSource;

    /// Runs the check on this certificate chain and key. `extra` is added to the configuration.
    fn run_check(chain: &str, key: &str, extra: &str) -> Vec<Finding> {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        fs::write(dir.path().join("chain.pem"), chain).unwrap();
        fs::write(dir.path().join("key.pem"), key).unwrap();
        fs::set_permissions(dir.path().join("key.pem"), fs::Permissions::from_mode(0o600)).unwrap();
        let text = format!(
            "rootDir: {root}\nwssAddr: 127.0.0.1:0\ntls: {{certFile: {root}/chain.pem, keyFile: {root}/key.pem}}\n\
             {extra}"
        );
        fs::write(dir.path().join("wukongim.yaml"), text).unwrap();
        let config_source = ConfigSource { file: Some(dir.path().join("wukongim.yaml")), ..ConfigSource::default() };
        let (run_as, _) = RunAs::resolve(&config_source, None);
        let config =
            Config::load_as_user(&config_source, &wk_config::Env::default(), run_as.account.uid, |_| true, &[])
                .unwrap();
        [check_files(&config, &run_as), check_for_clients(&config)].concat()
    }

    #[test]
    fn reports_wrong_name_expiry_and_key_mismatch() {
        let cert_authority = CertAuthority::new("root").unwrap();
        let (chain, key) = cert_authority.issue().unwrap();
        let levels = |findings: &[Finding]| findings.iter().map(|f| f.level).collect::<Vec<_>>();
        assert_eq!(levels(&run_check(&chain, &key, "")), [Level::Ok]);
        let wrong_name = run_check(&chain, &key, "external: {wssAddr: \"wss://im.example.com:443/ws\"}\n");
        assert!(wrong_name[1].level == Level::Warning, "{wrong_name:?}");
        assert!(wrong_name[1].text.contains("im.example.com,"), "{wrong_name:?}");
        let day_s = 24 * 3600;
        let now_s = wk_os::clock::unix_s();
        for (days, level, word) in [
            ([-80_i64, 10], Level::Warning, "expires on"),
            ([-90, -1], Level::Error, "expired on"),
            ([1, 90], Level::Error, "is not valid before"),
        ] {
            let [from, until] = days.map(|days| now_s.saturating_add_signed(days * day_s));
            let findings = run_check(&cert_authority.sign(&key, from, until).unwrap(), &key, "");
            assert!(findings[0].level == level, "{findings:?}");
            assert!(findings[0].text.contains(word), "{findings:?}");
        }
        let (other, _) = cert_authority.issue().unwrap();
        let findings = run_check(&other, &key, "");
        assert!(levels(&findings) == [Level::Error], "{findings:?}");
        assert!(findings[0].text.contains("key.pem does not match"), "{findings:?}");
    }

    #[test]
    fn extracts_host_from_address() {
        for (address, expected) in [
            ("wss://im.example.com:5210/x", "im.example.com"),
            ("im:1", "im"),
            ("wss://[::1]:5", "[::1]"),
            ("im", "im"),
            ("", ""),
        ] {
            assert_eq!(host_of(address), expected);
        }
    }
}
