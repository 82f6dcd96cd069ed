//! Checks that a configuration gives no access by omission: it keeps the protections of the data, and says who reaches
//! the backend API of a container.

use wk_config::ProtectionRecord;
use wk_ctl::installation;

use super::finding::{Finding, error};
use crate::config::Config;

/// `running`: the settings of the running daemons. Their protections count too, because release 0.7 recorded none.
pub(super) fn check_protections(config: &Config, running: Option<&wk_config::Config>) -> Option<Finding> {
    let checked = ProtectionRecord::read(&config.data_dir).and_then(|mut record| {
        record.protections.extend(running.map(wk_config::Config::protections).unwrap_or_default());
        record.check(&config.protection_settings, &config.data_dir)
    });
    match checked {
        Ok(()) => None,
        Err(err) => Some(error("data", err.to_string(), "")),
    }
}

/// In a container, an API on loopback is of no use, and one on all addresses is open to whoever reaches the port.
pub(super) fn check_container(config: &Config) -> Option<Finding> {
    let has_address = config.key_sources.contains_key("httpaddr") || config.settings.https_addr.is_some();
    if !installation::is_container(&config.env) || has_address || !config.settings.manager_token.is_empty() {
        return None;
    }
    let advice = "set WK_MANAGERTOKEN, and send it from your backend in the header `token`; or set \
        WK_HTTPADDR=0.0.0.0:5001, and let only your backend reach that port";
    Some(error("configuration", "a container needs a token or an address for the backend API", advice))
}
