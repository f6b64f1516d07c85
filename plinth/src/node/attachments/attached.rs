//! Devices of the registry as block devices of the machine.
//!
//! A name is one of the registry, a file's path, or that of a remote disk: a file is opened for its attachment and goes from the registry with it.
//! What an earlier daemon left attached, because it was in use, waits until its device is there again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use attach::{AttachError, Attacher, Attachment, Links, Options};
use base::{Root, lock};
use block::{BlockDevice, Registry};
use health::Probe;
use reactor::{Blocking, FileDevice, FileError, FileOptions, Home};

use super::identity;
use super::turns::Turns;
use crate::node::context::names_of;

/// How long what was not flushed is waited for when a file is closed.
const PUT_AWAY_WAIT: Duration = Duration::from_secs(1);

/// How long a device that is gone may take over what it has.
const GONE_WAIT: Duration = Duration::from_secs(5);

/// Why a device is not attached or detached.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kernel's side of it.
    #[error(transparent)]
    Kernel(#[from] AttachError),
    /// It is attached already, in another way than is asked for.
    #[error("{name} is attached {how} already, as {path}; `plinth detach {path}` comes first", path = path.display())]
    Otherwise {
        /// The device.
        name: String,
        /// In which way it is not as it is asked for.
        how: &'static str,
        /// The block device.
        path: PathBuf,
    },
    /// No device and no file has this name.
    #[error("{name}: {why}; `plinth devices` lists what is there, and a file is named by its path")]
    NoDevice {
        /// The name.
        name: String,
        /// What is wrong with it.
        why: String,
    },
    /// Another device came to the name of a file at the same time.
    #[error("{0}: another device took this name just now")]
    Taken(String),
    /// The remote disk cannot be opened.
    #[error("{0}")]
    Remote(String),
    /// The file cannot be opened.
    #[error(transparent)]
    File(#[from] FileError),
}

impl Error {
    /// Somebody uses the device, or has it in another way.
    pub fn is_busy(&self) -> bool {
        matches!(
            self,
            Error::Kernel(AttachError::Busy { .. })
                | Error::File(FileError::InUse { .. })
                | Error::Otherwise { .. }
                | Error::Taken(_)
        )
    }

    /// There was nothing to detach.
    pub fn is_not_attached(&self) -> bool {
        matches!(self, Error::Kernel(AttachError::NotAttached(_)))
    }
}

/// See the module.
#[derive(Debug)]
pub struct Attached {
    started: Instant,
    registry: Arc<Registry>,
    attacher: Attacher,
    links: Links,
    /// Devices that are being attached or detached, by their names in the registry: a flush may take a minute.
    turns: Turns,
    /// Files that are in the registry for their attachment only.
    files: Mutex<BTreeSet<String>>,
    /// Devices that the node itself should attach and could not, and why.
    failed: Mutex<BTreeMap<String, String>>,
    /// Devices that are gone for good while somebody uses what is attached of them.
    gone: Mutex<BTreeMap<String, Probe>>,
    /// The device and inode numbers that the path of each attached file had when it was opened.
    identities: Mutex<BTreeMap<String, (u64, u64)>>,
}

impl Attached {
    /// Takes over what an earlier daemon left.
    pub fn start(home: &Home, root: &Root, registry: Arc<Registry>) -> std::io::Result<Attached> {
        let attacher = Attacher::start(home, root)?;
        let attached = Attached {
            started: Instant::now(),
            registry,
            attacher,
            links: Links::start(root)?,
            turns: Turns::default(),
            files: Mutex::default(),
            failed: Mutex::default(),
            gone: Mutex::default(),
            identities: Mutex::default(),
        };
        attached.keep_names();
        for left in attached.list().into_iter().filter(|a| a.waiting) {
            // Disks of the initiator come with their session. A file has the name that it was opened by: its path, without links.
            if std::fs::canonicalize(&left.name).is_ok_and(|path| path == Path::new(&left.name)) {
                attached.resume(&left);
            }
        }
        Ok(attached)
    }

    fn files(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.files)
    }

    fn failures(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        lock(&self.failed)
    }

    /// Attaches the device called `name` for somebody who asks for just that: one that is attached already in another way is
    /// refused.
    pub fn attach(&self, name: &str, options: Options) -> Result<Attachment, Error> {
        let _turn = self.turns.take(&self.key(name));
        if let Some(there) = self.find(name) {
            // A file is opened as it was asked for; a disk may be read-only by itself.
            let by_itself = !self.files().contains(&there.name)
                && self.registry.get(&there.name).is_some_and(|device| device.features().read_only);
            refuse_other(&there, options, by_itself)?;
        }
        self.attach_now(name, options)
    }

    /// The name of a device that those have in common who work on it.
    fn key(&self, name: &str) -> String {
        let path = || std::fs::canonicalize(name).ok()?.to_str().map(str::to_owned);
        let known = names_of(&self.registry, name).into_iter().next();
        known.or_else(path).unwrap_or_else(|| name.to_owned())
    }

    /// Attaches a disk that the node's configuration wants attached; one that is attached already stays as it is. What fails is
    /// remembered until it works, or nobody wants it any more.
    pub fn provide(&self, name: &str) -> Result<Attachment, Error> {
        self.attach_wanted(name, Options::default())
    }

    fn attach_wanted(&self, name: &str, options: Options) -> Result<Attachment, Error> {
        let _turn = self.turns.take(&self.key(name));
        let attached = self.attach_now(name, options);
        if let Err(e) = &attached {
            self.failures().insert(name.to_owned(), e.to_string());
        }
        attached
    }

    fn attach_now(&self, name: &str, options: Options) -> Result<Attachment, Error> {
        let (name, device) = self.device(name, options)?;
        let news = !self.attacher.list().iter().any(|a| a.name == name && !a.waiting);
        match self.attacher.attach(&name, device, options) {
            Ok(a) => {
                self.failures().remove(&name);
                self.name(&a);
                if news {
                    tracing::info!("{name} is {}", a.path.display());
                }
                Ok(a)
            }
            Err(e) => {
                if news {
                    self.forget(&name);
                }
                Err(e.into())
            }
        }
    }

    /// Gives a block device the names that its disk has in the registry.
    fn name(&self, a: &Attachment) {
        // The path of a file may look like the name of a volume.
        if self.files().contains(&a.name) {
            return;
        }
        self.links.set(&a.path, names_of(&self.registry, &a.name).iter().map(String::as_str));
    }

    /// Brings the names of all block devices up to date: a disk has one for each way to it. Those that wait for their disk keep
    /// what they have.
    pub fn name_all(&self) {
        self.list().iter().filter(|a| !a.waiting).for_each(|a| self.name(a));
    }

    /// Takes away the names of block devices that are not there any more.
    fn keep_names(&self) {
        self.links.keep_only(&self.list().into_iter().map(|a| a.path).collect::<Vec<_>>());
    }

    /// Names below /dev/disk that lead to this block device.
    pub fn links(&self, device: &Path) -> Vec<PathBuf> {
        self.links.of(device)
    }

    /// The device, and its name in the registry.
    fn device(&self, name: &str, options: Options) -> Result<(String, Arc<dyn BlockDevice>), Error> {
        // By its first name: the same disk under two would be two block devices that know nothing of each other.
        if let Some(name) = names_of(&self.registry, name).into_iter().next()
            && let Some(device) = self.registry.get(&name)
        {
            return Ok((name, device));
        }
        let absent =
            |why: &dyn std::fmt::Display| Error::NoDevice { name: name.to_owned(), why: why.to_string() };
        if remote::is_name(name) {
            return self.remote(name);
        }
        if !name.starts_with('/') {
            return Err(absent(&"no device has this name"));
        }
        let path = std::fs::canonicalize(name).map_err(|e| absent(&e))?;
        let Some(name) = path.to_str().map(str::to_owned) else {
            return Err(absent(&"the path is no UTF-8"));
        };
        if let Some(device) = self.registry.get(&name) {
            return Ok((name, device));
        }
        // Other hosts may write to a block device, and this host's page cache would hide that.
        let options =
            FileOptions { direct: !path.is_file(), read_only: options.read_only, ..FileOptions::default() };
        let device: Arc<dyn BlockDevice> = Arc::new(FileDevice::take_over(&path, &options, self.started)?);
        if self.registry.insert(&name, Arc::clone(&device)).is_err() {
            return Err(Error::Taken(name));
        }
        self.files().insert(name.clone());
        lock(&self.identities).extend(identity::of(&name).map(|identity| (name.clone(), identity)));
        Ok((name, device))
    }

    /// Opens a remote disk for its attachment, as a file is.
    fn remote(&self, name: &str) -> Result<(String, Arc<dyn BlockDevice>), Error> {
        let device: Arc<dyn BlockDevice> = remote::open(name).map_err(Error::Remote)?;
        if self.registry.insert(name, Arc::clone(&device)).is_err() {
            return Err(Error::Taken(name.to_owned()));
        }
        self.files().insert(name.to_owned());
        Ok((name.to_owned(), device))
    }

    /// What was opened for an attachment is somebody else's from now on, and stays in the registry after it.
    pub fn leave(&self, name: &str) {
        self.files().remove(name);
    }

    /// A file that was opened for an attachment goes with it.
    fn forget(&self, name: &str) {
        lock(&self.identities).remove(name);
        let is_its = self.files().remove(name);
        if is_its && let Some(file) = self.registry.remove(name) {
            file.put_away(PUT_AWAY_WAIT);
        }
    }

    /// What is attached, by the name of the device or the path of the block device.
    fn find(&self, name: &str) -> Option<Attachment> {
        let path = std::fs::canonicalize(name).unwrap_or_else(|_| name.into());
        let names = names_of(&self.registry, name);
        let is_it = |a: &Attachment| {
            a.name == name || a.path == path || Path::new(&a.name) == path || names.contains(&a.name)
        };
        self.list().into_iter().find(is_it)
    }

    /// Detaches by the device's name or the block device's path. One that could not be attached is wanted no longer.
    pub fn detach(&self, name: &str, force: bool) -> Result<Attachment, Error> {
        let key = self.find(name).map_or_else(|| self.key(name), |found| found.name);
        let _turn = self.turns.take(&key);
        // As it is now.
        let Some(found) = self.find(name) else {
            let names = names_of(&self.registry, name);
            self.failures().retain(|failed, _| failed != name && !names.contains(failed));
            return Err(AttachError::NotAttached(name.to_owned()).into());
        };
        // One that is gone has no last flush.
        let gone = lock(&self.gone).contains_key(&found.name) && self.in_use(&found.name).is_none();
        self.attacher.detach(&found.name, force || gone)?;
        lock(&self.gone).remove(&found.name);
        self.links.set(&found.path, []);
        tracing::info!("{} is no longer {}", found.name, found.path.display());
        self.forget(&found.name);
        Ok(found)
    }

    /// Attaches again what waits for the device called `name`, or has lost it, as it was; none: nothing does.
    pub fn came(&self, name: &str) -> Option<Attachment> {
        self.name_all();
        if lock(&self.gone).remove(name).is_some()
            && let Err(e) = self.attacher.suspend(name, GONE_WAIT)
        {
            tracing::error!("{name} is back, and what is attached does not get it: {e}");
        }
        let left = self.list().into_iter().find(|a| a.name == name && a.waiting)?;
        self.resume(&left)
    }

    /// Attaches again what was detached a moment ago.
    pub fn restore(&self, gone: &Attachment) {
        let options = Options { backend: Some(gone.backend), read_only: gone.read_only };
        if let Err(e) = self.attach_wanted(&gone.name, options) {
            tracing::error!("{} stays detached: {e}", gone.name);
        }
    }

    fn resume(&self, left: &Attachment) -> Option<Attachment> {
        let options = Options { backend: Some(left.backend), read_only: left.read_only };
        let resumed = self.attach_wanted(&left.name, options);
        resumed
            .inspect_err(|e| tracing::error!("{} still waits for its device: {e}", left.path.display()))
            .ok()
    }

    /// The device called `name` is gone for good: what is attached of it goes too, unless somebody uses it.
    pub fn went(&self, name: &str) {
        self.failures().remove(name);
        if let Some(attachment) = self.list().into_iter().find(|a| a.name == name)
            && let Err(e) = self.detach(name, false)
        {
            tracing::error!("{name} is gone: {e}");
            lock(&self.gone).insert(name.to_owned(), identity::lost(&attachment));
        }
    }

    /// The device called `old` is `new` from now on, and so is what is attached of it.
    pub fn renamed(&self, old: &str, new: &str) {
        let Some(there) = self.list().into_iter().find(|a| a.name == old) else { return };
        let _turns = (self.turns.take(old), self.turns.take(new));
        match self.attacher.rename(old, new) {
            Ok(()) => {
                self.name(&Attachment { name: new.to_owned(), ..there });
                tracing::info!("{old} is called {new}");
            }
            Err(e) => tracing::error!("{old} is called {new}, and what is attached of it is not: {e}"),
        }
    }

    /// The attached files, and what [`identity::of`] returned when they were opened.
    pub(super) fn identities(&self) -> BTreeMap<String, (u64, u64)> {
        lock(&self.identities).clone()
    }

    /// Detaches by force what is attached of devices that are gone for good: nothing that the kernel still holds of them is
    /// ever written. An error where some of it is left.
    pub fn detach_lost(&self) -> Result<(), String> {
        let gone = |a: &Attachment| !a.waiting && self.registry.get(&a.name).is_none();
        self.force_all(&self.list().into_iter().filter(gone).collect::<Vec<_>>())
    }

    /// The same for what waits for disks of the daemon before this one: in a cluster, others may have taken them over since.
    pub fn detach_waiting(&self) -> Result<(), String> {
        self.force_all(&self.list().into_iter().filter(|a| a.waiting).collect::<Vec<_>>())
    }

    /// [`Attached::stop`] where the next daemon will do that: what was written until now is not lost with it.
    pub fn stop_for_good(&self, limit: Duration) {
        let began = Instant::now();
        // All of them: a mount of another namespace cannot be seen.
        for a in self.list().into_iter().filter(|a| !a.waiting) {
            if let Err(e) = Attacher::sync(&a.path, (limit / 2).saturating_sub(began.elapsed())) {
                tracing::error!("what was written to {} and not synced may be lost: {e}", a.path.display());
            }
        }
        self.stop(limit.saturating_sub(began.elapsed()));
        for a in self.list() {
            tracing::warn!(
                "{} is in use: on a node of a cluster, its users will get errors",
                a.path.display()
            );
        }
    }

    fn force_all(&self, all: &[Attachment]) -> Result<(), String> {
        let mut left = Ok(());
        for a in all {
            match self.detach(&a.name, true) {
                Ok(_) => {
                    tracing::warn!("{} was detached by force: what uses it gets errors", a.path.display());
                }
                // Somebody else did it.
                Err(e) if e.is_not_attached() => {}
                Err(e) => {
                    let text = format!("{} could not be detached: {e}", a.path.display());
                    tracing::error!("{text}");
                    left = Err(text);
                }
            }
        }
        left
    }

    /// Flushes the devices behind `attached`; gives the names of those that did it within `limit`.
    pub fn flush(&self, attached: &[Attachment], limit: Duration) -> Vec<String> {
        let (tell, told) = sync_channel(attached.len().max(1));
        for name in attached.iter().map(|a| a.name.clone()) {
            let (Some(device), tell) = (self.registry.get(&name), tell.clone()) else { continue };
            // It ends with the answer, or with the device.
            let body = move || {
                if Blocking::open(device).is_ok_and(|device| device.flush().is_ok()) {
                    let _ = tell.send(name);
                }
            };
            if let Err(e) = std::thread::Builder::new().name("flush".into()).spawn(body) {
                tracing::error!("no thread for a flush: {e}");
            }
        }
        drop(tell);
        let end = Instant::now() + limit;
        let left = || end.saturating_duration_since(Instant::now());
        std::iter::from_fn(|| told.recv_timeout(left()).ok()).collect()
    }

    /// By whom the block device of `name` is used, as the end of a sentence.
    pub fn in_use(&self, name: &str) -> Option<String> {
        self.attacher.in_use(name)
    }

    /// All attachments.
    pub fn list(&self) -> Vec<Attachment> {
        self.attacher.list()
    }

    /// Devices that should be attached and are not, and why.
    pub fn failed(&self) -> Vec<(String, String)> {
        self.failures().clone().into_iter().collect()
    }

    /// Detaches what nobody uses, and leaves the rest to the next daemon.
    pub fn stop(&self, limit: Duration) {
        self.attacher.stop(limit);
        self.keep_names();
    }
}

