use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tonic::Request;
use wk_business::audit_actions::Action;
use wk_business::audit_log::AuditLog;
use wk_journal::dead_letters::DeadLetterStore;
use wk_journal::{Failure, FailureKind};
use wk_link::record::{Message, StoredMessage, encode_message, encode_row};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::Content;
use wk_rpc::CallError;

use super::{EndpointService, Endpoints};

/// An endpoint with prepared responses. After the last one it accepts everything.
#[derive(Default)]
struct FakeEndpoints {
    failures: Mutex<VecDeque<FailureKind>>,
    received: Mutex<Vec<(String, String, bool)>>,
}

#[tonic::async_trait]
impl Endpoints for FakeEndpoints {
    fn names(&self) -> Vec<String> {
        vec!["crm".into(), "default".into()]
    }

    async fn list(&self) -> Result<Vec<pb::Endpoint>, CallError> {
        Ok(self.names().into_iter().map(|name| pb::Endpoint { name, ..Default::default() }).collect())
    }

    async fn send(&self, _: &str, event: &str, body: Bytes, for_agent: bool) -> Result<(), Failure> {
        let next_failure = self.failures.lock().pop_front();
        if let Some(kind) = next_failure {
            return Err(Failure { kind, reason: format!("{kind:?}"), retry_after: None });
        }
        self.received.lock().push((event.into(), String::from_utf8_lossy(&body).into_owned(), for_agent));
        Ok(())
    }

    fn deliveries(&self, _: &str) -> Vec<pb::Delivery> {
        Vec::new()
    }

    async fn skip(&self, _: &str) -> Result<pb::SkipReply, CallError> {
        Ok(pb::SkipReply::default())
    }

    async fn replay(&self, _: &str, from_ms: u64) -> Result<pb::ReplayReply, CallError> {
        Ok(pb::ReplayReply { from_ms })
    }
}

/// Dead letters in memory, and a channel that has only the message with sequence 7.
#[derive(Default)]
struct FakeDeadLetterStore {
    dead_letters: Mutex<BTreeMap<(u64, u64), cluster::DeadLetter>>,
}

#[tonic::async_trait]
impl DeadLetterStore for FakeDeadLetterStore {
    async fn read(&self, request: cluster::DeadLettersRequest) -> Result<cluster::DeadLettersReply, CallError> {
        let dead_letters = self.dead_letters.lock();
        let after = request.after.map_or((0, 0), |key| (key.time_ms, key.number));
        let remaining: Vec<_> =
            dead_letters.iter().filter(|(key, _)| **key > after).map(|(_, dead_letter)| dead_letter.clone()).collect();
        let limit = usize::try_from(request.limit).unwrap();
        let count = if request.endpoint == "crm" { dead_letters.len() as u64 } else { 0 };
        Ok(cluster::DeadLettersReply {
            more: remaining.len() > limit,
            letters: remaining.into_iter().take(limit).collect(),
            count,
            bytes: 0,
        })
    }

    async fn put(&self, dead_letters: Vec<cluster::DeadLetter>) -> Result<(), CallError> {
        let key_of = |dead_letter: &cluster::DeadLetter| {
            dead_letter.key.as_ref().map_or((0, 0), |key| (key.time_ms, key.number))
        };
        self.dead_letters
            .lock()
            .extend(dead_letters.into_iter().map(|dead_letter| (key_of(&dead_letter), dead_letter)));
        Ok(())
    }

    async fn remove(&self, keys: &[cluster::DeadLetterKey]) -> Result<(), CallError> {
        self.dead_letters
            .lock()
            .retain(|stored_key, _| !keys.iter().any(|key| (key.time_ms, key.number) == *stored_key));
        Ok(())
    }

    async fn find_messages(&self, request: cluster::FindRequest) -> Result<cluster::FindReply, CallError> {
        let message = Message {
            message_id: 70,
            flags: 2,
            setting: 0,
            expire: 0,
            client_seq: 0,
            from_uid: "ann",
            client_msg_no: "n",
            topic: "",
            stream_no: "",
            payload: b"hi",
        };
        let mut records = bytes::BytesMut::new();
        if request.seqs == [7] {
            StoredMessage::encode_from_row(&mut records, 7, &encode_row(1_700_000_000, &encode_message(&message)));
        }
        Ok(cluster::FindReply { records: records.freeze(), ..Default::default() })
    }
}

fn dead_letter(time_ms: u64, content: Content) -> cluster::DeadLetter {
    let key = Some(cluster::DeadLetterKey { endpoint: "crm".into(), time_ms, number: 0 });
    cluster::DeadLetter {
        key,
        event: "msg.notify".into(),
        reason: "400".into(),
        attempts: 5,
        given_up_ms: 1,
        content: Some(content),
    }
}

