//! Notices that a lock file was closed, which tell waiters that the lock may be free.

#[cfg(any(target_os = "linux", target_os = "android"))]
pub(crate) use inotify::{Notices, Watch};
#[cfg(not(any(target_os = "linux", target_os = "android")))]
pub(crate) use none::{Notices, Watch};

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

    /// A queue of the kernel's notices for all files of a locker, and the thread that reads the queue.
    ///
    /// A user has few such queues, 128 by default, so the waiters of a locker share one. A thread reads the queue,
    /// because a runtime accepts a foreign descriptor only through unsafe code. The thread sleeps until there is a
    /// notice, or until this value is dropped.
    pub(crate) struct Notices {
        queue: Arc<EventQueue>,
        end: PipeWriter,
    }

    struct EventQueue {
        inotify: OwnedFd,
        watches: Mutex<HashMap<i32, Vec<Arc<Notify>>>>,
    }

    /// A watched file. The watch ends when this value is dropped.
    pub(crate) struct Watch {
        queue: Arc<EventQueue>,
        number: i32,
        closed: Arc<Notify>,
    }

    impl Notices {
        pub(crate) fn start() -> io::Result<Self> {
            let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
            let queue = Arc::new(EventQueue { inotify, watches: Mutex::default() });
            let (ended, end) = io::pipe()?;
            let read = Arc::clone(&queue);
            thread::Builder::new().name("lock-notices".to_owned()).spawn(move || read.read_until(&ended))?;
            Ok(Self { queue, end })
        }

        /// Watches the file at `path`. Once this method has returned, [`Watch::closed`] misses nothing.
        pub(crate) fn watch(&self, path: &Path) -> io::Result<Watch> {
            // `CLOSE_WRITE`: a descriptor that may write was closed, such as that of a holder, even a killed holder.
            // `ATTRIB`: the file was deleted.
            let events = WatchFlags::CLOSE_WRITE
                | WatchFlags::ATTRIB
                | WatchFlags::MOVE_SELF
                | WatchFlags::DONT_FOLLOW;
            // Locked before the watch is added, since a notice may come before the number is known.
            let mut watches = self.queue.watches();
            let number = inotify::add_watch(&self.queue.inotify, path, events)?;
            let closed = Arc::<Notify>::default();
            // Readers and writers watch a file separately, but the kernel gives both the same number.
            watches.entry(number).or_default().push(Arc::clone(&closed));
            drop(watches);
            Ok(Watch { queue: Arc::clone(&self.queue), number, closed })
        }
    }

    impl Drop for Notices {
        fn drop(&mut self) {
            // The end is written, not only closed: a forked child may have the pipe too.
            let _ = self.end.write_all(b"!");
        }
    }

    impl EventQueue {
        fn watches(&self) -> MutexGuard<'_, HashMap<i32, Vec<Arc<Notify>>>> {
            self.watches.lock().unwrap_or_else(PoisonError::into_inner)
        }

        fn read_until(&self, ended: &PipeReader) {
            let mut buffer = [MaybeUninit::uninit(); 4096];
            loop {
                let mut awaited =
                    [PollFd::new(&self.inotify, PollFlags::IN), PollFd::new(ended, PollFlags::IN)];
                match poll(&mut awaited, None) {
                    Ok(_) if awaited[1].revents().is_empty() => self.read(&mut buffer),
                    Err(Errno::INTR) => {}
                    // Without notices, waiters still look once per second.
                    Ok(_) | Err(_) => return,
                }
            }
        }

        fn read(&self, buffer: &mut [MaybeUninit<u8>]) {
            let mut notices = Reader::new(&self.inotify, buffer);
            while let Ok(notice) = notices.next() {
                if notice.events().contains(ReadFlags::QUEUE_OVERFLOW) {
                    self.tell_all();
                } else {
                    self.tell(notice.wd());
                }
            }
        }

        fn tell(&self, number: i32) {
            let closed = self.watches().get(&number).cloned();
            closed.iter().flatten().for_each(|closed| closed.notify_one());
        }

        fn tell_all(&self) {
            let all: Vec<_> = self.watches().values().flatten().cloned().collect();
            all.iter().for_each(|closed| closed.notify_one());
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
            let Some(all) = watches.get_mut(&self.number) else { return };
            all.retain(|closed| !Arc::ptr_eq(closed, &self.closed));
            if all.is_empty() {
                watches.remove(&self.number);
                // Fails if the file is gone, and the watch with the file.
                let _ = inotify::remove_watch(&self.queue.inotify, self.number);
            }
        }
    }
}

#[cfg(not(any(target_os = "linux", target_os = "android")))]
mod none {
    use std::{io, path::Path};

    /// Never made: other systems do not tell when a holder ends.
    pub(crate) enum Notices {}

    pub(crate) enum Watch {}

    impl Notices {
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
