//! One thread's channel to a [`crate::FileDevice`].
//!
//! The reactor thread never blocks on a disk. Operations that the kernel can perform without blocking go through the ring. The
//! workers ([`crate::open_file::workers`]) take over if the kernel reports that an operation would block. They also handle everything that
//! always blocks: flushes, FUA writes and allocation changes. If the file system has no non-blocking buffered writes, the ring's
//! writer thread ([`crate::open_file::writer`]) performs plain writes.

use std::rc::{Rc, Weak};
use std::sync::Arc;

use block::{Channel, Extent, ExtentState, FastRead, Op, Request, check};

use super::fast_path;
use super::residency::ResidencyWindow;
use crate::handle::Handle;
use crate::open_file::{FileShared, IoPath, workers};
use crate::ring::Ring;
use crate::ring::file_io::{ChannelFile, FileOp, job, start};

pub(crate) struct FileChannel {
    ring: Weak<Ring>,
    file: Rc<ChannelFile>,
    window: ResidencyWindow,
}

impl FileChannel {
    pub fn new(ring: &Rc<Ring>, shared: Arc<FileShared>) -> Self {
        let handle = Handle::new(ring, Arc::clone(&shared.fd));
        if shared.options.direct {
            ring.pool().use_reserve(&crate::huge_pages::RESERVE);
        }

        let file = Rc::new(ChannelFile { shared, handle });
        FileChannel { ring: Rc::downgrade(ring), file, window: ResidencyWindow::default() }
    }
}

impl Channel for FileChannel {
    fn submit(&self, mut request: Request) {
        let Some(ring) = self.ring.upgrade() else {
            // The thread's ring is gone, so no completion handler is left to run.
            request.abandon();
            return;
        };

        let shared = &self.file.shared;
        if let Err(e) = check(&request, &shared.geometry(), shared.features) {
            return ring.completions().push(request, Err(e));
        }

        let is_empty = if request.op == Op::Flush { shared.is_flushed() } else { request.len == 0 };
        if is_empty {
            return ring.completions().push(request, Ok(()));
        }

        if request.op == Op::Map && !shared.features.maps {
            let offset = request.offset;
            let len = request.len;
            request.extents = vec![Extent { offset, len, state: ExtentState::Mapped }];
            return ring.completions().push(request, Ok(()));
        }

        match shared.io_path(request.op) {
            IoPath::Ring => {
                let file = Rc::clone(&self.file);
                start(&ring, Box::new(FileOp { request, done: 0, vectors: Vec::new(), bounce: None, file }));
            }
            IoPath::Inline if matches!(request.op, Op::Write { .. }) => {
                ring.queue(job(&ring, shared, request, 0));
            }
            IoPath::Inline => {
                let done = job(&ring, shared, request, 0).run();
                ring.complete_parked(done);
            }
            IoPath::Writer => ring.queue(job(&ring, shared, request, 0)),
            IoPath::Workers => workers::submit_job(job(&ring, shared, request, 0), ring.offloaded()),
        }
    }

    fn read_now(&self, offset: u64, len: u32, lend: bool) -> Option<FastRead> {
        let window = lend.then_some(&self.window);
        fast_path::read(&*self.ring.upgrade()?, &self.file.shared, offset, len as usize, window)
    }

    fn write_now(&self, offset: u64, data: &[u8]) -> bool {
        let is_written = fast_path::write(&self.file.shared, offset, data);
        if is_written {
            self.file.shared.record_result(Op::Write { fua: false }, true);
        }

        is_written
    }
}
