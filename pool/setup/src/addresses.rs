//! Adds and removes the floating addresses of a running pool.
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use ha_conf::draft::Draft;
use pool_api::operations::PoolKind;

use crate::cluster::doctor::{self, Topology};
use crate::cluster::networks::{self, Attachment, InterfaceAddress};
use crate::cluster::service::{ServiceAddress, first_diagnostic, update_step};
use crate::cluster::survey::HostSurvey;
use crate::setup::PoolSetup;

/// The address in `ADDRESS[:PORT][,TAG]`.
fn portal_ip(portal: &str) -> Option<IpAddr> {
    let address = portal.split(',').next()?;
    address
        .parse()
        .map(|address: SocketAddr| address.ip())
        .or_else(|_| address.trim_matches(['[', ']']).parse())
        .ok()
}

impl PoolSetup {
    fn open_service(&self) -> Result<Draft> {
        ensure!(
            self.definition()?.kind.is_clustered(),
            "pool {} does not fail over, so it uses all of this host's addresses",
            self.name
        );
        self.open_configuration()
    }

    /// The ID of the pool's resource for `ip`.
    fn address_resource(&self, draft: &Draft, ip: IpAddr) -> Option<String> {
        let mut resources = draft.resource(&self.name)?.children();
        let found = resources.find(|resource| {
            resource.children_named("params").any(|parameters| parameters.text("ip").parse() == Ok(ip))
        })?;

        Some(found.id().to_owned())
    }

    fn edit_portals(&self, draft: &mut Draft, edit: impl FnOnce(&mut Vec<String>)) -> Result<()> {
        let parameters = draft.resource_mut(&format!("{}-pool", self.name))?.section("params");
        let mut portals = parameters.text("portals").split_whitespace().map(str::to_owned).collect();

        edit(&mut portals);
        ensure!(!portals.is_empty(), "this is the last address of pool {}; add another one first", self.name);
        parameters.set("portals", &portals.join(" "));
        Ok(())
    }

    fn topology(&self, draft: &Draft) -> Result<Topology> {
        let conf = ha_conf::parse(&draft.text()?).map_err(first_diagnostic)?;
        Ok(Topology {
            replicas: doctor::configured_replicas(&self.root())?,
            ..Topology::of_cluster(&conf, &|name| Some(self.runner.hosts.host(name)))
        })
    }

    /// Checks that `ip` is free, and that each node that can serve the pool is in its subnet.
    fn check_new_address(&self, ip: IpAddr, topology: &Topology, surveys: &[HostSurvey]) -> Result<()> {
        let sides = (self.definition()?.kind == PoolKind::Replicated).then(|| self.replica()).transpose()?;

        for (member, HostSurvey { interfaces, .. }) in topology.members.iter().zip(surveys) {
            let has = |ip: IpAddr| interfaces.iter().any(|own| own.ip == ip);
            let serves = member.is_node()
                && sides.as_ref().is_none_or(|(_, nodes)| nodes.iter().any(|node| has(node.ip)));

            ensure!(!has(ip), "{} already has the address {ip}; choose an unused address", member.host.name);
            ensure!(
                !serves || interfaces.iter().any(|own| own.covers(ip)),
                "no interface of {} is in the subnet of {ip}",
                member.host.name
            );
        }
        Ok(())
    }

    fn commit_addresses(&mut self, before: &str, mut draft: Draft) -> Result<()> {
        if draft.text()? != before {
            self.apply_here(update_step(&mut draft)?)?;
        }
        self.wait_for_service()
    }

    /// Adds an address unless the pool has it. If it is on another network, the cluster's own traffic uses that network too.
    pub fn add_address(&mut self, address: ServiceAddress) -> Result<()> {
        let ip = address.ip;
        ensure!(!ip.is_loopback(), "{ip} is a loopback address; expected an address that clients can reach");

        let mut draft = self.open_service()?;
        let before = draft.text()?;
        let floating = networks::floating_addresses(&before);
        let topology = self.topology(&draft)?;
        let surveys = topology.survey_all(&self.runner.hosts)?;

        if self.address_resource(&draft, ip).is_none() {
            ensure!(!floating.contains(&ip), "another service already has the address {ip}");
            self.check_new_address(ip, &topology, &surveys)?;

            let resource = (1..u32::MAX)
                .map(|number| address.resource(&self.name, number))
                .find(|resource| !draft.is_used(resource.id()));
            draft.resource_mut(&self.name)?.push(resource.context("no free resource ID")?);
            self.edit_portals(&mut draft, |portals| portals.push(address.portal()))?;
        }

        let resolve = |name: &String| {
            Vec::from_iter(surveys.iter().filter_map(|survey| survey.resolved.get(name)).flatten().copied())
        };
        let members = topology.members.iter().zip(&surveys);
        let attachments: Vec<_> = members
            .map(|(member, survey)| Attachment {
                interfaces: &survey.interfaces,
                in_use: member.names.iter().flat_map(resolve).collect(),
            })
            .collect();
        let (nodes, witness) = attachments.split_at(draft.nodes().count());
        let mut redundant = draft.clone();
        networks::add(&mut redundant, ip, &floating, nodes, witness.first());

        let report =
            doctor::check(&self.runner.hosts, &Topology { floating: vec![ip], ..self.topology(&redundant)? });
        self.runner.require(report.findings)?;
        if report.has_blocked_alternative {
            self.warn(
                "the cluster's networks are unchanged; fix the problems above, and repeat this command",
            );
        }
        self.commit_addresses(&before, if report.has_blocked_alternative { draft } else { redundant })
    }

    /// Removes an address. With `removes_network`, the cluster's own traffic leaves that network too.
    pub fn remove_address(&mut self, ip: IpAddr, removes_network: bool) -> Result<()> {
        let mut draft = self.open_service()?;
        let before = draft.text()?;

        if let Some(resource) = self.address_resource(&draft, ip) {
            self.edit_portals(&mut draft, |portals| portals.retain(|portal| portal_ip(portal) != Some(ip)))?;
            draft.delete(&resource)?;
        } else {
            self.warn(format!("pool {} has no address {ip}", self.name));
        }

        if removes_network {
            let network = InterfaceAddress::all()?.into_iter().find(|own| own.covers(ip) && own.ip != ip);
            let network = network.with_context(|| format!("this host is not in the subnet of {ip}; remove that network's altname elements from cluster.conf"))?;

            if !networks::remove(&mut draft, &network) {
                self.warn(format!("{ip} is in none of the cluster's additional networks"));
            }

            // The remaining networks must work.
            let report = doctor::check(&self.runner.hosts, &self.topology(&draft)?);
            self.runner.require(report.findings)?;
        }
        self.commit_addresses(&before, draft)
    }
}
