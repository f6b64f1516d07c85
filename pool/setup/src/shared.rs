//! Creates pools on shared disks.
use anyhow::{Context as _, Result, bail, ensure};
use ha_conf::draft::{Draft, Element};
use ha_engine::agents::AddressLocality;
use pool_api::operations::{CheckShared, FormatShared, LocalDisk, PoolKind, SharedDisk, StoredTarget};

use crate::cluster::doctor::{self, Role, Topology};
use crate::cluster::networks::floating_addresses;
use crate::cluster::service::{ServiceSpec, first_diagnostic, update_step};
use crate::creation::Replication;
use crate::setup::{PoolSetup, pool_resource};
use crate::target_name;

fn settings(group: &Element) -> Option<[&str; 4]> {
    let parameters = group.children().flat_map(|resource| resource.children_named("params")).next()?;
    Some(["pool", "device", "iqn", "portals"].map(|key| parameters.text(key)))
}

/// Checks that no other resource has the addresses, the disk or the target.
fn check_unused(draft: &Draft, service: &ServiceSpec, disk: &str) -> Result<()> {
    let text = draft.text()?;
    for ip in service.ips() {
        ensure!(
            !floating_addresses(&text).contains(&ip) && AddressLocality::of(ip)? == AddressLocality::OnLink,
            "invalid --address {ip}: expected an unused address in one of this host's subnets"
        );
    }

    for resource in ha_conf::rm::read(&text).map_err(first_diagnostic)?.rm.resources {
        for value in [disk, &service.iqn()] {
            if resource.parameters.iter().any(|(_, used)| used.eq_ignore_ascii_case(value)) {
                bail!("the cluster's resource {} already uses {value}", resource.name);
            }
        }
    }
    Ok(())
}

impl PoolSetup {
    /// Creates a pool on a disk that all nodes reach. With `adopt`, serves the pool with that UUID instead. `force` takes the disk from
    /// a cluster that has not released it.
    pub fn create_shared(
        &mut self,
        LocalDisk { path, target, .. }: LocalDisk,
        adopt: Option<String>,
        force: bool,
        options: &Replication,
    ) -> Result<()> {
        let name = self.name.clone();
        ensure!(
            path.starts_with('/') || remote::is_image(&path),
            "invalid disk {path:?}: expected an absolute path or rbd:POOL/IMAGE"
        );
        ensure!(
            self.client.definition(&name)?.is_none_or(|pool| pool.kind == PoolKind::Shared),
            "pool {name} already exists, and is not shared"
        );

        let mut service = self.service(target, options);
        let group = |service: &ServiceSpec, uuid: &str| {
            service.group(vec![pool_resource(service, &path, ("uuid", uuid))])
        };
        let mut draft = self.open_configuration()?;
        if let Some(existing) = draft.resource(&name) {
            if let Some([_, _, iqn, _]) = settings(existing).filter(|[_, _, iqn, _]| service.matches_iqn(iqn))
            {
                service.iqn = Some(iqn.to_owned());
            }

            ensure!(
                settings(existing) == settings(&group(&service, "")),
                "the cluster already has a service {name} with other settings"
            );
            return self.wait_for_service().and_then(|()| self.finish_creation());
        }

        let chosen_target = service.iqn.clone();
        if adopt.is_some() && service.iqn.is_none() {
            service.iqn = self.client.call::<StoredTarget>(&path)??;
        }
        service.iqn = Some(target_name::for_new_pool(&service)?);

        check_unused(&draft, &service, &path)?;
        let find_node = |node: &String| {
            draft.node(node).with_context(|| format!("invalid --prefer {node}: the cluster has no such node"))
        };
        let preferred = options.prefer.as_ref().map(find_node).transpose()?;
        self.runner.require(
            doctor::check(
                &self.runner.hosts,
                &Topology { floating: service.ips(), ..Topology::local(Role::Target) },
            )
            .findings,
        )?;

        if remote::is_image(&path) {
            self.check_image_on_nodes(&path)?;
        }

        // An empty update proves that the cluster accepts changes. Of two concurrent commands, it lets only one add its service.
        self.apply_here(update_step(&mut draft)?)
            .context("cannot update cluster.conf, so the disk was not changed")?;
        let request = SharedDisk {
            pool: name.clone(),
            path: path.clone(),
            overwrite: self.overwrite,
            adopt,
            force,
            chosen_target,
            format: self.format,
            encryption: self.encryption.clone(),
        };
        if self.is_dry_run() {
            self.client.call::<CheckShared>(&request)??;
        }

        let uuid = self.runner.perform(&format!("check {path}, and format or adopt it"), || {
            Ok(self.client.call::<FormatShared>(&request)??)
        })?;

        if remote::is_image(&path) {
            self.add_ceph_fencing(&mut draft, &path)?;
        }
        if let Some(node) = preferred {
            draft
                .rm_mut()
                .push(Element::new("location").with("rsc", &name).with("node", &node).with("score", "50"));
        }
        // After an outage of the disk, every node has failed to start the pool, and has to try again.
        draft
            .rm_mut()
            .push(group(&service, uuid.as_deref().unwrap_or("UUID")).with("failure-timeout", "60s"));
        self.apply_here(update_step(&mut draft)?)?;
        self.wait_for_service()?;

        if request.adopt.is_some() && !self.is_dry_run() {
            // The pool may have missed revocations. A node with release 0.4 does not delete its tokens when it opens it.
            if !self.client.has_directory()? {
                for token in self.client.tokens(Some(&name))? {
                    self.client.delete_token(Some(&name), &token.name)?;
                }
            }

            self.warn("the adopted pool's own API tokens were deleted; see `plinth token list`");
            self.warn("volumes with persistent SCSI reservations, if any, were unmapped; stop their hosts' cluster before you map them again");
        }
        self.finish_creation()
    }
}
