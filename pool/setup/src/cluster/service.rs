//! The cluster resources of a storage service.
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use anyhow::{Result, anyhow};
use ha_conf::draft::{Draft, Element};

use crate::cluster::steps::Step;

/// The resource agent of a pool.
pub const POOL_AGENT: &str = "ocf:plinth:pool";
/// The port of every portal.
pub const ISCSI_PORT: u16 = 3260;

/// An address of the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceAddress {
    /// The address.
    pub ip: IpAddr,
    prefix: Option<u8>,
}

impl FromStr for ServiceAddress {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<ServiceAddress, &'static str> {
        const EXPECTED: &str = "expected an address such as 10.0.0.5, 10.0.0.5/24 or fd00::5/64";

        let (ip, prefix) = text.split_once('/').map_or((text, None), |(ip, prefix)| (ip, Some(prefix)));
        let ip: IpAddr = ip.parse().map_err(|_| EXPECTED)?;
        let prefix = prefix.map(str::parse::<u8>).transpose().map_err(|_| EXPECTED)?;
        let fits = prefix.is_none_or(|bits| (1..=if ip.is_ipv4() { 32 } else { 128 }).contains(&bits));
        if fits && !ip.is_unspecified() && !ip.is_multicast() {
            Ok(ServiceAddress { ip, prefix })
        } else {
            Err(EXPECTED)
        }
    }
}

impl From<IpAddr> for ServiceAddress {
    fn from(ip: IpAddr) -> ServiceAddress {
        ServiceAddress { ip, prefix: None }
    }
}

impl std::fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.prefix {
            Some(bits) => write!(f, "{}/{bits}", self.ip),
            None => self.ip.fmt(f),
        }
    }
}

impl ServiceAddress {
    /// The portal on this address.
    pub fn portal(&self) -> String {
        SocketAddr::new(self.ip, ISCSI_PORT).to_string()
    }

    /// The resource that holds the address.
    pub fn resource(&self, service: &str, number: u32) -> Element {
        let prefix = self.prefix.map(|bits| bits.to_string()).unwrap_or_default();
        let parameters = [("ip", &*self.ip.to_string()), ("cidr_netmask", &prefix), ("lease", "1")];

        primitive(service, &format!("address{number}"), "IPaddr2", &parameters, "2s")
    }
}

fn element(tag: &str, attributes: &[(&str, &str)]) -> Element {
    let given = attributes.iter().filter(|(_, value)| !value.is_empty());
    given.fold(Element::new(tag), |element, (name, value)| element.with(name, value))
}

fn monitor(interval: &str, role: &str) -> Element {
    element("op", &[("name", "monitor"), ("interval", interval), ("role", role)])
}

/// The resource `SERVICE-ID`, with the agent `ocf:plinth:AGENT`.
pub fn primitive(
    service: &str,
    id: &str,
    agent: &str,
    parameters: &[(&str, &str)],
    interval: &str,
) -> Element {
    let resource = element(
        "primitive",
        &[("id", &format!("{service}-{id}")), ("agent", &format!("ocf:plinth:{agent}"))],
    );
    resource.with_child(element("params", parameters)).with_child(monitor(interval, ""))
}

/// Reports the first problem of a cluster.conf.
pub fn first_diagnostic(all: Vec<ha_conf::Diagnostic>) -> anyhow::Error {
    anyhow!(
        "{}: {}",
        ha_engine::cluster::CONF_PATH,
        all.into_iter().next().map(|first| first.to_string()).unwrap_or_default()
    )
}

/// Opens a cluster.conf for editing.
pub fn open_draft(text: &str) -> Result<Draft> {
    Draft::open(text).map_err(|problem| first_diagnostic(vec![problem]))
}

/// The step that makes the cluster adopt `draft` as its next version.
pub fn update_step(draft: &mut Draft) -> Result<Step> {
    draft.set_version(draft.version() + 1);
    let text = draft.text()?;

    ha_conf::rm::read(&text).map_err(first_diagnostic)?;
    Ok(Step::UpdateCluster(text))
}

