//! Follows each message by its id, and finds the missing responses, deliveries and webhook events.
//!
//! A closed connection is counted, and expects nothing more. Only an acknowledged message has to be delivered and
//! reported, and duplicates count once.

use std::collections::HashSet;

use serde::Serialize;

use super::backend::Events;

#[derive(Debug, Default)]
pub(super) struct Audit {
    users: Vec<User>,
    /// Id and receiver of each acknowledged message. `None`: a user who never logs in.
    acknowledged: Vec<(i64, Option<usize>)>,
    refused: u64,
}

#[derive(Debug, Default, Clone)]
struct User {
    unanswered: u64,
    received_ids: HashSet<i64>,
    is_closed: bool,
}

#[derive(Debug, Serialize)]
pub(crate) struct Findings {
    /// Closed connections of each address in `--addr`.
    closed: Vec<u64>,
    refused: u64,
    sendacks: Count,
    deliveries: Count,
    notify_events: Count,
    offline_events: Count,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Count {
    arrived: u64,
    missing: u64,
}

impl Audit {
    pub(super) fn new(users: usize) -> Self {
        Self { users: vec![User::default(); users], ..Self::default() }
    }

    pub(super) fn on_send(&mut self, sender: usize) {
        self.users[sender].unanswered += 1;
    }

    /// `message_id` is `None` after a refusal.
    pub(super) fn on_sendack(&mut self, sender: usize, receiver: Option<usize>, message_id: Option<i64>) {
        let user = &mut self.users[sender];
        user.unanswered = user.unanswered.saturating_sub(1);
        match message_id {
            Some(id) => self.acknowledged.push((id, receiver)),
            None => self.refused += 1,
        }
    }

    pub(super) fn on_recv(&mut self, receiver: usize, message_id: i64) {
        self.users[receiver].received_ids.insert(message_id);
    }

    pub(super) fn on_close(&mut self, user: usize) {
        self.users[user].is_closed = true;
    }

    pub(super) fn acknowledged_ids(&self) -> HashSet<i64> {
        self.acknowledged.iter().map(|(id, _)| *id).collect()
    }

    /// Whether the open connections have all their SENDACKs and RECVs.
    pub(super) fn has_all_frames(&self) -> bool {
        self.sendacks().missing == 0 && self.deliveries().missing == 0
    }

    pub(super) fn has_all_events(&self, events: &Events) -> bool {
        self.notify_events(events).missing == 0 && self.offline_events(events).missing == 0
    }

    /// The users take turns among `address_count` addresses.
    pub(super) fn findings(&self, events: &Events, address_count: usize) -> Findings {
        let mut closed = vec![0; address_count];
        for (index, user) in self.users.iter().enumerate() {
            closed[index % address_count] += u64::from(user.is_closed);
        }
        Findings {
            closed,
            refused: self.refused,
            sendacks: self.sendacks(),
            deliveries: self.deliveries(),
            notify_events: self.notify_events(events),
            offline_events: self.offline_events(events),
        }
    }

    fn sendacks(&self) -> Count {
        let open_users = self.users.iter().filter(|user| !user.is_closed);
        Count { arrived: self.acknowledged.len() as u64, missing: open_users.map(|user| user.unanswered).sum() }
    }

    fn deliveries(&self) -> Count {
        let mut count = Count::default();
        for (id, receiver) in &self.acknowledged {
            let Some(receiver) = receiver else { continue };
            let user = &self.users[*receiver];
            if user.received_ids.contains(id) {
                count.arrived += 1;
            } else if !user.is_closed {
                count.missing += 1;
            }
        }
        count
    }

    fn notify_events(&self, events: &Events) -> Count {
        Count::from_arrivals(self.acknowledged.iter().map(|(id, _)| events.notify.contains_key(id)))
    }

    fn offline_events(&self, events: &Events) -> Count {
        let to_offline = self.acknowledged.iter().filter(|(_, receiver)| receiver.is_none());
        Count::from_arrivals(to_offline.map(|(id, _)| events.offline.contains_key(id)))
    }
}

impl Count {
    fn from_arrivals(arrivals: impl Iterator<Item = bool>) -> Self {
        let mut count = Self::default();
        for has_arrived in arrivals {
            count.arrived += u64::from(has_arrived);
            count.missing += u64::from(!has_arrived);
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::Instant;

    use super::*;

    fn events(notify: &[i64], offline: &[i64]) -> Events {
        let arrivals = |ids: &[i64]| ids.iter().map(|id| (*id, (Duration::ZERO, Instant::now()))).collect();
        Events { notify: arrivals(notify), offline: arrivals(offline) }
    }

    fn send(audit: &mut Audit, receiver: Option<usize>, message_id: Option<i64>) {
        audit.on_send(0);
        audit.on_sendack(0, receiver, message_id);
    }

    #[test]
    fn duplicates_and_other_receivers_do_not_hide_a_missing_delivery() {
        let mut audit = Audit::new(3);
        send(&mut audit, Some(1), Some(10));
        send(&mut audit, Some(1), Some(11));
        audit.on_recv(1, 10);
        audit.on_recv(1, 10);
        audit.on_recv(2, 11);
        assert_eq!(audit.deliveries(), Count { arrived: 1, missing: 1 });
        assert!(!audit.has_all_frames());
        audit.on_recv(1, 11);
        assert!(audit.has_all_frames());
    }

    #[test]
    fn events_of_other_messages_do_not_hide_a_missing_one() {
        let mut audit = Audit::new(2);
        send(&mut audit, Some(1), Some(10));
        send(&mut audit, None, Some(11));
        send(&mut audit, None, None);
        let findings = audit.findings(&events(&[9, 10], &[9, 10]), 1);
        assert_eq!(findings.notify_events, Count { arrived: 1, missing: 1 });
        assert_eq!(findings.offline_events, Count { arrived: 0, missing: 1 });
        assert_eq!(findings.refused, 1);
        assert!(!audit.has_all_events(&events(&[10, 11], &[])));
        assert!(audit.has_all_events(&events(&[10, 11], &[11])));
    }

    #[test]
    fn closed_connection_counts_for_its_address_and_expects_nothing() {
        let mut audit = Audit::new(6);
        send(&mut audit, Some(4), Some(10));
        audit.on_send(4);
        assert_eq!(audit.sendacks(), Count { arrived: 1, missing: 1 });
        audit.on_close(4);
        assert!(audit.has_all_frames());
        assert_eq!(audit.findings(&Events::default(), 3).closed, [0, 1, 0]);
    }
}
