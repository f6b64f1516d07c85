//! The control plane's side of the engine.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::Path;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use block::{BlockDevice, Features, Geometry, NullDevice};
use reactor::{Blocking, FileDevice, FileError, FileOptions, TAKEOVER_WAIT, net};
use rustix::io::Errno;
use scsi::LogicalUnit;

use super::admission::Admission;
use super::convert;
use super::counters::Past;
use super::health::BackingFile;
use super::mail::{Answer, Mail};
use super::shared::{Shared, SizeCarrier, Unit};
use super::throttle::Throttle;
use target_control::backend::{
    Backend, DeviceType, LunChange, LunHandle, LunInfo, LunSpec, NexusStats, SessionView, Snapshot,
    StoreType, Tid, ZERO_COPY,
};
use target_control::error::{Refusal, TgtError};

/// How long an answer of a worker is waited for. A worker that takes longer is stuck in the kernel.
const ANSWER_WAIT: Duration = Duration::from_secs(60);
/// How long what initiators have not flushed is waited for when a medium is closed, or several are one after the other.
const PUT_AWAY_WAIT: Duration = Duration::from_secs(5);
/// Media that are closed within this time of each other are closed by one request.
const PUT_AWAY_GAP: Duration = Duration::from_millis(500);
/// Size of a unit without a medium of its own (tgt's null store), bytes.
const NULL_BYTES: u64 = 1 << 40;

/// Between two attempts.
const TAKEOVER_PAUSE: Duration = Duration::from_millis(50);

/// See the module.
pub struct EngineBackend {
    started: Instant,
    pub(super) shared: Arc<Shared>,
    pub(super) listening: Vec<SocketAddr>,
    /// Where it listens for services alone.
    pub(super) for_services: Vec<SocketAddr>,
    /// The addresses of the last portal that another program has.
    taken_portals: Vec<SocketAddr>,
    carriers: HashMap<LunHandle, Arc<SizeCarrier>>,
    /// Since when media are being closed, and when the last one was.
    putting_away: (Instant, Instant),
}

