//! Opens the source of an import, and only ever reads it.

use std::io::Read;
use std::ops::Range;
use std::os::unix::fs::FileTypeExt;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use block::BlockDevice;
use initiator_cli::source::{Identity, LoginOptions, LunSessions, Url, is_url};
use pool_catalog::imports::ImportSource;
use pool_catalog::{ScsiIdentity, Secret};
use reactor::{BlockingDevice, FileDevice, FileOptions};

use super::format::{self, RAW};
use super::qemu::{Image, ImageServer};

/// Enough for the signatures of images and partition tables.
const HEAD_BYTES: u64 = 64 << 10;
/// How long a read waits for a server that has gone.
const RECONNECT_SECONDS: u32 = 30;

/// An open source.
pub struct Source {
    pub device: Arc<dyn BlockDevice>,
    /// The sorted ranges outside of which it has only zeroes. The device may report further holes.
    pub data: Vec<Range<u64>>,
    /// Its first bytes.
    pub head: Vec<u8>,
    /// Tells it from another source at the same location.
    pub fingerprint: String,
    pub is_file: bool,
    /// Whether it is one file, whose fingerprint changes with each write.
    pub reveals_writes: bool,
    sessions: LunSessions,
    _server: Option<ImageServer>,
}

/// Whether a location names a file or a device of this host.
pub fn is_path(location: &str) -> bool {
    !is_url(location) && !remote::is_name(location)
}

fn open_nbd(url: &str) -> Result<Arc<dyn BlockDevice>> {
    let separator = if url.contains('?') { '&' } else { '?' };
    let timeout = if url.contains("x-timeout=") {
        String::new()
    } else {
        format!("{separator}x-timeout={RECONNECT_SECONDS}")
    };

    Ok(remote::open(&format!("{url}{timeout}"))?)
}

/// Bypasses the page cache, in which a second read would miss what a file system or another host has written.
fn open_disk(path: &str, exclusive: bool) -> Result<Arc<dyn BlockDevice>> {
    let block_bytes =
        rustix::fs::ioctl_blksszget(std::fs::File::open(path).with_context(|| path.to_owned())?)?;
    let options =
        FileOptions { direct: true, read_only: true, exclusive, block_bytes, ..FileOptions::default() };

    Ok(Arc::new(FileDevice::open(std::path::Path::new(path), options)?))
}

/// What changes if the file or disk at `path` is replaced, or if the file is written.
pub fn path_fingerprint(path: &str) -> Result<String> {
    let identity = Identity::from_source_file(path.as_ref()).with_context(|| path.to_owned())?;

    Ok(identity.fingerprint.unwrap_or_default())
}

/// Chooses the format of a file or block device.
///
/// A guest can write an image's header to its raw disk, and name any file of the host in it. So the signature counts only for a file
/// that does not claim to be raw, and only if the image refers to no other file.
fn detect_format(path: &str) -> Result<&'static str> {
    let file = std::fs::File::open(path).with_context(|| path.to_owned())?;
    let mut head = Vec::new();
    (&file).take(HEAD_BYTES).read_to_end(&mut head).with_context(|| path.to_owned())?;

    let format = format::detect(path, &head)?;
    if format == RAW {
        return Ok(RAW);
    }

    let may_be_raw =
        !file.metadata()?.is_file() || std::path::Path::new(path).extension().is_some_and(|name| name == RAW);
    ensure!(
        !may_be_raw,
        "{path} starts like a {format} image, but may be a raw disk; say which with --format {format} or --format raw"
    );
    ensure!(
        !Image { path, format }.refers_to_other_files()?,
        "{path} is a {format} image that refers to other files, as `qemu-img info` shows; if you trust it, add --format {format}"
    );
    Ok(format)
}

