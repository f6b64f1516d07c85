//! The FUSE baseline: a file system with a single file, which maps each read and write to one system call on a backing file.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, IoSlice};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use block::Bufs;
use linux::fuse::wire::{
    Attributes, Entry, OpenOut, Operation, ROOT, Range, Request, TRANSFER_BYTES_MAX, feature,
};
use linux::fuse::{self, FileSystem, FuseServer, Reply};
use reactor::ReactorThread;
use rustix::fs::CWD;
use rustix::mount::MoveMountFlags;

/// The name of the only file.
pub const FILE_NAME: &str = "large";
const CACHE_TTL: Duration = Duration::from_secs(3600);

struct PassthroughFs {
    backing_file: File,
    read_buffer: RefCell<Vec<u8>>,
}

fn send_reply<T>(reply: Reply, result: io::Result<T>, on_success: impl FnOnce(Reply, T)) {
    match result {
        Ok(value) => on_success(reply, value),
        Err(e) => reply.error(e.raw_os_error().unwrap_or(libc::EIO)),
    }
}

impl PassthroughFs {
    fn attributes(&self, node: u64) -> io::Result<Attributes> {
        let mode = if node == ROOT { libc::S_IFDIR | 0o755 } else { libc::S_IFREG | 0o644 };
        Ok(Attributes {
            ino: node,
            mode,
            nlink: 1,
            size: self.backing_file.metadata()?.len(),
            ..Attributes::default()
        })
    }
}

impl FileSystem for PassthroughFs {
    fn features(&self) -> u64 {
        feature::HANDLE_KILLPRIV_V2
    }

    fn handle_request(&self, request: &Request<'_>, reply: Reply) {
        match request.operation {
            Operation::Lookup { name } if name == FILE_NAME.as_bytes() => {
                send_reply(reply, self.attributes(2), |reply, attributes| {
                    reply.entry(&Entry { node: 2, attributes, valid: CACHE_TTL, ..Entry::default() });
                });
            }
            Operation::Getattr => {
                send_reply(reply, self.attributes(request.node), |reply, found| {
                    reply.attributes(&found, CACHE_TTL);
                });
            }
            Operation::Open { .. } => {
                reply.opened(&OpenOut { flags: OpenOut::KEEP_CACHE, ..OpenOut::default() });
            }
            Operation::Read(range) => {
                let buffer = &mut self.read_buffer.borrow_mut()[..range.len as usize];
                send_reply(reply, self.backing_file.read_at(buffer, range.offset), |reply, len| {
                    reply.bytes(&buffer[..len]);
                });
            }
            Operation::Fsync { .. } => {
                send_reply(reply, self.backing_file.sync_data(), |reply, ()| reply.done());
            }
            _ => reply.error(libc::ENOSYS),
        }
    }

    fn write(&self, _: &Request<'_>, range: Range, data: Bufs, reply: Reply) {
        let parts: Vec<IoSlice<'_>> = data.iter().map(|buf| IoSlice::new(buf)).collect();
        let written = rustix::io::pwritev(&self.backing_file, &parts, range.offset);
        send_reply(reply, written.map_err(Into::into), |reply, len| reply.written(len as u32));
    }
}

/// Mounts the file system and returns the reactor that serves it.
pub fn mount(backing: &Path, at: &Path) -> Result<ReactorThread> {
    let backing = File::options().read(true).write(true).create(true).truncate(true).open(backing)?;
    let reactor = ReactorThread::start("through")?;
    let mounted = fuse::mount("through", libc::S_IFDIR | 0o755, &[])?;
    let server =
        reactor.install(CACHE_TTL, |context, token_range| Ok(FuseServer::new(context, token_range)))?;
    let fuse = Arc::clone(&mounted.fuse);

    let file_system =
        PassthroughFs { backing_file: backing, read_buffer: RefCell::new(vec![0; TRANSFER_BYTES_MAX]) };
    server.call(CACHE_TTL, move |server| {
        server.add::<io::Error>(fuse, false, |_, _| Ok(Rc::new(file_system)))
    })??;
    rustix::fs::fstat(&mounted.root)?;

    let (major, minor) = mounted.device()?;

    // Set the same readahead as mount.gfs2.
    std::fs::write(format!("/sys/class/bdi/{major}:{minor}/read_ahead_kb"), "1024")?;
    rustix::mount::move_mount(&mounted.root, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(reactor)
}
