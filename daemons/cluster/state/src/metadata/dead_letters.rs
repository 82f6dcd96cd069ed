//! Dead letters: events that an endpoint did not accept. The key of a row consists of endpoint, time and number. Each
//! endpoint has a counter row with the number and total size of its dead letters. When either exceeds its limit, the
//! oldest dead letters are removed.

use bytes::{BufMut, BytesMut};
use prost::Message;
use wk_link::codec::Reader;
use wk_proto::DatabaseQuery;
use wk_proto::cluster::v1 as pb;
use wk_store::keys::{MetaTable, meta, prefix_end};
use wk_store::{Cf, DataDb, Direction, StoreError};

use super::keys::bucket;
use super::overlay::Overlay;
use super::state_machine::ApplyError;
use crate::error::RequestRefusal;
use crate::limits::{
    CONSUMER_NAME_BYTES_MAX, DEAD_LETTER_BYTES_MAX, DEAD_LETTERS_MAX, RESPONSE_BYTES_MAX, SPOOL_ROW_BYTES_MAX,
};

const TABLE: MetaTable = MetaTable::DeadLetters;
const VERSION: u8 = 1;
/// Maximum number of rows in one answer.
const ROWS_MAX: u32 = 1_000;

/// Number and size of an endpoint's dead letters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Usage {
    count: u64,
    bytes: u64,
}

impl Usage {
    fn encode(self) -> BytesMut {
        let mut out = BytesMut::with_capacity(17);
        out.put_u8(VERSION);
        out.put_u64_le(self.count);
        out.put_u64_le(self.bytes);
        out
    }

    fn decode(value: &[u8]) -> Result<Self, StoreError> {
        let mut r = Reader::new(value);
        match (r.u8("version"), r.u64("letters"), r.u64("bytes")) {
            (Ok(VERSION), Ok(count), Ok(bytes)) => Ok(Self { count, bytes }),
            _ => Err(StoreError::Malformed { what: "counter of dead letters" }),
        }
    }

    fn is_over_limit(self) -> bool {
        self.count > DEAD_LETTERS_MAX || self.bytes > DEAD_LETTER_BYTES_MAX
    }

    fn add(&mut self, value: &[u8]) {
        self.count += 1;
        self.bytes += byte_len(value);
    }

    fn remove(&mut self, value: &[u8]) {
        self.count = self.count.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(byte_len(value));
    }
}

fn byte_len(value: &[u8]) -> u64 {
    value.len() as u64
}

/// Key of a row.
///
/// # Errors
/// The name of the endpoint is empty or too long.
pub fn key(key: &pb::DeadLetterKey) -> Result<Vec<u8>, RequestRefusal> {
    let mut out = endpoint_prefix(&key.endpoint)?;
    out.extend_from_slice(&key.time_ms.to_be_bytes());
    out.extend_from_slice(&key.number.to_be_bytes());
    Ok(out)
}

/// Prefix of the keys of an endpoint's rows.
fn endpoint_prefix(endpoint: &str) -> Result<Vec<u8>, RequestRefusal> {
    let len =
        u8::try_from(endpoint.len()).ok().filter(|len| (1..=CONSUMER_NAME_BYTES_MAX).contains(&usize::from(*len)));
    let len = len.ok_or_else(|| RequestRefusal::rejected("endpoint must have 1 to 64 bytes"))?;
    Ok(meta(bucket(endpoint), TABLE, &[&[len], endpoint.as_bytes()].concat()))
}

fn counter_key(endpoint: &str) -> Vec<u8> {
    meta(bucket(endpoint), MetaTable::Counts, &[&[TABLE as u8], endpoint.as_bytes()].concat())
}

/// Encodes the value of a row, without the fields that are in its key.
fn encode(dead_letter: &pb::DeadLetter) -> Vec<u8> {
    let mut out = vec![VERSION];
    out.extend_from_slice(&pb::DeadLetter { key: None, ..dead_letter.clone() }.encode_to_vec());
    out
}

fn decode(endpoint: &str, key: &[u8], value: &[u8]) -> Result<pb::DeadLetter, StoreError> {
    let (&VERSION, body) = value.split_first().ok_or_else(malformed)? else { return Err(malformed()) };
    let (rest, number) = key.split_last_chunk::<8>().ok_or_else(malformed)?;
    let time_ms = u64::from_be_bytes(*rest.last_chunk::<8>().ok_or_else(malformed)?);
    let key = pb::DeadLetterKey { endpoint: endpoint.to_owned(), time_ms, number: u64::from_be_bytes(*number) };
    let dead_letter = pb::DeadLetter::decode(body).map_err(|_| malformed())?;
    Ok(pb::DeadLetter { key: Some(key), ..dead_letter })
}

