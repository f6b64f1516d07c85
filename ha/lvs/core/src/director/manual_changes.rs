//! Applies the manual changes made with ipvsadm.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use base::Mono;

use crate::director::retained_state::ManualChanges;
use crate::director::{Director, DirectorEffect, merge_timeouts, validate};
use crate::model::api::{SyncDaemonRole, TableChange, TableChangeError};
use crate::model::desired::DesiredService;
use crate::model::{ALL_SERVERS_MAX, Plane, PlaneError, SERVICES_MAX, Server, Service, ServiceKey, sync};

/// The longest timeout, as in ip_vs at 1000 ticks per second.
const TIMEOUT_S_MAX: u32 = i32::MAX as u32 / 1000;

fn failed(error: PlaneError) -> TableChangeError {
    TableChangeError::Failed(error.0)
}

/// A service's definition from its file with the manual changes merged in, before health checks are applied.
pub(crate) struct MergedService<'a> {
    pub service: &'a Service,
    pub file: Option<&'a DesiredService>,
    /// The servers, oldest first.
    pub servers: Vec<Server>,
}

impl Director {
    /// The sync daemons that were started with ipvsadm.
    pub fn daemons(&self) -> &BTreeMap<SyncDaemonRole, sync::SyncSettings> {
        &self.retained.daemons
    }

    pub(crate) fn merged_service(&self, key: &ServiceKey) -> Option<MergedService<'_>> {
        let manual = self.manual_changes.get(key);
        let file = self.desired.get(key).map(|(_, desired)| desired);
        if file.is_none() && manual.is_some_and(|manual| manual.overridden_file.is_some()) {
            return None;
        }

        let file = file.filter(|_| !manual.is_some_and(|manual| manual.is_deleted));
        let service = manual.and_then(|manual| manual.service.as_ref()).or(file.map(|file| &file.service))?;
        let mut servers: Vec<Server> = file.iter().flat_map(|f| &f.servers).map(|s| s.server).collect();

        for (address, server) in manual.iter().flat_map(|manual| &manual.servers) {
            // Skip the search if the service is not from a file. Such a service may have many servers, and no server can appear twice.
            match (file.and_then(|_| servers.iter().position(|s| s.address == *address)), server) {
                (Some(at), Some(server)) => servers[at] = *server,
                (Some(at), None) => drop(servers.remove(at)),
                (None, server) => servers.extend(server),
            }
        }