impl EngineBackend {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let now = Instant::now();
        EngineBackend {
            started: now,
            shared,
            listening: Vec::new(),
            for_services: Vec::new(),
            taken_portals: Vec::new(),
            carriers: HashMap::new(),
            putting_away: (now, now),
        }
    }

    /// Has what is not flushed flushed. Nobody else has an answer meanwhile, so that it is not waited for as long as it may take.
    fn put_away(&mut self, device: &dyn BlockDevice) {
        let now = Instant::now();
        let (since, last) = &mut self.putting_away;
        if now.duration_since(*last) > PUT_AWAY_GAP {
            *since = now;
        }
        device.put_away(PUT_AWAY_WAIT.saturating_sub(now.duration_since(*since)));
        *last = Instant::now();
    }

    /// What logins are decided by at this moment.
    pub fn snapshot(&self) -> Arc<Snapshot> {
        self.shared.snapshot()
    }

    /// What keeps fenced nodes out.
    pub fn admission(&self) -> Admission {
        Admission::new(&self.shared)
    }

    /// What was done on each unit, by session; that of ended sessions as session 0. A unit without any use is not there.
    pub(crate) fn all_stats(&self) -> HashMap<LunHandle, Vec<NexusStats>> {
        let mut all: HashMap<LunHandle, Vec<NexusStats>> = HashMap::new();
        let past = self.shared.units().into_iter().filter_map(|u| Some((u.handle, u.past.view()?)));
        let present = self.ask(|answer| Mail::AllStats { answer }).into_iter().flatten();
        past.chain(present).for_each(|(unit, stats)| all.entry(unit).or_default().push(stats));
        all
    }

    /// Asks every worker and gathers the answers.
    pub(super) fn ask<T: Send>(&self, question: impl Fn(Answer<T>) -> Mail) -> Vec<T> {
        let posts = self.shared.posts();
        let (answer, answers): (Answer<T>, Receiver<T>) = sync_channel(posts.len().max(1));
        let to_all = self.shared.to_all();
        for post in posts {
            let mut mail = question(answer.clone());
            while let Err(full) = post.send(mail) {
                if !post.is_open() {
                    break;
                }
                mail = full.0;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        drop((answer, to_all));
        let mut got = Vec::with_capacity(posts.len());
        while got.len() < posts.len() {
            match answers.recv_timeout(ANSWER_WAIT) {
                Ok(a) => got.push(a),
                Err(_) => {
                    tracing::error!("a reactor gave no answer within {} s", ANSWER_WAIT.as_secs());
                    break;
                }
            }
        }
        got
    }

    fn units_on(&self, name: &str) -> Vec<Arc<Unit>> {
        self.shared.units().into_iter().filter(|unit| self.shared.is_on(unit, name)).collect()
    }

    /// Has all units on the device called `name` follow what it lets them be.
    pub fn follow(&self, name: &str) {
        for unit in self.units_on(name) {
            if let Some(device) = unit.device() {
                follow(&unit, &*device);
            }
        }
    }

    /// Has them open it anew.
    pub fn reopen(&self, name: &str) {
        self.follow(name);
        for unit in self.units_on(name) {
            self.ask(|answer| Mail::ReopenUnit { unit: unit.handle, answer });
            unit.lu.renewed();
        }
    }

    /// Opens what stands behind a unit.
    fn open_device(&self, spec: &LunSpec) -> Result<Option<Arc<dyn BlockDevice>>, Refusal> {
        if spec.device_type == DeviceType::Controller {
            return Ok(None);
        }
        self.shared.check_cache(spec)?;
        spec.idle_options().for_each(|what| tracing::warn!("lun {}: {what}", spec.lun));
        if spec.store == StoreType::Null {
            return Ok(Some(Arc::new(NullDevice::new(NULL_BYTES, spec.block_size))));
        }
        let Some(medium) = spec.medium() else { return Ok(None) };
        let path = &*medium;
        let known = match remote::is_name(path) {
            true => Some(remote::open(path).map_err(|why| Refusal::new(TgtError::Unknown, why))?
                as Arc<dyn BlockDevice>),
            false => self.shared.config.registry.get(path),
        };
        if let Some(device) = known {
            let own = device.geometry().logical_block_bytes;
            if !spec.block_size.is_multiple_of(own) {
                let text = format!("{path}: blocks of {} bytes on a device with {own}", spec.block_size);
                return Err(Refusal::invalid(text));
            }
            return Ok(Some(device));
        }
        let allow_in_use = spec.own_options().any(|word| word == target_control::config::ALLOW_IN_USE);
        let options = FileOptions {
            direct: spec.flags.direct || spec.store == StoreType::Aio,
            sync: spec.flags.sync,
            // `readonly` can be taken back while the unit runs; it is the unit that refuses writes.
            read_only: false,
            block_bytes: spec.block_size,
            exclusive: !allow_in_use,
            lends: spec.own_options().any(|word| word == ZERO_COPY),
        };
        let opened = FileDevice::take_over(Path::new(path), &options, self.started).or_else(|e| {
            // A medium that cannot be written is served read-only, as tgt does, and says so in every MODE SENSE.
            let read_only = matches!(&e, FileError::Open { source, .. } if matches!(
                source.kind(),
                std::io::ErrorKind::ReadOnlyFilesystem | std::io::ErrorKind::PermissionDenied
            ));
            if !read_only {
                return Err(e);
            }
            tracing::warn!("{path}: cannot be written ({e}); the unit is read-only");
            FileDevice::open(Path::new(path), FileOptions { read_only: true, ..options.clone() })
        });
        // aio means O_DIRECT where the file system can; asked for by a flag, it is that or nothing.
        let opened = opened.or_else(|e| {
            let cannot = matches!(&e, FileError::BlockSize { .. })
                || matches!(&e, FileError::Open { source, .. } if source.kind() == std::io::ErrorKind::InvalidInput);
            if spec.flags.direct || spec.store != StoreType::Aio || !cannot {
                return Err(e);
            }
            tracing::warn!("{path}: no direct IO for this unit ({e}); it goes through the page cache");
            FileDevice::open(Path::new(path), FileOptions { direct: false, ..options.clone() })
        });
        match opened {
            Ok(device) => {
                if options.lends && !device.lends() {
                    tracing::warn!(
                        "{path}: zero-copy has no effect: it is for disks and files on ext4 or tmpfs that this user owns, without direct IO or aio, and not on loop, nbd or ublk devices"
                    );
                }
                Ok(Some(Arc::new(device)))
            }
            Err(e) => Err(Refusal::invalid(e.to_string())),
        }
    }

    fn watch_path(&self, unit: &Unit, spec: &LunSpec) {
        let is_local = |path: &str| {
            spec.store != StoreType::Null
                && !remote::is_name(path)
                && self.shared.config.registry.get(path).is_none()
        };
        let path = spec.medium().filter(|path| is_local(path));
        *base::lock(&unit.backing_file) = path.and_then(|path| BackingFile::opened(unit, Path::new(&*path)));
    }

    fn watch_size(&mut self, unit: &Unit, device: &dyn BlockDevice) {
        let carrier = Arc::new(SizeCarrier(Arc::downgrade(&unit.lu)));
        let watcher: Weak<dyn block::ResizeWatcher> = Arc::downgrade(&carrier) as _;
        device.watch(watcher);
        self.carriers.insert(unit.handle, carrier);
    }

    /// Gives a unit that is offline its medium, or another one. The old one goes first, since a file has one writer.
    fn replace_medium(&mut self, unit: &Unit, spec: &LunSpec) -> Result<(), Refusal> {
        let set = |device| {
            std::mem::replace(&mut *unit.device.lock().unwrap_or_else(PoisonError::into_inner), device)
        };
        let old = set(None);
        *base::lock(&unit.backing_file) = None;
        self.ask(|answer| Mail::ReopenUnit { unit: unit.handle, answer });
        old.iter().for_each(|old| self.put_away(&**old));
        drop(old);
        let device =
            self.open_device(spec).inspect_err(|why| tracing::error!("lun {}: {}", spec.lun, why.detail))?;
        if let Some(device) = &device {
            self.shared.identify(unit, spec)?;
            self.watch_path(unit, spec);
            unit.lu.resized(device.geometry());
            follow(unit, &**device);
            self.watch_size(unit, &**device);
        }
        set(device);
        // It is still offline: what a limit has held back meanwhile was not meant for this medium either.
        self.ask(|answer| Mail::ReopenUnit { unit: unit.handle, answer });
        Ok(())
    }
}

/// The unit is what its device lets it be.
fn follow(unit: &Unit, device: &dyn BlockDevice) {
    let mut change = convert::of_device(device);
    if unit.served && change.at_once == Some(false) {
        // One node at a time has it: its port is the service's.
        change.place = Some(0);
    }
    if let Err(e) = unit.lu.update(&change) {
        tracing::error!("{}: {e}", unit.name());
    }
}

/// Puts on the medium what was written while the write cache was on.
fn flush(unit: &Unit) -> Result<(), Refusal> {
    let Some(device) = unit.device() else { return Ok(()) };
    let failed = |e: &dyn std::fmt::Display| {
        Refusal::invalid(format!("the write cache is off, but what was in it could not be flushed: {e}"))
    };
    let device = Blocking::open(device).map_err(|e| failed(&e))?;
    device.flush().map_err(|e| failed(&e))
}

impl Backend for EngineBackend {
    /// librados looks there, whatever this daemon's root is.
    fn has_ceph(&self) -> bool {
        std::path::Path::new("/etc/ceph").is_dir()
    }

    fn open_lun(&mut self, _: Tid, target: &str, spec: &LunSpec) -> Result<LunHandle, Refusal> {
        let config = convert::lu_config(spec);
        config.check().map_err(|e| Refusal::invalid(e.to_string()))?;
        let device = self.open_device(spec)?;
        let nothing = Geometry {
            size_bytes: 0,
            logical_block_bytes: spec.block_size,
            physical_block_bytes: spec.block_size,
            optimal_io_bytes: 0,
            discard_granularity_bytes: 0,
        };
        let (geometry, features) =
            device.as_ref().map_or((nothing, Features::default()), |d| (d.geometry(), d.features()));
        let beside = spec.medium().filter(|_| device.is_some()).and_then(|p| self.shared.on_disk(&p));
        let lu = match beside {
            Some(other) => LogicalUnit::beside(&other, config, geometry, features),
            None => LogicalUnit::new(config, geometry, features),
        };
        let unit = Unit {
            handle: self.shared.new_handle(),
            lun: spec.lun,
            lu,
            device: Mutex::new(device.clone()),
            backing_file: Mutex::default(),
            throttle: Throttle::default(),
            past: Past::default(),
            identity: Mutex::default(),
            target: target.to_owned(),
            tied: Mutex::default(),
            served: spec.served,
            given_up_until: 0.into(),
        };
        self.shared.tie(&unit, spec)?;
        unit.throttle.set(spec.limits.iops, spec.limits.bytes_per_second);
        if let Some(device) = &device {
            self.shared.identify(&unit, spec)?;
            self.watch_path(&unit, spec);
            follow(&unit, &**device);
            self.watch_size(&unit, &**device);
        }
        let handle = unit.handle;
        self.shared.add_unit(Arc::new(unit));
        Ok(handle)
    }

    fn update_lun(&mut self, handle: LunHandle, change: &LunChange, spec: &LunSpec) -> Result<(), Refusal> {
        let unit = self.shared.unit(handle).ok_or(TgtError::NoLun)?;
        // After data were lost its device is opened anew.
        let missed = || unit.device().is_none_or(|device| device.lost().is_some());
        if matches!(change, LunChange::Path(_)) || (*change == LunChange::Online(true) && missed()) {
            self.replace_medium(&unit, spec)?;
        }
        if matches!(change, LunChange::Online(false)) && unit.lu.removal_prevented() {
            return Err(TgtError::PreventRemoval.into());
        }
        if matches!(change, LunChange::ScsiId(_) | LunChange::ScsiSn(_)) {
            self.shared.identify(&unit, spec)?;
        }
        if let Some(change) = convert::lu_change(change, spec) {
            unit.lu.update(&change).map_err(|e| Refusal::invalid(e.to_string()))?;
            if change.write_cache == Some(false) {
                flush(&unit)?;
            }
        }
        unit.throttle.set(spec.limits.iops, spec.limits.bytes_per_second);
        // Any update is also a moment to notice a grown medium.
        if let Some(Err(e)) = unit.device().map(|d| d.refresh()) {
            tracing::warn!("{} lun {}: {e}", unit.target, unit.lun);
        }
        Ok(())
    }

    fn common_name(&self, path: &str) -> Option<String> {
        self.shared.config.registry.get(path)?.common().map(|common| common.name)
    }

    fn accept_loss(&mut self, handle: LunHandle) {
        let Some(unit) = self.shared.unit(handle) else { return };
        let Some(device) = unit.device().filter(|device| device.lost().is_some()) else { return };
        let others = self.shared.units().into_iter().filter(|other| other.handle != handle);
        others.filter(|other| other.is_on_disk_of(&unit)).for_each(|other| other.lu.lost_unheard());
        device.accept_loss();
    }

    fn is_busy(&self, handle: LunHandle) -> bool {
        self.ask(|answer| Mail::CountTasks { unit: handle, answer }).iter().any(|&n| n > 0)
    }

    fn close_lun(&mut self, handle: LunHandle) -> Result<(), Refusal> {
        let unit = self.shared.unit(handle).ok_or(TgtError::NoLun)?;
        self.ask(|answer| Mail::CloseUnit { unit: handle, answer });
        self.shared.forget(&unit);
        self.shared.remove_unit(handle);
        unit.device().iter().for_each(|device| self.put_away(&**device));
        unit.untie();
        self.carriers.remove(&handle);
        Ok(())
    }

    fn lun_info(&self, handle: LunHandle) -> LunInfo {
        let Some(unit) = self.shared.unit(handle) else { return LunInfo::default() };
        let config = unit.lu.config();
        LunInfo {
            size: unit.device().map_or(0, |d| d.geometry().size_bytes),
            online: config.online && unit.lu.medium_present(),
            prevent_removal: unit.lu.removal_prevented(),
            readonly: config.read_only || unit.device().is_some_and(|d| d.features().read_only),
            swp: config.swp,
        }
    }

    fn lun_stats(&self, handle: LunHandle) -> Vec<NexusStats> {
        let mut all: Vec<NexusStats> =
            self.ask(|answer| Mail::UnitStats { unit: handle, answer }).into_iter().flatten().collect();
        all.extend(self.shared.unit(handle).and_then(|unit| unit.past.view()));
        all.sort_by_key(|s| s.sid);
        all
    }

    fn publish(&mut self, snapshot: Arc<Snapshot>) {
        self.hand_out(&snapshot);
    }

    fn sessions(&self, tid: Tid) -> Vec<SessionView> {
        let mut all: Vec<SessionView> =
            self.ask(|answer| Mail::Sessions { tid, answer }).into_iter().flatten().collect();
        all.sort_by_key(|s| std::cmp::Reverse(s.sid));
        all
    }

    fn session_counts(&self) -> BTreeMap<String, usize> {
        self.shared.sessions().counts()
    }

    fn drop_connection(&mut self, tid: Tid, sid: u64, cid: u32) -> Result<(), Refusal> {
        let answers = self.ask(|answer| Mail::DropConnection { tid, sid, cid, answer });
        match answers.iter().find(|(session, _)| *session) {
            None => Err(TgtError::NoSession.into()),
            Some((_, false)) => Err(TgtError::NoConnection.into()),
            Some(_) => Ok(()),
        }
    }

    fn drop_sessions(&mut self, tid: Tid, sid: Option<u64>) {
        self.ask(|answer| Mail::DropSessions { tid, sid, answer });
    }

    fn open_portal(&mut self, host: Option<&str>, port: u16, tag: u16) -> Result<Vec<SocketAddr>, Refusal> {
        let wanted: Vec<SocketAddr> = match host {
            None => vec![
                SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port),
                SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port),
            ],
            Some(name) => {
                let bare = name.trim_start_matches('[').trim_end_matches(']');
                let found = (bare, port).to_socket_addrs();
                found.map_err(|e| Refusal::invalid(format!("portal {name}: {e}")))?.collect()
            }
        };
        let (mut opened, mut missed) = (Vec::new(), Vec::new());
        let mut why = String::from("no address");
        for address in wanted {
            match self.listen(address).and_then(|socket| Ok((net::local(&socket)?, socket))) {
                Ok((at, socket)) => {
                    self.listen_on_first(socket, at, tag);
                    opened.push(at);
                }
                Err(e) => {
                    why = format!("portal {address}: {e}");
                    missed.extend(is_taken(&e).then(|| (address, why.clone())));
                }
            }
        }
        if opened.is_empty() {
            return Err(Refusal::invalid(why));
        }
        self.taken_portals = missed.iter().map(|(address, _)| *address).collect();
        for (_, why) in missed {
            tracing::error!("{why}; another program answers there, and this one only at {opened:?}");
        }
        self.listening.extend(&opened);
        Ok(opened)
    }

    fn taken_portals(&self) -> &[SocketAddr] {
        &self.taken_portals
    }

    fn close_portal(&mut self, address: SocketAddr) -> Result<(), Refusal> {
        let at = self.listening.iter().position(|&a| a == address).ok_or(TgtError::InvalidRequest)?;
        self.listening.remove(at);
        self.ask(|answer| Mail::Unlisten { address, answer });
        Ok(())
    }

    fn set_debug(&mut self, on: bool) {
        service::logging::set_debug(on);
    }
}

