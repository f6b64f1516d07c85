//! The handle on the engine, for any thread.

use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use block::Registry;
use reactor::{AskError, Home, ResidentRef};
use replicator_conf::MetaDisk;
use replicator_conf::options::Fencing;
use replicator_conf::request::{Action, Answer, Request};

use crate::backing;
use crate::calls::{Outcome, Refused, Reply};
use crate::cluster::{Cluster, Word};
use crate::disk_watch::OpenPaths;
use crate::engine::Engine;
use crate::kept::{Kept, KeptVolume};
use crate::news::{Log, unix_us};
use crate::options::without_unknown_digests;
use crate::resize::{self, PeersGrew};
use crate::revisions::Revisions;
use crate::suspensions::Caller;
use crate::wishes::Peer;
use crate::{api, show};

/// How long the engine may take for a look.
pub(crate) const QUICK: Duration = Duration::from_secs(5);
/// How long a peer, a disk or a resync may take for something that somebody waits for.
pub(crate) const SLOW: Duration = Duration::from_secs(60);

/// How long a disk that is to go by force has for its last answers.
const FORCED: Duration = Duration::from_secs(2);
/// How long a promotion may wait for the handler that fences the peer.
const HANDLER: Duration = Duration::from_secs(660);
/// How long the kernel may hold disks and ports of a process that was killed: its requests to disks end after it.
const LEGACY: Duration = Duration::from_secs(5);
/// Says that this node does not have an address.
const NO_ADDRESS: &str = "Failure: (102)";
/// Says that a disk cannot be opened.
const NO_DISK: &str = "Failure: (104)";
/// Before that is tried again.
const LATE: Duration = Duration::from_secs(2);
/// Before something is asked again that something else was in the way of.
pub(crate) const PAUSE: Duration = Duration::from_millis(20);

/// Runs a handler of drbd.conf for a device, and gives its exit code.
pub type Handler = dyn Fn(&str, u32) -> Option<i32> + Send + Sync;

/// How handlers are run.
pub(crate) type Helper = Arc<Handler>;

/// See the module.
pub struct Replicator {
    pub(crate) engine: ResidentRef<Engine>,
    cluster: Arc<dyn Cluster>,
    pub(crate) registry: Arc<Registry>,
    kept: Arc<Mutex<Kept>>,
    news: Arc<Log>,
    revisions: Arc<Revisions>,
    paths: Arc<OpenPaths>,
    pub(crate) peers_grew: PeersGrew,
    pub(crate) growing: resize::Growing,
}

impl fmt::Debug for Replicator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Replicator({:?})", self.engine)
    }
}

fn silent() -> Answer {
    Answer {
        code: 20,
        said: String::new(),
        complaint: "the replicator does not answer in time\n".into(),
        absent: false,
    }
}

/// A disk that answers nothing is not given back.
fn hangs(minor: u32) -> Answer {
    let words = format!(
        "{minor}: the disk has not answered for {} s, and has requests: `drbdadm detach --force` goes on without it\n",
        SLOW.as_secs()
    );
    Answer { complaint: words, ..silent() }
}

impl Replicator {
    /// Starts the engine on `home`. Its devices go into `registry`.
    pub fn start(
        home: &Home,
        registry: &Arc<Registry>,
        handler: Arc<Handler>,
        cluster: Arc<dyn Cluster>,
    ) -> io::Result<Replicator> {
        let (devices, news) = (Arc::clone(registry), Arc::new(Log::new()));
        let log = Arc::clone(&news);
        let around = (handler, Arc::clone(&cluster));
        let (grown, peers_grew) = resize::grown();
        let kept = Arc::<Mutex<Kept>>::default();
        let revisions = Arc::<Revisions>::default();
        let next = (Arc::clone(&kept), Arc::clone(&revisions));
        let engine = home.install(QUICK, move |context, lane| {
            Ok(Engine::new(context, lane, devices, around, log, grown, next))
        })?;
        let registry = Arc::clone(registry);
        Ok(Replicator {
            engine,
            cluster,
            registry,
            kept,
            news,
            revisions,
            paths: OpenPaths::start()?,
            peers_grew,
            growing: resize::Growing::default(),
        })
    }

