//! Configuration of the webhooks.

use std::time::Duration;

use wk_config::events::{DEFAULT_ENDPOINT, MSG_NOTIFY, MSG_OFFLINE, MSG_UPDATED, USER_ONLINE_STATUS};
use wk_config::signing;

use super::{ConfigError, checked};
use crate::limits::{KEEP_FOR_MAX, REPLAY_FOR};

/// Settings of the webhooks.
#[derive(Debug, Clone, Default)]
pub struct Webhook {
    /// All endpoints. `default` is the first, if it is configured.
    pub endpoints: Vec<Endpoint>,
    /// `channel.subscriberCompressOfCount`: longer lists of receivers are compressed.
    pub compress_above: usize,
    /// Time that a batch waits for more messages while it is not full.
    pub push_interval: Duration,
    /// Largest number of messages in one request, at least 1.
    pub batch_messages: usize,
    /// An event becomes a dead letter after this many refusals, provided that the backend accepts other events in between. 0: never.
    pub refusals_max: u32,
    /// Age of the oldest messages that can be sent again. 0: messages are not kept for this purpose, so only those that are still in the journal can
    /// be sent again.
    pub replay_for: Duration,
    /// `webhook.offlineAfter`: time after which an unacknowledged message is reported as `msg.offline`.
    pub offline_after: Option<Duration>,
}

/// A backend that receives events.
#[derive(Clone)]
pub struct Endpoint {
    /// `default`, or a name of `webhook.endpoints`.
    pub name: String,
    /// Address of the backend.
    pub address: Address,
    /// `agent.webhook.httpAddr`: separate target for messages of agent channels.
    pub agent_url: Option<String>,
    /// The endpoint wants `msg.notify`.
    pub notify: bool,
    /// The endpoint wants `msg.updated`.
    pub updated: bool,
    /// The endpoint wants `msg.offline`.
    pub offline: bool,
    /// The endpoint wants `user.onlinestatus`.
    pub online: bool,
    /// Channel types whose messages are sent.
    pub types: Types,
    /// Keys for signatures. Each key signs every request.
    pub keys: Vec<Vec<u8>>,
    /// Send `msg.offline` as an array.
    pub batch: bool,
    /// Time for which messages are kept when the endpoint does not accept them.
    pub keep_for: Duration,
}

/// Shows only the name, because the keys are secret, and the address may contain secrets too.
impl std::fmt::Debug for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Endpoint").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Address of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    /// URL.
    Http(String),
    /// Host and port.
    Grpc(String),
}

/// A set of channel types.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Types([u128; 2]);

impl Types {
    /// All types.
    pub const ALL: Self = Self([u128::MAX; 2]);

    /// Creates a set of these types. An empty list means all types.
    pub fn of(types: &[u8]) -> Self {
        let mut set = [0; 2];
        for kind in types {
            set[usize::from(kind >> 7)] |= 1 << (kind & 127);
        }
        if types.is_empty() { Self::ALL } else { Self(set) }
    }

    /// Whether the set has this type.
    pub fn has(self, kind: u8) -> bool {
        self.0[usize::from(kind >> 7)] >> (kind & 127) & 1 == 1
    }
}

impl Webhook {
    pub(super) fn new(config: &wk_config::Config) -> Result<Self, ConfigError> {
        let webhook = &config.webhook;
        let further = (1..).zip(&webhook.endpoints).map(|(number, endpoint)| further(number, endpoint));
        let count = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        Ok(Self {
            endpoints: default(config)?.into_iter().map(Ok).chain(further).collect::<Result<_, _>>()?,
            compress_above: Some(count(config.channel.subscriber_compress_of_count)).filter(|count| *count > 0).unwrap_or(usize::MAX),
            push_interval: webhook.msg_notify_event_push_interval,
            batch_messages: count(webhook.msg_notify_event_count_per_push).max(1),
            refusals_max: webhook.msg_notify_event_retry_max_count.0,
            offline_after: webhook.offline_after.filter(|time| !time.is_zero()),
            replay_for: webhook.replay_for.unwrap_or(if webhook.endpoints.is_empty() { Duration::ZERO } else { REPLAY_FOR }),
        })
    }
}

/// Returns the endpoint of `webhook.httpAddr` or `webhook.grpcAddr`.
fn default(config: &wk_config::Config) -> Result<Option<Endpoint>, ConfigError> {
    let webhook = &config.webhook;
    let address = match (webhook.http_addr.as_str(), webhook.grpc_addr.as_str()) {
        ("", "") => None,
        (http, "") => Some(Address::Http(checked("webhook.httpAddr", http)?)),
        (_, grpc) => Some(Address::Grpc(host_port("webhook.grpcAddr", grpc)?)),
    };
    let agent_url = match config.agent.webhook_http_addr.as_str() {
        "" => None,
        url => Some(checked("agent.webhook.httpAddr", url)?),
    };
    Ok(address.map(|address| Endpoint {
        name: DEFAULT_ENDPOINT.to_owned(),
        address,
        agent_url,
        notify: webhook.wants(MSG_NOTIFY),
        updated: webhook.wants(MSG_UPDATED),
        offline: webhook.wants(MSG_OFFLINE),
        online: webhook.wants(USER_ONLINE_STATUS),
        types: Types::ALL,
        keys: Vec::new(),
        batch: false,
        keep_for: KEEP_FOR_MAX,
    }))
}

