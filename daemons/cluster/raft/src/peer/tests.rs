use super::*;

/// Recorded frames between nodes of release 146c57d0.
const GOLDEN_FRAMES: &str = include_str!("../../testdata/frames/146c57d0.txt");

/// Decodes a frame and encodes it again.
fn reencode(name: &str, frame: Bytes) -> Option<Bytes> {
    let body_reader = || {
        let mut reader = Reader::new(frame.clone());
        reader.check_version().map(|()| reader)
    };
    Some(match name {
        "vote" => vote_request_encode(&vote_request_decode(body_reader()?, None)?),
        "vote_reply" => vote_reply_encode(&vote_reply_decode(body_reader()?)?),
        "append" => append_request_encode(&append_request_decode(frame)?),
        "append_reply" => append_reply_encode(&append_reply_decode(frame)?),
        "transfer" => transfer_request_decode(body_reader()?).map(|_| frame)?,
        "transfer_reply" => transfer_reply_encode(&transfer_reply_decode(body_reader()?)?),
        _ => return None,
    })
}

#[test]
fn frames_of_earlier_release_round_trip() {
    for line in GOLDEN_FRAMES.lines() {
        let (name, hex) = line.split_once(' ').unwrap();
        let bytes: Bytes =
            (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2).unwrap(), 16).unwrap()).collect();
        assert_eq!(reencode(name, bytes.clone()), Some(bytes), "{line}");
    }
}

#[test]
fn transfer_overrides_only_the_lease_of_the_previous_term() {
    let previous_leader = Vote::new_committed(7, 1);
    let overrides = |leadership_transfer_from, local_vote| {
        let sent = VoteRequest { vote: Vote::new(8, 2), last_log_id: None, leadership_transfer_from };
        let mut reader = Reader::new(vote_request_encode(&sent));
        reader.check_version().unwrap();
        vote_request_decode(reader, Some(local_vote)).unwrap().leadership_transfer_from == Some(local_vote)
    };
    assert!(overrides(Some(previous_leader), previous_leader));
    assert!(!overrides(Some(previous_leader), Vote::new_committed(6, 3)));
    assert!(!overrides(Some(previous_leader), Vote::new_committed(8, 3)));
    assert!(!overrides(None, previous_leader), "an ordinary election");
}
