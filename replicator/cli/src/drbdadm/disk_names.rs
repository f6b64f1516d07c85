//! Translates between the disks in drbd.conf and their current names, just before a step uses them.
use linux::disks::{self, Bindings};
use replicator_engine::PersistedConfig;
use replicator_engine::local::{BackingDisk, disk_records};
use replicator_formats::conf::MetaDisk;
use replicator_formats::conf::request::ReplicatorRequest;
use tool::{ExitError, Terminal};

use super::DrbdadmContext;
use super::plan::CommandStep;
use crate::daemon_client::{self, RequestFailure};

/// The disks of one step, each with its current name.
pub(super) type StepDisks = Vec<(BackingDisk, String)>;

/// The paths of an attach request, in the order of [`BackingDisk::of`].
fn attached_paths(request: &mut ReplicatorRequest) -> Vec<&mut String> {
    match request {
        ReplicatorRequest::Attach { disk, meta_disk: MetaDisk::Internal, .. } => vec![disk],
        ReplicatorRequest::Attach {
            disk,
            meta_disk: MetaDisk::Dedicated(meta) | MetaDisk::Indexed(meta, _),
            ..
        } => vec![disk, meta],
        _ => Vec::new(),
    }
}

impl DrbdadmContext<'_> {
    fn backing_disks(&self, minor: u32) -> Vec<BackingDisk> {
        let found = self.configuration.resources.iter().find_map(|resource| {
            let volume =
                self.node.host(resource)?.volumes.iter().find(|volume| volume.device.minor == minor)?;
            Some(BackingDisk::of(&resource.name, volume))
        });

        found.unwrap_or_default()
    }

    /// Puts the disks' current names into a step that opens them.
    pub(super) fn resolve_disks(&self, step: &mut CommandStep) -> Result<StepDisks, ExitError> {
        let minor = step.minor();
        let (args, paths) = match step {
            CommandStep::Meta(args) => (args, Vec::new()),
            CommandStep::Node(args, request) if matches!(**request, ReplicatorRequest::Attach { .. }) => {
                (args, attached_paths(request))
            }
            _ => return Ok(Vec::new()),
        };

        let mut resolved = StepDisks::new();
        for disk in minor.into_iter().flat_map(|minor| self.backing_disks(minor)) {
            let current = match self.command.name {
                "create-md" => disk.check_replaceable(self.root).map(|()| disk.path.clone())?,
                _ => disk.resolve(self.root).map_err(|error| error.to_string())?,
            };

            if !self.arguments.dry_run
                && matches!(self.command.name, "up" | "attach" | "adjust" | "adjust-with-progress")
            {
                disk.reclaim(self.root, &current);
            }
            resolved.push((disk, current));
        }

        for word in args.iter_mut().chain(paths) {
            if let Some((_, current)) = resolved.iter().find(|(disk, _)| disk.path == *word) {
                word.clone_from(current);
            }
        }
        Ok(resolved)
    }

    /// Updates the disks' bindings after a step has succeeded.
    pub(super) fn record_disks(&self, step: &CommandStep, disks: &StepDisks, t: &mut Terminal<'_>) {
        for (disk, current) in disks.iter().filter(|_| !self.arguments.dry_run) {
            let result = match (step, self.command.name) {
                (CommandStep::Node(..), _) | (_, "create-md") => disk.bind(self.root, current),
                (_, "wipe-md") => disks::release(self.root, &|user| *user == disk.user),
                _ => Ok(()),
            };

            if let Err(error) = result {
                t.print_stderr(&format!("drbdadm: cannot record the identity of {current}: {error}\n"));
            }
        }
    }

    /// After an attach, lets the configuration file decide how long the disk is guarded, if that file can be read again.
    pub(super) fn update_disk_record(
        &self,
        request: &ReplicatorRequest,
        t: &mut Terminal<'_>,
    ) -> Result<(), RequestFailure> {
        if self.arguments.configuration.as_deref() == Some("-") {
            return daemon_client::guard_attached_disks(request, t);
        }

        if let ReplicatorRequest::Attach { disk, .. } = request
            && let Err(error) = disk_records::forget_disk(self.root, disk)
        {
            t.print_stderr(&format!("drbdadm: {disk} stays guarded until its metadata is wiped: {error}\n"));
        }
        Ok(())
    }

    /// Gives attached disks their names from drbd.conf, so that `adjust` does not detach a disk that was only renamed.
    pub(super) fn restore_configured_names(&self, persisted: &mut PersistedConfig) -> Result<(), ExitError> {
        for request in &mut persisted.requests {
            let ReplicatorRequest::Attach { minor, .. } = *request else { continue };

            for (attached, disk) in attached_paths(request).into_iter().zip(self.backing_disks(minor)) {
                let may_be_renamed = *attached != disk.path
                    && disks::is_kernel_name(attached)
                    && disks::is_kernel_name(&disk.path);

                if may_be_renamed
                    && disk.is_bound(&Bindings::load(self.root).map_err(|error| error.to_string())?)
                {
                    *attached = disk.path;
                }
            }
        }
        Ok(())
    }
}
