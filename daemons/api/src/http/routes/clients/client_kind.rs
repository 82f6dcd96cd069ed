//! Tells phones from other clients, for the default of `omit_open_streams`.

use axum::http::{HeaderMap, header};
use wk_types::DeviceFlag;

/// Kind of client that has sent a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientKind {
    /// Its SDK keeps the first version of each message.
    Phone,
    Other,
}

impl ClientKind {
    /// The token is not enough, because many backends store the same one for all devices. Browsers send `Origin`.
    pub(super) fn detect(device_flag: DeviceFlag, headers: &HeaderMap) -> Self {
        if device_flag == DeviceFlag::APP && !headers.contains_key(header::ORIGIN) { Self::Phone } else { Self::Other }
    }

    /// Default of `omit_open_streams`.
    pub(super) fn omits_open_streams(self, config: &wk_config::Clients) -> bool {
        self == Self::Phone && !config.keep_open_streams
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn browser_with_the_token_of_a_phone_is_no_phone() {
        let browser = HeaderMap::from_iter([(header::ORIGIN, "null".try_into().unwrap())]);
        assert_eq!(ClientKind::detect(DeviceFlag::APP, &browser), ClientKind::Other);
        assert_eq!(ClientKind::detect(DeviceFlag::APP, &HeaderMap::new()), ClientKind::Phone);
    }
}
