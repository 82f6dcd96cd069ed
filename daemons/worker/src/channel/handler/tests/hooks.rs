//! Hooks: order, repeated messages, missing responses.

use super::*;
use crate::limits::HOOK_REQUESTS_MAX;

const PERSON_CHANNEL: TestChannel<'_> = ("u2@u1", ChannelType::PERSON);

fn rules_with_hook(allow_on_timeout: bool) -> Rules {
    let before_send = Some(BeforeSendConfig { channel_types: vec![1, 2], timeout_ms: 2_000, allow_on_timeout });
    Rules { before_send, incarnation: 7, ..Rules::default() }
}

impl Fixture {
    /// A hook responds.
    pub(super) fn respond_hook(&mut self, request_id: u64, decision: HookDecision<'_>) -> &mut Self {
        let incarnation = self.worker.rules.incarnation;
        self.deliver_item(Kind::Verdict, &item::HookResponse { worker_incarnation: incarnation, request_id, decision })
    }

    pub(super) fn deliver_item<'a>(&mut self, kind: Kind, item: &impl item::Body<'a>) -> &mut Self {
        self.link_position += 1;
        let body = Encoder::default().encode(item);
        let delivery =
            Delivery { position: self.link_position, kind, attempt: Attempt::First, bucket: Bucket::default(), body };
        self.worker.on_item(user_worker_sender(), delivery, self.now, &mut self.out);
        assert_eq!(self.out.settled.last(), Some(&self.link_position));
        self
    }

    /// A message with a `client_msg_no`.
    fn send_with_msg_no(&mut self, id: i64, client_msg_no: &str, payload: &[u8]) -> &mut Self {
        self.send_modified(id, PERSON_CHANNEL, "u1", |send| {
            (send.message.client_msg_no, send.message.payload) = (client_msg_no, payload)
        });
        self
    }

    fn hook_request_ids(&self) -> Vec<u64> {
        self.out.hook_requests.iter().map(|request| request.1).collect()
    }

    fn stored_payloads(&self) -> Vec<&[u8]> {
        self.cluster.messages.iter().map(|(.., payload)| &payload[..]).collect()
    }
}