    /// Detects disks that were rolled back, by records in `directory`. To be called before there are resources.
    ///
    /// # Errors
    /// The thread that writes them cannot be started.
    pub fn record_revisions_in(&self, directory: std::path::PathBuf) -> io::Result<()> {
        self.revisions.start(directory)
    }

    /// Does what was asked for, and waits until it is done.
    pub fn call(&self, request: &Request) -> Answer {
        self.call_by(request, &Caller::default())
    }

    /// The same for somebody whom requests may wait for.
    pub fn call_by(&self, request: &Request, by: &Caller) -> Answer {
        let answer = match request {
            &Request::Device { minor, action: Action::SuspendIo } => {
                let by = by.clone();
                match self.wait(SLOW, move |engine| engine.suspend(minor, &by).into()) {
                    Answer { code: 0, .. } => self.wait(SLOW, move |engine| engine.flush_disk(minor).into()),
                    refused => refused,
                }
            }
            &Request::Device { minor, action: Action::ResumeIo } => {
                let by = by.clone();
                self.wait(SLOW, move |engine| engine.resume(minor, &by).into())
            }
            Request::Attach { .. } => self.attach(request),
            Request::Down { resource } => self.down(resource),
            Request::Connect { resource, peer, .. } => {
                let (name, has_peer) = (resource.clone(), self.cluster.has_peer(resource, peer));
                // Where it does not answer, the call that follows says so.
                let _ = self.engine.ask(QUICK, move |engine| engine.set_has_peer(&name, has_peer));
                self.ask(request)
            }
            &Request::Device {
                minor,
                action: Action::Resize { size_sectors, assume_peer_has_space, assume_clean },
            } => self.resize(minor, Some(size_sectors), assume_clean, assume_peer_has_space),
            &Request::Detach { minor, force: true } => self.force_off(minor),
            other => self.ask(other),
        };
        if answer.code == 0 {
            self.kept_mut().note(request);
        }
        // A rollback may follow immediately.
        if matches!(
            request,
            Request::Down { .. } | Request::Detach { .. } | Request::Device { action: Action::ResumeIo, .. }
        ) {
            self.revisions.record();
        }
        answer
    }

    pub(crate) fn ask(&self, request: &Request) -> Answer {
        let asked = request.clone();
        self.wait(patience(request), move |engine| engine.call(&asked))
    }

    /// Waits for what a call gives. What something else was in the way of is asked again.
    pub(crate) fn wait(
        &self,
        patience: Duration,
        call: impl Fn(&mut Engine) -> Outcome + Clone + Send + 'static,
    ) -> Answer {
        let end = Instant::now() + patience;
        loop {
            let call = call.clone();
            let asked = self.engine.ask(QUICK, move |engine| {
                let outcome = call(engine);
                engine.note_all();
                outcome
            });
            let reply = match asked {
                Ok(Outcome::Done(answer)) => Reply::Over(answer),
                Ok(Outcome::Again) => Reply::Again,
                Ok(Outcome::Later(told)) => {
                    let left = end.saturating_duration_since(Instant::now());
                    told.recv_timeout(left).unwrap_or_else(|_| Reply::Over(silent()))
                }
                Err(_) => Reply::Over(silent()),
            };
            match reply {
                Reply::Over(answer) => return answer,
                Reply::Again if Instant::now() >= end => return silent(),
                Reply::Again => std::thread::sleep(PAUSE),
            }
        }
    }

