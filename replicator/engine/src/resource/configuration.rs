//! Changes a resource's volumes and options, and passes them to the state machine.

use base::invariant::{Checked, require};
use replicator_core::peer::state_rules::FencingPolicy;
use replicator_formats::conf::options::{DiskOptions, ResourceOptions};
use replicator_formats::conf::request::OptionChanges;
use replicator_formats::ondisk::SECTOR_BYTES;
use replicator_formats::wire::Algorithm;

use super::{Context, SharedState, VolumeParts};
use crate::disk::DiskPolicy;
use crate::error_code;
use crate::options::{invalid_option, request_timeout, volume_config, write_ordering_name};
use crate::reply::RequestRefusal;
use crate::volume::VolumeState;

impl SharedState {
    /// Passes all options to the state machine.
    pub fn configure(&mut self) {
        let guarded = self.is_guarded();
        let net = self.net.as_ref().map(|net| &net.options);
        self.machine.set_peer_request_timeout(net.and_then(request_timeout));

        for (volume, _) in self.volumes.values_mut() {
            let mut config = volume_config(volume.number, &volume.options, &self.options, net);
            if guarded {
                // Override drbd.conf. Otherwise, both nodes would continue and their data would diverge.
                config.rules.fencing = FencingPolicy::ResourceAndStonith;
            }
            volume.write_ordering = write_ordering_name(config.ordering);
            self.machine.configure(config);
        }
    }

    /// Updates the negotiated parameters from the current options, if a connection is configured.
    pub fn update_negotiated_params(&mut self) {
        if let Some(net) = &self.net {
            let options = &net.options;
            let digests =
                (Algorithm::from_name(&options.csums_alg), Algorithm::from_name(&options.verify_alg));
            self.machine.update_negotiated_params(
                net.protocol(),
                options.allow_two_primaries,
                net.policies(),
                digests,
            );
        }
    }
}

impl Context<'_> {
    /// Adds a diskless volume, and announces it to a connected peer.
    pub fn add_volume(&mut self, number: u16, minor: u32) -> Result<(), RequestRefusal> {
        let resource = &mut *self.resource;
        resource.machine.add(volume_config(number, &DiskOptions::default(), &resource.options, None));

        let mut staleness = self.env.revocations.saved_staleness(minor);
        staleness.data = self.env.stale_peers.restore(minor, (&resource.name, number), staleness.data);
        resource.machine.restore_staleness(number, staleness);

        let volume = VolumeState::register(self.env, &mut resource.machine, number, minor)?;
        resource.volumes.insert(number, (volume, VolumeParts::default()));
        resource.configure();
        self.with_state_machine(|m, cx| m.announce_volume(cx, number));

        Ok(())
    }

    /// Deletes a diskless volume.
    pub fn remove_volume(&mut self, number: u16) -> Checked {
        self.resource.machine.remove_volume(number);
        let (volume, _) = require(self.resource.volumes.remove(&number), "a volume is deleted once")?;
        volume.unregister(self.env);

        Ok(())
    }

    /// Applies new disk options to a volume.
    pub fn set_disk_options(&mut self, number: u16, options: &DiskOptions) -> Checked {
        let volume = self.volume(number)?.volume;
        volume.options = options.clone();
        if let Some(disk) = &volume.disk {
            disk.configure(DiskPolicy::of(options));
        }

        let object = format!("block drbd{}", volume.minor);
        self.resource.configure();
        self.env.ineffective_options.log(&object, options.differences_from(&DiskOptions::default()));

        self.env.needs_resync_order_check = true;
        if options.resync_after.is_some() {
            self.env.resync_order.enable();
        }
        self.env.resources_to_poll.push(self.resource.key());

        Ok(())
    }

    pub fn change_disk_options(
        &mut self,
        number: u16,
        changes: &OptionChanges,
    ) -> Result<(), RequestRefusal> {
        let volume = self.volume(number)?.volume;
        let minor = volume.minor;
        if volume.disk.is_none() {
            return Err(RequestRefusal::no_disk().at(minor));
        }

        let mut options = volume.options.clone();
        options.apply(changes).map_err(|e| invalid_option(e).at(minor))?;
        if options.al_extents != volume.options.al_extents {
            tracing::warn!(minor, al_extents = %options.al_extents, "the new al-extents takes effect at the next attach");
        }

        let was_guarded = self.resource.is_guarded();
        self.set_disk_options(number, &options)?;
        if self.resource.is_guarded() != was_guarded {
            self.apply_guard();
        }

        Ok(())
    }

    pub fn change_resource_options(&mut self, changes: &OptionChanges) -> Result<(), RequestRefusal> {
        let resource = &mut *self.resource;
        let old_mask = resource.options.cpu_mask.clone();
        resource.options.apply(changes).map_err(invalid_option)?;
        resource.configure();

        let name = resource.name.as_str();
        if resource.options.cpu_mask != old_mask {
            tracing::warn!(resource = name, "the new cpu-mask takes effect after `plinth restart`");
        }
        let set = resource.options.differences_from(&ResourceOptions::default());
        self.env.ineffective_options.log(&format!("drbd {name}"), set);

        Ok(())
    }

    /// Limits a device to this many sectors of its disks; 0 means no limit.
    pub fn set_size_limit(&mut self, number: u16, sectors: u64, capacity: u64) -> Result<(), RequestRefusal> {
        let device =
            self.resource.machine.geometry(number).map_or(0, |geometry| geometry.size_bytes / SECTOR_BYTES);
        if sectors > capacity {
            let message =
                format!("--size: {sectors} sectors exceeds the disk's capacity of {capacity} sectors");
            return Err(RequestRefusal::new(error_code::DISK_TOO_SMALL, message));
        }
        if sectors != 0 && sectors < device {
            let message = format!("--size: cannot shrink the device from {device} to {sectors} sectors");
            return Err(RequestRefusal::new(error_code::DISK_TOO_SMALL, message));
        }

        self.volume(number)?.volume.options.size_sectors = sectors;
        self.resource.configure();

        Ok(())
    }

    /// Persists the temporary allowance for two primaries, or its absence, for the next process.
    pub fn persist_dual_primary_grant(&self) {
        let grant = self.resource.net.as_ref().and_then(|net| net.temporary_grant.clone());
        let all = &mut self.env.persisted_config().dual_primary_grants;

        match grant {
            Some(grant) => drop(all.insert(self.resource.name.clone(), grant)),
            None => drop(all.remove(&self.resource.name)),
        }
    }
}
