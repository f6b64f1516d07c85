//! NBD exports and Ceph images (`remote`).
//!
//! LUNs, replicas and attachments open their remote disks themselves. PVs, however, are found by scanning all devices, so a disk
//! can also be *added*. It then stays in the registry, across daemon restarts, until it is removed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use base::lock;
use control::Failure;
use prometheus_client::encoding::DescriptorEncoder;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::context::NodeContext;
use super::control_request::{ControlRequest, answer, done};
use super::device_users::{RemoteUserFinder, device_name_aliases};
use super::metrics::gauge;
use super::status::{DaemonStatus, Problems};
use super::subsystem::Subsystem;
use super::{attachments, replicas, target, volumes};

/// Returns a list of [`RemoteSummary`].
pub const LIST: &str = "remote.list";
/// Removes the added disk with the given name.
pub const REMOVE: &str = "remote.remove";

const REMOTES_FILE: &str = "/var/lib/plinth/remotes.json";
/// The delay between attempts to open missing disks.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// The subsystem that manages remote disks.
pub struct Remotes;

/// A remote disk that is open, or should be.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoteSummary {
    /// The disk's name.
    pub name: String,
    /// Whether the disk was added, and so stays until it is removed.
    pub added: bool,
    /// `None` if the disk is not open.
    pub size_bytes: Option<u64>,
    /// The error, if the disk does not work.
    pub trouble: Option<String>,
    /// The devices and services that use the disk.
    pub users: Vec<String>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct PersistedRemotes {
    added: BTreeSet<String>,
}

impl state::Stored for PersistedRemotes {
    const VERSION: u32 = 1;
}

#[derive(Default)]
struct RemotesState {
    /// `None` until the file has been read.
    kept: Mutex<Option<PersistedRemotes>>,
    /// The last error of each wanted disk that could not be opened.
    missing: Mutex<BTreeMap<String, String>>,
    is_ending: AtomicBool,
}

impl RemotesState {
    fn added(&self) -> BTreeSet<String> {
        lock(&self.kept).clone().unwrap_or_default().added
    }

    /// Applies `change` and persists the result, and then calls `then` under the same lock.
    fn change(
        &self,
        context: &NodeContext,
        change: impl FnOnce(&mut PersistedRemotes),
        then: impl FnOnce(),
    ) -> Result<(), Failure> {
        let mut kept = lock(&self.kept);
        let unread =
            || Failure::new("remote", format!("{REMOTES_FILE} was not read; `plinth status` says why"));
        let mut next = kept.clone().ok_or_else(unread)?;
        change(&mut next);
        state::write(&context.root.join(REMOTES_FILE), &next, 0o600)
            .map_err(|e| Failure::new("system", e.to_string()))?;
        *kept = Some(next);
        then();
        Ok(())
    }
}

/// The LUNs, file systems, replicas and volumes on a remote disk.
fn users(context: &NodeContext, name: &str) -> Vec<String> {
    let names = device_name_aliases(name.to_owned());
    let mut users = context.state::<target::RunningTarget>().users(&names);
    users.extend(context.state::<gfs2_fs::MountManager>().users(&names));
    users.extend(
        names.iter().flat_map(|name| [replicas::on(context, name), volumes::on(context, name)].concat()),
    );
    users
}

fn all_users(context: &NodeContext, name: &str) -> Vec<String> {
    let attached = attachments::attached(context).map(|attached| attached.list()).unwrap_or_default();
    let attached = attached.into_iter().filter(|a| remote::is_same(&a.name, name));
    attached.map(|a| a.path.display().to_string()).chain(users(context, name)).collect()
}

/// Registers an added disk, replacing an earlier instance that its cluster rejects.
fn register(context: &NodeContext, name: &str, disk: &Arc<remote::RemoteDisk>) {
    attachments::attached(context).iter().for_each(|attached| attached.leave(name));
    if context.registry.get(name).is_some_and(|old| !std::ptr::addr_eq(Arc::as_ptr(&old), Arc::as_ptr(disk)))
    {
        context.registry.remove(name);
    }
    // The disk may already be registered.
    let _ = context.registry.insert(name, Arc::clone(disk) as _);
}

fn add(context: &NodeContext, name: &str) -> Result<Value, Failure> {
    let state = context.state::<RemotesState>();
    let disk = remote::open(name).map_err(|why| Failure::new("no_device", why))?;
    let mut known = state.added().into_iter().chain(context.registry.names());
    if let Some(other) = known.find(|other| other != name && remote::is_same(other, name)) {
        return Err(Failure::new("invalid", format!("{name}: this node has that disk as {other}")));
    }
    state.change(
        context,
        |kept| _ = kept.added.insert(name.to_owned()),
        || register(context, name, &disk),
    )?;
    lock(&state.missing).remove(name);
    Ok(done())
}

fn remove(context: &NodeContext, name: &str) -> Result<Value, Failure> {
    let state = context.state::<RemotesState>();
    let name = state.added().into_iter().find(|added| remote::is_same(added, name)).ok_or_else(|| {
        Failure::new("no_device", format!("{name} was not added; `plinth remote list` shows what was"))
    })?;
    let users = all_users(context, &name);
    if !users.is_empty() {
        return Err(Failure::new(Failure::BUSY, format!("{name} is used by {}", users.join(", "))));
    }
    state.change(context, |kept| _ = kept.added.remove(&name), || drop(context.registry.remove(&name)))?;
    lock(&state.missing).remove(&name);
    Ok(done())
}