    fn attach(&self, request: &Request) -> Answer {
        let Request::Attach { minor, disk, meta_disk, options } = request else { return silent() };
        let (minor, path, options) = (*minor, disk.clone(), options.clone());
        let asked = disk.clone();
        match self.wait(LEGACY, move |engine| engine.may_attach(minor, &asked).into()) {
            Answer { code: 0, .. } => {}
            answer if answer == silent() => {
                let words = format!(
                    "{disk} has not answered the requests of its last use: attach it again when it responds"
                );
                return Refused::new(104, words).at(minor).answer();
            }
            refused => return refused,
        }
        let before = self.kept_mut().disk_bytes.get(&minor).copied();
        let prepared = backing::prepare(&self.registry, disk, meta_disk).or_else(|refused| {
            // It may have grown while nobody used it.
            let grown =
                before.filter(|before| backing::has_grown(&self.registry, disk, *before).unwrap_or_default());
            let Some(before) = grown else { return Err(refused) };
            backing::move_to_end(&self.registry, disk, meta_disk, before)?;
            backing::prepare(&self.registry, disk, meta_disk)
        });
        let attached = prepared.and_then(|mut backing| {
            self.revisions.check(minor, disk, &mut backing.attachment.superblock)?;
            let open_path = backing.file.as_ref().map(|_| self.paths.add(minor, disk)).transpose();
            backing.open_path = open_path.map_err(|e| Refused::new(104, format!("{disk}: {e}")))?;
            self.meet_versions(disk, &mut backing.attachment.superblock);
            self.kept_mut().disk_bytes.insert(minor, backing.disk.geometry().size_bytes);
            let attach = move |engine: &mut Engine| {
                engine.look_at_the_clock();
                let (key, volume) = engine.configure(minor, &options)?;
                engine.attach(key, volume, path, &backing)
            };
            self.engine.ask(QUICK, attach).unwrap_or_else(|e| Err(Refused::new(122, e.to_string())))
        });
        attached.map_or_else(|refused| refused.at(minor).answer(), |()| crate::calls::ok(String::new()))
    }

    /// Takes a device its disk: in order, where that answers soon.
    fn force_off(&self, minor: u32) -> Answer {
        let forced = self.ask(&Request::Detach { minor, force: true });
        let is_gone = || {
            let asked = Request::Detach { minor, force: false };
            self.wait(FORCED, move |engine| engine.call(&asked)) != silent()
        };
        if forced.code != 0 || is_gone() {
            return forced;
        }
        // An engine that is gone has no disk either.
        let _ = self.engine.ask(QUICK, move |engine: &mut Engine| {
            engine.look_at_the_clock();
            engine.let_go_of_disk(minor);
        });
        if is_gone() { forced } else { silent() }
    }

    fn down(&self, name: &str) -> Answer {
        let asked = name.to_owned();
        let devices = match self.engine.ask(QUICK, move |engine| engine.devices_of(&asked)) {
            Ok(Ok((devices, _))) => devices,
            Ok(Err(refused)) => return refused.answer(),
            Err(_) => return silent(),
        };
        let demote = |minor: &u32| self.ask(&Request::Device { minor: *minor, action: Action::Secondary });
        let detach = |minor: &u32| {
            let answer = self.ask(&Request::Detach { minor: *minor, force: false });
            if answer == silent() {
                return hangs(*minor);
            }
            answer
        };
        let name = name.to_owned();
        let leave = || {
            let name = name.clone();
            self.wait(SLOW, move |engine| engine.leave(&name))
        };
        let steps =
            devices.iter().map(demote).chain(std::iter::once_with(leave)).chain(devices.iter().map(detach));
        for answer in steps {
            if answer.code != 0 {
                return answer;
            }
        }
        let forget = move |engine: &mut Engine| {
            let done = engine.forget(&name);
            engine.note_all();
            done
        };
        match self.engine.ask(QUICK, forget) {
            Ok(Ok(())) => crate::calls::ok(String::new()),
            Ok(Err(refused)) => refused.answer(),
            Err(_) => silent(),
        }
    }

    /// Leaves all peers in order, so that none of them freezes or fences because this daemon ends.
    pub fn stand_down(&self, limit: Duration) {
        let end = Instant::now() + limit;
        let names: Vec<String> = self.kept().resources().map(|(name, _)| name.to_owned()).collect();
        // If the engine does not answer, the calls below say so.
        let _ = self.engine.ask(QUICK, Engine::revise_all);
        for name in names {
            let left = end.saturating_duration_since(Instant::now());
            let asked = name.clone();
            let answer = self.wait(left, move |engine| engine.stand_down(&asked));
            if answer.code != 0 {
                tracing::warn!(
                    "drbd {name}: the peer was not told that this node stops: {}",
                    answer.complaint.trim()
                );
            }
        }
        self.revisions.record();
    }

    /// Everything that there is; none where the engine does not answer in time.
    pub fn view(&self) -> Option<Vec<api::Resource>> {
        let view = |engine: &mut Engine| {
            engine.look_at_the_clock();
            engine.view()
        };
        self.engine.ask(QUICK, view).ok()
    }

