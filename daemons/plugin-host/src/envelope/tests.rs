//! Encodes and decodes the recorded frames of the protocol, and splits each frame at every position.

use serde_json::Value;

use super::*;
use crate::frames::{self, Broken, Frame};

const CONTENT_MAX: usize = 16 << 20;

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap()
}

fn hex(text: &Value) -> Bytes {
    let digits: Vec<u8> = text.as_str().unwrap().chars().map(|c| u8::try_from(c.to_digit(16).unwrap()).unwrap()).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect::<Vec<_>>().into()
}

/// Returns the envelope that a vector describes.
fn described(vector: &Value) -> Envelope {
    let e = &vector["envelope"];
    let text = |key: &str| e[key].as_str().unwrap().to_owned();
    let id = e["id"].as_u64().unwrap_or_default();
    let status = Status(u8::try_from(e["status"].as_u64().unwrap_or_default()).unwrap());
    let body = [&vector["body_hex"], &e["body_hex"]].into_iter().find(|body| body.is_string()).map(hex);
    let body = body.unwrap_or_else(|| e["body_text"].as_str().unwrap_or_default().to_owned().into());
    match vector["frame_type_name"].as_str().unwrap() {
        "connect" => Envelope::Connect { id, uid: text("uid"), token: text("token"), body },
        "connack" => Envelope::Connack { id, status, body },
        "request" => Envelope::Request { id, path: text("path"), body },
        "response" => Envelope::Response { id, status, timestamp_ms: e["timestamp"].as_i64().unwrap(), body },
        "message" => {
            let kind = u32::try_from(e["msg_type"].as_u64().unwrap()).unwrap();
            Envelope::Message { id, kind, timestamp_ms: e["timestamp"].as_u64().unwrap(), body }
        }
        other => panic!("{other}"),
    }
}

/// Returns all complete frames in `bytes`, and the error that stopped the parsing, if there was one.
fn take_all(bytes: &mut BytesMut) -> (Vec<Frame>, Option<Broken>) {
    let mut frames = Vec::new();
    loop {
        match frames::take(bytes, CONTENT_MAX) {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => return (frames, None),
            Err(err) => return (frames, Some(err)),
        }
    }
}

fn envelope(frame: Frame) -> Result<Envelope, Malformed> {
    match frame {
        Frame::Heartbeat => panic!("a heartbeat says nothing"),
        Frame::Content(kind, content) => Envelope::decode(kind, content),
    }
}

#[test]
fn every_frame_is_read_and_written_and_may_come_in_any_two_pieces() {
    let vectors = vectors();
    let frames = vectors["frames"].as_array().unwrap();
    assert!(frames.len() > 50);
    for vector in frames {
        let (name, bytes) = (&vector["name"], hex(&vector["frame_hex"]));
        let expected = (name != "heartbeat").then(|| described(vector));
        assert_eq!(expected.as_ref().map_or(Bytes::from_static(&HEARTBEAT), Envelope::encode), bytes, "{name}");
        for cut in 0..bytes.len() {
            let mut buffer = BytesMut::from(&bytes[..cut]);
            assert_eq!(take_all(&mut buffer), (Vec::new(), None), "{name} after {cut} bytes");
            buffer.extend_from_slice(&bytes[cut..]);
            let (mut frames, broken) = take_all(&mut buffer);
            assert_eq!((frames.len(), broken, buffer.len()), (1, None, 0), "{name} cut at {cut}");
            match &expected {
                Some(expected) => assert_eq!(envelope(frames.remove(0)).as_ref(), Ok(expected), "{name}"),
                None => assert_eq!(frames, [Frame::Heartbeat]),
            }
        }
    }
}

#[test]
fn frames_come_as_the_socket_cuts_them() {
    for sequence in vectors()["decode_sequences"].as_array().unwrap() {
        let (mut buffer, mut frames) = (BytesMut::new(), Vec::new());
        for chunk in sequence["chunks_hex"].as_array().unwrap() {
            buffer.extend_from_slice(&hex(chunk));
            let (more, broken) = take_all(&mut buffer);
            assert_eq!(broken, None);
            frames.extend(more);
        }
        let frame = |f: &Value| match u8::try_from(f["type"].as_u64().unwrap()).unwrap() {
            5 => Frame::Heartbeat,
            kind => Frame::Content(kind, hex(&f["content_hex"])),
        };
        let expected: Vec<_> = sequence["frames"].as_array().unwrap().iter().map(frame).collect();
        assert_eq!(frames, expected, "{}", sequence["name"]);
    }
}

#[test]
fn garbage_ends_the_connection_or_only_its_frame() {
    for vector in vectors()["malformed"].as_array().unwrap() {
        let mut buffer = BytesMut::new();
        for chunk in vector["chunks_hex"].as_array().unwrap() {
            buffer.extend_from_slice(&hex(chunk));
        }
        let (frames, broken) = take_all(&mut buffer);
        let (name, expected) = (&vector["name"], vector["expect"].as_str().unwrap());
        assert_eq!(broken.is_some(), expected.contains("close the connection"), "{name}");
        assert_eq!(
            frames.iter().filter(|frame| **frame == Frame::Heartbeat).count(),
            usize::from(expected.contains("one heartbeat")),
            "{name}"
        );
        for frame in frames.into_iter().filter(|frame| *frame != Frame::Heartbeat) {
            assert_eq!(envelope(frame).is_ok(), expected.starts_with("accept"), "{name}");
        }
    }
}
