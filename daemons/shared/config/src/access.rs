//! Access rules for clients and operators that depend on several configuration keys.

use wk_types::visitors::Visitors;

use crate::load::KeySources;
use crate::schema::{Config, Mode};
use crate::value::{ListenAddr, Secret};

impl Config {
    /// Returns the address of the port for clients. `None`: it is off. If users need no token, it is always off.
    #[must_use]
    pub fn clients_addr(&self) -> Option<ListenAddr> {
        if self.token_auth_on { self.clients.addr } else { None }
    }

    /// Returns the users who can log in without a token while other users need one.
    pub fn visitors(&self) -> Visitors {
        let are_allowed = self.token_auth_on && self.customer_service.visitors_on;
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
}

/// Warns about what the settings open: logins without a token, the demo, and ports without a token or TLS.
pub(crate) fn add_warnings(config: &Config, sources: &KeySources, warnings: &mut Vec<String>) {
    if !config.token_auth_on {
        warnings.push("tokenAuthOn is false: clients connect without a verified token".into());
    }
    if config.demo.on && is_exposed(&config.demo.addr) && config.mode == Mode::Release {
        warnings.push(format!(
            "whoever reaches {} can use the chat demo, which creates users and gives out tokens: set demo.on: false",
            config.demo.addr
        ));
    }
    warn_exposed_ports(config, sources, warnings);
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
        return warnings.extend(
            exposed.map(|(key, _)| format!("{key} is reachable from other machines and managerToken is empty")),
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

#[cfg(test)]
mod tests {
    use wk_types::visitors::Visitors;

    use crate::{Inputs, load};

    #[test]
    fn every_user_needs_a_token_by_default() {
        let config = load(&Inputs::default()).unwrap().config;
        assert!(config.token_auth_on);
        assert_eq!(config.visitors(), Visitors::default());
    }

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
