//! Channel rows that a backend provides.

use wk_link::item::{DatasourceOutcome, DatasourceResponse};

use super::*;

impl Fixture {
    fn respond_datasource(&mut self, outcome: DatasourceOutcome) -> &mut Self {
        let request_id = self.out.datasource_requests.last().expect("a request").0;
        self.deliver_item(Kind::Pulled, &DatasourceResponse { worker_incarnation: 0, request_id, outcome })
            .run_until_idle()
    }

    fn advance_time(&mut self, ms: u64) -> &mut Self {
        self.now.mono_ms += ms;
        self.worker.tick(self.now, &mut self.out);
        self.run_until_idle()
    }
}

#[test]
fn only_first_message_waits_for_datasource() {
    let mut fixture = Fixture::new(Rules { datasource_enabled: true, idle_ttl_ms: u64::MAX, ..Rules::default() });
    fixture.send(1, "g1", GROUP, "u1").send(2, "u2@u1", ChannelType::PERSON, "u1").run_until_idle();
    assert_eq!(
        (fixture.out.acks.clone(), fixture.out.datasource_requests.clone()),
        (vec![success_ack(2, 1)], vec![(1, "g1".to_owned())])
    );
    fixture.cluster.rows.insert("member g1 u1".into());
    fixture.respond_datasource(DatasourceOutcome::Stored).send(3, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(
        (fixture.out.acks.get(1..), fixture.out.datasource_requests.len()),
        (Some(&[success_ack(1, 1), success_ack(3, 2)][..]), 1)
    );
    // Rows are requested again from time to time. No message waits for that, and a failure changes nothing.
    fixture.advance_time(600_000).send(4, "g1", GROUP, "u1").run_until_idle();
    assert_eq!((fixture.out.acks.last(), fixture.out.datasource_requests.len()), (Some(&success_ack(4, 3)), 2));
    fixture.respond_datasource(DatasourceOutcome::Failed).send(5, "g1", GROUP, "u1").run_until_idle();
    assert_eq!(fixture.out.acks.last(), Some(&success_ack(5, 4)));
}

#[test]
fn datasource_failure_gives_system_error_instead_of_non_member() {
    let mut fixture = Fixture::new(Rules { datasource_enabled: true, ..Rules::default() });
    fixture
        .send(1, "g1", GROUP, "u1")
        .run_until_idle()
        .respond_datasource(DatasourceOutcome::Failed)
        .send(2, "g1", GROUP, "u1")
        .run_until_idle();
    let error_ack = |id| (id, id, 0, Reason::SYSTEM_ERROR);
    assert_eq!(
        (fixture.out.acks.clone(), fixture.out.datasource_requests.len()),
        (vec![error_ack(1), error_ack(2)], 1)
    );
    // At the next attempt, the api does not respond at all.
    fixture.advance_time(1_000).send(3, "g1", GROUP, "u1").run_until_idle();
    assert_eq!((fixture.out.acks.len(), fixture.out.datasource_requests.len()), (2, 2));
    fixture.advance_time(4_000);
    assert_eq!(fixture.out.acks.last(), Some(&error_ack(3)));
    fixture
        .advance_time(1_000)
        .send(4, "g1", GROUP, "u1")
        .run_until_idle()
        .respond_datasource(DatasourceOutcome::NotFound);
    assert_eq!(fixture.out.acks.last(), Some(&(4, 4, 0, Reason::SUBSCRIBER_NOT_EXIST)));
}
