//! Moves of receivers while the push workers have a backlog.

use super::ownership::node_table;
use super::*;
use crate::channel::recall::{RecalledItem, must_stay};
use crate::limits::RESENT_ITEMS_PER_ROUND;

/// A user who belongs to the push worker in `slot`, if there are two.
fn uid_for_slot(slot: u16) -> String {
    let is_in_slot = |uid: &String| wk_types::owner_slot(Bucket::for_key(uid), &[0, 1]) == Some(slot);
    (0..).map(|n| format!("u{n}")).find(is_in_slot).unwrap()
}

/// Returns a worker with one push worker, and the group `g`. A second push worker would get one of its two members.
fn with_group() -> Fixture {
    let mut fixture = Fixture::new(Rules::default());
    fixture.cluster.rows.extend([0, 1].map(|slot| format!("member g {}", uid_for_slot(slot))));
    fixture
}

impl Fixture {
    fn send_to_group(&mut self, ids: std::ops::RangeInclusive<i64>) {
        for id in ids {
            self.send(id, "g", GROUP, &uid_for_slot(0));
        }
        self.run_until_idle();
    }

    fn set_push_slots(&mut self, slots: &[u32], next: &[u32]) -> wk_rpc::Table {
        let table = node_table("worker.push", slots, next, false);
        self.worker.on_table(&table, ProcessAddr::local(0), &mut self.out);
        table
    }

    /// Takes the Delivers that were sent, as a link would return them.
    fn take_backlog(&mut self) -> Vec<RecalledItem> {
        let bucket = Bucket::for_key("g");
        let sent = self.out.deliver_bodies.drain(..).zip(self.out.delivers.drain(..));
        sent.map(|((_, body), (.., id))| RecalledItem { kind: Kind::Deliver, bucket, body, message: Some(id) })
            .collect()
    }

    /// Runs one round. Returns the ids of the messages that a push worker has got since the backlog was taken.
    fn resume_for(&mut self, slot: u16) -> Vec<i64> {
        self.worker.unblock_all(self.now, &mut self.out);
        self.run_until_idle();
        let bodies = self.out.deliver_bodies.iter().filter(|(worker, _)| *worker == ProcessAddr::local(slot));
        bodies.map(|(_, body)| Deliver::decode(body).unwrap().message.message_id).collect()
    }
}

#[test]
fn backlog_does_not_block_a_move_and_reaches_the_new_owners_in_order() {
    let mut fixture = with_group();
    fixture.send_to_group(1..=4);
    assert!(!fixture.worker.needs_recall());
    let hold_table = fixture.set_push_slots(&[0], &[0, 1]);
    assert!(fixture.worker.needs_recall());
    let mut queued = fixture.take_backlog();
    fixture.worker.on_recalled(queued.split_off(2));
    assert!(!fixture.worker.can_move_buckets(&hold_table, 0));
    fixture.worker.on_recalled(queued);
    fixture.send_to_group(5..=5);
    assert!(fixture.worker.can_move_buckets(&hold_table, 0));
    assert!(fixture.resume_for(0).is_empty());
    assert_eq!(fixture.worker.in_flight(), 5, "the cursor still waits for the messages");

    fixture.set_push_slots(&[0, 1], &[]);
    assert_eq!(fixture.resume_for(0), [1, 2, 3, 4, 5]);
    assert_eq!(fixture.resume_for(1), [1, 2, 3, 4, 5]);
    assert!(fixture.out.delivers.iter().all(|(_, _, uids, ..)| uids.len() == 1));
    assert_eq!(fixture.settle_delivers().worker.in_flight(), 0);
    assert_eq!(fixture.out.acks.len(), 5);
}

#[test]
fn second_recall_goes_before_the_remainder_of_the_first() {
    let last = i64::try_from(RESENT_ITEMS_PER_ROUND).unwrap() + 10;
    let mut fixture = with_group();
    fixture.send_to_group(1..=last);
    fixture.set_push_slots(&[0], &[0, 1]);
    let unsent = fixture.take_backlog();
    fixture.worker.on_recalled(unsent);
    fixture.set_push_slots(&[0], &[]);
    fixture.out.congested = true;
    assert!(fixture.resume_for(0).is_empty());
    fixture.out.congested = false;
    assert_eq!(fixture.resume_for(0).len(), RESENT_ITEMS_PER_ROUND);
    assert!(fixture.worker.can_resend_recalled(&fixture.out));

    fixture.set_push_slots(&[0], &[0, 1]);
    let mut queued = fixture.take_backlog();
    fixture.worker.on_recalled(queued.split_off(100));
    fixture.worker.on_recalled(queued);
    fixture.set_push_slots(&[0, 1], &[]);
    fixture.resume_for(1);
    assert!(fixture.resume_for(1).into_iter().eq(1..=last));
    assert!(fixture.worker.is_recall_done());
}

#[test]
fn items_for_which_no_message_waits_are_sent_again_too() {
    let mut fixture = with_group();
    fixture.send_to_group(1..=1);
    let received = fixture.out.deliver_bodies.remove(0).1;
    fixture.settle_delivers();
    let uids = [0, 1].map(uid_for_slot);
    let (count, list) = Receivers::encode_list(uids.iter().map(String::as_str));
    let event = EventOut { occurred_at_ms: 0, id: "e", kind: "k", data: b"", receivers: Receivers::new(count, &list) };
    let items = [(Kind::Deliver, received), (Kind::EventOut, Encoder::default().encode(&event))];
    fixture.set_push_slots(&[0], &[0, 1]);
    fixture.worker.on_recalled(
        items.map(|(kind, body)| RecalledItem { kind, bucket: Bucket::for_key("g"), body, message: None }).into(),
    );
    fixture.set_push_slots(&[0, 1], &[]);
    assert_eq!(fixture.resume_for(1), [1]);
    assert_eq!(fixture.out.events, uids.map(|uid| ("e".to_owned(), vec![uid])));
}

#[test]
fn only_delivers_of_data_channels_stay() {
    let mut fixture = with_group();
    fixture.send_to_group(1..=1);
    let body = fixture.out.deliver_bodies.remove(0).1;
    assert!(!must_stay(Kind::Deliver, &body));
    let deliver = Deliver { channel_type: ChannelType::DATA, ..Deliver::decode(&body).unwrap() };
    assert!(must_stay(Kind::Deliver, &Encoder::default().encode(&deliver)));
}