fn malformed() -> StoreError {
    StoreError::Malformed { what: "dead letter" }
}

/// Checks a dead letter, and returns its endpoint.
pub fn check(dead_letter: &pb::DeadLetter) -> Result<&str, RequestRefusal> {
    let dead_key = dead_letter.key.as_ref().ok_or_else(|| RequestRefusal::rejected("letter has no key"))?;
    key(dead_key)?;
    if dead_letter.content.is_none() {
        return Err(RequestRefusal::rejected("letter has no content"));
    }
    if dead_letter.encoded_len() > SPOOL_ROW_BYTES_MAX {
        Err(RequestRefusal::too_large("letter is too large"))
    } else {
        Ok(&dead_key.endpoint)
    }
}

/// Stores a dead letter. Above the limits the oldest ones are removed.
pub(super) fn put(overlay: &mut Overlay, db: &DataDb, dead_letter: pb::DeadLetter) -> Result<(), ApplyError> {
    let dead_key = dead_letter.key.clone().unwrap_or_default();
    let key = key(&dead_key)?;
    let value = encode(&dead_letter);
    let usage_key = counter_key(&dead_key.endpoint);
    let mut usage = overlay.get(db, &usage_key)?.map_or(Ok(Usage::default()), |value| Usage::decode(&value))?;
    if let Some(old) = overlay.get(db, &key)? {
        usage.remove(&old);
    }
    usage.add(&value);
    overlay.put(key, &value);
    let prefix = endpoint_prefix(&dead_key.endpoint)?;
    while usage.is_over_limit() {
        let Some((key, value)) = overlay.first_row(db, &prefix, &prefix_end(&prefix))? else { break };
        usage.remove(&value);
        overlay.delete(key);
    }
    overlay.put(usage_key, &usage.encode());
    Ok(())
}

/// Removes a dead letter if it exists.
pub(super) fn remove(overlay: &mut Overlay, db: &DataDb, dead_key: &pb::DeadLetterKey) -> Result<(), ApplyError> {
    let key = key(dead_key)?;
    let usage_key = counter_key(&dead_key.endpoint);
    let Some(value) = overlay.get(db, &key)? else { return Ok(()) };
    let mut usage = overlay.get(db, &usage_key)?.map_or(Ok(Usage::default()), |value| Usage::decode(&value))?;
    usage.remove(&value);
    overlay.delete(key);
    if usage.count == 0 {
        overlay.delete(usage_key)
    } else {
        overlay.put(usage_key, &usage.encode())
    }
    Ok(())
}

/// Dead letters of an endpoint, the oldest first. Ends early when the answer gets too large.
pub fn read(db: &DataDb, request: &pb::DeadLettersRequest) -> Result<pb::DeadLettersReply, RequestRefusal> {
    if request.limit > ROWS_MAX {
        return Err(RequestRefusal::rejected("limit is out of range"));
    }
    let endpoint = &request.endpoint;
    let prefix = endpoint_prefix(&request.endpoint)?;
    let limit = request.limit as usize;
    let from = match &request.after {
        // The next possible key after `after`.
        Some(after) => [key(&pb::DeadLetterKey { endpoint: endpoint.clone(), ..after.clone() })?, vec![0]].concat(),
        None => prefix.clone(),
    };
    let mut reply = pb::DeadLettersReply::default();
    let mut bytes = 0;
    let mut outcome = Ok(());
    db.scan(Cf::Meta, &from, &prefix_end(&prefix), Direction::Forward, |key, value| {
        bytes += value.len();
        reply.more = reply.letters.len() == limit || !reply.letters.is_empty() && bytes > RESPONSE_BYTES_MAX;
        if reply.more {
            return false;
        }
        match decode(endpoint, key, value) {
            Ok(dead_letter) => reply.letters.push(dead_letter),
            Err(error) => outcome = Err(error),
        }
        outcome.is_ok()
    })?;
    outcome?;
    let usage = db.get(Cf::Meta, counter_key(endpoint))?.map_or(Ok(Usage::default()), |value| Usage::decode(&value))?;
    (reply.count, reply.bytes) = (usage.count, usage.bytes);
    Ok(reply)
}

