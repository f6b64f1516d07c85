//! Selects the local resources and volumes that a command acts on.

use replicator_formats::conf::{HostSection, ResourceSection, VolumeSection};
use tool::ExitError;

use super::DrbdadmContext;
use super::command::CommandScope;

/// A resource and its selected volumes.
#[derive(Clone, Debug)]
pub(super) struct SelectedResource<'c> {
    pub resource: &'c ResourceSection,
    /// This host's section.
    pub local_host: &'c HostSection,
    pub volumes: Vec<&'c VolumeSection>,
}

impl<'j> DrbdadmContext<'j> {
    /// This host's resources: the stacked ones with `-S`, and all others without it.
    pub fn all(&self) -> Vec<SelectedResource<'j>> {
        let local =
            self.configuration.resources.iter().filter_map(|resource| self.select_all_volumes(resource));
        local.filter(|selected| self.node.is_stacked(selected.resource) == self.arguments.stacked).collect()
    }

    fn select_all_volumes(&self, resource: &'j ResourceSection) -> Option<SelectedResource<'j>> {
        let local_host = self.node.host(resource)?;
        Some(SelectedResource { resource, local_host, volumes: local_host.volumes.iter().collect() })
    }

    /// The resources and volumes named on the command line.
    pub fn selected_resources(&self) -> Result<Vec<SelectedResource<'j>>, ExitError> {
        let names = &self.arguments.names;
        if self.command.scope == CommandScope::File
            || (self.command.scope == CommandScope::AnyResources && names.is_empty())
        {
            return Ok(self.all());
        }

        if names.is_empty() {
            return Err(format!("{} needs a resource name, or all", self.command.name).into());
        }
        if names.iter().any(|name| name == "all") {
            return self.select_all_or_error();
        }

        names.iter().map(|name| self.select_by_name(name)).collect()
    }

    fn select_all_or_error(&self) -> Result<Vec<SelectedResource<'j>>, ExitError> {
        let all = self.all();
        if !all.is_empty() {
            return Ok(all);
        }

        let host_name = self.node.name;
        Err(match self.configuration.resources.is_empty() {
            true => format!("{} has no resources", self.configuration.file).into(),
            false if self.arguments.stacked => format!("no resource is stacked on {host_name}").into(),
            false => {
                let hosts = self.configuration.resources.iter().flat_map(|r| &r.hosts).flat_map(|host| {
                    match &host.identity {
                        replicator_formats::conf::HostIdentity::Names(names) => names.as_slice(),
                        _ => &[],
                    }
                });

                let hint = base::nearest(host_name, hosts.map(String::as_str))
                    .map_or(String::new(), |near| format!("; did you mean {near}?"));
                format!("no resource has a section for this host ({host_name}){hint}").into()
            }
        })
    }

    fn select_by_name(&self, name: &str) -> Result<SelectedResource<'j>, ExitError> {
        let command = self.command.name;
        let name = &self.without_peer(name)?;
        let minor = name.strip_prefix("minor-").and_then(|minor| minor.parse::<u32>().ok());
        let selected = match minor {
            Some(minor) => {
                self.configuration.resources.iter().filter_map(|r| self.select_all_volumes(r)).find_map(
                    |mut whole| {
                        whole.volumes.retain(|volume| volume.device.minor == minor);
                        (!whole.volumes.is_empty()).then_some((whole, true))
                    },
                )
            }
            None => self.by_name(name),
        };

        let Some((selected, is_volume)) = selected else { return Err(self.unknown_name_error(name)) };
        let resource = &selected.resource.name;

        match self.command.scope {
            CommandScope::Resources | CommandScope::AnyResources if is_volume => {
                return Err(format!("{command} applies to whole resources; specify {resource}").into());
            }
            CommandScope::OneVolume if !is_volume => {
                return Err(format!(
                    "{command} applies to a single volume; specify one, such as {resource}/0 or minor-0"
                )
                .into());
            }
            _ => {}
        }

        // The dump commands work with or without `-S`.
        let is_stacked = self.node.is_stacked(selected.resource);
        if is_stacked != self.arguments.stacked && !matches!(command, "dump" | "dump-xml") {
            return Err(match is_stacked {
                true => format!("{resource} is a stacked resource; use -S {command}").into(),
                false => format!("{resource} is not a stacked resource; use {command} without -S").into(),
            });
        }

        Ok(selected)
    }

    /// Reduces DRBD 9's `RESOURCE:PEER[/VOLUME]` to `RESOURCE[/VOLUME]`, after checking that it names this host's peer.
    fn without_peer(&self, name: &str) -> Result<String, ExitError> {
        let parts = name.rsplit_once(':').filter(|_| self.configuration.volume_name(name).is_none());
        let found = parts.and_then(|(resource, rest)| Some((self.configuration.resource(resource)?, rest)));
        let Some((resource, rest)) = found else { return Ok(name.to_owned()) };
        let (wanted, volume) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let peer = self.node.peer(resource, self.arguments.peer.as_deref()).map_err(|e| e.to_string())?;

        // `status` calls the peer `peer`.
        if wanted == "peer" || peer.matches_name(wanted) {
            return Ok(format!("{}{volume}", resource.name));
        }

        let expected = display_name(peer);
        Err(format!(
            "{} has no connection to {wanted}: this host replicates only with {expected}",
            resource.name
        )
        .into())
    }

    fn by_name(&self, name: &str) -> Option<(SelectedResource<'j>, bool)> {
        let (resource, number) = self.configuration.volume_name(name)?;
        let mut selected = self.select_all_volumes(resource)?;

        if let Some(number) = number {
            selected.volumes.retain(|volume| volume.number == number);
        }

        (number.is_none() || !selected.volumes.is_empty()).then_some((selected, number.is_some()))
    }

    fn unknown_name_error(&self, name: &str) -> ExitError {
        let host_name = self.node.name;
        if let Some((resource, _)) = self.configuration.volume_name(name)
            && self.node.host(resource).is_none()
        {
            if self.is_diskless_in(resource) {
                return diskless_client_error(&resource.name);
            }
            return format!("{name} has no section for this host ({host_name})").into();
        }

        let names = self.configuration.resources.iter().map(|resource| resource.name.as_str());
        let hint = base::nearest(name, names).map_or(String::new(), |near| format!("; did you mean {near}?"));
        format!("{name} is not defined in {}{hint}", self.configuration.file).into()
    }
}

/// A host's first name, or its address if it is floating.
pub(super) fn display_name(host: &HostSection) -> String {
    replicator_engine::local::section_names(host)
        .into_iter()
        .next()
        .unwrap_or_else(|| host.address.ip.clone())
}

/// The error for using a resource on one of its diskless hosts.
pub(super) fn diskless_client_error(name: &str) -> ExitError {
    format!("this host has `disk none` in {name}, but diskless clients are not supported; use a host that has a disk").into()
}
