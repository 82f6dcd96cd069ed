//! Configuration of the webhooks.

use std::time::Duration;

use wk_config::events::{DEFAULT_ENDPOINT, MSG_NOTIFY, MSG_OFFLINE, MSG_UPDATED, USER_ONLINE_STATUS};
use wk_config::{SecretUrl, signing};

use super::{ConfigError, validate_url};
use crate::limits::{WEBHOOK_REPLAY_WINDOW, WEBHOOK_RETENTION_MAX};

/// Settings of the webhooks.
#[derive(Debug, Clone, Default)]
pub struct WebhookConfig {
    /// All endpoints. `default` is the first, if it is configured.
    pub endpoints: Vec<Endpoint>,
    /// `channel.subscriberCompressOfCount`: longer lists of receivers are compressed.
    pub compress_above: usize,
    /// Time that a batch waits for more messages while it is not full.
    pub push_interval: Duration,
    /// Largest number of messages in one request, at least 1.
    pub batch_size: usize,
    /// An event becomes a dead letter after this many refusals, provided that the backend accepts other events in
    /// between. 0: never.
    pub refusals_max: u32,
    /// Age of the oldest messages that can be sent again. 0: messages are not kept for this purpose, so only those that
    /// are still in the journal can be sent again.
    pub replay_window: Duration,
    /// `webhook.offlineAfter`: time after which an unacknowledged message is reported as `msg.offline`.
    pub offline_after: Option<Duration>,
}

/// A backend that receives events.
#[derive(Clone)]
pub struct Endpoint {
    /// `default`, or a name of `webhook.endpoints`.
    pub name: String,
    /// Address of the backend.
    pub address: EndpointAddress,
    /// `agent.webhook.httpAddr`: separate target for messages of agent channels.
    pub agent_url: Option<SecretUrl>,
    /// The endpoint wants `msg.notify`.
    pub wants_notify: bool,
    /// The endpoint wants `msg.updated`.
    pub wants_updated: bool,
    /// The endpoint wants `msg.offline`.
    pub wants_offline: bool,
    /// The endpoint wants `user.onlinestatus`.
    pub wants_online_status: bool,
    /// Channel types whose messages are sent.
    pub channel_types: ChannelTypeSet,
    /// Keys for signatures. Each key signs every request.
    pub signing_keys: Vec<Vec<u8>>,
    /// Send `msg.offline` as an array.
    pub batch_offline: bool,
    /// Maximum number of requests in flight for each event.
    pub concurrency: usize,
    /// Time for which messages are kept when the endpoint does not accept them.
    pub retention: Duration,
}

/// Shows only the name, because the keys are secret, and the address may contain secrets too.
impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Address of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EndpointAddress {
    /// URL.
    Http(SecretUrl),
    /// Host and port.
    Grpc(String),
}

/// A set of channel types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChannelTypeSet([u128; 2]);

impl ChannelTypeSet {
    /// All types.
    pub const ALL: Self = Self([u128::MAX; 2]);

    /// Creates a set of these types. An empty list means all types.
    pub fn new(types: &[u8]) -> Self {
        let mut set = [0; 2];
        for kind in types {
            set[usize::from(kind >> 7)] |= 1 << (kind & 127);
        }
        if types.is_empty() { Self::ALL } else { Self(set) }
    }

    /// Whether the set has this type.
    pub fn contains(self, kind: u8) -> bool {
        self.0[usize::from(kind >> 7)] >> (kind & 127) & 1 == 1
    }
}

impl WebhookConfig {
    pub(super) fn new(config: &wk_config::Config) -> Result<Self, ConfigError> {
        let webhook = &config.webhook;
        let extra = (1..)
            .zip(&webhook.endpoints)
            .map(|(number, endpoint)| extra_endpoint(number, endpoint, webhook.concurrency));
        let to_usize = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        Ok(Self {
            endpoints: default_endpoint(config)?.into_iter().map(Ok).chain(extra).collect::<Result<_, _>>()?,
            compress_above: Some(to_usize(config.channel.subscriber_compress_of_count))
                .filter(|count| *count > 0)
                .unwrap_or(usize::MAX),
            push_interval: webhook.msg_notify_event_push_interval,
            batch_size: to_usize(webhook.msg_notify_event_count_per_push).max(1),
            refusals_max: webhook.msg_notify_event_retry_max_count.0,
            offline_after: webhook.offline_delay(),
            replay_window: webhook.replay_for.unwrap_or(if webhook.endpoints.is_empty() {
                Duration::ZERO
            } else {
                WEBHOOK_REPLAY_WINDOW
            }),
        })
    }
}

/// Returns the endpoint of `webhook.httpAddr` or `webhook.grpcAddr`.
fn default_endpoint(config: &wk_config::Config) -> Result<Option<Endpoint>, ConfigError> {
    let webhook = &config.webhook;
    let address = match (webhook.http_addr.expose(), webhook.grpc_addr.as_str()) {
        ("", "") => None,
        (_, "") => Some(EndpointAddress::Http(validate_url("webhook.httpAddr", &webhook.http_addr)?)),
        (_, grpc) => Some(EndpointAddress::Grpc(validate_host_port("webhook.grpcAddr", grpc)?)),
    };
    let agent_url = match &config.agent.webhook_http_addr {
        url if url.is_empty() => None,
        url => Some(validate_url("agent.webhook.httpAddr", url)?),
    };
    Ok(address.map(|address| Endpoint {
        name: DEFAULT_ENDPOINT.to_owned(),
        address,
        agent_url,
        wants_notify: webhook.subscribes_to(MSG_NOTIFY),
        wants_updated: webhook.subscribes_to(MSG_UPDATED),
        wants_offline: webhook.subscribes_to(MSG_OFFLINE),
        wants_online_status: webhook.subscribes_to(USER_ONLINE_STATUS),
        channel_types: ChannelTypeSet::ALL,
        signing_keys: Vec::new(),
        batch_offline: webhook.batch,
        concurrency: webhook.concurrency as usize,
        retention: WEBHOOK_RETENTION_MAX,
    }))
}

