//! An open pool with its disk, target and mirrors, and the execution of commands.

mod access;
mod disks;
mod kept_state;
mod keys;
mod removal;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use ha_cluster::node::Release;
use pool_api::operations::{PoolKind, PoolRequest};
use pool_api::procedures::Share;
use pool_catalog::api::typed::Reply;
use pool_catalog::api::{Command, Edit, Outcome, Page, PoolActivity, PoolDetails, Query, Timing};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_store::{Frontend, OpenPool, Service};
use replicator_formats::wire::DiskState;
use runtime::health;
use scrub::{Allocation, IntegrityAction};
use target_config::service_targets::ServiceTargetOp;

use self::access::AccessFollower;
use crate::copies::{self, Copies};
use crate::frontend::TargetFrontend;
use crate::host::PoolHost;
use crate::import::OpenDisk;
use crate::members::{Member, Members};
use crate::mirrors::{Listeners, Mirrors};
use crate::router::Router;
use crate::subsystems::NvmeService;
use crate::watch::PoolWatch;
use crate::worker::{PoolWorker, TICK_INTERVAL};

/// The LVM metadata is updated once edits pause for a tick, and otherwise after this time.
const LVM_UPDATE_DELAY_MAX: Duration = Duration::from_secs(10);

fn node_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// A disk of a single-host pool that is being copied.
struct Replacement {
    index: usize,
    new: Member,
    /// Whether the background copy has finished, or why it has failed.
    progress: PoolResult<bool>,
    is_complete: bool,
}

pub(crate) struct ServedPool {
    name: String,
    worker: Arc<PoolWorker>,
    router: Arc<Router>,
    mirrors: Mirrors,
    copies: Copies,
    watch: PoolWatch,
    /// The counters at the last observation, which the metrics read without waiting for this thread.
    activity: Option<Arc<PoolActivity>>,
    pub target: TargetFrontend,
    pub pool: OpenPool,
    access: AccessFollower,
    members: Members,
    replacement: Option<Replacement>,
    last_edit: Instant,
    last_lvm_update: Instant,
    /// When the labels' generation last advanced, and the states of the replicated disks then.
    last_generation: Instant,
    disk_states: Vec<[DiskState; 2]>,
    needs_reopening: bool,
    pub maintenance_error: Option<PoolError>,
}

impl ServedPool {
    pub fn open(
        host: &Arc<dyn PoolHost>,
        worker: &Arc<PoolWorker>,
        listeners: &Arc<Listeners>,
        router: &Arc<Router>,
        nvme: &Arc<NvmeService>,
        first: (usize, OpenDisk),
        is_adopted: bool,
    ) -> PoolResult<ServedPool> {
        let config = worker.config();
        let mut members = Members::open(host, worker, first)?;
        let mut target = TargetFrontend::create(
            Arc::clone(host),
            Arc::clone(router),
            Arc::clone(nvme),
            config.clone(),
            worker.keeper(),
        )?;

        // Another host may see the same disk, and must be able to find out that it is in use.
        let is_local_disk =
            config.definition.kind == PoolKind::Local && members.first().path.starts_with("/dev/");
        let mut portals = if is_local_disk {
            target.target()?.1
        } else {
            config.portals.iter().map(|portal| portal.address.to_string()).collect()
        };
        portals.truncate(crate::claims::PORTALS_MAX);

        let service = Service { target: config.definition.target.clone(), portals, node: node_name() };
        let pool = OpenPool::open(members.disk_set()?, service, &mut target)?;
        target.removed_device = removal::removed_device(&pool);
        let disk_states = target.disk_states();
        members.follow(&**host, pool.labels());
        worker.is_encrypted.store(pool.key_slots().is_ok(), Ordering::Relaxed);

        let mut served = ServedPool {
            watch: PoolWatch::start(host, router, &config, pool.details().uuid)?,
            activity: None,
            access: AccessFollower::new(host.access_store(), &config.definition.name, &pool),
            name: config.definition.name,
            worker: Arc::clone(worker),
            router: Arc::clone(router),
            mirrors: Mirrors::new(Arc::clone(worker), Arc::clone(listeners)),
            copies: Copies::new(host.root().clone(), worker.name().to_owned()),
            target,
            pool,
            members,
            replacement: None,
            last_edit: Instant::now(),
            last_lvm_update: Instant::now(),
            last_generation: Instant::now(),
            disk_states,
            needs_reopening: false,
            maintenance_error: None,
        };

        served.start_keeping(is_adopted)?;
        served.start_following(is_adopted || worker.is_foreign.load(Ordering::Relaxed))?;
        worker.is_foreign.store(false, Ordering::Relaxed);

        served.target.open(served.pool.catalog())?;

        // The volume of a live import cannot be read without its process.
        served.reconcile();
        Ok(served)
    }

