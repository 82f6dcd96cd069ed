//! Replaces the log file of a running daemon.
//!
//! Under the supervisor a daemon is sandboxed, so it cannot open the new log file after a rotation.
//! The supervisor opens the file and sends the descriptor through the socket `log_file`.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram as StdDatagram;

use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use tokio::io::Interest;
use tokio::net::UnixDatagram;

/// Redirects standard output and error to each file that arrives on `socket`, a datagram socket. Never returns.
pub async fn follow_log_rotation(socket: OwnedFd) {
    let follow = async {
        let socket = StdDatagram::from(socket);
        socket.set_nonblocking(true)?;
        let socket = UnixDatagram::from_std(socket)?;
        loop {
            socket.readable().await?;
            if let Ok(Some(log_file)) = socket.try_io(Interest::READABLE, || receive_fd(&socket)) {
                rustix::stdio::dup2_stdout(&log_file)?;
                rustix::stdio::dup2_stderr(&log_file)?;
                tracing::info!("the log continues here: its file was removed or moved away");
            }
        }
    };
    let result: io::Result<std::convert::Infallible> = follow.await;
    tracing::warn!(err = result.err().map(|e| e.to_string()), "cannot follow log rotation until the next start");
    std::future::pending().await
}

/// Receives one message and returns its file. `None`: it had none.
fn receive_fd(socket: &UnixDatagram) -> io::Result<Option<OwnedFd>> {
    let mut payload = [0; 16];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut payload)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    let files = control.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    Ok(files.flatten().last())
}