fn extra_endpoint(
    number: usize,
    endpoint: &wk_config::Endpoint,
    default_concurrency: u32,
) -> Result<Endpoint, ConfigError> {
    let key = format!("webhook.endpoints.{number}.url");
    Ok(Endpoint {
        name: endpoint.name.clone(),
        address: match endpoint.url.expose().strip_prefix("grpc://") {
            Some(address) => EndpointAddress::Grpc(validate_host_port(&key, address)?),
            None => EndpointAddress::Http(validate_url(&key, &endpoint.url)?),
        },
        agent_url: None,
        wants_notify: endpoint.subscribes_to(MSG_NOTIFY),
        wants_updated: endpoint.subscribes_to(MSG_UPDATED),
        wants_offline: endpoint.subscribes_to(MSG_OFFLINE),
        wants_online_status: endpoint.subscribes_to(USER_ONLINE_STATUS),
        channel_types: ChannelTypeSet::new(&endpoint.channel_types),
        // Invalid keys were already refused when the configuration was read.
        signing_keys: endpoint.secret.iter().filter_map(signing::decode_key).collect(),
        batch_offline: endpoint.batch,
        concurrency: endpoint.concurrency.unwrap_or(default_concurrency) as usize,
        retention: endpoint.keep_for,
    })
}

fn validate_host_port(key: &str, addr: &str) -> Result<String, ConfigError> {
    if wk_config::is_grpc_addr(addr) {
        Ok(addr.to_owned())
    } else {
        Err(ConfigError::InvalidHostPort { key: key.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn webhook(http: &str, grpc: &str, focus: &[&str], urls: &[&str]) -> Result<WebhookConfig, ConfigError> {
        let endpoint = |url: &&str| wk_config::Endpoint {
            name: "a".into(),
            url: (*url).into(),
            channel_types: vec![2],
            ..Default::default()
        };
        let webhook = wk_config::Webhook {
            http_addr: http.into(),
            grpc_addr: grpc.into(),
            focus_events: focus.iter().map(|&e| e.into()).collect(),
            endpoints: urls.iter().map(endpoint).collect(),
            ..wk_config::Webhook::default()
        };
        WebhookConfig::new(&wk_config::Config { webhook, ..wk_config::Config::default() })
    }

    #[test]
    fn endpoints_are_built_from_configured_addresses() {
        let addresses = |http, grpc, urls| {
            let endpoints = webhook(http, grpc, &[], urls).unwrap().endpoints;
            endpoints.into_iter().map(|endpoint| (endpoint.name, endpoint.address)).collect::<Vec<_>>()
        };
        let http = EndpointAddress::Http("http://b/x".into());
        let grpc = EndpointAddress::Grpc("b:1".into());
        assert_eq!(addresses("", "", &[]), []);
        assert_eq!(addresses("http://b/x", "", &[]), [("default".into(), http.clone())]);
        assert_eq!(
            addresses("http://b/x", "b:1", &["http://b/x"]),
            [("default".into(), grpc.clone()), ("a".into(), http)]
        );
        assert_eq!(addresses("", "", &["grpc://b:1"]), [("a".into(), grpc)]);
        let filtered = webhook("http://b/x", "", &["msg.offline", "msg.notify"], &["http://b"]).unwrap();
        let [default_endpoint, extra] = filtered.endpoints.as_slice() else { unreachable!("{filtered:?}") };
        assert_eq!(
            (
                default_endpoint.wants_notify,
                default_endpoint.wants_offline,
                default_endpoint.wants_online_status,
                filtered.batch_size
            ),
            (true, true, false, 100)
        );
        assert!(extra.wants_online_status);
        assert!(default_endpoint.channel_types.contains(11));
        assert!(extra.channel_types.contains(2));
        assert!(!extra.channel_types.contains(1));
    }

    #[test]
    fn type_set_contains_exactly_its_types() {
        let set = ChannelTypeSet::new(&[1, 127, 128, 255]);
        assert_eq!((0..=255).filter(|kind| set.contains(*kind)).collect::<Vec<_>>(), [1, 127, 128, 255]);
        assert!((0..=255).all(|kind| ChannelTypeSet::new(&[]).contains(kind)));
    }

    #[test]
    fn rejects_invalid_endpoint_addresses() {
        let grpc = |grpc| matches!(webhook("", grpc, &[], &[]), Err(ConfigError::InvalidHostPort { .. }));
        assert!(["b", ":1", "b:x", "http://b:1"].into_iter().all(grpc));
        let url = |http, urls| matches!(webhook(http, "", &[], urls), Err(ConfigError::InvalidUrl { .. }));
        assert!(url("b:1", &[]));
        assert!(url("/hook", &[]));
        assert!(url("", &["http://"]));
    }
}
