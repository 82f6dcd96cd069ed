//! COMPAT: below feature level 10, the worker applies a refusal to all copies of a SEND.

use super::*;

const PAIR: TestChannel<'_> = ("u2@u1", ChannelType::PERSON);

fn fixture_below_level_10(rules: Rules) -> Fixture {
    let mut fixture = Fixture::new(rules);
    fixture.worker.set_log_records_refusals(false);
    fixture
}

fn fixture_with_hook() -> Fixture {
    let before_send = Some(BeforeSendConfig { channel_types: Vec::new(), timeout_ms: 2_000, allow_on_timeout: false });
    fixture_below_level_10(Rules { before_send, ..Rules::default() })
}

#[test]
fn copy_that_arrives_after_a_refusal_is_refused_too() {
    for (reason, is_replay_first) in [(Reason::SYSTEM_ERROR, false), (Reason::NOT_ALLOW_SEND, true)] {
        let mut fixture = fixture_with_hook();
        fixture.send_with(1, PAIR, "u1", 0, is_replay_first).run_until_idle();
        fixture.respond_hook(1, HookDecision::Refuse(reason)).run_until_idle();
        fixture.send_with(1, PAIR, "u1", 0, !is_replay_first).run_until_idle();
        fixture.respond_hook(2, HookDecision::Allow).run_until_idle();
        assert_eq!(fixture.out.acks, [(1, 1, 0, reason); 2]);
        assert_eq!(fixture.cluster.messages, []);
    }
}

#[test]
fn replay_is_not_appended_although_the_hook_allows_it() {
    let mut fixture = fixture_with_hook();
    fixture.send_with(1, PAIR, "u1", 0, false).send_with(2, PAIR, "u1", 0, false).send_with(2, PAIR, "u1", 0, true);
    fixture.run_until_idle().respond_hook(1, HookDecision::Allow);
    fixture.respond_hook(2, HookDecision::Refuse(Reason::SYSTEM_ERROR)).respond_hook(3, HookDecision::Allow);
    let refusal = (2, 2, 0, Reason::SYSTEM_ERROR);
    assert_eq!(fixture.run_until_idle().out.acks, [refusal, success_ack(1, 1), refusal]);
}

#[test]
fn queued_replay_is_refused_when_the_append_of_its_original_fails() {
    let mut fixture = fixture_below_level_10(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, false).flush().respond_lookups();
    fixture.send_with(1, PAIR, "u1", 0, true).flush().respond_lookups();
    let (request_id, ..) = fixture.out.appends.remove(0);
    fixture.worker.on_append_reply(request_id, Err(Code::DiskFull), fixture.now, &mut fixture.out);
    assert_eq!(fixture.run_until_idle().out.acks, [(1, 1, 0, Reason::SYSTEM_ERROR); 2]);
    assert_eq!(fixture.cluster.messages, []);
}

#[test]
fn replay_of_a_refused_send_is_not_stored_although_its_transit_made_it_look_younger() {
    let mut fixture = fixture_below_level_10(Rules::default());
    fixture.send_with(1, PAIR, "u1", 0, false).flush().advance_ms(300);
    fixture.send_with(1, PAIR, "u1", 0, true).flush().advance_ms(4_700);
    assert_eq!(fixture.out.acks, [(1, 1, 0, Reason::SYSTEM_ERROR)]);
    assert_eq!(fixture.run_until_idle().cluster.messages.len(), 0);
}

#[test]
fn refusal_does_not_affect_the_same_message_to_another_channel() {
    let mut fixture = fixture_below_level_10(Rules::default());
    for (id, channel) in [(2, ("g1", GROUP)), (1, PAIR)] {
        fixture.send_modified(id, channel, "u1", |send| send.message.client_msg_no = "n1");
        fixture.run_until_idle();
    }
    assert_eq!(fixture.out.acks, [(2, 2, 0, Reason::SUBSCRIBER_NOT_EXIST), success_ack(1, 1)]);
}
