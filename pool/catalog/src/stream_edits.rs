//! The rules for receiving a stream, whose sender is not trusted.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::check_limit;
use crate::mirrors::{
    COPY_PREFIX, MIRRORS_MAX, Mirror, MirrorCopy, MirrorRole, MirrorSettings, PartialStream, Receiver,
};
use crate::stream::{Completion, StreamHeader, TransferScope, invalid};
use crate::transaction::Planner;
use crate::{
    Catalog, Change, ErrorKind, Limits, PoolResult, SNAPSHOTS_MAX, SectorSizes, Snapshot, VOLUMES_MAX,
    Volume, VolumeExtras, names,
};

impl Mirror {
    /// Fails unless this site receives.
    pub fn check_receiving(role: MirrorRole) -> PoolResult {
        if role.is_receiving() {
            return Ok(());
        }
        Err(ErrorKind::Refused.error("the copy was promoted, so it accepts no more data; use `plinth mirror failback` or `plinth mirror delete`"))
    }

    fn check_stream(&self, header: &StreamHeader, partial: Option<&PartialStream>) -> PoolResult {
        Mirror::check_receiving(self.role)?;
        let newest = self.copies().last().map(|copy| &copy.name);

        // The sender of the partial stream has shown that it has the newest copy.
        let is_resent =
            header.is_full() && partial.is_some_and(|partial| partial.header.snapshot == header.snapshot);
        // A volume without a base has joined, or has left and joined again.
        let mut bases =
            header.volumes.iter().filter_map(|volume| Some((&volume.name, &volume.base.as_ref()?.0)));
        let continues = is_resent
            || header.is_full() == newest.is_none()
                && bases.all(|(volume, base)| Some(base) == newest && self.volumes.contains(volume));

        // The first site may have added or removed volumes. In a failback, the other site may not know that.
        if self.role == MirrorRole::FailingBack
            && !self.volumes.is_empty()
            && let Some(volume) = header.names().difference(&self.volumes).next()
        {
            return Err(ErrorKind::Refused.error(format!(
                "volume {volume} has left the mirror at the first site; run `plinth mirror remove` at the promoted site too"
            )));
        }

        let has_other_volumes = self.role == MirrorRole::HandingBack && self.volumes != header.names();
        let has_diverged = self.role != MirrorRole::FailingBack && !continues;
        if has_other_volumes || has_diverged {
            return Err(ErrorKind::Refused.error(
                "the mirror holds a copy that its source lacks; to keep the source's data, accept a new mirror with --prefix; to replace it, promote the copy and fail back",
            ));
        }

        if header.snapshot.starts_with(COPY_PREFIX) {
            Ok(())
        } else {
            Err(invalid("its snapshot is not a mirror's"))
        }
    }

    fn add_copy(&mut self, header: &StreamHeader, completion: Completion, now: u64) {
        let copy = MirrorCopy { name: header.snapshot.clone(), taken: header.taken.min(now), stored: now };
        self.volumes.extend(header.names());
        self.base = Some(copy.clone());
        self.pending = None;

        match &self.settings {
            MirrorSettings::Incoming(settings) => {
                let is_history_due = self
                    .history
                    .last()
                    .is_none_or(|last| now >= last.stored.saturating_add(settings.keep_every_seconds));
                if is_history_due {
                    self.history.push(copy);
                    self.history.drain(..self.history.len().saturating_sub(settings.keep as usize));
                }

                self.volumes = header.names();
                self.role = MirrorRole::Destination;
                self.max_age_seconds = completion.max_age_seconds;
            }
            MirrorSettings::Outgoing(_) if completion.is_final => self.role = MirrorRole::Source,
            MirrorSettings::Outgoing(_) => {}
        }
    }
}

impl Catalog {
    /// Fails if the next copy of a mirror would be refused because it has these further volumes.
    pub fn check_new_mirror_volumes(&self, mirror: &Mirror, volumes: &[String]) -> PoolResult {
        Mirror::check_receiving(mirror.role)?;
        check_limit(self.volumes.len() + volumes.len(), VOLUMES_MAX, "volumes in the pool")?;

        for volume in volumes.iter().filter(|volume| !mirror.volumes.contains(*volume)) {
            let name = mirror.local_name(volume);
            names::check("volume", &name)?;

            if self.volumes.contains_key(&name) {
                return Err(
                    ErrorKind::Exists.error(format!("volume {name} already exists; rename or delete it"))
                );
            }
        }

        Ok(())
    }
}