    /// Fails if the pool must be closed and opened again.
    pub fn check(&self) -> PoolResult {
        self.pool.check()?;
        if self.needs_reopening {
            return Err(ErrorKind::Unavailable.error("its disks have changed"));
        }

        self.target.check_incarnation()
    }

    pub fn allocation(&self, index: usize, from: u64) -> PoolResult<Allocation> {
        self.target.check_lease()?;
        if index >= self.members.0.len() {
            return Err(ErrorKind::NotFound.error("the disk was removed"));
        }

        let (used, end) = self.pool.allocation(index, from, Allocation::RANGES_MAX)?;

        Ok(Allocation {
            used,
            end,
            total_bytes: self.pool.details().usage.used_bytes / self.members.0.len() as u64,
        })
    }

    /// Tells the pool about the damage that scrubs and reads have found.
    fn handle_damage(&mut self) -> PoolResult {
        match self.members.perform(&*self.target.host, IntegrityAction::Status) {
            Ok(status) => self.pool.handle_damage(&status.damaged, &mut self.target),
            // A shared disk may have no checksums, and the replicator reports its own failures.
            Err(_) => Ok(()),
        }
    }

    /// Stops serving. After an orderly stop, the labels tell a clone of a replicated disk that lacks any write.
    pub fn close(mut self, is_orderly: bool) {
        let host = Arc::clone(&self.target.host);
        let config = self.worker.config();
        let removed_device = self.target.removed_device.clone();
        let is_in_sync = || {
            let states =
                crate::frontend::health::disk_states(&*host, &config.definition, removed_device.as_ref());
            !states.is_empty() && states.iter().all(|pair| *pair == [DiskState::UpToDate; 2])
        };
        let has_lease = is_orderly && self.target.check_lease().is_ok();

        self.pool.stop_waiting_for_space();
        if let Err(error) = self.pool.check().map_or(Ok(()), |()| self.pool.end_holds(&mut self.target)) {
            tracing::warn!(pool = %self.name, %error, "cannot update the LUN of a volume that is being moved");
        }

        // The target waits for its commands, which may need the process of a live import.
        drop(self.target);
        drop(self.copies);
        self.pool.fence();

        // Other programs do not read the write log.
        if has_lease && let Err(error) = self.pool.flush() {
            tracing::warn!(pool = %self.worker.name(), %error, "cannot empty the write log; the next start replays it");
        }

        if has_lease
            && is_in_sync()
            && let Err(error) = self.pool.write_final_labels(is_in_sync)
        {
            tracing::warn!(pool = %self.worker.name(), %error, "cannot write the pool's labels");
        }
    }

    /// Closes the target, and stores what the pool's next host needs. After a failure, the next tick reopens the pool if necessary.
    pub fn hand_over(&mut self) -> PoolResult {
        // Another pool could then overwrite the disks.
        self.pool.catalog().check_unlocked(self.target.now(), "its pool cannot be exported")?;

        if let Some(name) =
            self.pool.catalog().moves.keys().find(|name| self.pool.catalog().running_move(name).is_some())
        {
            return Err(
                ErrorKind::InUse.error(format!("volume {name} is being moved; see `plinth volume moves`"))
            );
        }

        self.pool.stop_waiting_for_space();
        let state = self.target.hand_over(&self.pool)?;
        self.pool.store_handover(state, true)
    }

    /// Makes the mirrors' connections and the processes of imports and moves match the catalog.
    fn reconcile(&mut self) {
        self.mirrors.reconcile(self.pool.catalog());

        for failure in self.copies.reconcile(self.pool.catalog(), &mut self.target.sources) {
            // Without that record, the work is tried again.
            self.maintenance_error = self.pool.edit(&Edit::Transfer(failure), None, &mut self.target).err();
        }
    }

    /// Does a step of copying a disk, or of freeing or counting space. Returns whether more remains.
    pub fn work_in_background(&mut self) -> PoolResult<bool> {
        let is_copying = self.continue_replacement() | self.continue_removal()?;

        Ok(self.pool.work_in_background(self.target.now())? || is_copying)
    }

    /// Reports the progress of the disks to the health verdict. A replica does that itself.
    pub fn report_progress(&self) {
        for member in self.members.0.iter().filter(|_| !self.target.is_replicated()) {
            member.disk.timer.ages.report(&self.name, &member.path);
        }
    }

    fn write_timing(&self) -> Timing {
        let mut sum = Timing::default();
        for member in &self.members.0 {
            let disk = member.disk.timer.read();
            sum.count += disk.count;
            sum.nanoseconds += disk.nanoseconds;
        }

        sum
    }

