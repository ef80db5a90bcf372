//! Acquiring locks on behalf of another process.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
};

use lock_core::Options;
use rustix::{
    io::{FdFlags, fcntl_setfd},
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
        SendFlags, recvmsg, sendmsg,
    },
};

/// `NOSIGNAL` prevents a fatal SIGPIPE if the receiver has exited. On systems without that flag, we rely on Rust
/// programs ignoring the signal.
#[cfg(any(target_os = "linux", target_os = "android"))]
const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const SEND_FLAGS: SendFlags = SendFlags::DONTWAIT;

/// `CMSG_CLOEXEC` prevents the receiver's children from inheriting the lock, even if another thread is spawning one.
#[cfg(any(target_os = "linux", target_os = "android"))]
const RECV_FLAGS: RecvFlags = RecvFlags::DONTWAIT.union(RecvFlags::CMSG_CLOEXEC);
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const RECV_FLAGS: RecvFlags = RecvFlags::DONTWAIT;

/// Another process, on whose behalf a [`FileLocker`](crate::FileLocker) acquires its locks.
///
/// Lock files record it as the holder, and it receives a [`Handle`] to each lock. A lock that isn't released therefore
/// lasts until both processes have exited, whichever is killed first.
#[derive(Debug)]
pub struct Principal {
    /// The process ID, name and reason to record.
    pub(crate) options: Options,
    socket: OwnedFd,
}

impl Principal {
    /// Describes the process that reads from the other end of `socket`, a connected Unix socket. `program` is the name
    /// that other clients see as the holder.
    #[must_use]
    pub fn new(pid: u32, program: &str, socket: OwnedFd) -> Self {
        Self { options: Options::default().with_name(program).with_pid(pid), socket }
    }

    /// Adds a note for operators on why the process holds its locks.
    #[must_use]
    pub fn with_reason(self, reason: &str) -> Self {
        Self { options: self.options.with_reason(reason), ..self }
    }

    /// Sends the descriptor of `file` without blocking. It includes one byte, because a message cannot be empty.
    pub(crate) fn share(&self, file: impl AsFd) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut handles = SendAncillaryBuffer::new(&mut space);
        let files = [file.as_fd()];
        handles.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(&self.socket, &[IoSlice::new(b"\n")], &mut handles, SEND_FLAGS)?;
        Ok(())
    }
}

/// A lock that another process acquired for this one. It lasts as long as this value, unless that process releases it.
#[derive(Debug)]
pub struct Handle {
    _file: OwnedFd,
}

impl Handle {
    /// Receives a handle from `socket` without blocking. It is available as soon as the other process holds the lock.
    ///
    /// # Errors
    ///
    /// - [`WouldBlock`](io::ErrorKind::WouldBlock): no lock was acquired since the last call.
    /// - [`UnexpectedEof`](io::ErrorKind::UnexpectedEof): the other process has exited, or this one has too many open
    ///   files.
    pub fn receive(socket: impl AsFd) -> io::Result<Self> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut handles = RecvAncillaryBuffer::new(&mut space);
        recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut handles, RECV_FLAGS)?;
        let files = handles.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => Some(files),
            _ => None,
        });
        let file = files.flatten().next().ok_or(io::ErrorKind::UnexpectedEof)?;
        fcntl_setfd(&file, FdFlags::CLOEXEC)?;
        Ok(Self { _file: file })
    }
}
