//! Hooks: order, repeated messages, missing answers.

use super::*;
use crate::limits::QUESTIONS_MAX;

const PERSON: To<'_> = ("u2@u1", ChannelType::PERSON);

fn rules(or_allow: bool) -> Rules {
    let before_send = Some(BeforeSend { channel_types: vec![1, 2], within_ms: 2_000, or_allow });
    Rules { before_send, life: 7, ..Rules::default() }
}

impl Bench {
    /// A hook answers.
    pub(super) fn say(&mut self, number: u64, answer: Answer<'_>) -> &mut Self {
        let worker = self.channels.rules.life;
        self.item_for(Kind::Verdict, &item::Verdict { worker, number, answer })
    }

    pub(super) fn item_for<'a>(&mut self, kind: Kind, x: &impl item::Body<'a>) -> &mut Self {
        self.position += 1;
        let body = Encoder::default().encode(x);
        let d = Delivery { position: self.position, kind, replay: false, bucket: Bucket::default(), body };
        self.channels.deliver(user(), d, self.now, &mut self.out);
        assert_eq!(self.out.settled.last(), Some(&self.position));
        self
    }

    /// A message with a client number.
    fn numbered(&mut self, id: i64, no: &str, payload: &[u8]) -> &mut Self {
        self.channel_send(id, PERSON, "u1", |x| (x.message.client_msg_no, x.message.payload) = (no, payload));
        self
    }

    fn numbers(&self) -> Vec<u64> {
        self.out.questions.iter().map(|question| question.1).collect()
    }

    fn payloads(&self) -> Vec<&[u8]> {
        self.cluster.log.iter().map(|(.., payload)| &payload[..]).collect()
    }
}