        Some(MergedService { service, file, servers })
    }

    /// Whether `change` requires a plane.
    pub fn needs_plane(change: &TableChange) -> bool {
        matches!(change, TableChange::AddService(_))
    }

    /// Applies a change, or leaves everything unchanged on error. `plane` is `None` while there is no service.
    pub fn change(
        &mut self,
        change: &TableChange,
        plane: Option<&mut dyn Plane>,
        now: Mono,
    ) -> Result<(), TableChangeError> {
        match (change, plane) {
            (TableChange::StartDaemon(role, _), _) if self.retained.daemons.contains_key(role) => {
                Err(TableChangeError::Exists)
            }
            (TableChange::StartDaemon(role, settings), _) => {
                self.retained.daemons.insert(*role, settings.clone());
                Ok(())
            }
            (TableChange::StopDaemon(role), _) => {
                self.retained.daemons.remove(role).map(drop).ok_or(TableChangeError::NoEntry)
            }
            (TableChange::SetTimeouts(requested), plane) => {
                if requested.tcp.max(requested.tcp_fin).max(requested.udp) > TIMEOUT_S_MAX {
                    return Err(TableChangeError::Invalid(format!(
                        "a timeout cannot exceed {TIMEOUT_S_MAX} s"
                    )));
                }

                let timeouts = merge_timeouts(*requested, self.timeouts());
                plane.map_or(Ok(()), |plane| plane.set_timeouts(timeouts)).map_err(failed)?;
                self.retained.timeouts = Some(timeouts);
                Ok(())
            }
            (TableChange::Clear | TableChange::Zero(None), None) => Ok(()),
            (_, None) => Err(TableChangeError::NoService),
            (TableChange::Zero(Some(key)), _) if !self.is_listed(key) => Err(TableChangeError::NoService),
            (TableChange::Zero(key), Some(plane)) => {
                plane.zero(key.as_ref()).map_err(failed)?;
                self.rates.zero(key.as_ref());
                Ok(())
            }
            (TableChange::Clear, Some(plane)) => {
                let all: Vec<ServiceKey> = self.actual.keys().chain(self.desired.keys()).copied().collect();
                all.iter().try_for_each(|key| self.delete(key, plane))
            }
            (TableChange::DeleteService(key), _) if !self.is_listed(key) => Err(TableChangeError::NoService),
            (TableChange::DeleteService(key), Some(plane)) => self.delete(key, plane),
            (
                TableChange::AddService(Service { key, .. }) | TableChange::EditService(Service { key, .. }),
                Some(plane),
            )
            | (
                TableChange::AddServer(key, _)
                | TableChange::EditServer(key, _)
                | TableChange::DeleteServer(key, _),
                Some(plane),
            )
            | (TableChange::AddLocalAddress(key, _) | TableChange::DeleteLocalAddress(key, _), Some(plane)) => {
                self.change_service(key, change, plane, now)
            }
        }
    }

    /// Whether ipvsadm lists the service. A removed service that is still draining its connections is not listed.
    pub(crate) fn is_listed(&self, key: &ServiceKey) -> bool {
        match self.plans.get(key) {
            Some(plan) => !plan.is_leaving,
            None => self.actual.contains_key(key),
        }
    }

    fn delete(&mut self, key: &ServiceKey, plane: &mut dyn Plane) -> Result<(), TableChangeError> {
        plane.remove_service(key).map_err(failed)?;
        self.discard_service_state(key);

        match self.desired.get(key) {
            Some((path, _)) => {
                let manual = ManualChanges {
                    overridden_file: Some(path.clone()),
                    is_deleted: true,
                    ..ManualChanges::default()
                };
                if self.manual_changes.insert(*key, manual.clone()) != Some(manual) {
                    let message =
                        format!("{key} from {path} was deleted manually; `plinth lvs reload` restores it");
                    self.effects.push(DirectorEffect::Warning(message));
                }
            }
            None => drop(self.manual_changes.remove(key)),
        }

        Ok(())
    }

    fn change_service(
        &mut self,
        key: &ServiceKey,
        change: &TableChange,
        plane: &mut dyn Plane,
        now: Mono,
    ) -> Result<(), TableChangeError> {
        let before = self.manual_changes.get(key).cloned();
        let manual = self.manual_changes_after(key, change)?;
        let was_owned = self.retained.owned.contains(key);
        let existed = self.actual.contains_key(key);

        self.set_manual_changes(key, manual);
        let mut result = Ok(());

        if let TableChange::DeleteServer(_, address) = change {
            result = self.remove_server(key, *address, plane);
        }

        let Err(error) = result.and_then(|()| self.reconcile_service(key, plane, now)) else { return Ok(()) };
        self.set_manual_changes(key, before);

        if existed && !was_owned {
            self.retained.owned.remove(key);
        }

        // If the rollback fails, the next round reports the fault.
        let _ = self.reconcile_service(key, plane, now);
        Err(failed(error))
    }

    fn set_manual_changes(&mut self, key: &ServiceKey, manual: Option<ManualChanges>) {
        match manual {
            Some(manual) => self.manual_changes.insert(*key, manual),
            None => self.manual_changes.remove(key),
        };
    }

    /// Returns the manual changes to a service. If another program created the service, returns its current settings and servers as
    /// manual changes, so that the director can adopt it.
    fn manual_changes_of(&self, key: &ServiceKey) -> ManualChanges {
        let overridden_file = self.desired.get(key).map(|(path, _)| path.clone());
        let unmanaged =
            self.actual.get(key).filter(|_| !self.plans.contains_key(key) && overridden_file.is_none());
        match (unmanaged, self.manual_changes.get(key)) {
            (Some(stats), _) => ManualChanges {
                service: Some(stats.service.clone()),
                servers: stats.servers.iter().rev().map(|s| (s.server.address, Some(s.server))).collect(),
                ..ManualChanges::default()
            },
            (None, Some(manual)) => manual.clone(),
            (None, None) => ManualChanges { overridden_file, ..ManualChanges::default() },
        }
    }

    /// Returns the manual changes to a service after `change`, or `None` if the service then matches its file.
    fn manual_changes_after(
        &self,
        key: &ServiceKey,
        change: &TableChange,
    ) -> Result<Option<ManualChanges>, TableChangeError> {
        let mut manual = self.manual_changes_of(key);
        let file = self.desired.get(key).map(|(_, file)| file).filter(|_| !manual.is_deleted);
        let old = manual.service.clone().or(file.map(|file| file.service.clone()));
        let new = match (change, old) {
            (TableChange::AddService(_), Some(_)) => return Err(TableChangeError::Exists),
            (TableChange::AddService(_), None) if self.actual.len() >= SERVICES_MAX => {
                return Err(TableChangeError::Invalid(format!(
                    "a director can have at most {SERVICES_MAX} services"
                )));
            }
            (TableChange::AddService(new), None) => new.clone(),
            (_, None) => return Err(TableChangeError::NoService),
            (TableChange::EditService(new), Some(old)) => {
                Service { local_addresses: old.local_addresses, ..new.clone() }
            }
            (TableChange::AddLocalAddress(_, ip), Some(old)) if old.local_addresses.contains(ip) => {
                return Err(TableChangeError::Exists);
            }
            (TableChange::AddLocalAddress(_, ip), Some(mut service)) => {
                service.local_addresses.push(*ip);
                service
            }
            (TableChange::DeleteLocalAddress(_, ip), Some(mut service)) => {
                let at = service
                    .local_addresses
                    .iter()
                    .position(|local| local == ip)
                    .ok_or(TableChangeError::NoEntry)?;

                service.local_addresses.remove(at);
                service
            }
            (_, Some(old)) => {
                self.change_server(key, change, &mut manual, file)?;
                old
            }
        };

        validate::service(&new)?;
        manual.service = file.is_none_or(|file| file.service != new).then_some(new);
        Ok((manual.service.is_some() || !manual.servers.is_empty()).then_some(manual))
    }

    fn change_server(
        &self,
        key: &ServiceKey,
        change: &TableChange,
        manual: &mut ManualChanges,
        file: Option<&DesiredService>,
    ) -> Result<(), TableChangeError> {
        let (address, new): (SocketAddr, _) = match change {
            TableChange::AddServer(_, server) | TableChange::EditServer(_, server) => {
                (server.address, Some(*server))
            }
            TableChange::DeleteServer(_, address) => (*address, None),
            _ => return Ok(()),
        };

        new.iter().try_for_each(|server| validate::server(key, server))?;
        let from_file =
            file.and_then(|file| file.servers.iter().map(|s| s.server).find(|s| s.address == address));
        let at = manual.servers.iter().position(|(changed, _)| *changed == address);
        let exists = at.map_or(from_file.is_some(), |at| manual.servers[at].1.is_some());
        let is_sorry = file.and_then(|file| file.sorry).is_some_and(|sorry| sorry.address == address);

        match (matches!(change, TableChange::AddServer(..)), exists, file) {
            (_, false, Some(file)) if is_sorry => {
                return Err(TableChangeError::Invalid(format!(
                    "{address} is the sorry server defined at {}; change it there",
                    file.location
                )));
            }
            (true, true, _) => return Err(TableChangeError::Exists),
            (false, false, _) => return Err(TableChangeError::NoEntry),
            (true, false, _) => {
                validate::servers(self.actual.get(key).map_or(0, |actual| actual.servers.len()) + 1)?;
                if self.server_count >= ALL_SERVERS_MAX {
                    return Err(TableChangeError::Invalid(format!(
                        "a director can have at most {ALL_SERVERS_MAX} real servers"
                    )));
                }
            }
            (false, true, _) => {}
        }

        match at {
            Some(at) if new == from_file => drop(manual.servers.remove(at)),
            Some(at) => manual.servers[at].1 = new,
            None if new == from_file => {}
            None => manual.servers.push((address, new)),
        }
        Ok(())
    }
}