fn further(number: usize, endpoint: &wk_config::Endpoint) -> Result<Endpoint, ConfigError> {
    let key = format!("webhook.endpoints.{number}.url");
    Ok(Endpoint {
        name: endpoint.name.clone(),
        address: match endpoint.url.strip_prefix("grpc://") {
            Some(address) => Address::Grpc(host_port(&key, address)?),
            None => Address::Http(checked(&key, &endpoint.url)?),
        },
        agent_url: None,
        notify: endpoint.wants(MSG_NOTIFY),
        updated: endpoint.wants(MSG_UPDATED),
        offline: endpoint.wants(MSG_OFFLINE),
        online: endpoint.wants(USER_ONLINE_STATUS),
        types: Types::of(&endpoint.channel_types),
        // Invalid keys were already refused when the configuration was read.
        keys: endpoint.secret.iter().filter_map(signing::key).collect(),
        batch: endpoint.batch,
        keep_for: endpoint.keep_for,
    })
}

fn host_port(key: &str, addr: &str) -> Result<String, ConfigError> {
    let port = addr
        .rsplit_once(':')
        .and_then(|(host, port)| (!host.is_empty() && !host.contains('/')).then(|| port.parse::<u16>().ok()).flatten());
    let fits = port.is_some() && format!("http://{addr}").parse::<tonic::transport::Uri>().is_ok();
    if fits { Ok(addr.to_owned()) } else { Err(ConfigError::Grpc { key: key.to_owned(), value: addr.to_owned() }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn webhook(http: &str, grpc: &str, focus: &[&str], urls: &[&str]) -> Result<Webhook, ConfigError> {
        let endpoint =
            |url: &&str| wk_config::Endpoint { name: "a".into(), url: (*url).into(), channel_types: vec![2], ..Default::default() };
        let webhook = wk_config::Webhook {
            http_addr: http.into(),
            grpc_addr: grpc.into(),
            focus_events: focus.iter().map(|&e| e.into()).collect(),
            endpoints: urls.iter().map(endpoint).collect(),
            ..wk_config::Webhook::default()
        };
        Webhook::new(&wk_config::Config { webhook, ..wk_config::Config::default() })
    }

    #[test]
    fn events_go_to_the_addresses_that_are_set() {
        let addresses = |http, grpc, urls| {
            let endpoints = webhook(http, grpc, &[], urls).unwrap().endpoints;
            endpoints.into_iter().map(|endpoint| (endpoint.name, endpoint.address)).collect::<Vec<_>>()
        };
        let (http, grpc) = (Address::Http("http://b/x".into()), Address::Grpc("b:1".into()));
        assert_eq!(addresses("", "", &[]), []);
        assert_eq!(addresses("http://b/x", "", &[]), [("default".into(), http.clone())]);
        assert_eq!(addresses("http://b/x", "b:1", &["http://b/x"]), [("default".into(), grpc.clone()), ("a".into(), http)]);
        assert_eq!(addresses("", "", &["grpc://b:1"]), [("a".into(), grpc)]);
        let some = webhook("http://b/x", "", &["msg.offline", "msg.notify"], &["http://b"]).unwrap();
        let [default, further] = some.endpoints.as_slice() else { unreachable!("{some:?}") };
        assert_eq!((default.notify, default.offline, default.online, some.batch_messages), (true, true, false, 100));
        assert!(further.online && default.types.has(11) && further.types.has(2) && !further.types.has(1));
    }

    #[test]
    fn a_set_of_types_has_what_was_put_in() {
        let set = Types::of(&[1, 127, 128, 255]);
        assert_eq!((0..=255).filter(|kind| set.has(*kind)).collect::<Vec<_>>(), [1, 127, 128, 255]);
        assert!((0..=255).all(|kind| Types::of(&[]).has(kind)));
    }

    #[test]
    fn refuses_what_cannot_be_sent() {
        let grpc = |grpc| matches!(webhook("", grpc, &[], &[]), Err(ConfigError::Grpc { .. }));
        assert!(["b", ":1", "b:x", "http://b:1"].into_iter().all(grpc));
        let url = |http, urls| matches!(webhook(http, "", &[], urls), Err(ConfigError::Url { .. }));
        assert!(url("b:1", &[]) && url("/hook", &[]) && url("", &["http://"]));
    }
}
