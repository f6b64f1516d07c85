//! An open pool with its disk, target and mirrors, and the execution of commands.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pool_catalog::api::{Command, Outcome, Page, PoolActivity, PoolDetails, Query, typed};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::operations::{LATEST_FORMAT, PoolDefinition, PoolKind, PoolRequest};
use pool_store::layout::{self, DiskContents};
use pool_store::{Frontend, OpenPool, to_reply};
use scrub::{Allocation, IntegrityAction};
use serde_json::Value;
use target_control::service_targets::ServiceTargetOp;

use crate::disk_names;
use crate::disks::PoolDisk;
use crate::frontend::TargetFrontend;
use crate::host::PoolHost;
use crate::integrity::PoolIntegrity;
use crate::mirrors::{Listeners, Mirrors};
use crate::worker::{PoolWorker, TICK_INTERVAL, released};

/// The LVM metadata is updated once edits pause for a tick, and otherwise after this time.
const LVM_UPDATE_DELAY_MAX: Duration = Duration::from_secs(10);

fn node_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

pub(crate) struct ServedPool {
    name: String,
    mirrors: Mirrors,
    pub target: TargetFrontend,
    pub pool: OpenPool,
    pub disk: Rc<PoolDisk>,
    integrity: PoolIntegrity,
    service: pool_store::Service,
    last_edit: Instant,
    last_lvm_update: Instant,
    pub maintenance_error: Option<PoolError>,
}

impl ServedPool {
    pub fn open(
        host: &Arc<dyn PoolHost>,
        worker: &Arc<PoolWorker>,
        listeners: &Arc<Listeners>,
    ) -> PoolResult<ServedPool> {
        let config = &worker.config;
        let mut current = config.definition.clone();
        current.device = disk_names::resolve(
            host.root(),
            &disk_names::user(&current),
            &current.device,
            config.uuid.as_deref(),
        )?;

        let PoolDefinition { name, device, kind, .. } = &current;
        let disk = match kind {
            PoolKind::Local => PoolDisk::open_local(&**host, device),
            PoolKind::Replicated => PoolDisk::open_replica(&**host, device),
            PoolKind::Shared => PoolDisk::open_shared(&**host, device)
                .and_then(|disk| config.check_lease(&**host).map(|()| disk)),
            PoolKind::Released => Err(released(name)),
        }?;
        let mut joins_cluster = false;
        match layout::probe(&*disk)? {
            DiskContents::Claimed(uuid) if config.uuid.as_ref() == Some(&uuid) => {
                disk.format(name, &uuid, config.format.unwrap_or(LATEST_FORMAT))?;
            }
            DiskContents::Pool { is_clustered: true, .. } if !kind.is_clustered() => {
                return Err(ErrorKind::Storage.error(format!("{device} belongs to a cluster")));
            }
            DiskContents::Pool { name: found, uuid, is_clustered }
                if found == *name && config.uuid.as_ref().is_none_or(|own| *own == uuid) =>
            {
                joins_cluster = kind.is_clustered() && !is_clustered;
            }
            _ => {
                return Err(ErrorKind::Storage
                    .error(format!("{device} does not hold this pool, or its label is corrupt")));
            }
        }
        disk_names::bind(host.root(), &config.definition, device);

        let (integrity, disk) = PoolIntegrity::open(&**host, &current, disk, Some(Arc::clone(worker)))?;
        if joins_cluster {
            layout::set_clustered(&*disk, true, tool::time::now())?;
        }

        let mut target = TargetFrontend::create(Arc::clone(host), config.clone())?;
        let pool = OpenPool::open(Arc::clone(&disk.device), Rc::clone(&disk) as _, &mut target)?;

        let portals =
            config.portals.iter().take(crate::import::PORTALS_MAX).map(|portal| portal.address.to_string());
        let mut served = ServedPool {
            service: pool_store::Service {
                target: current.target.clone(),
                portals: portals.collect(),
                node: node_name(),
            },
            name: name.clone(),
            mirrors: Mirrors::new(Arc::clone(worker), Arc::clone(listeners)),
            integrity,
            target,
            pool,
            disk,
            last_edit: Instant::now(),
            last_lvm_update: Instant::now(),
            maintenance_error: None,
        };
        served.announce_layout()?;
        served.target.open().map(|()| served)
    }

    fn announce_layout(&mut self) -> PoolResult {
        self.pool.record_service(self.service.clone())?;
        self.integrity.follow(&*self.target.host, self.pool.label().map(|label| &label.checksums));
        Ok(())
    }

    pub fn allocation(&self, from: u64) -> PoolResult<Allocation> {
        self.target.check_lease()?;
        let (used, end) = self.pool.allocation(from, Allocation::RANGES_MAX)?;

        Ok(Allocation { used, end, total_bytes: self.pool.details().usage.used_bytes })
    }

    fn upgrade(&mut self, is_dry_run: bool) -> PoolResult<bool> {
        if self.pool.label().is_none() {
            self.integrity.check_upgrade(&*self.target.host)?;
        }

        let changed = self.pool.upgrade(is_dry_run, &mut self.target)?;
        if !is_dry_run {
            self.announce_layout()?;
        }
        Ok(changed)
    }

    /// Tells the pool about the damage that scrubs and reads have found.
    fn handle_damage(&mut self) -> PoolResult {
        match self.integrity.perform(&*self.target.host, IntegrityAction::Status) {
            Ok(status) => self.pool.handle_damage(&status.damaged, &mut self.target),
            // A shared disk has no checksums, and the replicator reports its own failures.
            Err(_) => Ok(()),
        }
    }

