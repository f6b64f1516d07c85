//! Read-only requests.

use replicator_conf::request::{Action, Answer, Request};
use replicator_wire::{ConnectionState, DiskState, Role};

use crate::calls::{Refused, ok};
use crate::engine::Engine;
use crate::show::{self, Style};
use crate::view::state_of;

impl Engine {
    /// Answers a read-only request. Returns `None` for any other request.
    pub fn question(&mut self, request: &Request) -> Option<Answer> {
        let said = match request {
            Request::Status { resource: None } => Ok(self.status_of_all()),
            Request::Status { resource: Some(name) } => self.status(name),
            Request::Device { minor, action: Action::ShStatus } => Ok(self.for_shells(*minor)),
            Request::Device { minor, action } => self.about(*minor, action).transpose()?,
            _ => return None,
        };
        Some(said.map_or_else(|refused| refused.answer(), ok))
    }

    fn status_of_all(&mut self) -> String {
        self.view().iter().map(|resource| show::status(resource, Style::default())).collect()
    }

    fn status(&mut self, name: &str) -> Result<String, Refused> {
        let key = self.find(name).map_err(|_| Refused::unknown_to_status(name))?;
        let resource = self.view_of(key).ok_or_else(Refused::minor)?;
        Ok(show::status(&resource, Style::default()))
    }

    fn for_shells(&mut self, minor: u32) -> String {
        let found = self.find_minor(minor).ok().and_then(|(key, number)| {
            let resource = self.view_of(key)?;
            let volume = resource.volumes.iter().find(|v| v.number == number)?;
            Some(show::shell(&resource.name, volume))
        });
        found.unwrap_or_else(|| show::shell_unconfigured(minor))
    }

    fn about(&self, minor: u32, action: &Action) -> Result<Option<String>, Refused> {
        if !matches!(
            action,
            Action::Role | Action::ConnectionState | Action::DiskState | Action::GetGi | Action::ShowGi
        ) {
            return Ok(None);
        }
        let (key, number) = self.find_minor(minor)?;
        let resource = self.resources.get(key as usize).ok_or_else(Refused::minor)?;
        let state = state_of(resource, number);
        let generations = || {
            let uuids = resource.machine.uuids(number);
            uuids.ok_or_else(|| Refused::new(138, "Device does not have a disk-config".into()).at(minor))
        };
        // DRBD calls a device in this state Unconfigured.
        let is_bare = state.disk == DiskState::Diskless
            && state.connection == ConnectionState::StandAlone
            && state.role == Role::Secondary;
        Ok(Some(match action {
            Action::Role | Action::ConnectionState | Action::DiskState if is_bare => {
                "Unconfigured\n".to_owned()
            }
            Action::Role => format!("{}/{}\n", state.role, state.peer),
            Action::ConnectionState => format!("{}\n", state.connection),
            Action::DiskState => format!("{}/{}\n", state.disk, state.peer_disk),
            Action::ShowGi => show::generations_explained(&generations()?, &state),
            _ => show::generations(&generations()?, &state),
        }))
    }
}
