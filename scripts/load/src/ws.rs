//! The part of WebSocket that a login needs: the upgrade, one masked frame to the server, one frame from it.

use std::net::SocketAddr;

use anyhow::{Context, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::client::AsyncStream;

/// Upgrades the connection. Bytes after the answer are left in `read_buf`.
pub(crate) async fn upgrade(
    stream: &mut dyn AsyncStream,
    addr: SocketAddr,
    read_buf: &mut Vec<u8>,
) -> anyhow::Result<()> {
    let request = format!(
        "GET / HTTP/1.1\r\nHost: {addr}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    loop {
        if let Some(end) = read_buf.windows(4).position(|window| window == b"\r\n\r\n") {
            if !read_buf.starts_with(b"HTTP/1.1 101") {
                bail!("upgrade refused: {}", String::from_utf8_lossy(read_buf.get(..end).unwrap_or_default()));
            }
            read_buf.drain(..end + 4);
            return Ok(());
        }
        if stream.read_buf(read_buf).await? == 0 {
            bail!("closed during the upgrade");
        }
    }
}

/// Creates a binary message of a client. Its mask is zero, which is valid.
pub(crate) fn encode_frame(payload: &[u8]) -> anyhow::Result<Vec<u8>> {
    let mut frame = vec![0x82];
    match u8::try_from(payload.len()) {
        Ok(len) if len < 126 => frame.push(0x80 | len),
        _ => {
            frame.push(0x80 | 126);
            frame.extend_from_slice(&u16::try_from(payload.len()).context("a login is short")?.to_be_bytes());
        }
    }
    frame.extend_from_slice(&[0; 4]);
    frame.extend_from_slice(payload);
    Ok(frame)
}

/// Removes the head of the first message when the message is complete. Then `read_buf` begins with its payload.
pub(crate) fn strip_header(read_buf: &mut Vec<u8>) -> bool {
    let (header_len, len) = match read_buf.as_slice() {
        [_, 126, a, b, ..] => (4, usize::from(u16::from_be_bytes([*a, *b]))),
        [_, short_len, ..] if *short_len < 126 => (2, usize::from(*short_len)),
        _ => return false,
    };
    let is_complete = read_buf.len() >= header_len + len;
    if is_complete {
        read_buf.drain(..header_len);
    }
    is_complete
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_and_strips_frames() {
        assert_eq!(encode_frame(b"ab").expect("short"), [0x82, 0x82, 0, 0, 0, 0, b'a', b'b']);
        assert_eq!(encode_frame(&[7; 200]).expect("short").get(..4), Some(&[0x82, 0xfe, 0, 200][..]));
        let mut read_buf = vec![0x82, 2, b'a'];
        assert!(!strip_header(&mut read_buf));
        read_buf.push(b'b');
        assert!(strip_header(&mut read_buf));
        assert_eq!(read_buf, b"ab");
        let mut long = [&[0x82, 126, 0, 200][..], &[7; 200]].concat();
        assert!(strip_header(&mut long));
        assert_eq!(long.len(), 200);
    }
}
