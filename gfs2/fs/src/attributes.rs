//! The kernel's requests about what files say of themselves.

use std::rc::Rc;

use fuse::Reply;
use fuse::wire::{Operation, Request, When};
use gfs2_core::attributes::Expect;
use gfs2_core::files::Settings;
use gfs2_node::{Changes, Error, FileId, Host as _, Refused, Setter};
use gfs2_ondisk::{Dinode, Flags};

use crate::calls::{Calls, done, end};
use crate::convert::{self, LONG};
use crate::process::{self, CHOWN, FOWNER};

const SET_IDS: u32 = libc::S_ISUID | libc::S_ISGID;
/// What the names of ACLs begin with.
const SYSTEM: &[u8] = b"system.";

/// The user and the thread that ask.
type Who = (u32, u32);

/// Answers a question for an attribute or for their names.
fn sized(reply: Reply, size: u32, bytes: &[u8]) {
    match size {
        0 => reply.size(bytes.len() as u32),
        _ if bytes.len() > size as usize => reply.error(libc::ERANGE),
        _ => reply.bytes(bytes),
    }
}

impl Calls {
    /// Whose a file has to be for somebody to do what takes its owner, or a capability. The kernel may have judged by an owner that another node
    /// has changed since.
    async fn owner(&self, file: FileId, (uid, pid): Who, capability: u32) -> Result<Option<u32>, Error> {
        if uid == 0 || !self.is_shared() {
            return Ok(None);
        }
        let owner = self.node.stat(file).await?.uid;
        Ok(Some(if owner != uid && process::is_capable(pid, capability, owner) { owner } else { uid }))
    }

    async fn owner_for(&self, file: FileId, name: &[u8], who: Who) -> Result<Option<u32>, Error> {
        if name.starts_with(SYSTEM) { self.owner(file, who, FOWNER).await } else { Ok(None) }
    }

    async fn set(&self, file: FileId, given: &fuse::wire::Changes, who: Who) -> Result<Dinode, Error> {
        let times = [given.atime, given.mtime];
        let (inode, has_times) =
            (self.node.stat(file).await?, times.iter().any(|when| matches!(when, Some(When::At(_)))));
        if has_times && inode.has(Flags::APPEND_ONLY) {
            return Err(Refused::Immutable.into());
        }
        // Older kernels take set-ID bits away like that, for whoever writes.
        let loses_bits = |mode: u32| {
            let lost = (mode ^ inode.mode) & 0o7777;
            lost != 0 && lost & (mode | !SET_IDS) == 0
        };
        let owner = match given.uid.or(given.gid) {
            Some(_) => self.owner(file, who, CHOWN).await?,
            None if has_times || given.mode.is_some_and(|mode| !loses_bits(mode)) => {
                self.owner(file, who, FOWNER).await?
            }
            None => given.mode.map(|_| inode.uid),
        };
        let now = self.host.time();
        let [atime, mtime] = times.map(|when| convert::time(when, now));
        let settings = Settings { mode: given.mode, uid: given.uid, gid: given.gid, atime, mtime };
        let (size, takes_privileges) = (given.size, given.takes_privileges);
        self.node
            .set(file, &Changes { settings, size, owner, takes_privileges, is_privileged: who.0 == 0 })
            .await
    }

