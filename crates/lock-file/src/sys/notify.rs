//! Notifies waiters when a lock file is closed, which means that the lock may be free.

#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) use inotify::{Watch, Watcher};
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub(crate) use unsupported::{Watch, Watcher};

#[cfg(any(target_os = "linux", target_os = "android"))]
mod inotify {
    use std::{
        collections::HashMap,
        io::{self, PipeReader, PipeWriter, Write},
        mem::MaybeUninit,
        os::fd::OwnedFd,
        path::Path,
        sync::{Arc, Mutex, MutexGuard, PoisonError},
        thread,
    };

    use rustix::{
        event::{PollFd, PollFlags, poll},
        fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags},
        io::Errno,
    };
    use tokio::sync::Notify;

    /// An inotify instance for all files of a locker, and the thread that reads its events.
    ///
    /// Each user is limited to 128 instances by default, so a locker's waiters share one. It needs a thread, because
    /// registering the descriptor with a runtime requires unsafe code. The thread sleeps until an event arrives or this
    /// value is dropped.
    pub(crate) struct Watcher {
        queue: Arc<EventQueue>,
        shutdown_writer: PipeWriter,
    }

    struct EventQueue {
        inotify: OwnedFd,
        watches: Mutex<HashMap<i32, Vec<Arc<Notify>>>>,
    }

    /// A watched file. Dropping this value removes the watch.
    pub(crate) struct Watch {
        queue: Arc<EventQueue>,
        descriptor: i32,
        closed: Arc<Notify>,
    }

    impl Watcher {
        pub(crate) fn start() -> io::Result<Self> {
            let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            let queue = Arc::new(EventQueue { inotify, watches: Mutex::default() });
            let (shutdown_reader, shutdown_writer) = io::pipe()?;
            let thread_queue = Arc::clone(&queue);
            thread::Builder::new()
                .name("lock-notices".to_owned())
                .spawn(move || thread_queue.read_until(&shutdown_reader))?;
            Ok(Self { queue, shutdown_writer })
        }

        /// Watches the file at `path`. Once this method has returned, [`Watch::closed`] misses nothing.
        pub(crate) fn watch(&self, path: &Path) -> io::Result<Watch> {
            // `CLOSE_WRITE`: a writable descriptor was closed, as when a holder releases the lock or is killed.
            // `ATTRIB`: the file was deleted.
            let events = WatchFlags::CLOSE_WRITE
                | WatchFlags::ATTRIB
                | WatchFlags::MOVE_SELF
                | WatchFlags::DONT_FOLLOW;
            // Lock the map first, because an event can arrive before `add_watch` has returned.
            let mut watches = self.queue.watches();
            let descriptor = inotify::add_watch(&self.queue.inotify, path, events)?;
            let closed = Arc::<Notify>::default();
            // Readers and writers watch a file separately, but the kernel gives both the same watch descriptor.
            watches.entry(descriptor).or_default().push(Arc::clone(&closed));
            drop(watches);
            Ok(Watch { queue: Arc::clone(&self.queue), descriptor, closed })
        }
    }

    impl Drop for Watcher {
        fn drop(&mut self) {
            // Closing the pipe is not enough, because a forked child may also have it open.
            let _ = self.shutdown_writer.write_all(b"!");
        }
    }

    impl EventQueue {
        fn watches(&self) -> MutexGuard<'_, HashMap<i32, Vec<Arc<Notify>>>> {
            self.watches.lock().unwrap_or_else(PoisonError::into_inner)
        }

        fn read_until(&self, shutdown_reader: &PipeReader) {
            let mut buffer = [MaybeUninit::uninit(); 4096];
            loop {
                let mut fds =
                    [PollFd::new(&self.inotify, PollFlags::IN), PollFd::new(shutdown_reader, PollFlags::IN)];
                match poll(&mut fds, None) {
                    Ok(_) if fds[1].revents().is_empty() => self.read(&mut buffer),
                    Err(Errno::INTR) => {}
                    // Without notifications, waiters still poll once per second.
                    Ok(_) | Err(_) => return,
                }
            }
        }

        fn read(&self, buffer: &mut [MaybeUninit<u8>]) {
            let mut events = Reader::new(&self.inotify, buffer);
            while let Ok(event) = events.next() {
                if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                    self.notify_all();
                } else {
                    self.notify(event.wd());
                }
            }
        }

        fn notify(&self, descriptor: i32) {
            let closed = self.watches().get(&descriptor).cloned();
            closed.iter().flatten().for_each(|closed| closed.notify_one());
        }

        fn notify_all(&self) {
            let waiters: Vec<_> = self.watches().values().flatten().cloned().collect();
            waiters.iter().for_each(|closed| closed.notify_one());
        }
    }

    impl Watch {
        /// Resolves once the file was closed, deleted or moved since the last call returned.
        pub(crate) async fn closed(&self) {
            self.closed.notified().await;
        }
    }

    impl Drop for Watch {
        fn drop(&mut self) {
            let mut watches = self.queue.watches();
            let Some(waiters) = watches.get_mut(&self.descriptor) else { return };
            waiters.retain(|closed| !Arc::ptr_eq(closed, &self.closed));
            if waiters.is_empty() {
                watches.remove(&self.descriptor);
                // This fails if the file is gone, because the kernel has then removed the watch.
                let _ = inotify::remove_watch(&self.queue.inotify, self.descriptor);
            }
        }
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod unsupported {
    use std::{io, path::Path};

    /// This is never constructed, because other systems don't report when a holder closes its file.
    pub(crate) enum Watcher {}

    pub(crate) enum Watch {}

    impl Watcher {
        pub(crate) fn start() -> io::Result<Self> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub(crate) fn watch(&self, _path: &Path) -> io::Result<Watch> {
            match *self {}
        }
    }

    impl Watch {
        pub(crate) async fn closed(&self) {
            match *self {}
        }
    }
}
