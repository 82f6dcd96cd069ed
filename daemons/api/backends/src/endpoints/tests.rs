use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tonic::Request;
use wk_business::actions::Action;
use wk_business::ledger::Ledger;
use wk_journal::dead::Letters;
use wk_journal::{Failure, Trouble};
use wk_link::record::{Message, Stored, encode_message, encode_row};
use wk_proto::api::v1 as pb;
use wk_proto::api::v1::webhooks_server::Webhooks as _;
use wk_proto::cluster::v1 as cluster;
use wk_proto::cluster::v1::dead_letter::What;
use wk_rpc::CallError;

use super::{EndpointService, Endpoints};

/// An endpoint with prepared answers. After the last one it accepts everything.
#[derive(Default)]
struct Backend {
    answers: Mutex<VecDeque<Trouble>>,
    seen: Mutex<Vec<(String, String, bool)>>,
}

#[tonic::async_trait]
impl Endpoints for Backend {
    fn names(&self) -> Vec<String> {
        vec!["crm".into(), "default".into()]
    }

    async fn list(&self) -> Result<Vec<pb::Endpoint>, CallError> {
        Ok(self.names().into_iter().map(|name| pb::Endpoint { name, ..Default::default() }).collect())
    }

    async fn send(&self, _: &str, event: &str, body: Bytes, agent: bool) -> Result<(), Failure> {
        let answer = self.answers.lock().pop_front();
        if let Some(trouble) = answer {
            return Err(Failure { trouble, reason: format!("{trouble:?}"), retry_after: None });
        }
        self.seen.lock().push((event.into(), String::from_utf8_lossy(&body).into_owned(), agent));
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
struct Shelf {
    letters: Mutex<BTreeMap<(u64, u64), cluster::DeadLetter>>,
}

#[tonic::async_trait]
impl Letters for Shelf {
    async fn read(&self, request: cluster::DeadRequest) -> Result<cluster::DeadReply, CallError> {
        let letters = self.letters.lock();
        let after = request.after.map_or((0, 0), |key| (key.time_ms, key.number));
        let behind: Vec<_> = letters.iter().filter(|(key, _)| **key > after).map(|(_, letter)| letter.clone()).collect();
        let limit = usize::try_from(request.limit).unwrap();
        let count = if request.endpoint == "crm" { letters.len() as u64 } else { 0 };
        Ok(cluster::DeadReply { more: behind.len() > limit, letters: behind.into_iter().take(limit).collect(), count, bytes: 0 })
    }

    async fn put(&self, letters: Vec<cluster::DeadLetter>) -> Result<(), CallError> {
        let place = |letter: &cluster::DeadLetter| letter.key.as_ref().map_or((0, 0), |key| (key.time_ms, key.number));
        self.letters.lock().extend(letters.into_iter().map(|letter| (place(&letter), letter)));
        Ok(())
    }

    async fn remove(&self, keys: &[cluster::DeadKey]) -> Result<(), CallError> {
        self.letters.lock().retain(|place, _| !keys.iter().any(|key| (key.time_ms, key.number) == *place));
        Ok(())
    }

    async fn find(&self, request: cluster::FindRequest) -> Result<cluster::FindReply, CallError> {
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
            Stored::encode_from_row(&mut records, 7, &encode_row(1_700_000_000, &encode_message(&message)));
        }
        Ok(cluster::FindReply { records: records.freeze(), ..Default::default() })
    }
}

fn letter(time_ms: u64, what: What) -> cluster::DeadLetter {
    let key = Some(cluster::DeadKey { endpoint: "crm".into(), time_ms, number: 0 });
    cluster::DeadLetter { key, event: "msg.notify".into(), reason: "400".into(), attempts: 5, given_up_ms: 1, what: Some(what) }
}

fn message(seq: u32) -> What {
    What::Message(cluster::Position { channel: Some(cluster::ChannelRef { id: "g".into(), r#type: 2 }), seq })
}

async fn operators(letters: Vec<cluster::DeadLetter>) -> (EndpointService, Arc<Backend>, Arc<Shelf>) {
    let backend = Arc::<Backend>::default();
    let shelf = Arc::<Shelf>::default();
    let operators = EndpointService::default();
    assert_eq!(operators.list(Request::new(pb::ListRequest {})).await.unwrap_err().code(), tonic::Code::Unavailable);
    shelf.put(letters).await.unwrap();
    operators.ready(backend.clone(), shelf.clone());
    (operators, backend, shelf)
}

async fn retry(operators: &EndpointService, after: Option<cluster::DeadKey>) -> pb::RetryDeadReply {
    operators.retry_dead(Request::new(pb::RetryDeadRequest { name: "crm".into(), after })).await.unwrap().into_inner()
}

#[tokio::test]
async fn letters_that_are_taken_are_dead_no_more() {
    let passed = What::Passed(cluster::Passed { group: 0, after: 1, upto: 9, messages: 3, until_ms: 9 });
    let letters = vec![letter(1, message(7)), letter(2, message(6)), letter(3, What::Body(b"{}".to_vec())), letter(4, passed)];
    let (operators, backend, shelf) = operators(letters).await;
    let reply = retry(&operators, None).await;
    assert_eq!((reply.taken, reply.gone, reply.refused, reply.next, reply.down), (2, 1, 1, None, false), "{}", reply.error);
    let seen = backend.seen.lock().clone();
    assert!(seen[0].1.starts_with("[{") && seen[0].1.contains(r#""message_seq":7"#), "{seen:?}");
    assert_eq!(seen[1], ("msg.notify".into(), "{}".into(), false));
    assert_eq!(shelf.letters.lock().keys().copied().collect::<Vec<_>>(), [(4, 0)], "a range cannot be sent");
    let forget = pb::ForgetDeadRequest { name: "crm".into(), upto: None };
    assert_eq!(operators.forget_dead(Request::new(forget)).await.unwrap().into_inner().letters, 1);
    assert!(shelf.letters.lock().is_empty());
}

#[tokio::test]
async fn orders_of_wkctl_stand_in_the_ledger() {
    let (folder, (operators, ..)) = (tempfile::tempdir().unwrap(), operators(vec![letter(1, message(7))]).await);
    let ledger = Ledger::of(folder.path(), |_| String::new());
    let called = operators.clone().noted(ledger.clone());
    let name = || "crm".to_owned();
    for operators in [called, operators] {
        operators.skip(Request::new(pb::SkipRequest { name: name() })).await.unwrap();
        operators.replay(Request::new(pb::ReplayRequest { name: name(), from_ms: 60_000 })).await.unwrap();
        operators.forget_dead(Request::new(pb::ForgetDeadRequest { name: name(), upto: None })).await.unwrap();
        assert!(operators.skip(Request::new(pb::SkipRequest { name: "cmr".into() })).await.is_err());
    }
    let told: Vec<_> = ledger.read(|_| true, i64::MAX, 9).into_iter().map(|entry| (entry.who, entry.action, entry.result)).collect();
    let webhook = || "crm".into();
    let entry = |action, result: &str| ("wkctl".to_owned(), Some(action), result.to_owned());
    let wanted = [
        entry(Action::ForgetWebhook { webhook: webhook() }, "1 dead letters"),
        entry(Action::ReplayWebhook { webhook: webhook() }, "from 1970-01-01T00:01:00Z"),
        entry(Action::SkipWebhook { webhook: webhook() }, "0 passed over"),
    ];
    assert_eq!(told, wanted, "the manager's pages record their own actions");
}

#[tokio::test]
async fn a_refused_letter_stays_and_a_dead_endpoint_ends_the_attempt() {
    let body = || What::Body(b"{}".to_vec());
    let (operators, backend, shelf) = operators((1..=4).map(|time_ms| letter(time_ms, body())).collect()).await;
    backend.answers.lock().extend([Trouble::Refused, Trouble::Away]);
    let reply = retry(&operators, None).await;
    assert_eq!((reply.taken, reply.refused, reply.down, reply.error.as_str()), (0, 1, true, "Away"));
    let attempts: Vec<_> = shelf.letters.lock().values().map(|letter| (letter.attempts, letter.reason.clone())).collect();
    assert_eq!(attempts[..2], [(6, "Refused".into()), (5, "400".into())]);
    assert_eq!((retry(&operators, None).await.taken, shelf.letters.lock().len()), (4, 0));
}

#[tokio::test(start_paused = true)]
async fn many_letters_are_sent_in_several_calls() {
    let count = u64::from(wk_journal::limits::DEAD_PAGE) + 5;
    let (operators, backend, shelf) = operators((1..=count).map(|at| letter(at, What::Body(Vec::new()))).collect()).await;
    backend.answers.lock().push_back(Trouble::Refused);
    let first = retry(&operators, None).await;
    assert!(first.next.is_some());
    let second = retry(&operators, first.next).await;
    assert_eq!((second.taken, second.next), (5, None), "the refused one is not tried twice");
    assert_eq!(shelf.letters.lock().len(), 1);
}

#[tokio::test]
async fn an_unknown_name_is_answered_with_the_known_ones() {
    let (operators, backend, _) = operators(vec![letter(1, message(7))]).await;
    let test = |name: &str| operators.test(Request::new(pb::TestRequest { name: name.into() }));
    let unknown = test("cmr").await.unwrap_err();
    assert_eq!((unknown.code(), unknown.message()), (tonic::Code::NotFound, r#"there is no webhook "cmr"; there are crm, default"#));
    assert!(test("crm").await.unwrap().into_inner().taken);
    assert_eq!(backend.seen.lock()[0], ("msg.notify".into(), "[]".into(), false));
    let listed = operators.list(Request::new(pb::ListRequest {})).await.unwrap().into_inner().endpoints;
    assert_eq!(listed.iter().map(|endpoint| endpoint.dead).collect::<Vec<_>>(), [1, 0]);
}
