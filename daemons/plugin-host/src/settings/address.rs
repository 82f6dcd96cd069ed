//! Recognizes addresses among the settings of plugins, and masks the credentials in them. The protocol has no type for
//! addresses, so they are recognized by name and form.

use std::net::IpAddr;

use reqwest::Url;
use wk_config::SecretUrl;

/// Shown to operators instead of a secret.
pub(super) const MASK: &str = "******";

/// Last words of names such as `baseUrl` and `smtp_host`.
const NAME_ENDINGS: [&str; 12] =
    ["addr", "address", "base", "domain", "endpoint", "host", "hostname", "port", "proxy", "server", "uri", "url"];

pub(super) fn is_address(name: &str, value: &str) -> bool {
    let value = value.trim();
    let authority = value.split('/').next().unwrap_or_default();
    NAME_ENDINGS.iter().any(|ending| ends_with_word(name, ending))
        || Url::parse(value).is_ok_and(|url| url.has_host())
        || value.contains("://") && !value.contains(' ')
        || authority.parse::<IpAddr>().is_ok()
        || authority.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
}

fn ends_with_word(name: &str, ending: &str) -> bool {
    name.split_at_checked(name.len().saturating_sub(ending.len())).is_some_and(|(start, last)| {
        last.eq_ignore_ascii_case(ending)
            && (last.starts_with(char::is_uppercase) || !start.ends_with(char::is_alphabetic))
    })
}

fn is_host(host: &str) -> bool {
    // The letter or dot distinguishes a host from the hour of a time.
    !host.contains(' ') && host.contains(|c: char| c.is_ascii_alphabetic() || c == '.' || c == ']')
}

/// Whether a value may be a host name or a mail address. A file name looks the same.
pub(super) fn resembles_host(value: &str) -> bool {
    !value.trim().contains(' ') && value.split('.').skip(1).any(|label| label.starts_with(char::is_alphabetic))
}

/// Keeps only scheme, host and port. If the address has more, the mask stands for it.
pub(super) fn mask_credentials(address: &str) -> String {
    // A host name, a port or a mail address.
    if !address.contains([':', '/', '?']) {
        return address.to_owned();
    }
    let added_scheme = if address.contains("://") { "" } else { "tcp://" };
    let url = SecretUrl::from(format!("{added_scheme}{}", address.trim())).to_string();
    let origin = if url.contains("://") { url.strip_prefix(added_scheme) } else { None };
    match origin {
        Some(origin) if origin.eq_ignore_ascii_case(address.trim().trim_end_matches('/')) => address.to_owned(),
        Some(origin) => format!("{origin}/{MASK}"),
        None if address.parse::<IpAddr>().is_ok() => address.to_owned(),
        None => MASK.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_addresses_by_name_or_form() {
        assert!(["address", "baseUrl", "API_URL", "smtp_host", "port"].iter().all(|name| is_address(name, "a")));
        assert!(!["report", "database", "model", "地址", ""].iter().any(|name| is_address(name, "a")));
        for value in [" HTTPS://a.example", "http:a.example", "a.example:80/v1", "192.0.2.1", "[::1]:80"] {
            assert!(is_address("to", value), "{value}");
        }
        for value in ["gpt-4.1", "llama3:8b", "09:30", "See https://a.example for help.", "Sorry."] {
            assert!(!is_address("to", value), "{value}");
            assert!(!resembles_host(value), "{value}");
        }
    }

    #[test]
    fn masks_all_but_scheme_host_and_port() {
        for (address, expected) in [
            ("http://me:PASSWORD@host/v1?key=KEY", "http://host/*"),
            ("https://host:8443/hooks/KEY", "https://host:8443/*"),
            ("http://me:p/a?s@s@host/v1", "*"),
            ("me:PASSWORD@host:80", "host:80/*"),
            ("https://host/", "https://host/"),
            ("host:80", "host:80"),
            ("::1", "::1"),
            ("ann@a.example", "ann@a.example"),
        ] {
            assert_eq!(mask_credentials(address), expected.replace('*', MASK));
        }
    }
}
