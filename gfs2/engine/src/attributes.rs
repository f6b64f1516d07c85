//! FUSE requests for attributes, extended attributes and ioctls.

use std::rc::Rc;
use std::time::Duration;

use gfs2_core::fs::file_data::InodeAttributes;
use gfs2_core::fs::xattr::XattrPrecondition;
use gfs2_core::node::{FileId, NodeError, NodeHost as _, SetattrRequest, UserError};
use gfs2_formats::ondisk::Dinode;
use linux::fuse::wire::{Attributes, Operation, Request, TimeOrNow};
use linux::fuse::{self, Reply};

use crate::caller::CallingProcess;
use crate::convert::{self, LONG_CACHE_TIMEOUT};
use crate::dispatch::{Dispatcher, send_result, send_status};

/// Replies to getxattr or listxattr. A `size` of 0 asks only for the length.
fn reply_sized(reply: Reply, size: u32, bytes: &[u8]) {
    match size {
        0 => reply.size(bytes.len() as u32),
        _ if bytes.len() > size as usize => reply.error(libc::ERANGE),
        _ => reply.bytes(bytes),
    }
}

impl Dispatcher {
    async fn setattr(
        &self,
        file: FileId,
        changes: &fuse::wire::AttributeChanges,
        caller: CallingProcess,
    ) -> Result<Dinode, NodeError> {
        let times = [changes.atime, changes.mtime];
        let now = self.host.time();
        let has_explicit_times = times.iter().any(|when| matches!(when, Some(TimeOrNow::At(_))));
        let [atime, mtime] = times.map(|when| convert::time(when, now));
        let settings =
            InodeAttributes { mode: changes.mode, uid: changes.uid, gid: changes.gid, atime, mtime };

        let size = changes.size;
        let clears_set_id = changes.kill_suidgid;
        self.node
            .set(file, &SetattrRequest { settings, size, has_explicit_times, clears_set_id }, &caller)
            .await
    }

    async fn reply_attributes(&self, file: FileId, (uid, thread): (u32, u32), reply: Reply) {
        let found = self.getattr(file, thread).await;

        // A directory needs its guard even if it has been freed or the mount has withdrawn. All other requests about the
        // directory fail then, so these attributes allow nothing except the helper's open.
        if matches!(found, Err(NodeError::Refused(UserError::Stale | UserError::Withdrawn)))
            && self.host.is_guard_request(file, thread)
        {
            let ino = file.block();
            let mode = libc::S_IFDIR | 0o500;
            return reply.attributes(
                &Attributes { ino, mode, uid, nlink: 1, ..Attributes::default() },
                Duration::ZERO,
            );
        }

        send_result(reply, found, |reply, (inode, may_cache)| {
            let valid = if may_cache { self.host.attribute_timeout() } else { Duration::ZERO };
            reply.attributes(&self.attr_converter.attributes(&inode), valid);
        });
    }

    pub fn dispatch_attribute_op(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let file = self.attr_converter.file(request.node);
        let uid = request.uid;
        let converter = self.attr_converter;
        let caller = CallingProcess::of(request);

        match request.operation {
            Operation::Getattr => {
                self.spawn(async move |this| this.reply_attributes(file, (uid, caller.pid), reply).await);
            }
            Operation::Setattr(changes) => self.spawn(async move |this| {
                // On a cluster mount, do not let the kernel cache these attributes, because it applies this reply even if an
                // invalidation overtakes the reply.
                let valid = if this.is_shared() { Duration::ZERO } else { LONG_CACHE_TIMEOUT };
                send_result(reply, this.setattr(file, &changes, caller).await, |r, inode| {
                    r.attributes(&converter.attributes(&inode), valid);
                });
            }),
            Operation::Readlink => {
                self.spawn(async move |this| {
                    send_result(reply, this.node.read_link(file).await, |r, to| r.bytes(&to));
                });
            }
            Operation::Statfs => self.spawn(async move |this| this.statfs(reply).await),
            Operation::Getxattr { name, size } => {
                let name = name.to_vec();
                self.spawn(async move |this| {
                    send_result(reply, this.node.attribute(file, &name).await, |r, value| {
                        reply_sized(r, size, &value);
                    });
                });
            }
            Operation::Listxattr { size } => self.spawn(async move |this| {
                send_result(reply, this.node.attributes(file).await, |reply, names| {
                    let visible = names.into_iter().filter(|name| uid == 0 || !name.starts_with(b"trusted."));
                    reply_sized(
                        reply,
                        size,
                        &visible.flat_map(|name| name.into_iter().chain([0])).collect::<Vec<u8>>(),
                    );
                });
            }),
            Operation::Setxattr { name, value, flags } => {
                let precondition = match flags as i32 {
                    libc::XATTR_CREATE => XattrPrecondition::Absent,
                    libc::XATTR_REPLACE => XattrPrecondition::Present,
                    _ => XattrPrecondition::Any,
                };

                let name = name.to_vec();
                let value = value.to_vec();
                self.spawn(async move |this| {
                    send_status(
                        reply,
                        this.node.set_attribute(file, (&name, &value), precondition, &caller).await,
                    );
                });
            }
            Operation::Removexattr { name } => {
                let name = name.to_vec();
                self.spawn(async move |this| {
                    send_status(reply, this.node.remove_attribute(file, &name, &caller).await);
                });
            }
            Operation::Ioctl { command, input, size } => {
                let input = input.to_vec();
                self.spawn(async move |this| this.ioctl(file, command, (&input, size), caller, reply).await);
            }
            _ => self.dispatch_file_op(request, reply),
        }
    }

