use proptest::prelude::*;

use super::*;

/// A client frame.
fn client_frame(fin: bool, opcode: u8, mask: [u8; 4], payload: &[u8]) -> Vec<u8> {
    let mut out = vec![if fin { 0x80 } else { 0 } | opcode];
    match payload.len() {
        n @ 0..=125 => out.push(0x80 | u8::try_from(n).unwrap()),
        n @ 126..=0xffff => {
            out.push(0x80 | 126);
            out.extend_from_slice(&u16::try_from(n).unwrap().to_be_bytes());
        }
        n => {
            out.push(0x80 | 127);
            out.extend_from_slice(&(n as u64).to_be_bytes());
        }
    }
    out.extend_from_slice(&mask);
    out.extend(payload.iter().zip(mask.iter().cycle()).map(|(b, m)| b ^ m));
    out
}

#[derive(Debug, PartialEq, Eq, Clone)]
enum Decoded {
    Message(Vec<u8>),
    Ping(Vec<u8>),
    Pong,
    Close(Vec<u8>),
}

/// Decodes the chunks, and collects the events.
fn decode_all<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Result<Vec<Decoded>, WsError> {
    let mut decoder = Decoder::default();
    let mut decoded = Vec::new();
    let mut message = Vec::new();
    let mut out = Vec::new();
    for chunk in chunks {
        let mut input = chunk;
        loop {
            match decoder.next(&mut input, &mut out)? {
                WsEvent::NeedMore => break,
                WsEvent::Data => message.extend_from_slice(&out),
                WsEvent::MessageEnd => decoded.push(Decoded::Message(std::mem::take(&mut message))),
                WsEvent::Ping => decoded.push(Decoded::Ping(out.clone())),
                WsEvent::Pong => decoded.push(Decoded::Pong),
                WsEvent::Close => {
                    decoded.push(Decoded::Close(out.clone()));
                    return Ok(decoded);
                }
            }
        }
        assert!(input.is_empty(), "NeedMore must consume all input");
    }
    Ok(decoded)
}

#[test]
fn joins_fragments_with_control_frames_between() {
    let mask = [1, 2, 3, 4];
    let stream = [
        client_frame(false, 2, mask, b"ab"),
        client_frame(true, 9, mask, b"ping"),
        client_frame(false, 0, mask, b""),
        client_frame(true, 0, mask, b"cd"),
        client_frame(true, 1, mask, b""),
        client_frame(true, 10, mask, b"x"),
        client_frame(true, 8, mask, &[0x03, 0xe8]),
        client_frame(true, 2, mask, b"never seen"),
    ]
    .concat();
    let expected = [
        Decoded::Ping(b"ping".to_vec()),
        Decoded::Message(b"abcd".to_vec()),
        Decoded::Message(Vec::new()),
        Decoded::Pong,
        Decoded::Close(vec![0x03, 0xe8]),
    ];
    assert_eq!(decode_all([stream.as_slice()]).unwrap(), expected);
    assert_eq!(decode_all(stream.chunks(1)).unwrap(), expected);
}

#[test]
fn rejects_invalid_client_frames() {
    let mask = [9, 9, 9, 9];
    let cases: [(&[u8], WsError); 8] = [
        (&[0x82, 0x01, 0x00], WsError::Unmasked),
        (&[0xc2, 0x81], WsError::Reserved),
        (&[0x83], WsError::Opcode(3)),
        (&[0x8f], WsError::Opcode(15)),
        (&client_frame(false, 9, mask, b""), WsError::Control),
        (&client_frame(true, 9, mask, &[0; 126]), WsError::Control),
        (&client_frame(true, 0, mask, b""), WsError::Fragments),
        (&[client_frame(false, 2, mask, b"a"), client_frame(true, 2, mask, b"b")].concat(), WsError::Fragments),
    ];
    for (bytes, error) in cases {
        assert_eq!(decode_all([bytes]), Err(error), "{bytes:?}");
    }
    let long = [&[0x82, 0xff][..], &(WS_MESSAGE_BYTES_MAX + 1).to_be_bytes(), &mask].concat();
    assert_eq!(decode_all([long.as_slice()]), Err(WsError::TooLong));
    let overflow = [&[0x02, 0x81][..], &mask, &[0], &[0x80, 0xff][..], &[0xff; 8], &mask].concat();
    assert_eq!(decode_all([overflow.as_slice()]), Err(WsError::TooLong));
}

#[test]
fn headers_use_the_shortest_length_encoding() {
    for (len, header) in [
        (0, vec![0x82, 0]),
        (125, vec![0x82, 125]),
        (126, vec![0x82, 126, 0, 126]),
        (65_535, vec![0x82, 126, 0xff, 0xff]),
    ] {
        let mut out = Vec::new();
        write_header(&mut out, Opcode::Binary, len);
        assert_eq!(out, header);
    }
    let mut out = Vec::new();
    write_header(&mut out, Opcode::Text, 65_536);
    assert_eq!(out, [0x81, 127, 0, 0, 0, 0, 0, 1, 0, 0]);
}

/// Runs the corpus of the fuzz target, whole and in pieces.
#[test]
fn fuzz_corpus_replays() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus/ws");
    let mut files = 0;
    for entry in std::fs::read_dir(dir).unwrap() {
        let bytes = std::fs::read(entry.unwrap().path()).unwrap();
        let unsplit = decode_all([bytes.as_slice()]);
        let chunked = decode_all(bytes.chunks(3));
        if let Ok(unsplit) = &unsplit
            && let Ok(chunked) = &chunked
        {
            assert_eq!(unsplit, chunked);
        }
        assert_eq!(unsplit.is_ok(), chunked.is_ok());
        files += 1;
    }
    assert!(files > 0, "the corpus is there");
}

proptest! {
    #[test]
    fn messages_decode_for_any_chunking(
        messages in prop::collection::vec((prop::collection::vec(any::<u8>(), 0..300), any::<[u8; 4]>(), 1usize..5),
            0..8),
        chunk_len in 1usize..40,
    ) {
        let mut stream = Vec::new();
        for (payload, mask, parts) in &messages {
            let size = payload.len().div_ceil(*parts).max(1);
            let chunks: Vec<&[u8]> = if payload.is_empty() { vec![&[]] } else { payload.chunks(size).collect() };
            for (n, chunk) in chunks.iter().enumerate() {
                stream.extend(client_frame(n + 1 == chunks.len(), if n == 0 { 2 } else { 0 }, *mask, chunk));
            }
        }
        let expected: Vec<_> = messages.into_iter().map(|(payload, ..)| Decoded::Message(payload)).collect();
        prop_assert_eq!(decode_all(stream.chunks(chunk_len)).unwrap(), expected);
    }

    #[test]
    fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..200), chunk_len in 1usize..50) {
        let unsplit = decode_all([bytes.as_slice()]);
        let chunked = decode_all(bytes.chunks(chunk_len));
        prop_assert_eq!(unsplit.is_ok(), chunked.is_ok());
    }
}