impl Planner<'_> {
    /// Checks that a stream may be stored now, and returns the local names of its volumes.
    fn stream_targets(&self, scope: &TransferScope, header: &StreamHeader) -> PoolResult<Vec<String>> {
        let catalog = self.catalog;
        header.check()?;

        let (targets, new, may_repeat, advice): (Vec<String>, BTreeSet<String>, _, _) = match scope {
            TransferScope::Mirror(name, _) => {
                let mirror = catalog.mirror(name)?;
                mirror.check_stream(header, catalog.streams.get(&scope.receiver()?))?;

                let targets = header.volumes.iter().map(|volume| mirror.local_name(&volume.name)).collect();
                let is_failing_back = mirror.role == MirrorRole::FailingBack;
                let advice = match (is_failing_back, mirror.volumes.is_empty()) {
                    (true, _) => "clone and delete it, or cancel with `plinth mirror delete`",
                    (false, true) => "delete it, or use `plinth mirror accept --prefix`",
                    (false, false) => "rename or delete it",
                };
                let new =
                    (&header.names() - &mirror.volumes).iter().map(|name| mirror.local_name(name)).collect();
                (targets, new, is_failing_back, advice)
            }
            TransferScope::Restore { volume, is_new, .. } if header.volumes.len() == 1 => (
                vec![volume.clone()],
                is_new.then(|| volume.clone()).into_iter().collect(),
                true,
                "omit --create to replace it",
            ),
            TransferScope::Import(volume) => {
                Self::streamed_import(catalog, volume, header)?;
                return Ok(vec![volume.clone()]);
            }
            TransferScope::Move(volume, ticket) => {
                self.check_moved_snapshot(volume, *ticket, header)?;
                return Ok(vec![volume.clone()]);
            }
            _ => return Err(invalid("expected one volume")),
        };

        if catalog.is_retired {
            return Err(ErrorKind::Refused.error("the pool is being deleted"));
        }

        check_limit(catalog.volumes.len() + new.len(), VOLUMES_MAX, "volumes in the pool")?;
        check_limit(catalog.snapshots.len() + targets.len(), SNAPSHOTS_MAX, "snapshots in the pool")?;

        for (name, volume) in targets.iter().zip(&header.volumes) {
            names::check("volume", name)?;
            if !new.contains(name) {
                catalog.volume(name)?;
                self.check_received_sectors(name, header.block_bytes)?;
            } else if catalog.volumes.contains_key(name) {
                return Err(ErrorKind::Exists.error(format!("volume {name} already exists; {advice}")));
            }

            if catalog.snapshot_id(name, &header.snapshot).is_ok_and(|id| id != volume.id || !may_repeat) {
                return Err(ErrorKind::Exists.error(format!(
                    "snapshot {name}@{} already exists with other contents; delete it, or use another volume",
                    header.snapshot
                )));
            }
        }

        Ok(targets)
    }

    pub(crate) fn begin_stream(&mut self, scope: &TransferScope, header: &StreamHeader) -> PoolResult {
        let catalog = self.catalog;
        let receiver = scope.receiver()?;
        let targets = self.stream_targets(scope, header)?;

        match receiver {
            Receiver::Mirror(_) | Receiver::Import(_) | Receiver::Move(_)
                if catalog.streams.get(&receiver).is_some_and(|stream| stream.header == *header) =>
            {
                return Ok(());
            }
            Receiver::Mirror(_) | Receiver::Import(_) | Receiver::Move(_) => {}
            Receiver::Restore(_) => {
                check_limit(catalog.streams.len() + 1, 2 * MIRRORS_MAX, "unfinished transfers")?;
            }
        }

        let mut devices = Vec::new();
        let is_hidden = |(name, _): &(&String, _)| {
            catalog.live_import(name).is_none() || !matches!(scope, TransferScope::Import(_))
        };
        for (name, volume) in targets.iter().zip(&header.volumes).filter(is_hidden) {
            let origin = volume.base.as_ref().map(|(base, id)| {
                let found = catalog.identified_snapshot(name, base, *id).filter(|found| found.size_bytes <= volume.size_bytes);
                found.map(|found| found.device).ok_or_else(|| {
                    ErrorKind::Refused.error(format!("these are the changes since snapshot {base}, but volume {name} has no such snapshot with the same contents; restore that backup first"))
                })
            });
            devices.push(self.new_device(origin.transpose()?));
        }

        self.change(Change::Stream(
            receiver,
            Some(PartialStream { header: header.clone(), devices, position: 0 }),
        ));
        Ok(())
    }

    pub(crate) fn abort_stream(&mut self, receiver: Receiver) {
        if self.catalog.streams.contains_key(&receiver) {
            self.change(Change::Stream(receiver, None));
        }
    }

    pub(crate) fn commit_stream(&mut self, scope: &TransferScope, completion: Completion) -> PoolResult {
        let catalog = self.catalog;
        let receiver = scope.receiver()?;
        let now = self.context.now;
        let PartialStream { header, devices, .. } =
            catalog.streams.get(&receiver).ok_or_else(|| invalid("it has not begun"))?;

        let targets = self.stream_targets(scope, header)?;
        for ((name, volume), received) in targets.into_iter().zip(&header.volumes).zip(devices) {
            let device = self.new_device(Some(*received));
            let size_bytes = volume.size_bytes;
            let record = if let Some(old) = catalog.volumes.get(&name) {
                self.discard_contents(&name);
                let record = self.shut_out_device_holders(&name, old);
                Volume { device, size_bytes: old.size_bytes.max(size_bytes), ..record }
            } else {
                let id = self.context.entropy.next_u64();
                self.store_sectors(id, SectorSizes::with_logical(header.block_bytes));
                Volume {
                    id,
                    device,
                    size_bytes,
                    created: now,
                    source: None,
                    limits: Limits::default(),
                    lun: 0,
                    mappings: BTreeMap::new(),
                    extras: VolumeExtras::default(),
                    identity: None,
                }
            };
            self.put_volume(&name, record);

            let key = (name, header.snapshot.clone());
            if let Some(old) = catalog.snapshots.get(&key) {
                // The old device may be damaged, and the next incremental stream would build on it. But a stream can claim any ID, so
                // it must not replace what is locked.
                if !old.is_locked(now) {
                    self.change(Change::Snapshot(key, Some(Snapshot { device: *received, ..old.clone() })));
                }
            } else {
                let created = header.taken.min(now);
                let sequence = self.context.sequence;
                self.change(Change::ReceivedId(key.clone(), Some(volume.id)));
                self.change(Change::Snapshot(
                    key,
                    Some(Snapshot {
                        device: *received,
                        size_bytes,
                        created,
                        sequence,
                        schedule: None,
                        locked_until: 0,
                    }),
                ));
            }
        }

        if let Receiver::Mirror(name) = &receiver {
            let mut mirror = catalog.mirror(name)?.clone();
            mirror.add_copy(header, completion, now);
            self.put_mirror(name, mirror);
        }

        self.abort_stream(receiver);
        Ok(())
    }
}