/// Completes what a user has said about a source, so that it means the same to every node.
pub fn describe(
    from: &str,
    format: Option<&str>,
    initiator: Option<String>,
    secret: Option<Secret>,
) -> Result<ImportSource> {
    let is_iscsi = is_url(from);
    ensure!(
        is_iscsi || initiator.is_none() && secret.is_none(),
        "an initiator and a password apply only to an iSCSI URL"
    );
    ensure!(is_path(from) || format.is_none_or(|format| format == RAW), "a URL always has the format raw");

    let mut source = ImportSource { location: from.to_owned(), format: RAW.to_owned(), initiator, secret };
    if is_iscsi {
        // The daemon has another environment.
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let mut url: Url = from.parse()?;
        url.user = url.user.or_else(|| variable("LIBISCSI_CHAP_USERNAME"));
        let inherited = url.user.as_ref().and_then(|_| variable("LIBISCSI_CHAP_PASSWORD"));
        ensure!(
            url.user.is_some() || source.secret.is_none(),
            "a password needs a user, as in iscsi://USER@HOST/..."
        );

        source.location = url.to_string();
        source.secret = url.password.map(Secret).or(source.secret).or(inherited.map(Secret));
        source.initiator =
            Some(LoginOptions::new(source.initiator, RECONNECT_SECONDS).initiator_name(&tool::root())?);
    } else if remote::is_image(from) {
        bail!("a Ceph image cannot be imported directly; serve it with qemu-nbd, and give the NBD URL");
    } else if is_path(from) {
        ensure!(!from.contains("://"), "unsupported URL; expected a path, iscsi://... or nbd://...");
        let path = std::path::absolute(from).with_context(|| format!("{from:?}"))?;
        let kind = path.metadata().with_context(|| from.to_owned())?.file_type();
        ensure!(kind.is_file() || kind.is_block_device(), "{from} is neither a file nor a block device");

        // A name such as /dev/sdb can change when the host reboots.
        source.location = path.to_str().context("the path is not valid UTF-8")?.to_owned();
        if kind.is_block_device() {
            source.location = linux::disks::stable_path(&source.location);
        }
        source.format = format.map_or_else(|| detect_format(&source.location), Ok)?.to_owned();
    }

    Ok(source)
}

fn lun_url(source: &ImportSource) -> Result<Url> {
    Ok(Url { password: source.secret.clone().map(|secret| secret.0), ..source.location.parse()? })
}

impl Source {
    /// With `exclusive`, a block device that is in use is refused.
    pub fn open(source: &ImportSource, exclusive: bool) -> Result<Source> {
        let location = source.location.as_str();
        let login = LoginOptions::new(source.initiator.clone(), RECONNECT_SECONDS);
        let mut sessions = LunSessions::new(login, tool::uring_diagnosis::explain);
        let mut server = None;
        let mut data = None;
        let is_file = is_path(location) && std::path::Path::new(location).is_file();
        let mut reveals_writes = is_file;

        let (device, identity) = if is_url(location) {
            let lun = sessions.open_logical_unit(&lun_url(source)?)?;
            (lun.device, lun.identity.fingerprint.unwrap_or_default())
        } else if !is_path(location) {
            (open_nbd(location)?, String::new())
        } else if source.format == RAW {
            let device =
                if is_file { sessions.source(location)?.device } else { open_disk(location, exclusive)? };
            (device, path_fingerprint(location)?)
        } else {
            let image = Image { path: location, format: &source.format };
            let identity = path_fingerprint(location)?;
            image.check()?;
            reveals_writes &= !image.refers_to_other_files()?;
            data = Some(image.data_ranges()?);

            let server = server.insert(image.serve()?);
            let device = open_nbd(&server.url())?;
            server.unlink()?;
            (device, identity)
        };

        let bytes = device.geometry().size_bytes;
        ensure!(bytes > 0, "{location} is empty");
        let head = BlockingDevice::open(Arc::clone(&device))?.read(0, bytes.min(HEAD_BYTES) as usize);
        let head = head.with_context(|| format!("cannot read {location}"))?.to_vec();

        Ok(Source {
            fingerprint: format!("{identity} {bytes} {:08x}", crc32c::crc32c(&head)),
            is_file,
            reveals_writes,
            data: data.unwrap_or_else(|| Vec::from_iter(std::iter::once(0..bytes))),
            device,
            head,
            sessions,
            _server: server,
        })
    }

    /// Whether its first bytes are the same as when it was opened. Mounting a file system there changes them.
    pub fn has_same_head(&self) -> Result<bool> {
        Ok(*BlockingDevice::open(Arc::clone(&self.device))?.read(0, self.head.len())? == *self.head)
    }

    /// The WWN and the serial number by which hosts know it.
    pub fn scsi_identity(&mut self, source: &ImportSource) -> Result<ScsiIdentity> {
        ensure!(is_url(&source.location), "only an iSCSI URL has an identity that the volume can keep");

        let (wwid, serial) = self.sessions.identify(&lun_url(source)?)?;
        let wwn = wwid
            .strip_prefix('3')
            .with_context(|| format!("cannot keep the identity {wwid:?}, because it is no WWN"))?;
        Ok(ScsiIdentity { wwn: wwn.to_ascii_lowercase(), serial })
    }
}
