//! Tests the creation of message ids, also when the clock is wrong.

use std::collections::HashSet;

use super::*;

/// One time in 2026 and one in 2030. From 2028 on, a double rounds ids to multiples of 512 instead of 256.
const TIMES: [i64; 2] = [1_798_000_000_000, 1_900_000_000_000];

fn maker(from_ms: i64, for_ms: i64, lane: usize) -> IdMaker {
    let maker = IdMaker::default();
    maker.renew(lease(from_ms, for_ms, lane));
    maker
}

fn lease(from_ms: i64, for_ms: i64, lane: usize) -> IdLease {
    let id = |ms| first_id(ms, NodeId(1001), lane);
    IdLease { first: id(from_ms), end: id(from_ms + for_ms) & !0x3f_ffff }
}

/// Bits of the double that `JSON.parse` returns for an id.
#[expect(clippy::cast_precision_loss, reason = "that is what is looked at")]
fn double(id: MessageId) -> u64 {
    (id as f64).to_bits()
}

#[test]
fn layout_is_that_of_the_original() {
    let id = first_id(EPOCH_MS.cast_signed() + 5, NodeId(1001), 3);
    assert_eq!((id, time_ms(id)), (5 << 22 | 1001 << 12 | 3 << 5, EPOCH_MS.cast_signed() + 5));
    assert_eq!(time_ms(first_id(0, NodeId(1), 0)), EPOCH_MS.cast_signed());
    assert!(first_id(i64::MAX, NodeId(1023), 7) > 0);
}

#[test]
fn ids_of_gateway_and_api_name_their_millisecond_and_differ_as_doubles() {
    for now in TIMES {
        let gateway = maker(now, 5_000, 0);
        let api = maker(now, 5_000, 1);
        let mut doubles = HashSet::new();
        for ms in now + 1..now + 2_000 {
            for _ in 0..4 {
                for id in [gateway.make(ms), api.make(ms)].map(|id| id.expect("there is room")) {
                    assert_eq!(time_ms(id), ms);
                    assert!(doubles.insert(double(id)), "{id} was there");
                }
            }
        }
    }
}

#[test]
fn a_burst_differs_and_a_rush_stays_near_the_clock() {
    for now in TIMES {
        let (maker, mut doubles) = (maker(now, 5_000, 2), HashSet::new());
        for _ in 0..64 {
            assert!(doubles.insert(double(maker.make(now).expect("there is room"))));
        }
        let mut last = maker.last();
        for ms in now + 100..now + 1_100 {
            for _ in 0..200 {
                let id = maker.make(ms).expect("there is room");
                assert!(id > last && (ms..ms + 20).contains(&time_ms(id)), "{} at {ms}", time_ms(id));
                last = id;
            }
        }
    }
}

#[test]
fn a_clock_that_was_ahead_is_caught_up_with() {
    let [now, year] = TIMES;
    let maker = maker(year, 8_000, 0);
    let (mut last, mut doubles) = (0, HashSet::new());
    // The clock was ahead and has been corrected. Now a message arrives every 10 ms.
    for ms in (now..now + 60_000).step_by(10) {
        let id = maker.make(ms).expect("there is room");
        assert!(id > last && doubles.insert(double(id)));
        last = id;
    }
    assert!(time_ms(last) - year < 7_000, "ids run slower than the clock");
    // If the clock jumps forward, ids follow it as soon as there is a lease for the new time.
    assert_eq!(maker.make(year + 8_000), None);
    maker.renew(lease(year + 9_000, 8_000, 0));
    assert_eq!(maker.make(year + 9_001).map(time_ms), Some(year + 9_001));
}

#[test]
fn clocks_that_ids_cannot_name_are_not_asked() {
    let [now, _] = TIMES;
    let (maker, mut last) = (maker(now, 8_000, 0), 0);
    for wrong in [0, 5_000, EPOCH_MS.cast_signed() - 1, i64::MIN, i64::MAX, 4_102_444_800_000] {
        let id = maker.make(wrong).expect("there is room");
        assert!(id > last && time_ms(id) < now + 100, "{wrong}: {}", time_ms(id));
        last = id;
    }
    assert_eq!(maker.make(now + 200).map(time_ms), Some(now + 200));
}

#[test]
fn a_lease_ends_and_another_lane_goes_on() {
    let [now, _] = TIMES;
    let maker = IdMaker::default();
    assert_eq!((maker.make(now), maker.room(), maker.is_low()), (None, 0, true));
    maker.renew(lease(now, 2, 1));
    let ids: Vec<MessageId> = std::iter::from_fn(|| maker.make(now)).collect();
    assert!(ids.is_sorted() && ids.len() > 4 && maker.is_low());
    assert_eq!((maker.make(now + 1), maker.make(now + 2)), (None, None));
    maker.renew(lease(now + 1, 8_000, 5));
    let id = maker.make(now + 3).expect("there is room");
    assert_eq!((time_ms(id), id >> 5 & 0xf, maker.is_low()), (now + 3, 5, false));
}

#[test]
fn threads_never_get_the_same_id() {
    let [now, _] = TIMES;
    let maker = maker(now, 8_000, 0);
    // All threads share a simulated clock, which advances by 1 ms for every 200 ids.
    let clock = AtomicI64::new(now * 200);
    let id = |_| maker.make(clock.fetch_add(1, Ordering::Relaxed) / 200).expect("there is room");
    let ids: Vec<MessageId> = std::thread::scope(|scope| {
        let run = || (0..20_000).map(id).collect::<Vec<_>>();
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(run)).collect();
        for n in 1..50 {
            maker.renew(lease(now + n, 8_000, 0));
        }
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    assert_eq!(ids.iter().collect::<HashSet<_>>().len(), ids.len());
}