/// Not where this machine has no IPv6, or not that address.
fn is_taken(e: &std::io::Error) -> bool {
    let absent = [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].map(Errno::raw_os_error);
    !e.raw_os_error().is_some_and(|code| absent.contains(&code))
}

impl EngineBackend {
    /// A killed daemon's rings hold its listening sockets as they hold its files.
    fn listen(&self, address: SocketAddr) -> std::io::Result<std::os::fd::OwnedFd> {
        loop {
            match net::listen(address, false) {
                Err(e)
                    if e.kind() == std::io::ErrorKind::AddrInUse
                        && self.started.elapsed() < TAKEOVER_WAIT =>
                {
                    std::thread::sleep(TAKEOVER_PAUSE);
                }
                done => return done,
            }
        }
    }

    /// The first worker accepts for all: it gives each connection to the worker with the fewest.
    pub(super) fn listen_on_first(&self, socket: std::os::fd::OwnedFd, address: SocketAddr, tag: u16) {
        let Some(post) = self.shared.posts().first() else { return };
        let (answer, done) = sync_channel(1);
        let mut mail = Mail::Listen { socket, address, tag, answer };
        while let Err(full) = post.send(mail) {
            if !post.is_open() {
                break;
            }
            mail = full.0;
            std::thread::sleep(Duration::from_millis(1));
        }
        if done.recv_timeout(ANSWER_WAIT).is_err() {
            tracing::error!("the reactor does not listen on {address}");
        }
    }
}
