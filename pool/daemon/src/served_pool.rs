//! An open pool with its disk, target and mirrors, and the execution of commands.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use pool_catalog::api::{Command, Outcome, Page, PoolActivity, PoolDetails, Query, typed};
use pool_catalog::{ErrorKind, PoolError, PoolResult};
use pool_client::operations::{PoolDefinition, PoolKind, PoolRequest};
use pool_store::layout::{self, DiskContents};
use pool_store::{Frontend, OpenPool, to_reply};
use scrub::IntegrityAction;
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
        match layout::probe(&*disk)? {
            DiskContents::Claimed(uuid) if config.uuid.as_ref() == Some(&uuid) => disk.format(name, &uuid)?,
            DiskContents::Pool { is_clustered: true, .. } if !kind.is_clustered() => {
                return Err(ErrorKind::Storage.error(format!("{device} belongs to a cluster")));
            }
            DiskContents::Pool { name: found, uuid, is_clustered }
                if found == *name && config.uuid.as_ref().is_none_or(|own| *own == uuid) =>
            {
                if kind.is_clustered() && !is_clustered {
                    layout::mark_clustered(&*disk, tool::time::now())?;
                }
            }
            _ => {
                return Err(ErrorKind::Storage
                    .error(format!("{device} does not hold this pool, or its label is corrupt")));
            }
        }
        disk_names::bind(host.root(), &config.definition, device);

        let (integrity, disk) = PoolIntegrity::open(&**host, &current, disk)?;
        let mut target = TargetFrontend::create(Arc::clone(host), config.clone())?;
        let pool = OpenPool::open(Arc::clone(&disk.device), Rc::clone(&disk) as _, &mut target)?;
        target.open()?;
        Ok(ServedPool {
            name: name.clone(),
            mirrors: Mirrors::new(Arc::clone(worker), Arc::clone(listeners)),
            integrity,
            target,
            pool,
            disk,
            last_edit: Instant::now(),
            last_lvm_update: Instant::now(),
            maintenance_error: None,
        })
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
        self.pool.tick(&mut self.target)?;
        let is_reclaiming = self.pool.reclaim()?;
        if self.last_edit.elapsed() >= TICK_INTERVAL || self.last_lvm_update.elapsed() >= LVM_UPDATE_DELAY_MAX
        {
            self.last_lvm_update = Instant::now();
            if self.pool.update_lvm_metadata(&mut self.target)? {
                self.target.delete_orphaned_reservations(&self.pool);
            }
        }
        Ok(is_reclaiming)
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
                to_reply::<typed::Integrity>(self.integrity.perform(&*self.target.host, *action)?)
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
