//! The remote disks of this process.
//!
//! A disk is opened by a thread of its own, which may never come back; whoever asks meanwhile waits for the same one. It begins once the
//! disk's last life is over, so that nothing of that lands over what the next one writes.

use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use base::lock;
use block::Losses;

use crate::Disk;
use crate::name::Address;

/// How long [`open`] takes at most.
pub const OPEN_WAIT: Duration = Duration::from_secs(10);
/// What [`close_all`] should be given.
pub const CLOSE_WAIT: Duration = Duration::from_secs(5);
/// For so long a server that was silent is not waited for again: a daemon with many disks of it starts in one wait.
const SILENCE: Duration = Duration::from_secs(3);
/// After [`hurry`], for sessions to be cut, and for a server to come back.
const GRACE: Duration = Duration::from_secs(2);
/// Each has threads of its own.
const DISKS_MAX: usize = 256;

/// Something that happens once, and can be waited for.
struct Once<T>(Mutex<Option<T>>, Condvar);

type Outcome = Once<Result<Arc<Disk>, (io::ErrorKind, String)>>;

/// Goes with a disk's threads, and says when they are done.
struct Life(Arc<Once<()>>);

struct Entry {
    disk: Address,
    open: Weak<Disk>,
    /// Those who wait have it, and the thread that opens: a disk that comes too late for all is closed again.
    attempt: Weak<Outcome>,
    end: Arc<Once<()>>,
    losses: Arc<Losses>,
    silent_at: Option<Instant>,
}

static TABLE: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

impl<T: Clone> Once<T> {
    fn new(value: Option<T>) -> Arc<Once<T>> {
        Arc::new(Once(Mutex::new(value), Condvar::new()))
    }

    fn set(&self, value: T) {
        *lock(&self.0) = Some(value);
        self.1.notify_all();
    }

    fn wait(&self, limit: Duration) -> Option<T> {
        let waited = self.1.wait_timeout_while(lock(&self.0), limit, |value| value.is_none());
        waited.unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    fn is_set(&self) -> bool {
        lock(&self.0).is_some()
    }
}

impl Drop for Life {
    fn drop(&mut self) {
        self.0.set(());
    }
}

impl Entry {
    fn is_silent(&self) -> bool {
        self.silent_at.is_some_and(|at| at.elapsed() < SILENCE)
    }

    fn matters(&self) -> bool {
        !self.end.is_set()
            || self.attempt.strong_count() > 0
            || self.losses.pending().is_some()
            || self.is_silent()
    }

