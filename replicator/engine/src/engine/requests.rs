//! Passes each drbdsetup request to the resource that it names, and creates and deletes resources.

use replicator_formats::conf::HostAddress;
use replicator_formats::conf::options::ResourceOptions;
use replicator_formats::conf::request::{DeviceAction, ReplicatorRequest};

use super::router::Resource;
use super::{ReplicationEngine, ResourceRef, Router};
use crate::net_config::NetConfig;
use crate::reply::{RequestOutcome, RequestRefusal, ok, socket_address};
use crate::show::{self, StatusStyle};
use crate::{admin, auto_promote, error_code};

impl ReplicationEngine {
    /// Executes a request that does not need to open a disk.
    pub fn handle_request(&mut self, request: &ReplicatorRequest) -> Result<RequestOutcome, RequestRefusal> {
        self.env.refresh_now();

        match request {
            ReplicatorRequest::Status { resource: Some(name) } => {
                let status =
                    self.find(name).map_err(|_| RequestRefusal::status_unknown_resource(name))?.status()?;
                return Ok(RequestOutcome::Done(ok(show::status(&status, StatusStyle::default()))));
            }
            ReplicatorRequest::Device { minor, action } => {
                return match self.find_minor(*minor) {
                    Ok((mut router, number)) => router.run_device_request(number, action),
                    Err(_) if matches!(action, DeviceAction::ShStatus) => {
                        Ok(RequestOutcome::Done(ok(show::shell_unconfigured(*minor))))
                    }
                    Err(refusal) => Err(refusal),
                };
            }
            ReplicatorRequest::Disconnect { local, peer, force } => {
                return Ok(self.find_by_addresses(local, peer)?.disconnect(*force));
            }
            ReplicatorRequest::Detach { minor, force } => {
                let (mut router, number) = self.find_minor(*minor)?;
                return Ok(admin::detach(&mut router.cx, number, *force));
            }
            ReplicatorRequest::NewResource { resource, options } => self.new_resource(resource, options),
            ReplicatorRequest::AutoPromote { resource, timeout_tenths } => {
                self.find(resource)?;
                auto_promote::check_timeout(resource, *timeout_tenths)?;
            }
            ReplicatorRequest::NewMinor { resource, minor, volume } => {
                self.new_minor(resource, *minor, *volume)?;
            }
            ReplicatorRequest::Connect { resource, local, peer, options, discard_my_data, tentative } => {
                let mut router = self.find(resource)?;
                let ends = (socket_address(local)?, socket_address(peer)?);
                let mut net =
                    NetConfig::new((local.clone(), peer.clone()), ends, options.clone(), *discard_my_data);
                net.tentative = *tentative;
                router.with_connection(|connection, cx| connection.connect(cx, net))?;
            }
            ReplicatorRequest::ResourceOptions { resource, changes } => {
                self.find(resource)?.cx.change_resource_options(changes)?;
            }
            ReplicatorRequest::DiskOptions { minor, changes } => {
                let (mut router, number) = self.find_minor(*minor)?;
                router.cx.change_disk_options(number, changes)?;
            }
            ReplicatorRequest::NetOptions { local, peer, changes } => {
                self.find_by_addresses(local, peer)?
                    .with_connection(|connection, cx| connection.change_options(cx, changes))?;
            }
            ReplicatorRequest::DelMinor { minor, is_final } => {
                let (mut router, number) = self.find_minor(*minor)?;
                router.delete_volume(number, *is_final)?;
            }
            ReplicatorRequest::DelResource { resource } => {
                if self.find(resource)?.cx.resource.volumes().len() > 0 {
                    let message = "Resource still in use (delete all minors first)";
                    return Err(RequestRefusal::new(error_code::RES_IN_USE, message.into()).of(resource));
                }
                self.remove_resource(resource)?;
            }
            ReplicatorRequest::Attach { .. }
            | ReplicatorRequest::Down { .. }
            | ReplicatorRequest::Status { .. } => {
                return Err(RequestRefusal::invalid_request());
            }
        }

        Ok(RequestOutcome::success())
    }

    fn find_by_addresses(
        &mut self,
        local: &HostAddress,
        peer: &HostAddress,
    ) -> Result<Router<'_>, RequestRefusal> {
        self.find_connection((socket_address(local)?, socket_address(peer)?))
    }

    fn new_resource(&mut self, name: &str, options: &ResourceOptions) {
        if self.find(name).is_err() {
            let me = ResourceRef { engine: self.me.clone(), key: self.next_key };
            self.resources.insert(self.next_key, Resource::new(me, name, options, self.env.now));
            self.next_key += 1;
        }
    }

    fn new_minor(&mut self, name: &str, minor: u32, number: u16) -> Result<(), RequestRefusal> {
        let is_same = self
            .find_minor(minor)
            .ok()
            .map(|(router, found)| router.cx.resource.name == name && found == number);
        let mut router = self.find(name)?;

        match is_same {
            Some(true) => Ok(()),
            None if !router.cx.resource.numbers().contains(&number) => router.add_volume(number, minor),
            _ => Err(RequestRefusal::minor_exists(minor)),
        }
    }

    /// Deletes a resource. Its disks must already be detached.
    pub fn remove_resource(&mut self, name: &str) -> Result<(), RequestRefusal> {
        let mut router = self.find(name)?;
        router.dismantle()?;

        let key = router.cx.resource.key();
        self.resources.remove(&key);
        self.env.shared.status_log.report_deleted(name);

        Ok(())
    }
}