#[test]
fn hook_requests_run_concurrently_and_order_is_kept() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    for id in 1..=4 {
        fixture.send(id, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1");
    }
    fixture.run_until_idle();
    assert_eq!((fixture.hook_request_ids(), fixture.out.appends.len()), (vec![1, 2, 3, 4], 0));
    let first = &fixture.out.hook_requests[0];
    assert_eq!((first.0, first.2.as_str(), &first.3[..]), (Hook::Backend, "u2", &b"p"[..]));
    fixture
        .respond_hook(3, HookDecision::ReplacePayload(b"new"))
        .respond_hook(2, HookDecision::Refuse(Reason::NOT_ALLOW_SEND))
        .run_until_idle();
    assert_eq!(fixture.cluster.messages.len(), 0, "nothing overtakes the first");
    fixture
        .respond_hook(1, HookDecision::Allow)
        .respond_hook(4, HookDecision::Refuse(Reason::SUCCESS))
        .run_until_idle();
    assert_eq!(
        fixture.out.acks,
        [(2, 2, 0, Reason::NOT_ALLOW_SEND), (4, 4, 0, Reason::SYSTEM_ERROR), success_ack(1, 1), success_ack(3, 2)]
    );
    assert_eq!((fixture.stored_payloads(), fixture.out.settled_requests), (vec![&b"p"[..], b"new"], 4));
    assert_eq!(fixture.out.delivers.iter().map(|deliver| deliver.0).collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn hook_requests_per_channel_are_bounded() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    let total = i64::try_from(HOOK_REQUESTS_MAX).expect("small") + 3;
    for id in 1..=total {
        fixture.send(id, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1");
    }
    fixture.run_until_idle();
    assert_eq!(fixture.out.hook_requests.len(), HOOK_REQUESTS_MAX);
    fixture.respond_hook(1, HookDecision::Allow).respond_hook(2, HookDecision::Allow).run_until_idle();
    assert_eq!(fixture.out.hook_requests.len(), HOOK_REQUESTS_MAX + 2);
}

#[test]
fn refused_senders_and_other_channel_types_skip_hook() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    fixture.cluster.rows.extend(["member g1 u1", "deny u2 u3"].map(str::to_owned));
    fixture
        .send(1, "g1", GROUP, "eve")
        .send(2, "u3@u2", ChannelType::PERSON, "u3")
        .send(3, "v1", ChannelType::VISITORS, "v1")
        .run_until_idle();
    assert_eq!((fixture.hook_request_ids(), fixture.cluster.messages.len()), (vec![], 1));
    // Hooks also see messages of the backend, and messages that are not stored.
    fixture.send(4, "g1", GROUP, "api").send_with(5, PERSON_CHANNEL, "u1", 1, false).run_until_idle();
    assert_eq!(fixture.hook_request_ids(), [1, 2]);
    fixture
        .respond_hook(1, HookDecision::Refuse(Reason::NOT_ALLOW_SEND))
        .respond_hook(2, HookDecision::Allow)
        .run_until_idle();
    assert_eq!((fixture.cluster.messages.len(), fixture.out.delivers.last().map(|deliver| deliver.0)), (1, Some(5)));
}

#[test]
fn duplicate_send_reuses_hook_response() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    fixture.worker.set_stores_payload_hash(true);
    // The client reconnects and sends again while the hook has not responded.
    fixture.send_with_msg_no(1, "n1", b"damn").run_until_idle();
    fixture.send_with_msg_no(2, "n1", b"damn").send_with_msg_no(3, "n1", b"other").run_until_idle();
    assert_eq!(fixture.hook_request_ids(), [1, 2]);
    fixture.respond_hook(1, HookDecision::ReplacePayload(b"****")).flush();
    let (_, _, batches) = &fixture.out.appends[0];
    let batch = ChannelBatch::read(&mut Reader::new(batches)).expect("own bytes");
    for bytes in batch.messages().map(|bytes| bytes.expect("own bytes")) {
        let message = Message::decode(bytes).expect("own bytes");
        let payload_hash = wk_link::record::original_payload_hash(&message, bytes);
        assert_eq!((message.payload, payload_hash), (&b"****"[..], Some(wk_types::hash::hash_payload(b"damn"))));
    }
    assert_eq!(batch.count, 2, "the log detects the duplicate");
    // The client repeats the message while the append is in flight.
    fixture.send_with_msg_no(4, "n1", b"damn").flush().respond_lookups();
    assert_eq!(fixture.hook_request_ids(), [1, 2]);
    fixture.respond_hook(2, HookDecision::Allow).run_until_idle();
    assert_eq!(
        fixture.stored_payloads(),
        [&b"****"[..], b"****", b"other", b"****"],
        "the test cluster compares only ids"
    );

    // A later repetition is found by its original payload, under the id of the first attempt.
    fixture.out.acks.clear();
    fixture.send_with_msg_no(5, "n1", b"damn").flush();
    let (request_id, queries) = fixture.out.lookups.pop().expect("a lookup");
    let payload = queries.iter().find_map(|query| {
        if let Some(pb::query::Kind::Stored(key)) = &query.kind { key.payload.clone() } else { None }
    });
    assert_eq!(payload.as_deref(), Some(&b"damn"[..]));
    fixture
        .worker
        .on_lookup_done(request_id, Some(vec![pb::QueryResult { message_id: 1, number: 1, ..Default::default() }]));
    fixture.run_until_idle();
    assert_eq!((fixture.out.acks.clone(), fixture.hook_request_ids()), (vec![(5, 1, 1, Reason::SUCCESS)], vec![1, 2]));
}

