use super::*;

fn stream_ref(client_msg_no: &str) -> pb::StreamRef {
    pb::StreamRef { channel: Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }), client_msg_no: client_msg_no.into() }
}

fn event_key(name: &str, text: &str, pieces: u32) -> pb::EventKey {
    pb::EventKey {
        key: name.into(),
        status: pb::EventStatus::Open.into(),
        text: text.into(),
        pieces,
        ..pb::EventKey::default()
    }
}

fn change(revision: u64, writer: u64, keys: Vec<pb::EventKey>, pieces: &[(&str, u32, &str)]) -> pb::EventsChange {
    let piece = |(key, number, text): &(&str, u32, &str)| pb::EventPiece {
        key: (*key).into(),
        number: *number,
        text: (*text).into(),
    };
    let last_applied = vec![pb::LastAppliedEvent { api: 5, number: revision, digest: 6 }];
    let events = pb::Events { revision, writer, last_seq: 1, keys, last_applied, omitted: false };
    pb::EventsChange {
        stream: Some(stream_ref("no")),
        events: Some(events),
        pieces: pieces.iter().map(piece).collect(),
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    db: DataDb,
    overlay: Overlay,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).unwrap();
        Self { _dir: dir, db, overlay: Overlay::default() }
    }

    /// Saves events as the state machine does. `None`: they were already stored.
    fn save(&mut self, change: &pb::EventsChange) -> Result<Option<()>, RequestRefusal> {
        check_save(change)?;
        self.overlay.reset();
        if !check_revision(&self.overlay, &self.db, change).unwrap()? {
            return Ok(None);
        }
        save(&mut self.overlay, change.clone())?;
        self.db.write(self.overlay.batch()).unwrap();
        Ok(Some(()))
    }

    fn read(&self) -> pb::Events {
        let streams = vec![stream_ref("no"), stream_ref("n"), stream_ref("none")];
        let mut events = read(&self.db, pb::EventsRequest { streams, public: false, values_max: None }).unwrap().events;
        assert_eq!((events.len(), &events[1..]), (3, &[pb::Events::default(), pb::Events::default()][..]));
        events.remove(0)
    }
}

#[test]
fn text_pieces_are_merged_when_the_key_ends() {
    let mut fixture = Fixture::new();
    assert_eq!(
        fixture.save(&change(
            1,
            9,
            vec![event_key("main", "", 0), event_key("m", "", 0)],
            &[("main", 0, "a"), ("m", 0, "x")]
        )),
        Ok(Some(()))
    );
    assert_eq!(fixture.save(&change(2, 9, vec![], &[("main", 1, "b")])), Ok(Some(())));
    let texts = |events: &pb::Events| {
        events.keys.iter().map(|key| (key.key.clone(), key.text.clone(), key.pieces)).collect::<Vec<_>>()
    };
    let stored = fixture.read();
    assert_eq!(texts(&stored), [("m".into(), "x".into(), 1), ("main".into(), "ab".into(), 2)]);
    assert_eq!((stored.revision, stored.writer, stored.last_seq, stored.last_applied.len()), (2, 9, 1, 1));
    assert_eq!(fixture.save(&change(3, 9, vec![event_key("main", "ab", 2)], &[])), Ok(Some(())));
    assert_eq!(texts(&fixture.read()), [("m".into(), "x".into(), 1), ("main".into(), "ab".into(), 0)]);
}

#[test]
fn save_requires_the_next_revision() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.save(&change(2, 9, vec![], &[])).unwrap_err().code, pb::Code::Fenced);
    let first = change(1, 9, vec![event_key("main", "", 0)], &[("main", 0, "a")]);
    assert_eq!(fixture.save(&first), Ok(Some(())));
    assert_eq!(fixture.save(&first), Ok(None), "a repeated save changes nothing");
    assert_eq!(
        fixture.save(&change(1, 8, vec![], &[])).unwrap_err().code,
        pb::Code::Fenced,
        "the stream has another owner"
    );
    assert_eq!(fixture.save(&change(2, 8, vec![], &[("main", 1, "b")])), Ok(Some(())));
    assert_eq!(fixture.save(&first).unwrap_err().code, pb::Code::Fenced);
    assert_eq!(fixture.read().keys[0].text, "ab");
}

#[test]
fn rejects_invalid_saves() {
    let refusal_code = |change: &pb::EventsChange| check_save(change).unwrap_err().code;
    assert_eq!(refusal_code(&change(0, 9, vec![], &[])), pb::Code::Rejected);
    assert_eq!(refusal_code(&change(1, 0, vec![], &[])), pb::Code::Rejected);
    assert_eq!(refusal_code(&change(1, 9, vec![event_key("", "", 0)], &[])), pb::Code::Rejected);
    assert_eq!(refusal_code(&change(1, 9, vec![event_key(&"k".repeat(600), "", 0)], &[])), pb::Code::TooLarge);
    assert_eq!(
        refusal_code(&change(1, 9, vec![event_key("k", &"x".repeat(STREAM_SAVE_BYTES_MAX), 0)], &[])),
        pb::Code::TooLarge
    );
    assert_eq!(
        refusal_code(&change(1, 9, vec![event_key("k", "", 0); STREAM_SAVE_KEYS_MAX + 1], &[])),
        pb::Code::TooLarge
    );
    assert_eq!(refusal_code(&pb::EventsChange { stream: None, ..change(1, 9, vec![], &[]) }), pb::Code::Rejected);
    assert_eq!(check_save(&change(1, 9, vec![event_key("k", "x", 1)], &[("l", 3, "y")])), Ok(Bucket::for_key("g1")));
}

#[test]
fn golden_rows_v1() {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let stream_keys = StreamKeys::new(Some(&stream_ref("no"))).unwrap();
    let change = change(3, 9, vec![], &[]);
    let row = pb::EventKey {
        seq: 2,
        event_id: "e".into(),
        event_type: "stream.close".into(),
        visibility: "public".into(),
        occurred_at_ms: 7,
        snapshot: "1".into(),
        payload: "2".into(),
        end_reason: 3,
        error: "x".into(),
        ..event_key("main", "text", 0)
    };
    let stream =
        pb::StreamRow { channel: stream_ref("no").channel, from_uid: "bot".into(), message_id: 8, deleted: false };
    let rows = [
        hex(&stream_keys.head_key()),
        hex(&stream_keys.event_key("main")),
        hex(&stream_keys.piece_key("main", 1).unwrap()),
        hex(&encode(&change.events.unwrap())),
        hex(&encode(&row)),
        hex(&keys::row(&pb::StreamRow::key("no")).unwrap()),
        hex(&stream.encode_to_vec()),
    ];
    let golden: Vec<&str> = include_str!("../../../testdata/rows/v1/events.hex").lines().collect();
    assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
}
