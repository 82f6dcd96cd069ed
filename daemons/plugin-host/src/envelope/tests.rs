//! Encodes and decodes the recorded frames of the protocol, and splits each frame at every position.

use serde_json::Value;

use super::*;
use crate::frames::{self, Frame, FrameError};

const CONTENT_MAX: usize = 16 << 20;

fn vectors() -> Value {
    serde_json::from_str(include_str!("../../testdata/protocol/vectors.json")).unwrap()
}

fn decode_hex(text: &Value) -> Bytes {
    let digits: Vec<u8> =
        text.as_str().unwrap().chars().map(|c| u8::try_from(c.to_digit(16).unwrap()).unwrap()).collect();
    digits.chunks(2).map(|pair| pair[0] << 4 | pair[1]).collect::<Vec<_>>().into()
}

/// Returns the envelope that a vector describes.
fn expected_envelope(vector: &Value) -> Envelope {
    let fields = &vector["envelope"];
    let text = |key: &str| fields[key].as_str().unwrap().to_owned();
    let id = fields["id"].as_u64().unwrap_or_default();
    let status = Status(u8::try_from(fields["status"].as_u64().unwrap_or_default()).unwrap());
    let body = [&vector["body_hex"], &fields["body_hex"]].into_iter().find(|body| body.is_string()).map(decode_hex);
    let body = body.unwrap_or_else(|| fields["body_text"].as_str().unwrap_or_default().to_owned().into());
    match vector["frame_type_name"].as_str().unwrap() {
        "connect" => Envelope::Connect { id, uid: text("uid"), token: text("token"), body },
        "connack" => Envelope::Connack { id, status, body },
        "request" => Envelope::Request { id, path: text("path"), body },
        "response" => Envelope::Response { id, status, timestamp_ms: fields["timestamp"].as_i64().unwrap(), body },
        "message" => {
            let kind = u32::try_from(fields["msg_type"].as_u64().unwrap()).unwrap();
            Envelope::Message { id, kind, timestamp_ms: fields["timestamp"].as_u64().unwrap(), body }
        }
        other => panic!("{other}"),
    }
}

/// Returns all complete frames in `bytes`, and the error that stopped the parsing, if there was one.
fn decode_all(bytes: &mut BytesMut) -> (Vec<Frame>, Option<FrameError>) {
    let mut frames = Vec::new();
    loop {
        match frames::decode(bytes, CONTENT_MAX) {
            Ok(Some(frame)) => frames.push(frame),
            Ok(None) => return (frames, None),
            Err(err) => return (frames, Some(err)),
        }
    }
}

fn decode_envelope(frame: Frame) -> Result<Envelope, DecodeError> {
    match frame {
        Frame::Heartbeat => panic!("a heartbeat says nothing"),
        Frame::Content(kind, content) => Envelope::decode(kind, content),
    }
}

#[test]
fn frames_round_trip_when_split_at_any_offset() {
    let vectors = vectors();
    let frames = vectors["frames"].as_array().unwrap();
    assert!(frames.len() > 50);
    for vector in frames {
        let name = &vector["name"];
        let bytes = decode_hex(&vector["frame_hex"]);
        let expected = (name != "heartbeat").then(|| expected_envelope(vector));
        assert_eq!(expected.as_ref().map_or(Bytes::from_static(&HEARTBEAT), Envelope::encode), bytes, "{name}");
        for split_at in 0..bytes.len() {
            let mut buffer = BytesMut::from(&bytes[..split_at]);
            assert_eq!(decode_all(&mut buffer), (Vec::new(), None), "{name} after {split_at} bytes");
            buffer.extend_from_slice(&bytes[split_at..]);
            let (mut frames, error) = decode_all(&mut buffer);
            assert_eq!((frames.len(), error, buffer.len()), (1, None, 0), "{name} cut at {split_at}");
            match &expected {
                Some(expected) => assert_eq!(decode_envelope(frames.remove(0)).as_ref(), Ok(expected), "{name}"),
                None => assert_eq!(frames, [Frame::Heartbeat]),
            }
        }
    }
}

#[test]
fn decodes_frames_across_chunk_boundaries() {
    for sequence in vectors()["decode_sequences"].as_array().unwrap() {
        let mut buffer = BytesMut::new();
        let mut frames = Vec::new();
        for chunk in sequence["chunks_hex"].as_array().unwrap() {
            buffer.extend_from_slice(&decode_hex(chunk));
            let (decoded, error) = decode_all(&mut buffer);
            assert_eq!(error, None);
            frames.extend(decoded);
        }
        let frame = |json: &Value| match u8::try_from(json["type"].as_u64().unwrap()).unwrap() {
            5 => Frame::Heartbeat,
            kind => Frame::Content(kind, decode_hex(&json["content_hex"])),
        };
        let expected: Vec<_> = sequence["frames"].as_array().unwrap().iter().map(frame).collect();
        assert_eq!(frames, expected, "{}", sequence["name"]);
    }
}

#[test]
fn malformed_input_fails_the_connection_or_the_frame() {
    for vector in vectors()["malformed"].as_array().unwrap() {
        let mut buffer = BytesMut::new();
        for chunk in vector["chunks_hex"].as_array().unwrap() {
            buffer.extend_from_slice(&decode_hex(chunk));
        }
        let (frames, error) = decode_all(&mut buffer);
        let name = &vector["name"];
        let expected = vector["expect"].as_str().unwrap();
        assert_eq!(error.is_some(), expected.contains("close the connection"), "{name}");
        assert_eq!(
            frames.iter().filter(|frame| **frame == Frame::Heartbeat).count(),
            usize::from(expected.contains("one heartbeat")),
            "{name}"
        );
        for frame in frames.into_iter().filter(|frame| *frame != Frame::Heartbeat) {
            assert_eq!(decode_envelope(frame).is_ok(), expected.starts_with("accept"), "{name}");
        }
    }
}