    fn read_activity(&mut self) -> PoolResult<PoolActivity> {
        let [disk, peer] =
            self.target.replica_timing().unwrap_or_else(|| [self.write_timing(), Timing::default()]);
        let sessions = self.target.session_views()?;
        let luns = Vec::from_iter(self.target.lun_activity()?);

        let volumes = self.target.volume_activity(&luns);
        let hosts = self.watch.observe_hosts(
            self.pool.catalog(),
            &sessions,
            &self.target.nvme_paths(),
            luns.iter().map(|(_, lun)| lun),
        );
        Ok(PoolActivity { node: node_name(), disk, peer, volumes, hosts })
    }

    fn observe(&mut self) {
        if self.watch.take_turn() {
            self.watch.observe_keys(self.pool.details().encryption);
            self.watch.observe_usage(self.target.now(), &self.pool.details().usage);

            // It fails only if the target has closed, which the next tick handles.
            self.activity = self.read_activity().ok().map(Arc::new);
        }
    }

    pub fn details(&self) -> PoolDetails {
        let mut details = self.pool.details();
        if let Some(error) = &self.maintenance_error {
            details.problems.push(format!("its background work fails: {error}"));
        }
        details.problems.extend(self.target.pinned_hosts_problem());
        details.problems.extend(self.target.nvme_problems());
        details.problems.extend(self.replacement_problem());
        details
            .problems
            .extend(details.disk_removal.as_ref().and_then(|view| removal::problem(&self.name, view)));
        details.problems.extend(self.access.problems());
        details.problems.extend(self.members.io_problems());
        details.activity.clone_from(&self.activity);
        self.watch.describe(&mut details);

        let volumes = self.pool.catalog().volumes.iter();
        details.share_summaries = volumes.filter_map(|(name, volume)| Share::summary(name, volume)).collect();

        for (view, member) in details.disks.iter_mut().zip(&self.members.0) {
            view.device.clone_from(&member.path);
        }

        details.mirrors = self.mirrors.describe(self.pool.mirror_views(self.target.now()));
        details.problems.extend(details.mirrors.iter().filter_map(|mirror| mirror.problem.clone()));

        details.problems.extend(
            self.copies.describe_imports(self.pool.import_views()).iter().filter_map(copies::import_problem),
        );
        details.problems.extend(
            self.copies.describe_moves(self.pool.move_views()).iter().filter_map(copies::move_problem),
        );
        details.problems.extend(self.mirrors.move_problem());

        if let Some(status) = self.members.local_status() {
            details.problems.extend(status.problems("pool", &self.name));
            details.integrity =
                status.local.map(|disk| [disk.bad_blocks, disk.damaged_bytes, disk.last_scrub.unwrap_or(0)]);
        }
        details
    }

    /// Does the periodic work. Returns whether background work remains.
    pub fn maintain(&mut self) -> PoolResult<bool> {
        self.reconcile();
        self.observe();

        // The details report a failure of the pool, and the node reports that it is not current.
        drop(self.update_access());

        // A node with release 0.4 could no longer take the pool over, even if it is only rebooting now.
        if !self.worker.config().definition.kind.is_clustered()
            || self.pool.has_grown_metadata()
            || self.router.all_nodes_run(Release::V0_5)
        {
            self.pool.allow_metadata_growth();
        } else {
            self.pool.suspend_metadata_growth();
        }

        // A failed repair is reported last, so that it does not hold up the other work.
        let repaired = self.handle_damage().and(self.finish_recovery());
        let kept = self.keep(target_engine::KeptState::Fences);
        let ticked = self.pool.tick(&mut self.target).and_then(|()| self.advance_generation());

        // Writes may be waiting for the trash to be purged.
        let is_busy = self.work_in_background();
        let is_busy = ticked.and(is_busy)?;

        let is_lvm_update_due = self.last_edit.elapsed() >= TICK_INTERVAL
            || self.last_lvm_update.elapsed() >= LVM_UPDATE_DELAY_MAX;
        if is_lvm_update_due {
            self.last_lvm_update = Instant::now();
            if self.pool.update_lvm_metadata(&mut self.target)? {
                self.target.delete_orphaned_reservations(&self.pool);
                self.pool.drop_orphaned_reservations()?;
            }
        }

        repaired.and(kept).map(|()| is_busy)
    }