fn list(context: &NodeContext) -> Vec<RemoteSummary> {
    let state = context.state::<RemotesState>();
    let (added, missing) = (state.added(), lock(&state.missing).clone());
    let open = remote::all().into_iter().map(|disk| disk.name());
    let others = open.filter(|name| added.iter().all(|other| !remote::is_same(other, name)));
    let line = |name: String| {
        let view = remote::find(&name).map(|disk| disk.view());
        let closed = || Some(missing.get(&name).cloned().unwrap_or_else(|| "it is being opened".into()));
        RemoteSummary {
            added: added.contains(&name),
            size_bytes: view.as_ref().map(|view| view.size_bytes),
            trouble: view.map_or_else(closed, |view| view.trouble),
            users: all_users(context, &name),
            name,
        }
    };
    added.iter().cloned().chain(others).map(line).collect()
}

/// Keeps trying to open missing disks that are added or attached, until the daemon exits.
fn bring_back(context: &Weak<NodeContext>) {
    while let Some(context) = context.upgrade() {
        let (state, attached) = (context.state::<RemotesState>(), attachments::attached(&context));
        let waiting =
            attached.iter().flat_map(|attached| attached.list()).filter(|a| a.waiting).map(|a| a.name);
        let mut wanted: BTreeSet<String> = waiting.filter(|name| remote::is_name(name)).collect();
        wanted.extend(state.added().into_iter().filter(|name| context.registry.get(name).is_none()));
        lock(&state.missing).retain(|name, _| wanted.contains(name));
        for name in wanted {
            let opened = remote::open(&name);
            if state.is_ending.load(Ordering::Relaxed) {
                return;
            }
            match opened {
                Ok(disk) => {
                    let kept = lock(&state.kept);
                    if kept.as_ref().is_some_and(|kept| kept.added.contains(&name)) {
                        register(&context, &name, &disk);
                    }
                    drop(kept);
                    lock(&state.missing).remove(&name);
                    attached.iter().for_each(|attached| drop(attached.came(&name)));
                }
                Err(why) => {
                    let short = why.strip_prefix(&format!("{name}: ")).unwrap_or(&why).to_owned();
                    if lock(&state.missing).insert(name, short).is_none() {
                        tracing::warn!("{why}; it is tried again");
                    }
                }
            }
        }
        drop((context, attached));
        std::thread::sleep(REOPEN_INTERVAL);
        if state.is_ending.load(Ordering::Relaxed) {
            return;
        }
    }
}

impl Subsystem for Remotes {
    fn name(&self) -> &'static str {
        "list of remote disks"
    }

    fn start(&self, context: &Arc<NodeContext>) -> anyhow::Result<()> {
        context.state::<RemoteUserFinder>().0.get_or_init(|| users);
        let state = context.state::<RemotesState>();
        let mut kept = lock(&state.kept);
        if kept.is_none() {
            *kept = Some(state::read(&context.root.join(REMOTES_FILE))?.unwrap_or_default());
            let context = Arc::downgrade(context);
            std::thread::Builder::new().name("remotes".into()).spawn(move || bring_back(&context))?;
        }
        Ok(())
    }

    fn is_running(&self, context: &NodeContext) -> bool {
        lock(&context.state::<RemotesState>().kept).is_some()
    }

    fn operations(&self) -> &'static [&'static str] {
        &["remote."]
    }

    fn views(&self) -> &'static [&'static str] {
        &[LIST]
    }

    fn answer(
        &self,
        context: &Arc<NodeContext>,
        question: &mut ControlRequest<'_>,
    ) -> Result<Value, Failure> {
        match question.op {
            LIST => answer(list(context)),
            remote::ADD => add(context, &question.body::<String>()?),
            REMOVE => remove(context, &question.body::<String>()?),
            _ => Err(question.unknown()),
        }
    }

    fn status(&self, context: &NodeContext, status: &mut DaemonStatus, problems: &mut Problems) {
        for disk in remote::all() {
            let view = disk.view();
            problems.lost.extend(
                view.trouble
                    .iter()
                    .map(|why| problems.subjects.device(&disk.name(), format!("{}: {why}", disk.name()))),
            );
            status.remotes.push(view);
        }
        let missing = lock(&context.state::<RemotesState>().missing).clone();
        problems.missing.extend(
            missing
                .iter()
                .map(|(name, why)| problems.subjects.device(name, format!("{name} is not there: {why}"))),
        );
    }

    fn metrics(&self, context: &NodeContext, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let missing =
            lock(&context.state::<RemotesState>().missing).clone().into_keys().map(|name| (name, 0));
        let mut all: BTreeMap<String, i64> = missing.collect();
        all.extend(remote::all().iter().map(|disk| (disk.name(), i64::from(disk.view().trouble.is_none()))));
        if all.is_empty() {
            return Ok(());
        }
        let rows = all.into_iter().map(|(name, works)| (vec![("device", name)], works));
        gauge(&mut encoder, "remote_up", "Whether an NBD export or an image of Ceph works", rows)
    }

    fn quiesce(&self, context: &NodeContext) {
        context.state::<RemotesState>().is_ending.store(true, Ordering::Relaxed);
    }

    fn ending(&self) -> String {
        "remote disks".into()
    }

    fn stop(&self, _context: &NodeContext, limit: Duration) {
        remote::close_all(limit.min(remote::CLOSE_TIMEOUT));
    }
}