    pub fn close(self) {
        drop(self.target);
        self.pool.fence();
    }

    pub fn details(&self) -> PoolDetails {
        let mut details = self.pool.details();
        details
            .problems
            .extend(self.maintenance_error.iter().map(|error| format!("its background work fails: {error}")));
        details.problems.extend(self.target.pinned_hosts_problem());
        details.mirrors = self.mirrors.describe(self.pool.mirror_views(self.target.now()));
        details.problems.extend(details.mirrors.iter().filter_map(|mirror| mirror.problem.clone()));
        if let Some(status) = self.integrity.local_status() {
            details.problems.extend(status.problems("pool", &self.name));
            details.integrity =
                status.local.map(|disk| [disk.bad_blocks, disk.damaged_bytes, disk.last_scrub.unwrap_or(0)]);
        }
        details
    }

    /// Does the periodic work. Returns whether space remains to be reclaimed.
    pub fn maintain(&mut self) -> PoolResult<bool> {
        self.mirrors.reconcile(self.pool.catalog());
        let repaired = self.handle_damage();
        self.pool.tick(&mut self.target)?;
        let is_reclaiming = self.pool.reclaim()?;
        if self.last_edit.elapsed() >= TICK_INTERVAL || self.last_lvm_update.elapsed() >= LVM_UPDATE_DELAY_MAX
        {
            self.last_lvm_update = Instant::now();
            if self.pool.update_lvm_metadata(&mut self.target)? {
                self.target.delete_orphaned_reservations(&self.pool);
            }
        }
        repaired.map(|()| is_reclaiming)
    }

    pub fn execute(
        &mut self,
        PoolRequest { pool: name, caller, command }: &PoolRequest,
    ) -> PoolResult<Value> {
        self.target.check_lease().and_then(|()| self.pool.check())?;
        let caller = self.pool.catalog().authorize(caller, command.required_role())?;
        match command {
            Command::Query(Query::Pool) => {
                let mut details =
                    PoolDetails { node: node_name(), portals: self.target.target()?.1, ..self.details() };
                details
                    .problems
                    .extend(self.target.address_problems().chain(self.target.replication_problem()));
                if matches!(self.integrity, PoolIntegrity::Replicated(_)) {
                    let status = self.integrity.perform(&*self.target.host, IntegrityAction::Status);
                    details.problems.extend(status.iter().flat_map(|status| status.problems("pool", name)));
                }
                to_reply::<typed::Pool>(details)
            }
            Command::Query(Query::Mirrors(page)) => {
                to_reply::<typed::Mirrors>(Page::of_mirrors(self.details().mirrors, page)?)
            }
            Command::SyncMirror(request) => {
                to_reply::<typed::SyncMirror>(self.mirrors.sync(self.pool.catalog(), request)?)
            }
            Command::Integrity(action) => {
                // Damage that the pool can repair must not show in the result of a scrub.
                self.maintenance_error = self.handle_damage().err();

                let action =
                    serde_json::from_value(action.clone()).map_err(|e| ErrorKind::Invalid.error(e))?;
                serde_json::to_value(self.integrity.perform(&*self.target.host, action)?)
                    .map_err(|e| ErrorKind::Storage.error(e))
            }
            Command::LocateDamage(search) => {
                to_reply::<typed::LocateDamage>(self.pool.locate_damage(search)?)
            }
            Command::Query(query) => self.pool.query(query, &self.target),
            Command::Check(edit) => to_reply::<typed::Check>(Outcome {
                changed: !self.pool.plan(edit, &mut self.target)?.changes.is_empty(),
            }),
            Command::Edit(edit) => {
                let changed = self.pool.edit(edit, Some(&caller), &mut self.target)?;
                if changed {
                    tracing::info!(pool = %name, %caller, action = %edit, "changed the pool");
                    self.last_edit = Instant::now();
                    self.mirrors.reconcile(self.pool.catalog());
                }
                to_reply::<typed::Edit>(Outcome { changed })
            }
            Command::Activity => {
                let [disk, peer] = self
                    .target
                    .replica_timing()
                    .unwrap_or_else(|| [self.disk.timer.read(), Default::default()]);
                to_reply::<typed::Activity>(PoolActivity {
                    node: node_name(),
                    disk,
                    peer,
                    volumes: self.target.volume_activity()?,
                })
            }
            Command::CheckUnreserved => {
                self.target.check_unreserved().and_then(to_reply::<typed::CheckUnreserved>)
            }
            Command::Upgrade(is_dry_run) => {
                to_reply::<typed::Upgrade>(Outcome { changed: self.upgrade(*is_dry_run)? })
            }
            Command::Grow => {
                self.disk
                    .device
                    .refresh()
                    .map_err(|e| ErrorKind::Storage.error(format!("cannot read the disk's size: {e}")))?;
                self.integrity.extend(self.disk.usable_bytes())?;
                let changed = self.pool.grow(self.disk.usable_bytes(), &mut self.target)?;
                to_reply::<typed::Grow>(Outcome { changed })
            }
            Command::Disconnect(host) => {
                tracing::info!(pool = %name, %caller, ?host, "disconnecting a host");
                let members = self.pool.catalog().members(host);
                let initiators = members.iter().flat_map(|(_, host)| host.initiators.clone()).collect();
                self.target.serve(&ServiceTargetOp::Disconnect(initiators))?;
                to_reply::<typed::Disconnect>(Outcome { changed: !members.is_empty() })
            }
        }
    }
}
