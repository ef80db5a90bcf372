//! Locks that a process takes for another one.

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

/// To a process that has ended; nobody wants to be killed for that. On systems that lack the flag, a program of Rust
/// ignores the signal.
#[cfg(any(target_os = "linux", target_os = "android"))]
const SENDING: SendFlags = SendFlags::DONTWAIT.union(SendFlags::NOSIGNAL);
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const SENDING: SendFlags = SendFlags::DONTWAIT;

/// No program that the receiver starts may keep the lock, not even one that another thread starts right then.
#[cfg(any(target_os = "linux", target_os = "android"))]
const RECEIVING: RecvFlags = RecvFlags::DONTWAIT.union(RecvFlags::CMSG_CLOEXEC);
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const RECEIVING: RecvFlags = RecvFlags::DONTWAIT;

/// The process for which a [`FileLocker`](crate::FileLocker) takes its locks, if that is not its own.
///
/// Lock files name it as the holder, and it gets a [`Handle`] of each lock. So a lock lasts until both processes have
/// ended, whichever of them is killed first.
#[derive(Debug)]
pub struct Principal {
    /// The process ID, name and reason to record.
    pub(crate) options: Options,
    socket: OwnedFd,
}

impl Principal {
    /// Describes the process that reads from the other end of `socket`, a connected Unix socket. `program` is for
    /// messages to others who want the lock.
    #[must_use]
    pub fn new(pid: u32, program: &str, socket: OwnedFd) -> Self {
        Self { options: Options::default().with_name(program).with_pid(pid), socket }
    }

    /// Adds a note for operators on why the process holds its locks.
    #[must_use]
    pub fn with_reason(self, reason: &str) -> Self {
        Self { options: self.options.with_reason(reason), ..self }
    }

    /// Sends a handle of the lock on `file`, with one byte: a descriptor alone is no message. Never waits.
    pub(crate) fn share(&self, file: impl AsFd) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut handles = SendAncillaryBuffer::new(&mut space);
        let files = [file.as_fd()];
        handles.push(SendAncillaryMessage::ScmRights(&files));
        sendmsg(&self.socket, &[IoSlice::new(b"\n")], &mut handles, SENDING)?;
        Ok(())
    }
}

/// A lock that another process took for this one. It lasts as long as this value, unless that process releases it.
#[derive(Debug)]
pub struct Handle {
    _file: OwnedFd,
}

impl Handle {
    /// Takes the handle of a lock out of the socket. It is there as soon as the other process has the lock; this never
    /// waits.
    ///
    /// # Errors
    ///
    /// [`WouldBlock`](io::ErrorKind::WouldBlock): no lock was taken since the last call.
    /// [`UnexpectedEof`](io::ErrorKind::UnexpectedEof): the other process has ended, or this one has too many open
    /// files.
    pub fn receive(socket: impl AsFd) -> io::Result<Self> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut handles = RecvAncillaryBuffer::new(&mut space);
        recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut handles, RECEIVING)?;
        let files = handles.drain().filter_map(|message| match message {
            RecvAncillaryMessage::ScmRights(files) => Some(files),
            _ => None,
        });
        let file = files.flatten().next().ok_or(io::ErrorKind::UnexpectedEof)?;
        fcntl_setfd(&file, FdFlags::CLOEXEC)?;
        Ok(Self { _file: file })
    }
}
