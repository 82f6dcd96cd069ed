use super::*;

fn of(client_msg_no: &str) -> pb::EventsOf {
    pb::EventsOf { channel: Some(pb::ChannelRef { id: "g1".into(), r#type: 2 }), client_msg_no: client_msg_no.into() }
}

fn key(name: &str, text: &str, pieces: u32) -> pb::EventKey {
    pb::EventKey { key: name.into(), status: pb::EventStatus::Open.into(), text: text.into(), pieces, ..pb::EventKey::default() }
}

fn change(revision: u64, writer: u64, keys: Vec<pb::EventKey>, pieces: &[(&str, u32, &str)]) -> pb::EventsChange {
    let piece = |(key, number, text): &(&str, u32, &str)| pb::EventPiece { key: (*key).into(), number: *number, text: (*text).into() };
    let absorbed = vec![pb::Absorbed { api: 5, number: revision, digest: 6 }];
    let events = pb::Events { revision, writer, last_seq: 1, keys, absorbed, omitted: false };
    pb::EventsChange { of: Some(of("no")), events: Some(events), pieces: pieces.iter().map(piece).collect() }
}

struct Bench {
    _folder: tempfile::TempDir,
    db: DataDb,
    overlay: Overlay,
}

impl Bench {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let db = DataDb::open(folder.path(), &wk_store::Options::default()).unwrap();
        Self { _folder: folder, db, overlay: Overlay::default() }
    }

    /// Saves events as the state machine does. `None`: they were already stored.
    fn save(&mut self, change: &pb::EventsChange) -> Result<Option<()>, Refusal> {
        check(change)?;
        self.overlay.begin();
        if !follows(&self.overlay, &self.db, change).unwrap()? {
            return Ok(None);
        }
        save(&mut self.overlay, change.clone())?;
        self.db.write(self.overlay.batch()).unwrap();
        Ok(Some(()))
    }

    fn read(&self) -> pb::Events {
        let asked = vec![of("no"), of("n"), of("none")];
        let mut events = read(&self.db, pb::EventsRequest { of: asked, public: false, values_max: None }).unwrap().events;
        assert_eq!((events.len(), &events[1..]), (3, &[pb::Events::default(), pb::Events::default()][..]));
        events.remove(0)
    }
}

#[test]
fn texts_grow_in_pieces_that_the_end_joins() {
    let mut b = Bench::new();
    assert_eq!(b.save(&change(1, 9, vec![key("main", "", 0), key("m", "", 0)], &[("main", 0, "a"), ("m", 0, "x")])), Ok(Some(())));
    assert_eq!(b.save(&change(2, 9, vec![], &[("main", 1, "b")])), Ok(Some(())));
    let texts = |events: &pb::Events| events.keys.iter().map(|key| (key.key.clone(), key.text.clone(), key.pieces)).collect::<Vec<_>>();
    let read = b.read();
    assert_eq!(texts(&read), [("m".into(), "x".into(), 1), ("main".into(), "ab".into(), 2)]);
    assert_eq!((read.revision, read.writer, read.last_seq, read.absorbed.len()), (2, 9, 1, 1));
    assert_eq!(b.save(&change(3, 9, vec![key("main", "ab", 2)], &[])), Ok(Some(())));
    assert_eq!(texts(&b.read()), [("m".into(), "x".into(), 1), ("main".into(), "ab".into(), 0)]);
}

#[test]
fn a_save_follows_the_one_before_it() {
    let mut b = Bench::new();
    assert_eq!(b.save(&change(2, 9, vec![], &[])).unwrap_err().code, pb::Code::Fenced);
    let first = change(1, 9, vec![key("main", "", 0)], &[("main", 0, "a")]);
    assert_eq!(b.save(&first), Ok(Some(())));
    assert_eq!(b.save(&first), Ok(None), "the same again changes nothing");
    assert_eq!(b.save(&change(1, 8, vec![], &[])).unwrap_err().code, pb::Code::Fenced, "another owner was first");
    assert_eq!(b.save(&change(2, 8, vec![], &[("main", 1, "b")])), Ok(Some(())));
    assert_eq!(b.save(&first).unwrap_err().code, pb::Code::Fenced);
    assert_eq!(b.read().keys[0].text, "ab");
}

#[test]
fn refuses_what_cannot_be_stored() {
    let refused = |change: &pb::EventsChange| check(change).unwrap_err().code;
    assert_eq!(refused(&change(0, 9, vec![], &[])), pb::Code::Rejected);
    assert_eq!(refused(&change(1, 0, vec![], &[])), pb::Code::Rejected);
    assert_eq!(refused(&change(1, 9, vec![key("", "", 0)], &[])), pb::Code::Rejected);
    assert_eq!(refused(&change(1, 9, vec![key(&"k".repeat(600), "", 0)], &[])), pb::Code::TooLarge);
    assert_eq!(refused(&change(1, 9, vec![key("k", &"x".repeat(EVENTS_BYTES_MAX), 0)], &[])), pb::Code::TooLarge);
    assert_eq!(refused(&change(1, 9, vec![key("k", "", 0); EVENT_KEYS_MAX + 1], &[])), pb::Code::TooLarge);
    assert_eq!(refused(&pb::EventsChange { of: None, ..change(1, 9, vec![], &[]) }), pb::Code::Rejected);
    assert_eq!(check(&change(1, 9, vec![key("k", "x", 1)], &[("l", 3, "y")])), Ok(Bucket::of("g1")));
}

#[test]
fn golden_rows_v1() {
    let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
    let place = StreamPrefix::of(Some(&of("no"))).unwrap();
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
        ..key("main", "text", 0)
    };
    let stream = pb::StreamRow { channel: of("no").channel, from_uid: "bot".into(), message_id: 8, deleted: false };
    let rows = [
        hex(&place.head()),
        hex(&place.key("main")),
        hex(&place.piece("main", 1).unwrap()),
        hex(&encode(&change.events.unwrap())),
        hex(&encode(&row)),
        hex(&keys::row(&pb::StreamRow::key("no")).unwrap()),
        hex(&stream.encode_to_vec()),
    ];
    let golden: Vec<&str> = include_str!("../../../testdata/rows/v1/events.hex").lines().collect();
    assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
}