    fn begin(&mut self, name: &str, address: Address) -> io::Result<Arc<Outcome>> {
        let (outcome, end) = (Once::new(None), Once::new(None));
        // One that is open and not given out again is refused by its cluster.
        let before = (self.open.strong_count() == 0).then(|| Arc::clone(&self.end));
        let (name, losses, told) = (name.to_owned(), Arc::clone(&self.losses), Arc::clone(&outcome));
        let life = Box::new(Life(Arc::clone(&end)));
        std::thread::Builder::new().name("remote-open".into()).spawn(move || {
            while before.as_ref().is_some_and(|before| before.wait(OPEN_WAIT).is_none()) {}
            let opened = Disk::connect(&name, &address, losses, life);
            if let Ok(disk) = &opened {
                tracing::info!("{name} is open");
                let key = address.disk();
                lock(&TABLE).iter_mut().filter(|e| e.disk == key).for_each(|e| e.open = Arc::downgrade(disk));
            }
            told.set(opened.map_err(|e| (e.kind(), e.to_string())));
        })?;
        (self.open, self.attempt, self.end) = (Weak::new(), Arc::downgrade(&outcome), end);
        Ok(outcome)
    }
}

/// The disk called `name`: the one that is open, or else it is opened. An error begins with the name.
pub fn open(name: &str) -> Result<Arc<Disk>, String> {
    let address = Address::of(name)?;
    let (key, failed) = (address.disk(), |why: &dyn std::fmt::Display| format!("{name}: {why}"));
    let mut table = lock(&TABLE);
    table.retain(Entry::matters);
    let known = table.iter().position(|entry| entry.disk == key);
    if let Some(disk) = known.and_then(|at| table[at].open.upgrade()).filter(|disk| !disk.is_over()) {
        disk.call(name);
        return Ok(disk);
    }
    if table.iter().any(|entry| entry.disk.is_beside(&key) && entry.is_silent()) {
        return Err(failed(&"its server did not answer a moment ago"));
    }
    if known.is_none() && table.len() >= DISKS_MAX {
        return Err(failed(&format_args!("a process has {DISKS_MAX} remote disks at most")));
    }
    let at = known.unwrap_or(table.len());
    if known.is_none() {
        let (open, attempt, end) = (Weak::new(), Weak::new(), Once::new(Some(())));
        table.push(Entry { disk: key.clone(), open, attempt, end, losses: Arc::default(), silent_at: None });
    }
    let outcome = match table[at].attempt.upgrade().filter(|outcome| !outcome.is_set()) {
        Some(outcome) => outcome,
        None => table[at].begin(name, address).map_err(|e| failed(&e))?,
    };
    drop(table);
    let late = || Err((io::ErrorKind::TimedOut, format!("no answer within {} s", OPEN_WAIT.as_secs())));
    let (kind, why) = match outcome.wait(OPEN_WAIT).unwrap_or_else(late) {
        Ok(disk) => {
            disk.call(name);
            return Ok(disk);
        }
        Err(failure) => failure,
    };
    if kind == io::ErrorKind::TimedOut {
        lock(&TABLE).iter_mut().filter(|e| e.disk == key).for_each(|e| e.silent_at = Some(Instant::now()));
    }
    Err(failed(&why))
}

/// The disk called `name`, where it is open.
pub fn find(name: &str) -> Option<Arc<Disk>> {
    let key = Address::of(name).ok()?.disk();
    lock(&TABLE).iter().find(|entry| entry.disk == key)?.open.upgrade()
}

/// All that are open.
pub fn all() -> Vec<Arc<Disk>> {
    lock(&TABLE).iter().filter_map(|entry| entry.open.upgrade()).collect()
}

/// For a process that begins to end, and whose users hear of no errors any more: disks that do not work are closed, so that nobody waits for
/// their requests.
pub fn hurry() {
    let body = || {
        std::thread::sleep(GRACE);
        while lock(&TABLE).iter().any(|entry| !entry.end.is_set()) {
            all().iter().filter(|disk| disk.view().trouble.is_some()).for_each(|disk| disk.close());
            std::thread::sleep(GRACE / 8);
        }
    };
    if !all().is_empty()
        && let Err(e) = std::thread::Builder::new().name("remote-end".into()).spawn(body)
    {
        tracing::error!("{e}: requests to remote disks are waited for until their timeouts");
    }
}

/// For the end of a process: has all disks flushed and their locks given back, and waits for that, `limit` at most. The next client of an
/// image would else wait until the cluster has missed this one.
pub fn close_all(limit: Duration) {
    all().iter().for_each(|disk| disk.close());
    wait_for(limit, |_| true);
}

/// Waits until the disks are closed that nobody has any more, `limit` at most: a server may take one client at a time.
pub fn wait_closed(limit: Duration) {
    wait_for(limit, |entry| entry.open.strong_count() == 0);
}

fn wait_for(limit: Duration, is_closing: fn(&Entry) -> bool) {
    let until = Instant::now() + limit;
    let is_meant =
        |entry: &&Entry| is_closing(entry) && entry.attempt.upgrade().is_none_or(|outcome| outcome.is_set());
    let ends: Vec<_> = lock(&TABLE).iter().filter(is_meant).map(|entry| Arc::clone(&entry.end)).collect();
    if ends.iter().any(|end| end.wait(until.saturating_duration_since(Instant::now())).is_none()) {
        tracing::warn!("a remote disk was not closed within {} s", limit.as_secs());
    }
}