/// Refuses to take a device that is attached in one way for what somebody asks for. `by_itself`: it can only be read.
fn refuse_other(there: &Attachment, wanted: Options, by_itself: bool) -> Result<(), Error> {
    let how = match wanted.backend {
        Some(backend) if backend != there.backend => "by another backend",
        _ if wanted.read_only && !there.read_only => "for writing",
        _ if !wanted.read_only && there.read_only && !by_itself => "read-only",
        _ => return Ok(()),
    };
    Err(Error::Otherwise { name: there.name.clone(), how, path: there.path.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_another_process_uses_is_busy() {
        let error = |file| control::Failure::from(Error::File(file));
        assert_eq!(error(FileError::InUse { path: "/srv/disk".into() }).kind, control::Failure::BUSY);
        assert_eq!(error(FileError::NotADisk { path: "/srv".into() }).kind, "system");
    }

    #[test]
    fn a_second_attach_is_what_it_asks_for_or_none() {
        let there = |read_only| Attachment {
            name: "/srv/disk".into(),
            path: "/dev/loop3".into(),
            backend: attach::Backend::Fuse,
            read_only,
            waiting: false,
        };
        let ask = |there_read_only, backend, read_only, by_itself| {
            refuse_other(&there(there_read_only), Options { backend, read_only }, by_itself)
                .map_err(|e| e.to_string())
        };
        assert!(ask(true, None, true, false).is_ok() && ask(false, None, false, false).is_ok());
        assert!(ask(true, None, false, true).is_ok(), "a disk that nobody can write to");
        let refused = ask(true, None, false, false).unwrap_err();
        assert!(
            refused.contains("read-only already, as /dev/loop3; `plinth detach /dev/loop3`"),
            "{refused}"
        );
        assert!(ask(false, None, true, false).is_err());
        assert!(ask(false, Some(attach::Backend::Nbd), false, false).is_err());
    }
}