#[test]
fn hook_timeout_applies_configured_default() {
    for (allow_on_timeout, expected_ack) in [(true, success_ack(1, 1)), (false, (1, 1, 0, Reason::SYSTEM_ERROR))] {
        let mut fixture = Fixture::new(rules_with_hook(allow_on_timeout));
        fixture.send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
        // A response to a request of an earlier incarnation of this worker.
        fixture
            .deliver_item(
                Kind::Verdict,
                &item::HookResponse {
                    worker_incarnation: 6,
                    request_id: 1,
                    decision: HookDecision::Refuse(Reason::BAN),
                },
            )
            .run_until_idle();
        fixture.now.mono_ms += 1_900;
        fixture.worker.tick(fixture.now, &mut fixture.out);
        assert_eq!(fixture.run_until_idle().out.acks, []);
        fixture.now.mono_ms += 100;
        fixture.worker.tick(fixture.now, &mut fixture.out);
        assert_eq!((fixture.run_until_idle().out.acks.clone(), fixture.out.settled_requests), (vec![expected_ack], 1));
        fixture.respond_hook(1, HookDecision::Refuse(Reason::BAN)).run_until_idle();
        assert_eq!((fixture.out.acks.len(), fixture.worker.counts().hook_timeouts), (1, 1));
    }
}

#[test]
fn plugins_run_after_backend_hook_and_get_device() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    fixture.deliver_item(Kind::SendHook, &item::SendHook { enabled: true });
    fixture.link_position += 1;
    let body = fixture.encode_send(1, PERSON_CHANNEL, "u1", |_| {});
    let send = ChannelSend::decode(&body).expect("own bytes");
    let device = item::Device { id: "phone", ..item::Device::default() };
    let body = Encoder::default().encode(&item::ChannelSendWithDevice { send, device });
    let delivery = Delivery {
        position: fixture.link_position,
        kind: Kind::ChannelSend,
        attempt: Attempt::First,
        bucket: Bucket::default(),
        body,
    };
    fixture.worker.on_item(user_worker_sender(), delivery, fixture.now, &mut fixture.out);
    fixture.run_until_idle().respond_hook(1, HookDecision::ReplacePayload(b"new")).run_until_idle();
    let last = fixture.out.hook_requests.last().expect("a second request");
    assert_eq!((last.0, last.1, &last.3[..], last.4.as_str()), (Hook::Plugins, 2, &b"new"[..], "phone"));
    fixture.respond_hook(2, HookDecision::Allow).run_until_idle();
    assert_eq!((fixture.out.acks.clone(), fixture.stored_payloads()), (vec![success_ack(1, 1)], vec![&b"new"[..]]));
    // The plugin is removed while a message waits for the backend.
    fixture.send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
    fixture
        .deliver_item(Kind::SendHook, &item::SendHook { enabled: false })
        .respond_hook(3, HookDecision::Allow)
        .run_until_idle();
    assert_eq!((fixture.out.acks.last(), fixture.out.hook_requests.len()), (Some(&success_ack(2, 2)), 3));
}

#[test]
fn messages_wait_for_plugin_host_report_at_start() {
    let setup = || {
        let mut fixture = Fixture::new(Rules { incarnation: 7, ..Rules::default() });
        fixture.worker.set_plugin_host_running(true, fixture.now);
        fixture
            .send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
            .send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "api")
            .run_until_idle();
        assert_eq!((fixture.out.acks.len(), fixture.out.hook_requests.len()), (0, 0));
        fixture
    };
    let mut fixture = setup();
    fixture.deliver_item(Kind::SendHook, &item::SendHook { enabled: true }).run_until_idle();
    assert_eq!((fixture.hook_request_ids(), fixture.out.acks.len()), (vec![1], 0), "no message bypasses the plugin");
    fixture.respond_hook(1, HookDecision::Allow).run_until_idle();
    assert_eq!(fixture.out.acks.len(), 1);
    // The wait ends in three cases: the host reports no plugin with this hook, the host exits, or it never reports
    // (like a host of the first release).
    let triggers: [fn(&mut Fixture); 3] = [
        |fixture| {
            fixture.deliver_item(Kind::SendHook, &item::SendHook { enabled: false });
        },
        |fixture| fixture.worker.set_plugin_host_running(false, fixture.now),
        |fixture| {
            fixture.now.mono_ms += crate::limits::PLUGIN_HOST_TIMEOUT_MS;
            fixture.worker.tick(fixture.now, &mut fixture.out);
        },
    ];
    for trigger in triggers {
        let mut fixture = setup();
        trigger(&mut fixture);
        assert_eq!((fixture.run_until_idle().out.acks.len(), fixture.out.hook_requests.len()), (1, 0));
        // Messages wait only after the start of a worker.
        fixture.worker.set_plugin_host_running(true, fixture.now);
        assert_eq!(fixture.send(3, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle().out.acks.len(), 2);
    }
}

