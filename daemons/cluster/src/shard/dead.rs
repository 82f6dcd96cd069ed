//! Dead letters: events that an endpoint did not accept. The key of a row consists of endpoint, time and number. Each endpoint has a counter row with
//! the number and total size of its letters. When either exceeds its limit, the oldest letters are removed.

use bytes::{BufMut, BytesMut};
use prost::Message;
use wk_link::codec::Reader;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{meta, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};

use super::keys::{TABLE_COUNTS, bucket};
use super::machine::Fault;
use super::overlay::Overlay;
use crate::error::Refusal;
use crate::limits::{ANSWER_BYTES_MAX, CONSUMER_BYTES_MAX, DEAD_BYTES_MAX, DEAD_LETTERS_MAX, SPOOL_ROW_BYTES_MAX};

const TABLE: u8 = 0x26;
const VERSION: u8 = 1;
/// Maximum number of rows in one answer.
const ROWS_MAX: u32 = 1_000;

/// Number and size of an endpoint's letters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Kept {
    letters: u64,
    bytes: u64,
}

impl Kept {
    fn encode(self) -> BytesMut {
        let mut out = BytesMut::with_capacity(17);
        out.put_u8(VERSION);
        out.put_u64_le(self.letters);
        out.put_u64_le(self.bytes);
        out
    }

    fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let mut r = Reader::new(value);
        match (r.u8("version"), r.u64("letters"), r.u64("bytes")) {
            (Ok(VERSION), Ok(letters), Ok(bytes)) => Ok(Self { letters, bytes }),
            _ => Err(StoreError::Shape { what: "counter of dead letters" }),
        }
    }

    fn is_too_much(self) -> bool {
        self.letters > DEAD_LETTERS_MAX || self.bytes > DEAD_BYTES_MAX
    }

    fn add(&mut self, value: &[u8]) {
        self.letters += 1;
        self.bytes += len(value);
    }

    fn remove(&mut self, value: &[u8]) {
        self.letters = self.letters.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(len(value));
    }
}

fn len(value: &[u8]) -> u64 {
    u64::try_from(value.len()).unwrap_or(0)
}

/// Key of a row.
///
/// # Errors
/// The name of the endpoint is empty or too long.
pub fn key(key: &pb::DeadKey) -> Result<Vec<u8>, Refusal> {
    let mut out = endpoint(&key.endpoint)?;
    out.extend_from_slice(&key.time_ms.to_be_bytes());
    out.extend_from_slice(&key.number.to_be_bytes());
    Ok(out)
}

/// Prefix of the keys of an endpoint's rows.
fn endpoint(name: &str) -> Result<Vec<u8>, Refusal> {
    let len = u8::try_from(name.len()).ok().filter(|len| (1..=CONSUMER_BYTES_MAX).contains(&usize::from(*len)));
    let len = len.ok_or_else(|| Refusal::rejected("endpoint must have 1 to 64 bytes"))?;
    Ok(meta(bucket(name), TABLE, &[&[len], name.as_bytes()].concat()))
}

fn counter(name: &str) -> Vec<u8> {
    meta(bucket(name), TABLE_COUNTS, &[&[TABLE], name.as_bytes()].concat())
}

/// Encodes the value of a row, without the fields that are in its key.
fn encode(letter: &pb::DeadLetter) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&pb::DeadLetter { key: None, ..letter.clone() }.encode_to_vec());
    out
}

fn decode(endpoint: &str, key: &[u8], value: &[u8]) -> Result<pb::DeadLetter, StoreError> {
    let shape = || StoreError::Shape { what: "dead letter" };
    let (&VERSION, body) = value.split_first().ok_or_else(shape)? else { return Err(shape()) };
    let (rest, number) = key.split_last_chunk::<8>().ok_or_else(shape)?;
    let time_ms = u64::from_be_bytes(*rest.last_chunk::<8>().ok_or_else(shape)?);
    let key = pb::DeadKey { endpoint: endpoint.to_owned(), time_ms, number: u64::from_be_bytes(*number) };
    let letter = pb::DeadLetter::decode(body).map_err(|_| shape())?;
    Ok(pb::DeadLetter { key: Some(key), ..letter })
}

/// Checks a letter, and returns its endpoint.
pub fn check(letter: &pb::DeadLetter) -> Result<&str, Refusal> {
    let place = letter.key.as_ref().ok_or_else(|| Refusal::rejected("letter has no key"))?;
    key(place)?;
    if letter.what.is_none() {
        return Err(Refusal::rejected("letter has no content"));
    }
    if letter.encoded_len() > SPOOL_ROW_BYTES_MAX { Err(Refusal::too_large("letter is too large")) } else { Ok(&place.endpoint) }
}

/// Stores a letter. Above the limits the oldest ones are removed.
pub(super) fn put(overlay: &mut Overlay, db: &DataDb, letter: pb::DeadLetter) -> Result<(), Fault> {
    let place = letter.key.clone().unwrap_or_default();
    let key = key(&place)?;
    let value = encode(&letter);
    let counter = counter(&place.endpoint);
    let mut kept = overlay.get(db, &counter)?.map_or(Ok(Kept::default()), |value| Kept::decode(&value))?;
    if let Some(old) = overlay.get(db, &key)? {
        kept.remove(&old);
    }
    kept.add(&value);
    overlay.put(key, &value);
    let first = endpoint(&place.endpoint)?;
    while kept.is_too_much() {
        let Some((key, value)) = overlay.first(db, &first, &prefix_end(&first))? else { break };
        kept.remove(&value);
        overlay.delete(key);
    }
    overlay.put(counter, &kept.encode());
    Ok(())
}

