//! Tests the creation of message ids, also when the clock is wrong.

use std::collections::HashSet;

use super::*;

/// One time in 2026 and one in 2030. From 2028 on, a double rounds ids to multiples of 512 instead of 256.
const TIMES: [i64; 2] = [1_798_000_000_000, 1_900_000_000_000];

fn new_generator(from_ms: i64, duration_ms: i64, lane: usize) -> IdGenerator {
    let generator = IdGenerator::default();
    generator.renew(lease(from_ms, duration_ms, lane));
    generator
}

fn lease(from_ms: i64, duration_ms: i64, lane: usize) -> IdLease {
    let id = |ms| first_id(ms, NodeId(1001), lane);
    IdLease { first: id(from_ms), end: id(from_ms + duration_ms) & !0x3f_ffff }
}

/// Bits of the double that `JSON.parse` returns for an id.
#[expect(clippy::cast_precision_loss, reason = "that is what is looked at")]
fn as_f64_bits(id: MessageId) -> u64 {
    (id as f64).to_bits()
}

#[test]
fn layout_matches_the_original() {
    let id = first_id(EPOCH_MS.cast_signed() + 5, NodeId(1001), 3);
    assert_eq!((id, time_ms(id)), (5 << 22 | 1001 << 12 | 3 << 5, EPOCH_MS.cast_signed() + 5));
    assert_eq!(time_ms(first_id(0, NodeId(1), 0)), EPOCH_MS.cast_signed());
    assert!(first_id(i64::MAX, NodeId(1023), 7) > 0);
}

#[test]
fn two_lanes_have_exact_time_and_differ_as_f64() {
    for now in TIMES {
        let gateway = new_generator(now, 5_000, 0);
        let api = new_generator(now, 5_000, 1);
        let mut doubles = HashSet::new();
        for ms in now + 1..now + 2_000 {
            for _ in 0..4 {
                for id in [gateway.generate(ms), api.generate(ms)].map(|id| id.expect("the lease has ids left")) {
                    assert_eq!(time_ms(id), ms);
                    assert!(doubles.insert(as_f64_bits(id)), "duplicate id {id}");
                }
            }
        }
    }
}

#[test]
fn bursts_differ_as_f64_and_stay_near_the_clock() {
    for now in TIMES {
        let generator = new_generator(now, 5_000, 2);
        let mut doubles = HashSet::new();
        for _ in 0..64 {
            assert!(doubles.insert(as_f64_bits(generator.generate(now).expect("the lease has ids left"))));
        }
        let mut last = generator.last();
        for ms in now + 100..now + 1_100 {
            for _ in 0..200 {
                let id = generator.generate(ms).expect("the lease has ids left");
                assert!(id > last, "{} at {ms}", time_ms(id));
                assert!((ms..ms + 20).contains(&time_ms(id)), "{} at {ms}", time_ms(id));
                last = id;
            }
        }
    }
}

#[test]
fn ids_increase_after_clock_is_set_back() {
    let [now, future] = TIMES;
    let generator = new_generator(future, 8_000, 0);
    let mut last = 0;
    let mut doubles = HashSet::new();
    // The clock was ahead and has been corrected. Now a message arrives every 10 ms.
    for ms in (now..now + 60_000).step_by(10) {
        let id = generator.generate(ms).expect("the lease has ids left");
        assert!(id > last);
        assert!(doubles.insert(as_f64_bits(id)));
        last = id;
    }
    assert!(time_ms(last) - future < 7_000, "ids run slower than the clock");
    // If the clock jumps forward, ids follow it as soon as there is a lease for the new time.
    assert_eq!(generator.generate(future + 8_000), None);
    generator.renew(lease(future + 9_000, 8_000, 0));
    assert_eq!(generator.generate(future + 9_001).map(time_ms), Some(future + 9_001));
}

#[test]
fn out_of_range_clock_is_ignored() {
    let [now, _] = TIMES;
    let generator = new_generator(now, 8_000, 0);
    let mut last = 0;
    for bad_time in [0, 5_000, EPOCH_MS.cast_signed() - 1, i64::MIN, i64::MAX, 4_102_444_800_000] {
        let id = generator.generate(bad_time).expect("the lease has ids left");
        assert!(id > last, "{bad_time}: {}", time_ms(id));
        assert!(time_ms(id) < now + 100, "{bad_time}: {}", time_ms(id));
        last = id;
    }
    assert_eq!(generator.generate(now + 200).map(time_ms), Some(now + 200));
}

#[test]
fn exhausted_lease_continues_on_another_lane() {
    let [now, _] = TIMES;
    let generator = IdGenerator::default();
    assert_eq!((generator.generate(now), generator.remaining(), generator.needs_renewal()), (None, 0, true));
    generator.renew(lease(now, 2, 1));
    let ids: Vec<MessageId> = std::iter::from_fn(|| generator.generate(now)).collect();
    assert!(ids.is_sorted());
    assert!(ids.len() > 4);
    assert!(generator.needs_renewal());
    assert_eq!((generator.generate(now + 1), generator.generate(now + 2)), (None, None));
    generator.renew(lease(now + 1, 8_000, 5));
    let id = generator.generate(now + 3).expect("the lease has ids left");
    assert_eq!((time_ms(id), id >> 5 & 0xf, generator.needs_renewal()), (now + 3, 5, false));
}

#[test]
fn threads_never_get_the_same_id() {
    let [now, _] = TIMES;
    let generator = new_generator(now, 8_000, 0);
    // All threads share a simulated clock, which advances by 1 ms for every 200 ids.
    let clock = AtomicI64::new(now * 200);
    let id = |_| generator.generate(clock.fetch_add(1, Ordering::Relaxed) / 200).expect("the lease has ids left");
    let ids: Vec<MessageId> = std::thread::scope(|scope| {
        let run = || (0..20_000).map(id).collect::<Vec<_>>();
        let threads: Vec<_> = (0..4).map(|_| scope.spawn(run)).collect();
        for n in 1..50 {
            generator.renew(lease(now + n, 8_000, 0));
        }
        threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
    });
    assert_eq!(ids.iter().collect::<HashSet<_>>().len(), ids.len());
}
