//! Lists a directory tree as deterministic text, with one line per path.

use std::fmt::{self, Write};

use gfs2_core::fs::{BlockingMount, BlockingOpError, directory, file_data, xattr};
use gfs2_formats::ondisk::{Dinode, Disk, InodeType};
use md5::{Digest, Md5};

/// The digest of a file up to this size covers all bytes. For larger files, it covers only non-zero data.
const FULL_DIGEST_BYTES_MAX: u64 = 64 << 20;
const CHUNK_BYTES: u64 = 4096;
/// Attribute values up to this size are printed in full.
const SHOWN_VALUE_BYTES_MAX: usize = 64;

/// The listing of one path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListingLine {
    /// The path from the root, which is `.`. Special bytes are escaped as `%XX`.
    pub path: String,
    /// The inode.
    pub inode: Dinode,
    /// The number of 512-byte blocks.
    pub blocks: u64,
    /// The MD5 digest of a file's data. Above 64 MiB, it covers only non-zero data.
    pub digest: String,
    extra_fields: String,
}

impl fmt::Display for ListingLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ListingLine { path, inode, blocks, digest, extra_fields } = self;
        let Dinode { inum, mode, links, uid, gid, size, mtime, mtime_ns, .. } = inode;
        let addr = inum.addr;
        write!(
            f,
            "{addr} {mode:o} {links} {uid} {gid} {size} {blocks} {mtime}.{mtime_ns:09} {digest} {path}{extra_fields}"
        )
    }
}

fn escaped(bytes: &[u8]) -> String {
    let mut out = String::new();
    for byte in bytes {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'_' | b'.' | b'-' | b'~' | b'/' => {
                out.push(char::from(*byte));
            }
            _ => drop(write!(out, "%{byte:02X}")),
        }
    }

    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}

fn digest<D: Disk>(mount: &mut BlockingMount<D>, inode: &Dinode) -> Result<String, BlockingOpError> {
    let at = inode.inum.addr;
    let size = inode.size;
    let mut sum = Md5::new();

    if size <= FULL_DIGEST_BYTES_MAX {
        let mut next = 0;
        while next < size {
            let bytes = mount.read(at, next, 1 << 20)?;
            next += bytes.len() as u64;
            sum.update(&bytes);
        }

        return Ok(hex(&sum.finalize()));
    }

    let mut next = 0;
    while let Some(data) = mount.run_read_only(|view| file_data::seek(view, at, next, true))? {
        let end = mount.run_read_only(|view| file_data::seek(view, at, data, false))?.unwrap_or(size);
        next = data / CHUNK_BYTES * CHUNK_BYTES;

        while next < end {
            let bytes = mount.read(at, next, CHUNK_BYTES as usize)?;
            if bytes.iter().any(|byte| *byte != 0) {
                sum.update(next.to_be_bytes());
                sum.update(&bytes);
            }

            next += CHUNK_BYTES;
        }
    }

    Ok(format!("s:{}", hex(&sum.finalize())))
}

fn listing_line<D: Disk>(
    mount: &mut BlockingMount<D>,
    at: u64,
    path: &[u8],
) -> Result<ListingLine, BlockingOpError> {
    let inode = mount.run_read_only(|view| view.inode(at))?;
    let mut extra_fields = String::new();
    let mut sum = "-".to_owned();

    match inode.kind() {
        Some(InodeType::File) => sum = digest(mount, &inode)?,
        Some(InodeType::Link) => {
            let target = mount.run_read_only(|view| file_data::read_link(view, at))?;
            let _ = write!(extra_fields, " target={}", escaped(&target));
        }
        Some(InodeType::Character | InodeType::Block) => {
            let _ = write!(extra_fields, " rdev={}:{}", inode.major, inode.minor);
        }
        _ => {}
    }

    let mut names = mount.run_read_only(|view| xattr::list(view, at))?;
    names.sort();

    for name in names {
        let value = mount.run_read_only(|view| xattr::get(view, at, &name))?;
        let shown = match value.len() {
            0..=SHOWN_VALUE_BYTES_MAX => hex(&value),
            len => format!("md5:{}:{len}", hex(&Md5::digest(&value))),
        };

        let _ = write!(extra_fields, " {}={shown}", escaped(&name));
    }

    let blocks = inode.blocks * mount.file_system().system().geometry.bytes() / 512;
    Ok(ListingLine { path: escaped(path), inode, blocks, digest: sum, extra_fields })
}

/// Lists all paths of a file system.
pub fn list_tree<D: Disk>(mount: &mut BlockingMount<D>) -> Result<Vec<ListingLine>, BlockingOpError> {
    let root = mount.file_system().system().superblock.root.addr;
    let mut lines = vec![listing_line(mount, root, b".")?];
    let mut todo = vec![(root, Vec::new())];
    while let Some((at, path)) = todo.pop() {
        let mut cookie = 0;
        loop {
            let names = mount.run_read_only(|view| directory::read(view, at, cookie, 1000))?;
            let Some(last) = names.last() else { break };
            cookie = last.cookie;

            for entry in names.iter().filter(|entry| entry.name != b"." && entry.name != b"..") {
                let mut path: Vec<u8> = path.clone();
                path.extend(if path.is_empty() { &b""[..] } else { b"/" });
                path.extend(&entry.name);
                lines.push(listing_line(mount, entry.inum.addr, &path)?);

                if entry.kind == InodeType::Directory {
                    todo.push((entry.inum.addr, path));
                }
            }
        }
    }

    lines.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(lines)
}