    /// What happens, for those who listen.
    pub fn news(&self) -> Arc<Log> {
        Arc::clone(&self.news)
    }

    /// Everything that there is, as events, and where those begin that follow.
    pub fn begin_news(&self) -> Option<api::News> {
        let begin = |engine: &mut Engine| {
            engine.look_at_the_clock();
            engine.note_all();
            (engine.news.next(), engine.told.values().cloned().collect::<Vec<_>>())
        };
        let (next, all) = self.engine.ask(QUICK, begin).ok()?;
        let at_us = unix_us();
        let events = all.iter().flat_map(|resource| show::exists(resource, at_us)).collect();
        Some(api::News { next, anew: true, events })
    }

    // What outlives this process.

    pub(crate) fn kept_mut(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What makes the resources what they are.
    pub fn kept(&self) -> Kept {
        self.kept_mut().clone()
    }

    /// Reads the same without a copy. `read` must not block.
    pub fn with_kept<T>(&self, read: impl FnOnce(&Kept) -> T) -> T {
        read(&self.kept_mut())
    }

    /// The next process does not attach the disk of a device.
    pub fn forget_disk(&self, minor: u32) {
        self.kept_mut().note(&Request::Detach { minor, force: true });
    }

    /// Tells a resource what the cluster says of its peer, and waits until that is so: for as long as it takes, since others build on it.
    pub fn heed(&self, resource: &str, word: &Word) {
        let name = resource.to_owned();
        let heed = move |engine: &mut Engine, word: Word| {
            engine.look_at_the_clock();
            engine.find(&name).map(|key| engine.heed(key, word)).is_ok()
        };
        loop {
            let (heed, word) = (heed.clone(), word.clone());
            match self.engine.ask(QUICK, move |engine| heed(engine, word)) {
                // An engine that is gone answers nobody.
                Ok(_) | Err(AskError::Gone) => return,
                Err(AskError::TimedOut) => {
                    tracing::error!("drbd {resource}: the replicator does not hear what the cluster says");
                }
            }
        }
    }

    /// Whether a resource waits for a word of the cluster, and could go on with it.
    pub fn waits_for_word(&self, resource: &str) -> bool {
        let name = resource.to_owned();
        self.engine.ask(QUICK, move |engine| engine.waits_for_word(&name)).unwrap_or_default()
    }

    /// Calls again while something is in the way, for as long as that may be the process before.
    fn call_until(&self, request: &Request, until: Instant) -> Answer {
        loop {
            let answer = self.call(request);
            if answer.code == 0 || Instant::now() >= until {
                return answer;
            }
            std::thread::sleep(PAUSE);
        }
    }

    /// Makes the resources of an earlier process. What cannot be done is said, and the rest is done.
    ///
    /// Who was primary becomes that again once the peer says that it is not, or where the peer was gone before.
    pub fn restore(self: &Arc<Self>, kept: &Kept) -> Vec<String> {
        let until = Instant::now() + LEGACY;
        {
            let mut own = self.kept_mut();
            own.disk_bytes.clone_from(&kept.disk_bytes);
            // The engine takes them when it makes the device and the connection.
            own.suspensions.clone_from(&kept.suspensions);
            own.loans.clone_from(&kept.loans);
        }
        let returns = |minor: u32, peer| {
            let call = move |engine: &mut Engine| engine.return_as_primary(minor, peer);
            self.engine.ask(QUICK, call).map_or_else(
                |_| silent(),
                |done| done.map_or_else(|e| e.answer(), |()| crate::calls::ok(String::new())),
            )
        };
        // Where the cluster says who goes on, nobody is primary before both are the same.
        let asks_cluster = |resource: &str| {
            let fences = |volume: &KeptVolume<'_>| {
                volume.disk.is_some_and(|(.., options)| options.fencing == Fencing::ResourceAndStonith)
            };
            kept.connection(resource).is_some_and(|connection| {
                let two = connection.options.allow_two_primaries || kept.loans.contains_key(resource);
                (two || kept.volumes(resource).iter().any(fences))
                    && self.cluster.has_peer(resource, connection.peer)
            })
        };
        let again = |request: &Request| match request {
            Request::Device { minor, action: Action::Primary { .. } } => {
                self.kept_mut().note(request);
                returns(*minor, Peer::IsToCome)
            }
            Request::NewMinor { resource, minor, .. } => {
                let answer = self.call_until(request, until);
                if kept.is_primary(*minor) && !asks_cluster(resource) {
                    // As soon as it has its disk, users' requests are here again: they wait.
                    returns(*minor, Peer::IsToBeCalled);
                }
                answer
            }
            Request::Connect { resource, .. } => {
                for volume in kept.volumes(resource).iter().filter(|v| kept.is_primary(v.minor)) {
                    if !asks_cluster(resource) {
                        returns(volume.minor, Peer::IsToBeCalled);
                    }
                }
                let request = &without_unknown_digests(request);
                let answer = self.call_until(request, until);
                if !answer.complaint.contains(NO_ADDRESS) {
                    return answer;
                }
                tracing::warn!("drbd {resource}: {}; it is tried again", answer.complaint.trim());
                self.kept_mut().note(request);
                self.call_later(format!("{resource}: its address"), request.clone(), NO_ADDRESS);
                crate::calls::ok(String::new())
            }
            Request::Attach { minor, disk, meta_disk, .. } => {
                let disks = match meta_disk {
                    MetaDisk::Internal => [disk, disk],
                    MetaDisk::Whole(other) | MetaDisk::Indexed(other, _) => [disk, other],
                };
                // Parts that bring them start after this one: there is no use in waiting here.
                if disks.iter().any(|disk| remote::is_name(disk) || backing::is_volume(disk)) {
                    self.attach_again(*minor, request)
                } else {
                    self.call_until(request, until)
                }
            }
            other => self.call_until(other, until),
        };
        // Who comes back as primary asks its peer: there has to be a connection.
        let promotes =
            |request: &&Request| matches!(request, Request::Device { action: Action::Primary { .. }, .. });
        let (last, first): (Vec<_>, Vec<_>) = kept.requests.iter().partition(promotes);
        let answers = first.into_iter().chain(last).map(again);
        answers.filter(|answer| answer.code != 0).map(|answer| answer.complaint.trim().to_owned()).collect()
    }
}

