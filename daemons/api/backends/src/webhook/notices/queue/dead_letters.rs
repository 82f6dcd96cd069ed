//! Stores the units that were refused while others were accepted. Until that succeeds, their notices are kept like all
//! others.

use ring::digest::{SHA256, digest};
use tokio::time::Instant;
use wk_proto::cluster::v1 as pb;

use super::{Action, CallState, NoticeQueue};
use crate::webhook::notices::requests::{DeliveryUnit, EncodeResult, RequestRules};

/// Largest body in a dead letter. The cluster refuses dead letters of more than 3 MiB. Unit: bytes.
const DEAD_LETTER_BYTES_MAX: usize = 2 << 20;

pub(super) struct AbandonedUnit {
    pub(super) notices: DeliveryUnit,
    pub(super) attempts: u32,
    pub(super) reason: String,
}

#[derive(Default)]
pub(super) struct DeadLetters {
    pub(super) units: Vec<AbandonedUnit>,
    pub(super) call: CallState,
    /// Number of units in the last call.
    call_len: usize,
}

impl AbandonedUnit {
    /// Returns the dead letter of an event, or several for a message with many receivers.
    fn to_dead_letters(&self, rules: RequestRules, given_up_ms: u64) -> Vec<pb::DeadLetter> {
        let (EncodeResult::Bodies(bodies), _) = rules.encode(&[&self.notices], 1, DEAD_LETTER_BYTES_MAX) else {
            return Vec::new();
        };
        let time_ms = self.notices.iter().find_map(|notice| notice.location.row()).map_or(given_up_ms, |(ms, _)| ms);
        let mut dead_letters = Vec::with_capacity(bodies.len());
        for body in bodies {
            // The key is derived from the event, so that storing it again after a crash is idempotent.
            let number = digest(&SHA256, &body).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes);
            dead_letters.push(pb::DeadLetter {
                key: Some(pb::DeadLetterKey { endpoint: String::new(), time_ms, number }),
                event: String::new(),
                reason: self.reason.clone(),
                attempts: self.attempts,
                given_up_ms,
                content: Some(pb::dead_letter::Content::Body(body.to_vec())),
            });
        }
        dead_letters
    }
}

impl NoticeQueue {
    pub(in super::super) fn on_dead_letters_stored(&mut self, is_ok: bool, now: Instant) {
        self.dead_letters.call = CallState::after(is_ok, now);
        if is_ok {
            let stored: Vec<_> = self.dead_letters.units.drain(..self.dead_letters.call_len).collect();
            stored.into_iter().flat_map(|unit| unit.notices).for_each(|notice| self.finish(notice));
        }
    }

    pub(super) fn start_dead_letters(&mut self, unix_ms: u64) {
        let DeadLetters { units, call, call_len } = &mut self.dead_letters;
        if *call == CallState::Idle && !units.is_empty() {
            *call = CallState::InFlight;
            *call_len = units.len();
            let dead_letters = units.iter().flat_map(|unit| unit.to_dead_letters(self.config.rules, unix_ms));
            self.actions.push(Action::StoreDeadLetters(dead_letters.collect()));
        }
    }
}