    /// Handles FITRIM. Replies with the start offset, the number of bytes discarded and the minimum length.
    async fn trim(&self, [start, len, min_len]: [u64; 3], reply: Reply) {
        let trimmed = self.node.admin.trim(start..start.saturating_add(len), min_len).await;
        send_result(reply, trimmed, |reply, len| {
            reply.ioctl([start, len, min_len].map(u64::to_ne_bytes).as_flattened());
        });
    }

    /// Handles the ioctls of lsattr(1), chattr(1) and fstrim(8).
    async fn ioctl(
        &self,
        file: FileId,
        command: u32,
        (input, size): (&[u8], u32),
        caller: CallingProcess,
        reply: Reply,
    ) {
        const GET_FLAGS: u32 = 0x6601;
        const GET_XFLAGS: u32 = 0x581f;
        const TRIM: u32 = 0x5879;

        // The kernel checks the caller's permissions and the mount's flags only for these two exact command numbers. It does not check
        // the same commands with any other argument size, so match the whole number.
        const SET_FLAGS: u32 = libc::FS_IOC_SETFLAGS as u32;
        const SET_XFLAGS: u32 = 0x401c_5820;

        let flags_set = |reply: Reply, ()| {
            self.host.invalidate_attributes(file);
            reply.ioctl(&[]);
        };

        match (command & 0xffff, input.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))) {
            (TRIM, _) if !caller.is_admin() => reply.error(libc::EPERM),
            (TRIM, _) if !self.can_discard => reply.error(libc::EOPNOTSUPP),
            (TRIM, _) => match input.as_chunks().0 {
                [start, len, min_len] => {
                    self.trim([*start, *len, *min_len].map(u64::from_ne_bytes), reply).await;
                }
                _ => reply.error(libc::EINVAL),
            },
            (get @ (GET_FLAGS | GET_XFLAGS), _) if size >= 4 => {
                send_result(reply, self.node.cache.stat(file).await, |reply, inode| {
                    let flags = convert::flags(&inode);
                    let mut output = vec![0; size.min(64) as usize];
                    output[..4]
                        .copy_from_slice(&if get == GET_FLAGS { flags.0 } else { flags.1 }.to_ne_bytes());
                    reply.ioctl(&output);
                });
            }
            (_, Some(flags)) if command == SET_FLAGS => {
                let set =
                    self.node.update_flags(file, |inode| convert::to_dinode_flags(inode, flags), &caller);
                send_result(reply, set.await, flags_set);
            }
            (_, Some(xflags)) if command == SET_XFLAGS => {
                // GFS2 has no extent size hints and no project IDs, so those fields must be zero. The third field, `fsx_nextents`, is
                // read-only.
                let has_no_extras =
                    [1, 3, 4].iter().all(|field| input.as_chunks().0.get(*field) == Some(&[0; 4]));
                let flags = |inode: &Dinode| {
                    convert::dinode_flags_from_xflags(inode, xflags).filter(|_| has_no_extras)
                };

                send_result(reply, self.node.update_flags(file, flags, &caller).await, flags_set);
            }
            _ => reply.error(libc::ENOTTY),
        }
    }
}