impl Replicator {
    /// Attaches a remote disk or a volume, now or once it is there.
    fn attach_again(self: &Arc<Self>, minor: u32, request: &Request) -> Answer {
        let answer = self.call(request);
        if !answer.complaint.contains(NO_DISK) {
            return answer;
        }
        tracing::warn!("drbd minor {minor}: {}; it is tried again", answer.complaint.trim());
        self.kept_mut().note(request);
        self.call_later(format!("minor {minor}: its disk"), request.clone(), NO_DISK);
        crate::calls::ok(String::new())
    }

    /// Calls until the complaint is not that `what` is `missing`: networks and servers may come after the daemon.
    fn call_later(self: &Arc<Self>, what: String, request: Request, missing: &'static str) {
        let me = Arc::downgrade(self);
        let body = move || {
            loop {
                std::thread::sleep(LATE);
                let Some(me) = me.upgrade() else { return };
                if !me.kept_mut().requests.contains(&request) {
                    // Somebody has decided otherwise.
                    return;
                }
                let answer = me.call(&request);
                if !answer.complaint.contains(missing) {
                    return tracing::info!("drbd {what} is there{}", answer.complaint.trim());
                }
            }
        };
        if let Err(e) = std::thread::Builder::new().name("replica-late".into()).spawn(body) {
            tracing::error!("{e}: what is not there yet needs `drbdadm adjust`");
        }
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        self.news.end();
    }
}

fn patience(request: &Request) -> Duration {
    match request {
        Request::Device { action: Action::WaitConnect { timeout_seconds: 0, .. }, .. } => {
            Duration::from_secs(86_400)
        }
        Request::Device { action: Action::WaitConnect { timeout_seconds, .. }, .. } => {
            Duration::from_secs((*timeout_seconds).into())
        }
        // A handler may have to be run before.
        Request::Device { action: Action::Primary { .. }, .. } => HANDLER,
        _ => SLOW,
    }
}