fn message_at(seq: u32) -> Content {
    Content::Message(cluster::Position { channel: Some(cluster::ChannelRef { id: "g".into(), r#type: 2 }), seq })
}

async fn start_service(
    dead_letters: Vec<cluster::DeadLetter>,
) -> (EndpointService, Arc<FakeEndpoints>, Arc<FakeDeadLetterStore>) {
    let backend = Arc::<FakeEndpoints>::default();
    let store = Arc::<FakeDeadLetterStore>::default();
    let service = EndpointService::default();
    assert_eq!(service.list(Request::new(pb::ListRequest {})).await.unwrap_err().code(), tonic::Code::Unavailable);
    store.put(dead_letters).await.unwrap();
    service.init(backend.clone(), store.clone());
    (service, backend, store)
}

async fn retry(service: &EndpointService, after: Option<cluster::DeadLetterKey>) -> pb::RetryDeadReply {
    service.retry_dead(Request::new(pb::RetryDeadRequest { name: "crm".into(), after })).await.unwrap().into_inner()
}

#[tokio::test]
async fn accepted_dead_letters_are_removed() {
    let skipped_range =
        Content::Skipped(cluster::SkippedRange { group: 0, after: 1, upto: 9, messages: 3, until_ms: 9 });
    let dead_letters = vec![
        dead_letter(1, message_at(7)),
        dead_letter(2, message_at(6)),
        dead_letter(3, Content::Body(b"{}".to_vec())),
        dead_letter(4, skipped_range),
    ];
    let (service, backend, store) = start_service(dead_letters).await;
    let reply = retry(&service, None).await;
    assert_eq!(
        (reply.accepted, reply.deleted, reply.refused, reply.next, reply.down),
        (2, 1, 1, None, false),
        "{}",
        reply.error
    );
    let received = backend.received.lock().clone();
    assert!(received[0].1.starts_with("[{"), "{received:?}");
    assert!(received[0].1.contains(r#""message_seq":7"#), "{received:?}");
    assert_eq!(received[1], ("msg.notify".into(), "{}".into(), false));
    assert_eq!(store.dead_letters.lock().keys().copied().collect::<Vec<_>>(), [(4, 0)], "a range cannot be sent");
    let forget = pb::ForgetDeadRequest { name: "crm".into(), upto: None };
    assert_eq!(service.forget_dead(Request::new(forget)).await.unwrap().into_inner().letters, 1);
    assert!(store.dead_letters.lock().is_empty());
}

#[tokio::test]
async fn wkctl_actions_are_recorded_in_the_audit_log() {
    let dir = tempfile::tempdir().unwrap();
    let (service, ..) = start_service(vec![dead_letter(1, message_at(7))]).await;
    let audit_log = AuditLog::open(dir.path(), |_| String::new());
    let audited = service.clone().with_audit_log(audit_log.clone());
    let name = || "crm".to_owned();
    for service in [audited, service] {
        service.skip(Request::new(pb::SkipRequest { name: name() })).await.unwrap();
        service.replay(Request::new(pb::ReplayRequest { name: name(), from_ms: 60_000 })).await.unwrap();
        service.forget_dead(Request::new(pb::ForgetDeadRequest { name: name(), upto: None })).await.unwrap();
        assert!(service.skip(Request::new(pb::SkipRequest { name: "cmr".into() })).await.is_err());
    }
    let entries: Vec<_> = audit_log
        .read(|_| true, i64::MAX, 9)
        .into_iter()
        .map(|entry| (entry.who, entry.action, entry.result))
        .collect();
    let webhook = || "crm".into();
    let entry = |action, result: &str| ("wkctl".to_owned(), Some(action), result.to_owned());
    let expected = [
        entry(Action::ForgetWebhook { webhook: webhook() }, "1 dead letters"),
        entry(Action::ReplayWebhook { webhook: webhook() }, "from 1970-01-01T00:01:00Z"),
        entry(Action::SkipWebhook { webhook: webhook() }, "0 passed over"),
    ];
    assert_eq!(entries, expected, "the manager's pages record their own actions");
}

#[tokio::test]
async fn retry_keeps_refused_letters_and_stops_when_down() {
    let body = || Content::Body(b"{}".to_vec());
    let (service, backend, store) = start_service((1..=4).map(|time_ms| dead_letter(time_ms, body())).collect()).await;
    backend.failures.lock().extend([FailureKind::Refused, FailureKind::Unavailable]);
    let reply = retry(&service, None).await;
    assert_eq!((reply.accepted, reply.refused, reply.down, reply.error.as_str()), (0, 1, true, "Unavailable"));
    let attempts: Vec<_> = store
        .dead_letters
        .lock()
        .values()
        .map(|dead_letter| (dead_letter.attempts, dead_letter.reason.clone()))
        .collect();
    assert_eq!(attempts[..2], [(6, "Refused".into()), (5, "400".into())]);
    assert_eq!((retry(&service, None).await.accepted, store.dead_letters.lock().len()), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn retry_pages_through_many_dead_letters() {
    let count = u64::from(wk_journal::limits::DEAD_LETTER_PAGE_SIZE) + 5;
    let (service, backend, store) =
        start_service((1..=count).map(|time_ms| dead_letter(time_ms, Content::Body(Vec::new()))).collect()).await;
    backend.failures.lock().push_back(FailureKind::Refused);
    let first = retry(&service, None).await;
    assert!(first.next.is_some());
    let second = retry(&service, first.next).await;
    assert_eq!((second.accepted, second.next), (5, None), "the rejected dead letter is not retried twice");
    assert_eq!(store.dead_letters.lock().len(), 1);
}

#[tokio::test]
async fn unknown_endpoint_error_lists_configured_names() {
    let (service, backend, _) = start_service(vec![dead_letter(1, message_at(7))]).await;
    let test_endpoint = |name: &str| service.test(Request::new(pb::TestRequest { name: name.into() }));
    let unknown = test_endpoint("cmr").await.unwrap_err();
    assert_eq!(
        (unknown.code(), unknown.message()),
        (tonic::Code::NotFound, r#"there is no webhook "cmr"; there are crm, default"#)
    );
    assert!(test_endpoint("crm").await.unwrap().into_inner().accepted);
    assert_eq!(backend.received.lock()[0], ("msg.notify".into(), "[]".into(), false));
    let listed = service.list(Request::new(pb::ListRequest {})).await.unwrap().into_inner().endpoints;
    assert_eq!(listed.iter().map(|endpoint| endpoint.dead_letters).collect::<Vec<_>>(), [1, 0]);
}
