//! The replies to queries.

use std::collections::{BTreeMap, BTreeSet};

use base::shell_command;
use base::text::escape_unprintable;
use clvm_core::thin::ReadOnlyCause;
use pool_catalog::api::typed::Reply;
use pool_catalog::api::{
    DiskView, GroupView, Identity, ImportState, ImportView, MappingView, MirrorView, MoveState, MoveView,
    Page, PageRequest, PoolDetails, PoolUsage, Query, ScheduleView, SnapshotView, StaleLuns, TransferView,
    TrashView, VolumeTransfer, VolumeView,
};
use pool_catalog::imports::Import;
use pool_catalog::mirrors::{Mirror, MirrorSettings, Receiver};
use pool_catalog::moves::{Move, MoveStage, MoveStatus};
use pool_catalog::{AuditEntry, Grant, PoolError, PoolResult, Snapshot, Volume};

use crate::disk::BLOCK_BYTES;
use crate::fill_level::FillLevel;
use crate::frontend::Frontend;
use crate::label::Label;
use crate::removal::DiskRemover;
use crate::replacement::DiskReplacer;
use crate::space::CountBudget;
use crate::storage::Storage;
use crate::transfers::Transfers;
use crate::trash::TrashPurger;

/// Where hosts reach a pool.
#[derive(Clone)]
struct Endpoints {
    target: String,
    portals: Vec<String>,
    nvme: Option<pool_catalog::api::NvmeView>,
}

impl Endpoints {
    fn of(frontend: &dyn Frontend) -> PoolResult<Endpoints> {
        let (target, portals) = frontend.target()?;

        Ok(Endpoints { target, portals, nvme: frontend.nvme()? })
    }
}

/// Earlier releases stored the text of requests without escaping it.
fn printable(entry: &AuditEntry) -> AuditEntry {
    let caller = escape_unprintable(&entry.caller).into_owned();
    let action = escape_unprintable(&entry.action).into_owned();

    AuditEntry { caller, action, ..*entry }
}

/// Read-only access to the parts that queries describe.
pub(crate) struct Views<'a> {
    pub storage: &'a Storage,
    pub purger: &'a TrashPurger,
    pub replacer: &'a DiskReplacer,
    pub remover: &'a DiskRemover,
    pub transfers: &'a Transfers,
    pub schedule_errors: &'a BTreeMap<String, PoolError>,
    pub fill_levels: &'a [FillLevel; 2],
}

