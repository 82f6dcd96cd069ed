//! Signatures of requests, in the form of Standard Webhooks (`docs/reference/webhook-protocol.md` §9).

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{self, SHA256};
use ring::hmac::{self, HMAC_SHA256, Key};
use wk_business::infra::text::hex;

use super::sender::WebhookRequest;

/// Bytes of the body's hash that are used in the id.
const ID_BYTES: usize = 16;

/// Signs the requests of one endpoint.
#[derive(Debug, Default)]
pub struct Signer {
    keys: Vec<Key>,
}

impl Signer {
    /// Creates a signer. Each key adds a signature.
    pub fn new(keys: &[Vec<u8>]) -> Self {
        Self { keys: keys.iter().map(|key| Key::new(HMAC_SHA256, key)).collect() }
    }

    /// Whether there is a key.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns the headers of a request that is sent at the Unix time `now_s`. Without keys, the only possible header
    /// is `webhook-replay`.
    pub fn headers(&self, request: &WebhookRequest<'_>, now_s: i64) -> Vec<(&'static str, String)> {
        let replay_header = request.replay_id.map(|_| ("webhook-replay", "1".to_owned()));
        if !self.has_keys() {
            return replay_header.into_iter().collect();
        }
        let id = request_id(request);
        let signatures: Vec<String> = self.keys.iter().map(|key| sign(key, &id, now_s, &request.body)).collect();
        let signed =
            [("webhook-id", id), ("webhook-timestamp", now_s.to_string()), ("webhook-signature", signatures.join(" "))];
        signed.into_iter().chain(replay_header).collect()
    }
}

fn sign(key: &Key, id: &str, now_s: i64, body: &[u8]) -> String {
    let mut context = hmac::Context::with_key(key);
    context.update(format!("{id}.{now_s}.").as_bytes());
    context.update(body);
    format!("v1,{}", STANDARD.encode(context.sign()))
}

/// Id of a request. It is the same for each attempt with the same events, and different for any other request.
fn request_id(request: &WebhookRequest<'_>) -> String {
    let mut context = digest::Context::new(&SHA256);
    context.update(request.event.as_bytes());
    context.update(request.replay_id.unwrap_or_default().as_bytes());
    context.update(&request.body);
    let hash = context.finish();
    format!("msg_{}", hex(hash.as_ref().get(..ID_BYTES).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn webhook_request(body: &'static str) -> WebhookRequest<'static> {
        WebhookRequest {
            event: "msg.notify",
            body: Bytes::from_static(body.as_bytes()),
            for_agent: false,
            replay_id: None,
            isolated: false,
        }
    }

    #[test]
    fn each_key_adds_a_signature() {
        let key = b"0123456789abcdef01234567".to_vec();
        let headers = Signer::new(&[key.clone(), vec![7; 32]]).headers(&webhook_request("[]"), 1_700_000_000);
        let names: Vec<&str> = headers.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["webhook-id", "webhook-timestamp", "webhook-signature"]);
        assert_eq!(headers[1].1, "1700000000");
        let signatures: Vec<&str> = headers[2].1.split(' ').collect();
        assert_eq!(signatures.len(), 2);
        assert!(signatures[0] != signatures[1]);
        assert!(signatures.iter().all(|s| s.starts_with("v1,")));
        assert_eq!(Signer::new(&[key]).headers(&webhook_request("[]"), 1_700_000_000)[2].1, signatures[0]);
        assert!(Signer::default().headers(&webhook_request("[]"), 1).is_empty());
        let replayed = WebhookRequest { replay_id: Some("7"), ..webhook_request("[]") };
        assert_eq!(Signer::default().headers(&replayed, 1), [("webhook-replay", "1".to_owned())]);
    }

    #[test]
    fn request_id_depends_on_event_replay_and_body() {
        assert_eq!(request_id(&webhook_request("[1]")), request_id(&webhook_request("[1]")));
        let others = [
            webhook_request("[2]"),
            WebhookRequest { event: "msg.offline", ..webhook_request("[1]") },
            WebhookRequest { replay_id: Some("7"), ..webhook_request("[1]") },
        ];
        assert!(others.iter().all(|other| request_id(other) != request_id(&webhook_request("[1]"))));
        assert!(!request_id(&webhook_request("")).contains('.'));
    }
}