/// Removes a letter if it exists.
pub(super) fn remove(overlay: &mut Overlay, db: &DataDb, place: &pb::DeadKey) -> Result<(), Fault> {
    let (key, counter) = (key(place)?, counter(&place.endpoint));
    let Some(value) = overlay.get(db, &key)? else { return Ok(()) };
    let mut kept = overlay.get(db, &counter)?.map_or(Ok(Kept::default()), |value| Kept::decode(&value))?;
    kept.remove(&value);
    overlay.delete(key);
    if kept.letters == 0 {
        overlay.delete(counter)
    } else {
        overlay.put(counter, &kept.encode())
    }
    Ok(())
}

/// Letters of an endpoint, the oldest first. Ends early when the answer gets too large.
pub fn read(db: &DataDb, request: &pb::DeadRequest) -> Result<pb::DeadReply, Refusal> {
    if request.limit > ROWS_MAX {
        return Err(Refusal::rejected("limit is out of range"));
    }
    let name = &request.endpoint;
    let prefix = endpoint(&request.endpoint)?;
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let from = match &request.after {
        // The next possible key after `after`.
        Some(after) => [key(&pb::DeadKey { endpoint: name.clone(), ..after.clone() })?, vec![0]].concat(),
        None => prefix.clone(),
    };
    let mut reply = pb::DeadReply::default();
    let mut bytes = 0;
    let mut fault = Ok(());
    db.visit(Cf::Meta, &from, &prefix_end(&prefix), Direction::Forward, |key, value| {
        bytes += value.len();
        reply.more = reply.letters.len() == limit || !reply.letters.is_empty() && bytes > ANSWER_BYTES_MAX;
        if reply.more {
            return false;
        }
        match decode(name, key, value) {
            Ok(letter) => reply.letters.push(letter),
            Err(error) => fault = Err(error),
        }
        fault.is_ok()
    })?;
    fault?;
    let kept = db.get(Cf::Meta, counter(name))?.map_or(Ok(Kept::default()), |value| Kept::decode(&value))?;
    (reply.count, reply.bytes) = (kept.letters, kept.bytes);
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use pb::dead_letter::What;

    use super::*;

    fn letter(time_ms: u64, number: u64, body: usize) -> pb::DeadLetter {
        pb::DeadLetter {
            key: Some(pb::DeadKey { endpoint: "crm".into(), time_ms, number }),
            event: "msg.offline".into(),
            reason: "backend answered 400".into(),
            attempts: 5,
            given_up_ms: 9,
            what: Some(What::Body(vec![b'x'; body])),
        }
    }

    fn numbers(db: &DataDb, after: Option<pb::DeadKey>, limit: u32) -> (Vec<u64>, bool, u64) {
        let reply = read(db, &pb::DeadRequest { endpoint: "crm".into(), after, limit }).expect("an answer");
        let numbers = reply.letters.iter().filter_map(|letter| letter.key.as_ref()).map(|key| key.number).collect();
        (numbers, reply.more, reply.count)
    }

    #[test]
    fn golden_rows_v1() {
        let hex = |key: &[u8]| key.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let channel = Some(pb::ChannelRef { id: "g".into(), r#type: 2 });
        let first = letter(258, 3, 2);
        let second = pb::DeadLetter { what: Some(What::Message(pb::Position { channel, seq: 7 })), ..first.clone() };
        let third = pb::DeadLetter {
            what: Some(What::Passed(pb::Passed { group: 1, after: 2, upto: 3, messages: 4, until_ms: 5 })),
            ..first.clone()
        };
        let place = key(first.key.as_ref().expect("a key")).expect("a key");
        let kept = Kept { letters: 2, bytes: 300 };
        let rows =
            [&place, &counter("crm"), &encode(&first), &encode(&second), &encode(&third), &kept.encode().to_vec()].map(|row| hex(row));
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/dead.hex").lines().collect();
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(decode("crm", &place, &encode(&third)).expect("own row"), third);
        assert_eq!(Kept::decode(&kept.encode()).expect("own row"), kept);
        assert!(decode("crm", &place, &[2]).is_err() && Kept::decode(&[1]).is_err());
    }

    #[test]
    fn letters_keep_their_order_and_the_oldest_go() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        for (time_ms, number) in [(2, 1), (1, 9), (2, 0), (1, 9)] {
            assert!(put(&mut overlay, &db, letter(time_ms, number, 1)).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.begin();
        assert_eq!((numbers(&db, None, 2), numbers(&db, None, 0)), ((vec![9, 0], true, 3), (vec![], true, 3)));
        let after = pb::DeadKey { endpoint: String::new(), time_ms: 1, number: 9 };
        assert_eq!(numbers(&db, Some(after), 9), (vec![0, 1], false, 3));
        for number in 0..DEAD_LETTERS_MAX {
            assert!(put(&mut overlay, &db, letter(3, number, 0)).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.begin();
        assert_eq!(numbers(&db, None, 2), (vec![0, 1], true, DEAD_LETTERS_MAX));
        assert!(Kept { letters: 1, bytes: DEAD_BYTES_MAX + 1 }.is_too_much());
        for number in 0..DEAD_LETTERS_MAX {
            assert!(remove(&mut overlay, &db, &letter(3, number, 0).key.unwrap_or_default()).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        assert_eq!((numbers(&db, None, 1), db.get(Cf::Meta, counter("crm")).expect("read")), ((vec![], false, 0), None));
    }
}
