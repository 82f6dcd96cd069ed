//! Access rules for clients and operators that depend on several configuration keys.

use wk_types::visitors::Visitors;

use crate::load::KeySources;
use crate::schema::Config;
use crate::value::{ListenAddr, Secret};

impl Config {
    /// True when users must show a token.
    pub fn requires_tokens(&self) -> bool {
        self.token_auth_on && !self.stress
    }

    /// Returns the address of the port for clients. `None`: it is off. If users need no token, it is always off.
    #[must_use]
    pub fn clients_addr(&self) -> Option<ListenAddr> {
        if self.requires_tokens() { self.clients.addr } else { None }
    }

    /// Returns the users who can log in without a token while other users need one.
    pub fn visitors(&self) -> Visitors {
        let are_allowed = self.requires_tokens() && self.customer_service.visitors_on != Some(false);
        if are_allowed { Visitors::with_suffix(&self.customer_service.visitors_suffix) } else { Visitors::default() }
    }

    /// True when the node must generate an initial password for the manager.
    /// This is not needed if the node joins a cluster (it uses the cluster's password), or if the configuration defines
    /// the operator `admin`.
    pub fn needs_initial_password(&self) -> bool {
        let is_admin = |user: &Secret| user.expose().strip_prefix("admin:").is_some_and(|rest| rest.contains(':'));
        self.manager.on
            && self.manager.password.is_empty()
            && !self.cluster.joins_existing()
            && !self.auth.users.iter().any(is_admin)
    }

    /// Returns the active settings that restrict access or protect data, written as in the configuration file.
    /// Removing any of them would make the node less secure.
    pub fn security_settings(&self) -> Vec<String> {
        let all = [
            ("tokenAuthOn: true", self.token_auth_on),
            ("stress: false", !self.stress),
            ("managerToken", !self.manager_token.is_empty()),
            ("customerService.visitorsOn: false", self.customer_service.visitors_on == Some(false)),
            ("whitelistOffOfPerson: false", !self.whitelist_off_of_person),
            ("hooks.beforeSend.url", !self.hooks.before_send.url.is_empty()),
            ("disableEncryption: false", !self.disable_encryption),
            ("httpsOnly: true", self.https_only),
            ("clients.deny", !self.clients.deny.is_empty()),
        ];
        all.into_iter().filter(|(_, is_active)| *is_active).map(|(setting, _)| setting.to_owned()).collect()
    }
}

/// Warns about clients that connect without a token, and about ports without TLS.
pub(crate) fn add_warnings(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    warn_tokenless_clients(config, warnings);
    warn_exposed_ports(config, sources, warnings);
}

/// Warns about an API that is open by default. In Kubernetes no published port restricts the access to it.
pub(crate) fn warn_open_api_in_pod(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    // An explicit address already has a warning.
    if config.manager_token.is_empty() && !config.http_addr.0.ip().is_loopback() && !sources.contains_key("httpaddr") {
        warnings.push(
            "every pod in Kubernetes can use the HTTP API, because managerToken is empty: set it, for example with \
             WK_MANAGERTOKEN_FILE"
                .into(),
        );
    }
}

fn warn_exposed_ports(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    let is_explicit = |key: &str| sources.contains_key(&key.to_ascii_lowercase());
    if !config.clients.tls && config.clients_addr().is_some_and(|addr| is_exposed(&addr)) {
        warnings.push(
            "other machines reach clients.addr without TLS, so tokens can be read in transit: set clients.tls: true, \
             or make it reachable only through a TLS proxy"
                .into(),
        );
    }
    let manager_addr = if config.manager.on { Some(config.manager.addr) } else { None };
    let exposed =
        [("httpAddr", Some(config.http_addr)), ("manager.addr", manager_addr), ("httpsAddr", config.https_addr)]
            .into_iter()
            .filter_map(|(key, addr)| Some((key, addr.filter(is_exposed)?)));
    if config.manager_token.is_empty() {
        // Warn only about addresses that were set explicitly.
        // A default address is open only in a container, where the published ports control access.
        let explicit = exposed.filter(|(key, _)| is_explicit(key));
        return warnings.extend(
            explicit.map(|(key, _)| format!("{key} is reachable from other machines and managerToken is empty")),
        );
    }
    let implicit: Vec<&str> =
        exposed.map(|(key, _)| key).filter(|key| *key != "httpsAddr" && !is_explicit(key)).collect();
    if !implicit.is_empty() {
        warnings.push(format!(
            "other machines reach {} without TLS, so tokens and passwords can be read in transit: set httpsOnly: true, \
             or set the address explicitly if this is intended",
            implicit.join(" and ")
        ));
    }
}

fn is_exposed(addr: &ListenAddr) -> bool {
    !addr.0.ip().is_loopback()
}

fn warn_tokenless_clients(config: &Config, warnings: &mut Vec<String>) {
    if !config.token_auth_on {
        warnings.push("tokenAuthOn is false: clients connect without a verified token".into());
    } else if config.stress {
        warnings.push("stress is on: clients connect without a verified token, also with tokenAuthOn".into());
    } else if config.customer_service.visitors_on.is_none() && config.visitors() != Visitors::default() {
        warnings.push(format!(
            "anybody can log in without a token as a customer service visitor, with a name that ends with {}: \
             set customerService.visitorsOn: false to prevent this, or true if it is intended",
            config.customer_service.visitors_suffix
        ));
    }
}

#[cfg(test)]
mod tests {
    use crate::{Inputs, load};

    #[test]
    fn needs_initial_password_only_without_admin_login() {
        let needs_password = |text: &str| {
            load(&Inputs { file: Some(("w.yaml", text)), ..Inputs::default() }).unwrap().config.needs_initial_password()
        };
        assert!(needs_password(""));
        assert!(needs_password("auth: {users: [\"ann:pwd:*\"]}"));
        assert!(needs_password("auth: {users: [\"administrator:pwd:*\"]}"));
        assert!(!needs_password("auth: {users: [\"ann:pwd:*\", \"admin:pwd:*\"]}"));
        assert!(!needs_password("manager: {password: long-enough-1}"));
        assert!(!needs_password("manager: {on: false}"));
        assert!(!needs_password("cluster: {nodeId: 2, token: 0123456789abcdef, seed: \"1@10.0.0.1:11110\"}"));
    }
}