impl DatabaseQuery<DataDb, RequestRefusal> for pb::DeadLettersRequest {
    type Reply = pb::DeadLettersReply;

    fn run(&self, db: &DataDb) -> Result<Self::Reply, RequestRefusal> {
        read(db, self)
    }
}

#[cfg(test)]
mod tests {
    use pb::dead_letter::Content;

    use super::*;

    fn dead_letter(time_ms: u64, number: u64, body_bytes: usize) -> pb::DeadLetter {
        pb::DeadLetter {
            key: Some(pb::DeadLetterKey { endpoint: "crm".into(), time_ms, number }),
            event: "msg.offline".into(),
            reason: "backend answered 400".into(),
            attempts: 5,
            given_up_ms: 9,
            content: Some(Content::Body(vec![b'x'; body_bytes])),
        }
    }

    fn read_numbers(db: &DataDb, after: Option<pb::DeadLetterKey>, limit: u32) -> (Vec<u64>, bool, u64) {
        let reply = read(db, &pb::DeadLettersRequest { endpoint: "crm".into(), after, limit }).expect("an answer");
        let numbers =
            reply.letters.iter().filter_map(|dead_letter| dead_letter.key.as_ref()).map(|key| key.number).collect();
        (numbers, reply.more, reply.count)
    }

    #[test]
    fn golden_rows_v1() {
        let hex = |key: &[u8]| key.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let channel = Some(pb::ChannelRef { id: "g".into(), r#type: 2 });
        let first = dead_letter(258, 3, 2);
        let second =
            pb::DeadLetter { content: Some(Content::Message(pb::Position { channel, seq: 7 })), ..first.clone() };
        let third = pb::DeadLetter {
            content: Some(Content::Skipped(pb::SkippedRange { group: 1, after: 2, upto: 3, messages: 4, until_ms: 5 })),
            ..first.clone()
        };
        let row_key = key(first.key.as_ref().expect("a key")).expect("a key");
        let usage = Usage { count: 2, bytes: 300 };
        let rows = [
            &row_key,
            &counter_key("crm"),
            &encode(&first),
            &encode(&second),
            &encode(&third),
            &usage.encode().to_vec(),
        ]
        .map(|row| hex(row));
        let golden: Vec<&str> = include_str!("../../testdata/rows/v1/dead.hex").lines().collect();
        assert_eq!(rows.iter().map(String::as_str).collect::<Vec<_>>(), golden);
        assert_eq!(decode("crm", &row_key, &encode(&third)).expect("own row"), third);
        assert_eq!(Usage::decode(&usage.encode()).expect("own row"), usage);
        assert!(decode("crm", &row_key, &[2]).is_err());
        assert!(Usage::decode(&[1]).is_err());
    }

    #[test]
    fn dead_letters_stay_ordered_and_oldest_are_evicted() {
        let dir = tempfile::tempdir().expect("a directory");
        let db = DataDb::open(dir.path(), &wk_store::Options::default()).expect("a database");
        let mut overlay = Overlay::default();
        for (time_ms, number) in [(2, 1), (1, 9), (2, 0), (1, 9)] {
            assert!(put(&mut overlay, &db, dead_letter(time_ms, number, 1)).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.reset();
        assert_eq!(
            (read_numbers(&db, None, 2), read_numbers(&db, None, 0)),
            ((vec![9, 0], true, 3), (vec![], true, 3))
        );
        let after = pb::DeadLetterKey { endpoint: String::new(), time_ms: 1, number: 9 };
        assert_eq!(read_numbers(&db, Some(after), 9), (vec![0, 1], false, 3));
        for number in 0..DEAD_LETTERS_MAX {
            assert!(put(&mut overlay, &db, dead_letter(3, number, 0)).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        overlay.reset();
        assert_eq!(read_numbers(&db, None, 2), (vec![0, 1], true, DEAD_LETTERS_MAX));
        assert!(Usage { count: 1, bytes: DEAD_LETTER_BYTES_MAX + 1 }.is_over_limit());
        for number in 0..DEAD_LETTERS_MAX {
            assert!(remove(&mut overlay, &db, &dead_letter(3, number, 0).key.unwrap_or_default()).is_ok());
        }
        db.write(overlay.batch()).expect("written");
        assert_eq!(
            (read_numbers(&db, None, 1), db.get(Cf::Meta, counter_key("crm")).expect("read")),
            ((vec![], false, 0), None)
        );
    }
}