    pub fn execute(&mut self, request: &PoolRequest) -> PoolResult<Reply> {
        self.target.check_lease()?;
        self.pool.check()?;

        let directory = self.admit(request)?;
        if let (Some(_), Command::Edit(Edit::Access(edit))) = (&directory, request.command.unconditional()) {
            return self.change_directory(request, edit);
        }

        let reply = self.perform(request)?;
        self.review_access(request.command.unconditional())?;

        Ok(match (reply, directory) {
            (Reply::Hosts(hosts), Some(directory)) => Reply::Hosts(directory.with_revisions(hosts)),
            (reply, _) => reply,
        })
    }

    fn perform(&mut self, PoolRequest { pool: name, caller, command }: &PoolRequest) -> PoolResult<Reply> {
        let grant = self.pool.catalog().authorize(caller, command, self.target.now())?;
        let caller = base::text::escape_unprintable(&grant.name);

        Ok(match command.unconditional() {
            Command::If(..) => {
                base::invariant::require(None, "an unconditional command has no preconditions")?
            }
            Command::Query(Query::Pool) => {
                let mut details = PoolDetails {
                    node: node_name(),
                    portals: self.target.target()?.1,
                    nvme: self.target.nvme()?,
                    ..self.details()
                };
                details.problems.extend(self.worker.stall(&health::verdict(), &details));
                details.problems.extend(self.target.address_problems());

                if self.worker.config().definition.kind == PoolKind::Replicated {
                    self.target.describe_replica(&mut details);
                    if let Ok(status) = self.members.perform(&*self.target.host, IntegrityAction::Status) {
                        details.problems.extend(status.problems("pool", name));
                    }
                }

                Reply::Pool(details)
            }
            Command::Query(Query::Mirrors(page)) => {
                Reply::Mirrors(Page::of_mirrors(self.details().mirrors, page)?)
            }
            Command::Query(Query::Imports(page)) => Reply::Imports(Page::of_imports(
                self.copies.describe_imports(self.pool.import_views()),
                page,
            )?),
            Command::Query(Query::Moves(page)) => {
                Reply::Moves(Page::of_moves(self.copies.describe_moves(self.pool.move_views()), page)?)
            }
            Command::SyncMirror(request) => {
                Reply::SyncMirror(self.mirrors.sync(self.pool.catalog(), request)?)
            }
            Command::Integrity(action) => {
                // Damage that the pool can repair must not show in the result of a scrub.
                self.maintenance_error = self.handle_damage().err();

                let has_accepted = *action == IntegrityAction::Accept && self.pool.accept_lost_writes()?;
                let status = match self.members.perform(&*self.target.host, *action) {
                    // A pool can lose writes while its checksums are off.
                    Err(error) if has_accepted && error.kind == ErrorKind::Refused => {
                        self.members.perform(&*self.target.host, IntegrityAction::Status)
                    }
                    result => result,
                };

                Reply::Integrity(status?)
            }
            Command::LocateDamage(search) => Reply::LocateDamage(self.pool.locate_damage(search)?),
            Command::Query(query) => self.pool.query(query, &grant, &self.target)?,
            Command::Check(edit) => {
                let transaction = self.pool.plan(edit, &mut self.target)?;
                Reply::Check(Outcome { changed: !transaction.changes.is_empty() })
            }
            Command::Edit(edit) => {
                let changed = self.pool.edit(edit, Some(&caller), &mut self.target)?;
                if changed {
                    tracing::info!(pool = %name, %caller, action = %edit, "changed the pool");
                    self.last_edit = Instant::now();
                    self.reconcile();
                }

                Reply::Edit(Outcome { changed })
            }
            Command::Activity => {
                let mut activity = self.read_activity()?;
                activity.volumes.retain(|name, _| grant.covers(name));
                activity.hosts.retain(|name, _| grant.covers(name));

                Reply::Activity(activity)
            }
            Command::UpdateAccess => Reply::UpdateAccess(()),
            Command::CheckUnreserved => self.target.check_unreserved().map(Reply::CheckUnreserved)?,
            Command::Upgrade(is_dry_run) => Reply::Upgrade(Outcome { changed: self.upgrade(*is_dry_run)? }),
            Command::Grow => Reply::Grow(Outcome { changed: self.grow()? }),
            Command::Disks(change) => Reply::Disks(Outcome { changed: self.change_disks(change, &caller)? }),
            Command::Key(change) => Reply::Key(self.change_key(change, &caller)?),
            Command::Disconnect(host) => {
                tracing::info!(pool = %name, %caller, ?host, "disconnecting a host");
                self.pool.stop_waiting_for_space();
                self.pool.end_holds(&mut self.target)?;

                let members = self.pool.catalog().members(host);
                let initiators = members.iter().flat_map(|(_, host)| host.initiators.clone()).collect();
                self.target.serve(&ServiceTargetOp::Disconnect(initiators))?;

                Reply::Disconnect(Outcome { changed: !members.is_empty() })
            }
        })
    }
}