impl Views<'_> {
    fn space_problems(&self) -> Vec<String> {
        let status = self.storage.thin().status();
        let name = self.storage.layout().name();
        let mut problems = Vec::new();
        let is_metadata_full = status.read_only == Some(ReadOnlyCause::Full);

        for (what, (used, total), is_full, level) in [
            ("data", status.data, false, &self.fill_levels[0]),
            ("metadata", status.metadata, is_metadata_full, &self.fill_levels[1]),
        ] {
            let advice = format!(
                "delete snapshots or volumes, add a disk, or enlarge one and run `{}`",
                shell_command!("plinth pool grow {}", name)
            );
            if is_full || used >= total {
                problems
                    .push(format!("its {what} space is full, so writes that need new space fail; {advice}"));
            } else if let Some(percent) = level.warning(used, total) {
                problems.push(format!("its {what} space is {percent}% full; {advice}"));
            }
        }

        let reserved = self.storage.thin().reserved_chunks();
        if reserved > 0 && status.data.0 < status.data.1 && status.data.0 + reserved >= status.data.1 {
            problems.push(format!("all of its free space is reserved, so other volumes cannot get new space; see `plinth volume reserve` and `{}`", shell_command!("plinth pool grow {}", name)));
        }

        problems
    }

    pub fn details(&self) -> PoolDetails {
        let status = self.storage.thin().status();
        let catalog = self.storage.catalog();
        let name = self.storage.layout().name();

        // Whether space is short shows only once the trash is gone.
        let is_purging = self.purger.may_free_space(self.storage) && !self.storage.has_spare_space();
        let mut problems = if is_purging { Vec::new() } else { self.space_problems() };

        problems.extend(self.storage.thin().lost_writes_problem(name));
        problems.extend(
            status.read_only.filter(|cause| *cause != ReadOnlyCause::Full).map(|cause| cause.to_string()),
        );
        problems.extend(
            self.schedule_errors
                .iter()
                .map(|(name, error)| format!("schedule {name} takes no snapshots: {error}")),
        );

        problems.extend(catalog.is_retired.then(|| {
            format!(
                "its deletion was interrupted; run `{}` again",
                shell_command!("plinth pool delete {}", name)
            )
        }));

        let encryption = self.storage.encryption_view();
        if encryption.as_ref().is_some_and(|keys| keys.recovery_key_id.is_none()) {
            problems.push(format!(
                "it has no recovery key, so its data is lost with the nodes' key; run `{}`",
                shell_command!("plinth pool key new-recovery-key {}", name)
            ));
        }

        let usage = PoolUsage {
            size_bytes: status.data.1 * self.storage.thin().chunk_bytes,
            used_bytes: status.data.0 * self.storage.thin().chunk_bytes,
            reserved_bytes: self.storage.thin().reserved_chunks() * self.storage.thin().chunk_bytes,
            provisioned_bytes: catalog
                .volumes
                .values()
                .fold(0, |sum, volume| volume.size_bytes.saturating_add(sum)),
            metadata_bytes: status.metadata.1 * BLOCK_BYTES,
            metadata_used_bytes: status.metadata.0.min(status.metadata.1) * BLOCK_BYTES,
            volumes: catalog.volumes.len() as u64,
            snapshots: catalog.snapshots.len() as u64,
            hosts: catalog.hosts.len() as u64,
            reclaiming: !self.storage.thin().garbage().is_empty()
                || self.storage.thin().pool.pending_discards() > 0
                || self.storage.thin().pool.has_pending_merges(),
            trash_items: catalog.trash.len() as u64,
            keeps_trash: self.storage.has_format_3() && self.storage.has_spare_space(),
            ..PoolUsage::default()
        };

        PoolDetails {
            format: Some(self.storage.labels().first().map_or(1, Label::format)),
            uuid: self.storage.layout().uuid(),
            sector_bytes: self.storage.layout().block_bytes().unwrap_or_default(),
            disks: self
                .storage
                .layout()
                .disk_bytes()
                .into_iter()
                .enumerate()
                .map(|(index, bytes)| self.disk_view(index, bytes))
                .collect(),
            usage,
            encryption,
            disk_removal: self.remover.view(self.storage),
            problems,
            ..PoolDetails::default()
        }
    }

    fn disk_view(&self, index: usize, size_bytes: u64) -> DiskView {
        DiskView {
            size_bytes,
            copied_bytes: self.replacer.position(index).map(|position| position.min(size_bytes)),
            ..DiskView::default()
        }
    }

    pub fn query(&self, query: &Query, grant: &Grant, frontend: &dyn Frontend) -> PoolResult<Reply> {
        let catalog = self.storage.catalog();
        let pool = || self.storage.layout().name().to_owned();
        let budget = &mut CountBudget::new(frontend.now());

        Ok(match query {
            Query::Pool => Reply::Pool(self.details()),
            Query::Volume(name) => Reply::Volume(self.volume_view(
                name,
                catalog.volume(name)?,
                Endpoints::of(frontend)?,
                &frontend.sessions()?,
                budget,
            )?),
            Query::Volumes(page) => {
                Reply::Volumes(self.volume_page(page, |name, _| grant.covers(name), frontend)?)
            }
            Query::LabeledVolumes(selector, page) => {
                let is_selected =
                    |name: &str, volume: &Volume| grant.covers(name) && volume.has_label(selector);
                Reply::LabeledVolumes(self.volume_page(page, is_selected, frontend)?)
            }
            Query::Snapshot(key) => Reply::Snapshot(self.snapshot_view(
                &key.volume,
                &key.name,
                catalog.snapshot(&key.volume, &key.name)?,
                Endpoints::of(frontend)?,
                budget,
            )?),
            Query::Snapshots(volume, page) => {
                let records: Vec<_> = match volume {
                    Some(volume) => catalog.volume(volume).map(|_| catalog.snapshots_of(volume).collect())?,
                    None => catalog.snapshots.iter().collect(),
                };

                let target = Endpoints::of(frontend)?;
                let records = records
                    .into_iter()
                    .filter(|((volume, _), _)| grant.covers(volume))
                    .map(|record @ ((volume, name), _)| (format!("{volume}@{name}"), record));
                Reply::Snapshots(Page::select(records, page, |_, ((volume, name), snapshot)| {
                    self.snapshot_view(volume, name, snapshot, target.clone(), budget)
                })?)
            }
            Query::Schedules(page) => Reply::Schedules(Page::select(
                catalog.schedules.clone().into_iter().filter(|(name, schedule)| {
                    grant.covers(name) && schedule.volumes.iter().all(|volume| grant.covers(volume))
                }),
                page,
                |name, schedule| {
                    let every_seconds = schedule.every_seconds;
                    let keep = schedule.keep;
                    let next_run = schedule.next_run();
                    Ok(ScheduleView {
                        pool: pool(),
                        name: name.to_owned(),
                        version: schedule.revision().version,
                        volumes: schedule.volumes,
                        every_seconds,
                        keep,
                        retention: schedule.retention,
                        next_run,
                        error: self.schedule_errors.get(name).map(ToString::to_string),
                    })
                },
            )?),
            Query::Group(name) => Reply::Group(catalog.group_view(&pool(), name, catalog.group(name)?)),
            Query::Groups(page) => Reply::Groups(self.group_page(page, grant)?),
            Query::Trash(page) => Reply::Trash(self.trash_page(page, grant)?),
            Query::Imports(page) => Reply::Imports(Page::of_imports(self.import_views(), page)?),
            Query::Moves(page) => Reply::Moves(Page::of_moves(self.move_views(), page)?),
            Query::MoveStatus(name) => Reply::MoveStatus(self.move_status(name, frontend)?),
            Query::Mirrors(page) => {
                Reply::Mirrors(Page::of_mirrors(self.mirror_views(frontend.now()), page)?)
            }
            Query::MirrorRecord(name) => Reply::MirrorRecord(catalog.mirrors.get(name).cloned()),
            Query::Hosts => Reply::Hosts(catalog.host_views(&pool(), &frontend.sessions()?, grant)),
            Query::StaleLuns(page) => Reply::StaleLuns(self.stale_luns(page, grant)?),
            Query::Access => Reply::Access(catalog.access_records(grant, self.storage.has_format_2())),
            Query::Identity => Reply::Identity(Identity {
                name: grant.name.clone(),
                role: grant.role,
                is_unrestricted: grant.scope.is_unrestricted(),
                is_superuser: grant.scope.is_superuser,
            }),
            Query::Audit(page) => {
                let records = catalog
                    .audit
                    .iter()
                    .map(|entry| (format!("{:020} {}", entry.sequence, entry.action), entry));
                Reply::Audit(Page::select(records, page, |_, entry| Ok(printable(entry)))?)
            }
        })
    }

    fn volume_page(
        &self,
        page: &PageRequest,
        is_selected: impl Fn(&str, &Volume) -> bool,
        frontend: &dyn Frontend,
    ) -> PoolResult<Page<VolumeView>> {
        let target = Endpoints::of(frontend)?;
        let sessions = frontend.sessions()?;
        let budget = &mut CountBudget::new(frontend.now());
        let selected =
            self.storage.catalog().volumes.iter().filter(|(name, volume)| is_selected(name, volume));

        Page::select(selected.map(|(name, volume)| (name.clone(), volume)), page, |name, volume| {
            self.volume_view(name, volume, target.clone(), &sessions, budget)
        })
    }

    fn group_page(&self, page: &PageRequest, grant: &Grant) -> PoolResult<Page<GroupView>> {
        let catalog = self.storage.catalog();
        let visible = catalog.groups.iter().filter(|(name, group)| {
            grant.covers(name) && group.volumes.iter().all(|volume| grant.covers(volume))
        });

        Page::select(visible.map(|(name, group)| (name.clone(), group)), page, |name, group| {
            Ok(catalog.group_view(self.storage.layout().name(), name, group))
        })
    }

    fn trash_page(&self, page: &PageRequest, grant: &Grant) -> PoolResult<Page<TrashView>> {
        let views = self.storage.catalog().trash_views(self.storage.layout().name());
        let search = page.search.as_deref().unwrap_or_default();
        let selected = views.filter(|view| grant.covers(&view.volume) && view.name().contains(search));

        let page = PageRequest { search: None, ..page.clone() };
        Page::select(selected.map(|view| (format!("{:020}", view.id), view)), &page, |_, view| Ok(view))
    }

    pub fn import_views(&self) -> Vec<ImportView> {
        let view = |(name, import): (&String, &Import)| {
            let receiver = Receiver::Import(name.clone());
            let stored = self.storage.catalog().streams.get(&receiver).map(|stream| stream.position);
            let verified = self.transfers.verified_position(&receiver);

            ImportView {
                pool: self.storage.layout().name().to_owned(),
                volume: name.clone(),
                source: import.source.location.clone(),
                format: import.source.format.clone(),
                wwn: import.identity.as_ref().map(|identity| identity.wwn.clone()),
                live: import.is_live,
                state: match (&import.error, verified) {
                    (Some(_), _) => ImportState::Failed,
                    (None, Some(_)) => ImportState::Verifying,
                    (None, None) => ImportState::Copying,
                },
                position: verified.or(self.transfers.position(&receiver)).or(stored).unwrap_or(0),
                size_bytes: import.header(name).end(),
                error: import.error.clone(),
            }
        };

        self.storage.catalog().imports.iter().map(view).collect()
    }

    pub fn move_views(&self) -> Vec<MoveView> {
        let view = |(name, Move { peer, stage, .. }): (&String, &Move)| {
            let pool = self.storage.layout().name().to_owned();
            let (state, error) = match stage {
                MoveStage::Sending => (MoveState::Copying, None),
                MoveStage::Released => (MoveState::Switching, None),
                MoveStage::Failed(error) => (MoveState::Failed, Some(error.clone())),
                MoveStage::Receiving { .. } => (MoveState::Receiving, None),
            };
            let [from, to] =
                if state == MoveState::Receiving { [peer, &pool] } else { [&pool, peer] }.map(String::clone);

            MoveView { pool, volume: name.clone(), from, to, state, position: 0, size_bytes: 0, error }
        };

        self.storage.catalog().moves.iter().map(view).collect()
    }

    fn move_status(&self, name: &str, frontend: &dyn Frontend) -> PoolResult<MoveStatus> {
        let catalog = self.storage.catalog();
        let volume = catalog.volume(name)?;
        let sessions = frontend.sessions()?;

        Ok(MoveStatus {
            record: catalog.moves.get(name).cloned(),
            volume: catalog.moved_volume(
                name,
                self.storage.exports().wwn(volume.id),
                self.storage.sector_sizes(name)?,
            )?,
            connected: catalog.connected_hosts(volume, &(&sessions | &frontend.leaving_initiators()?)),
            attached: catalog.connected_hosts(volume, &(&sessions & &frontend.lun_use(name)?.initiators)),
        })
    }

    fn volume_transfer(&self, name: &str) -> Option<VolumeTransfer> {
        let catalog = self.storage.catalog();

        match catalog.running_move(name) {
            Some(record) if record.is_outgoing() => Some(VolumeTransfer::Leaving),
            Some(_) => Some(VolumeTransfer::Arriving),
            None => catalog.live_import(name).map(|_| VolumeTransfer::Importing),
        }
    }

    fn stale_luns(&self, page: &PageRequest, grant: &Grant) -> PoolResult<Page<StaleLuns>> {
        // Each Kubernetes node polls for its own initiator, so the others are skipped before the expensive part.
        let search = page.search.as_deref().unwrap_or_default();
        let catalog = self.storage.catalog();
        let records = catalog.list_stale_luns(|initiator| {
            initiator.contains(search)
                && grant.covers(catalog.host_of(initiator).map_or("", |(host, _)| host))
        });

        Page::select(records.into_iter(), page, |initiator, luns| {
            Ok(StaleLuns {
                pool: self.storage.layout().name().to_owned(),
                initiator: initiator.to_owned(),
                host: catalog.host_of(initiator).map(|(name, _)| name.clone()),
                luns,
                sequence: self.storage.sequence(),
            })
        })
    }

    pub fn mirror_views(&self, now: u64) -> Vec<MirrorView> {
        let view = |(name, mirror): (&String, &Mirror)| {
            let (address, every_seconds, keep, bytes_per_second) = match &mirror.settings {
                MirrorSettings::Outgoing(own) => {
                    (own.url.to_string(), own.every_seconds, None, own.bytes_per_second)
                }
                MirrorSettings::Incoming(own) => {
                    (own.listen.to_string(), own.keep_every_seconds, Some(own.keep), 0)
                }
            };

            let receiver = Receiver::Mirror(name.clone());
            let transfer = self.storage.catalog().streams.get(&receiver).map(|stream| TransferView {
                position: self.transfers.position(&receiver).unwrap_or(stream.position),
                size_bytes: stream.header.end(),
                ..TransferView::default()
            });

            MirrorView {
                pool: self.storage.layout().name().to_owned(),
                name: name.clone(),
                revision: mirror.revision(),
                role: mirror.role,
                volumes: mirror.local_volumes(),
                address,
                every_seconds,
                keep,
                bytes_per_second,
                last_copy: mirror.base.as_ref().map(|copy| copy.name.clone()),
                age_seconds: now
                    .saturating_sub(mirror.base.as_ref().map_or(mirror.created, |copy| copy.taken)),
                max_age_seconds: mirror.max_age_seconds,
                transfer,
                last_transfer: None,
                error: None,
                problem: None,
            }
        };
        self.storage.catalog().mirrors.iter().map(view).collect()
    }

    fn volume_view(
        &self,
        name: &str,
        volume: &Volume,
        Endpoints { target, portals, nvme }: Endpoints,
        sessions: &BTreeSet<String>,
        budget: &mut CountBudget,
    ) -> PoolResult<VolumeView> {
        let used_bytes = self.storage.thin().used_bytes(volume.device)?;

        Ok(VolumeView {
            pool: self.storage.layout().name().to_owned(),
            name: name.to_owned(),
            revision: self.storage.catalog().volume_revision(name, volume),
            size_bytes: volume.size_bytes,
            used_bytes,
            exclusive_bytes: self.storage.exclusive_bytes(volume.device, budget)?,
            reserved: self.storage.catalog().reservations.contains(name),
            created: volume.created,
            source: volume.source.clone(),
            limits: volume.limits,
            wwn: volume
                .identity
                .as_ref()
                .map_or_else(|| self.storage.exports().wwn(volume.id), |own| own.wwn.clone()),
            target,
            lun: volume.lun,
            portals,
            nvme: nvme.filter(|_| self.storage.catalog().is_nvme(volume)),
            mappings: self.mapping_views(volume),
            connected: self.storage.catalog().connected_hosts(volume, sessions),
            snapshots: self.storage.catalog().snapshots_of(name).count() as u64,
            labels: volume.extras.labels.clone(),
            written: volume.extras.was_written || used_bytes > 0,
            write_cache: !volume.extras.is_write_through,
            sectors: Some(self.storage.sector_sizes(name)?),
            transfer: self.volume_transfer(name),
        })
    }

    fn mapping_views(&self, volume: &Volume) -> Vec<MappingView> {
        let view = |(host, read_only): (&String, &bool)| MappingView {
            host: host.clone(),
            lun: Some(volume.lun_of(host)),
            read_only: *read_only,
            group: !self.storage.catalog().hosts.contains_key(host),
            chap: self.storage.catalog().members(host).iter().any(|(_, host)| host.secret.is_some()),
        };

        volume.mappings.iter().map(view).collect()
    }

    fn snapshot_view(
        &self,
        volume: &str,
        name: &str,
        snapshot: &Snapshot,
        Endpoints { target, portals, nvme }: Endpoints,
        budget: &mut CountBudget,
    ) -> PoolResult<SnapshotView> {
        let export = self.storage.catalog().snapshot_exports.get(&format!("{volume}@{name}"));

        Ok(SnapshotView {
            pool: self.storage.layout().name().to_owned(),
            volume: volume.to_owned(),
            name: name.to_owned(),
            revision: self.storage.catalog().snapshot_revision(volume, name, snapshot)?,
            size_bytes: snapshot.size_bytes,
            used_bytes: self.storage.thin().used_bytes(snapshot.device)?,
            exclusive_bytes: self.storage.exclusive_bytes(snapshot.device, budget)?,
            created: snapshot.created,
            schedule: snapshot.schedule.clone(),
            locked_until: snapshot.is_locked(budget.now).then_some(snapshot.locked_until),
            wwn: self.storage.exports().wwn(self.storage.catalog().volume(volume)?.id_of(snapshot)),
            target,
            portals,
            nvme: nvme.filter(|_| export.is_some_and(|export| self.storage.catalog().is_nvme(export))),
            mappings: export.map(|export| self.mapping_views(export)).unwrap_or_default(),
        })
    }
}