/// The ID of the clone that runs a service's replica.
pub fn replica_clone(service: &str) -> String {
    format!("{service}-disk-clone")
}

/// A target that fails over with its addresses.
#[derive(Clone, Debug, Default)]
pub struct ServiceSpec {
    /// The name of the service and of its replica.
    pub name: String,
    /// The target's name, instead of a generated one.
    pub iqn: Option<String>,
    /// The floating addresses.
    pub addresses: Vec<ServiceAddress>,
    /// The node on which it starts if it can.
    pub preferred_node: Option<String>,
}

impl ServiceSpec {
    /// The target's IQN. The default includes the first service address, so that no initiator sees two targets with the same IQN.
    /// This matters because the disk's identity is derived from the IQN.
    pub fn iqn(&self) -> String {
        let first = self
            .addresses
            .first()
            .map(|address| address.ip.to_string().replace(':', "-"))
            .unwrap_or_default();
        self.iqn.clone().unwrap_or_else(|| format!("iqn.2026-01.dev.plinth:{}.{first}", self.name))
    }

    /// Whether an existing target can be this service's. A pool's default name has a random suffix.
    pub fn matches_iqn(&self, iqn: &str) -> bool {
        iqn.strip_prefix(&self.iqn())
            .is_some_and(|suffix| suffix.is_empty() || (self.iqn.is_none() && suffix.starts_with('.')))
    }

    /// The value of the agents' parameter `portals`.
    pub fn portals(&self) -> String {
        Vec::from_iter(self.addresses.iter().map(ServiceAddress::portal)).join(" ")
    }

    /// The floating addresses without their prefixes.
    pub fn ips(&self) -> Vec<IpAddr> {
        self.addresses.iter().map(|address| address.ip).collect()
    }

    /// The group of `resources` and the addresses.
    pub fn group(&self, resources: Vec<Element>) -> Element {
        let group = element("group", &[("id", &self.name), ("resource-stickiness", "100")]);
        let addresses =
            (1..).zip(&self.addresses).map(|(number, address)| address.resource(&self.name, number));

        resources.into_iter().chain(addresses).fold(group, Element::with_child)
    }

    /// Adds `group` and the replica below it. `diskless_nodes` are the cluster nodes that do not have the disk.
    pub(crate) fn add_with_replica(
        &self,
        draft: &mut Draft,
        group: Element,
        diskless_nodes: &[&str],
        preferred_node: Option<&str>,
    ) {
        let name = self.name.as_str();
        // These scores prevent promoting a disk that is still being synced, even if the peer could serve its reads.
        let replica =
            [("drbd_resource", name), ("attach_devices", "false"), ("adjust_master_score", "0 0 1000 10000")];
        let replica = primitive(name, "disk", "drbd", &replica, "1s").with_child(monitor("2s", "Promoted"));
        let disk = replica_clone(name);

        let rm = draft.rm_mut();
        if rm.children().next().is_none() && rm.get("no-quorum-policy").is_none() {
            // Freezing is safe: without quorum, the replica completes no I/O and the address leases expire. A replica that had been
            // stopped could not continue alone.
            rm.set("no-quorum-policy", "freeze");
        }
        rm.push(
            element("clone", &[("id", &disk), ("promotable", "1"), ("clone-max", "2")]).with_child(replica),
        );
        rm.push(group);
        rm.push(element(
            "colocation",
            &[("rsc", name), ("with-rsc", &disk), ("with-rsc-role", "Promoted"), ("score", "INFINITY")],
        ));
        rm.push(element("order", &[("first", &disk), ("first-action", "promote"), ("then", name)]));

        for node in diskless_nodes {
            rm.push(element("location", &[("rsc", &disk), ("node", node), ("score", "-INFINITY")]));
        }
        if let Some(node) = preferred_node {
            // The score is below the group's stickiness, so a running pool does not fail back.
            rm.push(element(
                "location",
                &[("rsc", &disk), ("node", node), ("role", "Promoted"), ("score", "50")],
            ));
        }
    }
}
