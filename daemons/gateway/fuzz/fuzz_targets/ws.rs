//! Fuzzes the WebSocket decoder: it must not panic, must consume all input, and must give the same result however the
//! input is split.
#![no_main]

use libfuzzer_sys::fuzz_target;
use wk_gateway::reactor::ws::{Decoder, WsEvent};

fn decode_all<'a>(chunks: impl IntoIterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let mut decoder = Decoder::default();
    let mut all = Vec::new();
    let mut out = Vec::new();
    for mut input in chunks {
        loop {
            match decoder.next(&mut input, &mut out).ok()? {
                WsEvent::NeedMore => break,
                WsEvent::Data | WsEvent::Ping => all.extend_from_slice(&out),
                WsEvent::MessageEnd | WsEvent::Pong => all.push(0xff),
                WsEvent::Close => return Some(all),
            }
        }
        assert!(input.is_empty());
    }
    Some(all)
}

fuzz_target!(|bytes: &[u8]| {
    let chunk_len = usize::from(bytes.first().copied().unwrap_or(1) % 16 + 1);
    assert_eq!(decode_all([bytes]), decode_all(bytes.chunks(chunk_len)));
});