#[test]
fn api_messages_overtake_messages_waiting_for_hook() {
    let mut fixture = Fixture::new(rules_with_hook(true));
    fixture.deliver_item(Kind::SendHook, &item::SendHook { enabled: true });
    fixture
        .send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1")
        .run_until_idle();
    fixture
        .send(3, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "api")
        .send(4, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "api")
        .run_until_idle();
    assert_eq!(fixture.hook_request_ids(), [1, 2, 3, 4]);
    fixture.respond_hook(4, HookDecision::Allow).run_until_idle();
    assert_eq!(fixture.cluster.messages.len(), 0, "messages of backends keep their order");
    fixture.respond_hook(3, HookDecision::Allow).run_until_idle();
    let stored = |fixture: &Fixture| fixture.cluster.messages.iter().map(|(_, id, _)| *id).collect::<Vec<_>>();
    assert_eq!((stored(&fixture), fixture.out.hook_requests.len()), (vec![3, 4], 4), "plugins do not see them");
    fixture.respond_hook(2, HookDecision::Allow).respond_hook(1, HookDecision::Allow).run_until_idle();
    fixture.respond_hook(5, HookDecision::Allow).respond_hook(6, HookDecision::Allow).run_until_idle();
    assert_eq!(stored(&fixture), [3, 4, 1, 2]);
}

#[test]
fn messages_wait_for_the_plugin_of_the_next_serving_node() {
    let setup = |has_plugin| {
        let mut fixture = Fixture::new(Rules { incarnation: 7, ..Rules::default() });
        fixture.worker.set_serving_plugin_host(10, fixture.now, &mut fixture.out);
        fixture.worker.on_plugin_report(10, has_plugin);
        fixture.send(1, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
        fixture.worker.set_serving_plugin_host(0, fixture.now, &mut fixture.out);
        fixture.send(2, PERSON_CHANNEL.0, PERSON_CHANNEL.1, "u1").run_until_idle();
        fixture
    };
    assert_eq!(setup(false).out.acks.len(), 2, "nothing waits without a plugin");

    let mut fixture = setup(true);
    fixture.worker.set_serving_plugin_host(11, fixture.now, &mut fixture.out);
    // The plugin has not registered at the new host yet, and the previous host responds late.
    fixture.worker.on_plugin_report(11, false);
    fixture.worker.on_plugin_report(10, true);
    fixture.respond_hook(1, HookDecision::Allow).run_until_idle();
    assert_eq!((fixture.hook_request_ids(), fixture.out.acks.len()), (vec![1], 0));
    fixture.worker.on_plugin_report(11, true);
    fixture.run_until_idle().respond_hook(2, HookDecision::Allow).respond_hook(3, HookDecision::Allow).run_until_idle();
    assert_eq!(fixture.out.acks, [success_ack(1, 1), success_ack(2, 2)]);

    // The report arrives before the node table.
    let mut fixture = setup(true);
    fixture.worker.on_plugin_report(11, true);
    fixture.worker.set_serving_plugin_host(11, fixture.now, &mut fixture.out);
    assert_eq!(fixture.run_until_idle().hook_request_ids(), [1, 2, 3]);
}