    pub fn of_attributes(self: &Rc<Self>, request: &Request<'_>, reply: Reply) {
        let (file, Request { uid, gid, pid, .. }) = (self.numbers.file(request.node), *request);
        let numbers = self.numbers;
        let attributes = move |reply: Reply, inode| reply.attributes(&numbers.attributes(&inode), LONG);
        match request.operation {
            Operation::Getattr => self.task(async move |c| end(reply, c.stat(file).await, attributes)),
            Operation::Setattr(given) => {
                self.task(async move |c| end(reply, c.set(file, &given, (uid, pid)).await, attributes));
            }
            Operation::Readlink => {
                self.task(async move |c| end(reply, c.node.read_link(file).await, |r, to| r.bytes(&to)));
            }
            Operation::Statfs => self.task(async move |c| c.statfs(reply).await),
            Operation::Getxattr { name, size } => {
                let name = name.to_vec();
                self.task(async move |c| {
                    end(reply, c.node.attribute(file, &name).await, |r, value| sized(r, size, &value));
                });
            }
            Operation::Listxattr { size } => self.task(async move |c| {
                end(reply, c.node.attributes(file).await, |reply, names| {
                    let shown = names.into_iter().filter(|name| uid == 0 || !name.starts_with(b"trusted."));
                    sized(
                        reply,
                        size,
                        &shown.flat_map(|name| name.into_iter().chain([0])).collect::<Vec<u8>>(),
                    );
                });
            }),
            Operation::Setxattr { name, value, flags } => {
                let expect = match flags as i32 {
                    libc::XATTR_CREATE => Expect::None,
                    libc::XATTR_REPLACE => Expect::Some,
                    _ => Expect::Any,
                };
                let (name, value) = (name.to_vec(), value.to_vec());
                self.task(async move |c| {
                    let set = async {
                        let inode = c.node.stat(file).await?;
                        let matters = uid != 0 && inode.mode & libc::S_ISGID != 0;
                        let is_stranger = matters && inode.gid != gid && !process::is_member(pid, inode.gid);
                        let owner = c.owner_for(file, &name, (uid, pid)).await?;
                        c.node
                            .set_attribute(
                                file,
                                (&name, &value),
                                expect,
                                Setter { is_privileged: uid == 0, is_stranger, owner },
                            )
                            .await
                    };
                    done(reply, set.await);
                });
            }
            Operation::Removexattr { name } => {
                let name = name.to_vec();
                self.task(async move |c| {
                    let remove = async {
                        c.node
                            .remove_attribute(file, &name, c.owner_for(file, &name, (uid, pid)).await?)
                            .await
                    };
                    done(reply, remove.await);
                });
            }
            Operation::Ioctl { command, input, size } => {
                let input = input.to_vec();
                self.task(async move |c| c.ioctl(file, command, (&input, size), (uid, pid), reply).await);
            }
            _ => self.of_files(request, reply),
        }
    }

    /// Gives the first byte, the bytes that were discarded, and the least length.
    async fn trim(&self, [start, len, least]: [u64; 3], reply: Reply) {
        let trimmed = self.node.trim(start..start.saturating_add(len), least).await;
        end(reply, trimmed, |reply, len| {
            reply.ioctl([start, len, least].map(u64::to_ne_bytes).as_flattened())
        });
    }

    /// What lsattr(1), chattr(1) and fstrim(8) ask for.
    async fn ioctl(&self, file: FileId, command: u32, (input, size): (&[u8], u32), who: Who, reply: Reply) {
        const GET_FLAGS: u32 = 0x6601;
        const SET_FLAGS: u32 = 0x6602;
        const GET_XFLAGS: u32 = 0x581f;
        const TRIM: u32 = 0x5879;
        match (command & 0xffff, input.first_chunk().map(|bytes| u32::from_ne_bytes(*bytes))) {
            (TRIM, _) if who.0 != 0 => reply.error(libc::EPERM),
            (TRIM, _) if !self.can_discard => reply.error(libc::EOPNOTSUPP),
            (TRIM, _) => match input.as_chunks().0 {
                [start, len, least] => self.trim([*start, *len, *least].map(u64::from_ne_bytes), reply).await,
                _ => reply.error(libc::EINVAL),
            },
            (get @ (GET_FLAGS | GET_XFLAGS), _) if size >= 4 => {
                end(reply, self.node.stat(file).await, |reply, inode| {
                    let (flags, mut output) = (convert::flags(&inode), vec![0; size.min(64) as usize]);
                    output[..4]
                        .copy_from_slice(&if get == GET_FLAGS { flags.0 } else { flags.1 }.to_ne_bytes());
                    reply.ioctl(&output);
                });
            }
            (SET_FLAGS, Some(flags)) => {
                let set = async {
                    let flags = convert::own_flags(&self.node.stat(file).await?, flags)
                        .ok_or(Refused::Unsupported)?;
                    self.node.set_flags(file, flags, self.owner(file, who, FOWNER).await?).await
                };
                end(reply, set.await, |reply, ()| {
                    self.host.forget_attributes(file);
                    reply.ioctl(&[]);
                });
            }
            _ => reply.error(libc::ENOTTY),
        }
    }
}