#[test]
fn messages_are_asked_about_together_and_stored_in_order() {
    let mut b = Bench::new(rules(true));
    for id in 1..=4 {
        b.send(id, PERSON.0, PERSON.1, "u1");
    }
    b.all();
    assert_eq!((b.numbers(), b.out.appends.len()), (vec![1, 2, 3, 4], 0));
    let first = &b.out.questions[0];
    assert_eq!((first.0, first.2.as_str(), &first.3[..]), (Hook::Backend, "u2", &b"p"[..]));
    b.say(3, Answer::Change(b"new")).say(2, Answer::Refuse(Reason::NOT_ALLOW_SEND)).all();
    assert_eq!(b.cluster.log.len(), 0, "nothing overtakes the first");
    b.say(1, Answer::Allow).say(4, Answer::Refuse(Reason::SUCCESS)).all();
    assert_eq!(b.out.acks, [ok(1, 1), (2, 2, 0, Reason::NOT_ALLOW_SEND), ok(3, 2), (4, 4, 0, Reason::SYSTEM_ERROR)]);
    assert_eq!((b.payloads(), b.out.answered), (vec![&b"p"[..], b"new"], 4));
    assert_eq!(b.out.delivers.iter().map(|d| d.0).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn a_channel_has_so_many_questions_and_no_more() {
    let mut b = Bench::new(rules(true));
    let all = i64::try_from(QUESTIONS_MAX).expect("small") + 3;
    for id in 1..=all {
        b.send(id, PERSON.0, PERSON.1, "u1");
    }
    b.all();
    assert_eq!(b.out.questions.len(), QUESTIONS_MAX);
    b.say(1, Answer::Allow).say(2, Answer::Allow).all();
    assert_eq!(b.out.questions.len(), QUESTIONS_MAX + 2);
}

#[test]
fn who_may_not_send_is_not_asked_about_and_neither_are_other_types() {
    let mut b = Bench::new(rules(true));
    b.cluster.facts.extend(["member g1 u1", "deny u2 u3"].map(str::to_owned));
    b.send(1, "g1", GROUP, "eve").send(2, "u3@u2", ChannelType::PERSON, "u3").send(3, "v1", ChannelType::VISITORS, "v1").all();
    assert_eq!((b.numbers(), b.cluster.log.len()), (vec![], 1));
    // Hooks also see messages of the backend, and messages that are not stored.
    b.send(4, "g1", GROUP, "api").send_with(5, PERSON, "u1", 1, false).all();
    assert_eq!(b.numbers(), [1, 2]);
    b.say(1, Answer::Refuse(Reason::NOT_ALLOW_SEND)).say(2, Answer::Allow).all();
    assert_eq!((b.cluster.log.len(), b.out.delivers.last().map(|d| d.0)), (1, Some(5)));
}

#[test]
fn a_repetition_is_neither_asked_about_nor_stored_twice() {
    let mut b = Bench::new(rules(true));
    b.channels.keep_sent(true);
    // The client reconnects and sends again while the hook has not answered.
    b.numbered(1, "n1", b"damn").all();
    b.numbered(2, "n1", b"damn").numbered(3, "n1", b"other").all();
    assert_eq!(b.numbers(), [1, 2]);
    b.say(1, Answer::Change(b"****")).flush();
    let (_, _, batches) = &b.out.appends[0];
    let batch = ChannelBatch::read(&mut Reader::new(batches)).expect("own bytes");
    for bytes in batch.messages().map(|bytes| bytes.expect("own bytes")) {
        let message = Message::decode(bytes).expect("own bytes");
        let sent = wk_link::record::sent_payload(&message, bytes);
        assert_eq!((message.payload, sent), (&b"****"[..], Some(wk_types::hash::hash_payload(b"damn"))));
    }
    assert_eq!(batch.count, 2, "the log detects the duplicate");
    // The client repeats the message while the append is in flight.
    b.numbered(4, "n1", b"damn").flush().answer_lookups();
    assert_eq!(b.numbers(), [1, 2]);
    b.say(2, Answer::Allow).all();
    assert_eq!(b.payloads(), [&b"****"[..], b"****", b"other", b"****"], "the test cluster compares only ids");

    // A later repetition is found by its original payload, under the id of the first attempt.
    b.out.acks.clear();
    b.numbered(5, "n1", b"damn").flush();
    let (load, queries) = b.out.lookups.pop().expect("a lookup");
    let payload = queries.iter().find_map(|q| if let Some(pb::query::Of::Stored(key)) = &q.of { key.payload.clone() } else { None });
    assert_eq!(payload.as_deref(), Some(&b"damn"[..]));
    b.channels.loaded(load, Some(vec![pb::Answer { message_id: 1, number: 1, ..Default::default() }]));
    b.all();
    assert_eq!((b.out.acks.clone(), b.numbers()), (vec![(5, 1, 1, Reason::SUCCESS)], vec![1, 2]));
}

#[test]
fn an_api_that_is_silent_decides_as_configured() {
    for (or_allow, answer) in [(true, ok(1, 1)), (false, (1, 1, 0, Reason::SYSTEM_ERROR))] {
        let mut b = Bench::new(rules(or_allow));
        b.send(1, PERSON.0, PERSON.1, "u1").all();
        // An answer to a question of an earlier incarnation of this worker.
        b.item_for(Kind::Verdict, &item::Verdict { worker: 6, number: 1, answer: Answer::Refuse(Reason::BAN) }).all();
        b.now.mono_ms += 1_900;
        b.channels.tick(b.now, &mut b.out);
        assert_eq!(b.all().out.acks, []);
        b.now.mono_ms += 100;
        b.channels.tick(b.now, &mut b.out);
        assert_eq!((b.all().out.acks.clone(), b.out.answered), (vec![answer], 1));
        b.say(1, Answer::Refuse(Reason::BAN)).all();
        assert_eq!((b.out.acks.len(), b.channels.counts().unanswered), (1, 1));
    }
}

#[test]
fn plugins_are_asked_after_the_backend_and_hear_of_the_device() {
    let mut b = Bench::new(rules(true));
    b.item_for(Kind::SendHook, &item::SendHook { wanted: true });
    b.position += 1;
    let body = b.item(1, PERSON, "u1", |_| {});
    let send = ChannelSend::decode(&body).expect("own bytes");
    let device = item::Device { id: "phone", ..item::Device::default() };
    let body = Encoder::default().encode(&item::DeviceSend { send, device });
    let d = Delivery { position: b.position, kind: Kind::ChannelSend, replay: false, bucket: Bucket::default(), body };
    b.channels.deliver(user(), d, b.now, &mut b.out);
    b.all().say(1, Answer::Change(b"new")).all();
    let last = b.out.questions.last().expect("a second question");
    assert_eq!((last.0, last.1, &last.3[..], last.4.as_str()), (Hook::Plugins, 2, &b"new"[..], "phone"));
    b.say(2, Answer::Allow).all();
    assert_eq!((b.out.acks.clone(), b.payloads()), (vec![ok(1, 1)], vec![&b"new"[..]]));
    // The plugin is removed while a message waits for the backend.
    b.send(2, PERSON.0, PERSON.1, "u1").all();
    b.item_for(Kind::SendHook, &item::SendHook { wanted: false }).say(3, Answer::Allow).all();
    assert_eq!((b.out.acks.last(), b.out.questions.len()), (Some(&ok(2, 2)), 3));
}

#[test]
fn messages_wait_at_the_start_until_the_plugin_host_has_spoken() {
    let begin = || {
        let mut b = Bench::new(Rules { life: 7, ..Rules::default() });
        b.channels.plugin_host(true, b.now);
        b.send(1, PERSON.0, PERSON.1, "u1").send(2, PERSON.0, PERSON.1, "api").all();
        assert_eq!((b.out.acks.len(), b.out.questions.len()), (0, 0));
        b
    };
    let mut b = begin();
    b.item_for(Kind::SendHook, &item::SendHook { wanted: true }).all();
    assert_eq!((b.numbers(), b.out.acks.len()), (vec![1], 0), "no message bypasses the plugin");
    b.say(1, Answer::Allow).all();
    assert_eq!(b.out.acks.len(), 1);
    // The wait ends in three cases: the host reports no plugin with this hook, the host exits, or it never reports (like a host of the first
    // release).
    let ways: [fn(&mut Bench); 3] = [
        |b| {
            b.item_for(Kind::SendHook, &item::SendHook { wanted: false });
        },
        |b| b.channels.plugin_host(false, b.now),
        |b| {
            b.now.mono_ms += crate::limits::PLUGIN_HOST_WAIT_MS;
            b.channels.tick(b.now, &mut b.out);
        },
    ];
    for way in ways {
        let mut b = begin();
        way(&mut b);
        assert_eq!((b.all().out.acks.len(), b.out.questions.len()), (1, 0));
        // Messages wait only after the start of a worker.
        b.channels.plugin_host(true, b.now);
        assert_eq!(b.send(3, PERSON.0, PERSON.1, "u1").all().out.acks.len(), 2);
    }
}

#[test]
fn a_hook_may_send_to_the_channel_before_it_answers() {
    let mut b = Bench::new(rules(true));
    b.item_for(Kind::SendHook, &item::SendHook { wanted: true });
    b.send(1, PERSON.0, PERSON.1, "u1").send(2, PERSON.0, PERSON.1, "u1").all();
    b.send(3, PERSON.0, PERSON.1, "api").send(4, PERSON.0, PERSON.1, "api").all();
    assert_eq!(b.numbers(), [1, 2, 3, 4]);
    b.say(4, Answer::Allow).all();
    assert_eq!(b.cluster.log.len(), 0, "messages of backends keep their order");
    b.say(3, Answer::Allow).all();
    let stored = |b: &Bench| b.cluster.log.iter().map(|(_, id, _)| *id).collect::<Vec<_>>();
    assert_eq!((stored(&b), b.out.questions.len()), (vec![3, 4], 4), "plugins do not see them");
    b.say(2, Answer::Allow).say(1, Answer::Allow).all();
    b.say(5, Answer::Allow).say(6, Answer::Allow).all();
    assert_eq!(stored(&b), [3, 4, 1, 2]);
}
