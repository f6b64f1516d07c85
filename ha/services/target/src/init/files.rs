//! Generates the files that `plinth ha init` writes.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};

use anyhow::anyhow;
use ha_conf::draft::{Draft, Element};
use sha2::{Digest, Sha256};

use super::InitOptions;

pub const CLUSTER_CONF: &str = ha_engine::CONF_PATH;
pub const DRBD_CONF: &str = "/etc/drbd.conf";
pub const TARGETS_CONF: &str = "/etc/tgt/targets.conf";
/// The path at which a new cluster.conf is stored until the cluster has adopted it.
pub const PENDING_CLUSTER_CONF: &str = "/etc/cluster/cluster.conf.next";
/// The line in drbd.conf that includes the resource's file.
pub const INCLUDE: &str = "include \"drbd.d/*.res\";\n";
/// An empty targets.conf, which makes the daemon start the target engine at startup.
pub const EMPTY_TARGETS_CONF: &str =
    "# Targets of this machine alone. Those of a cluster are in its cluster.conf.\n";
/// The port of the resource with minor 0.
pub const FIRST_PORT: u16 = 7789;
const ISCSI_PORT: u16 = 3260;

pub fn resource_path(name: &str) -> String {
    format!("/etc/drbd.d/{name}.res")
}

/// Returns the key if `reveal_key` is set, or else its hash. A witness reveals only the hashes of its clusters' keys, which is enough
/// to compare them.
pub fn fingerprint_or_key(key: Vec<u8>, reveal_key: bool) -> Vec<u8> {
    if reveal_key { key } else { Sha256::digest(&key).to_vec() }
}

/// The target's IQN. The default includes the first service address, so that no initiator sees two targets with the same IQN.
/// This matters because the disk's identity is derived from the IQN.
pub fn iqn(options: &InitOptions) -> String {
    let first =
        options.address.first().map(|address| address.ip.to_string().replace(':', "-")).unwrap_or_default();
    options.iqn.clone().unwrap_or_else(|| format!("iqn.2026-01.dev.plinth:{}.{first}", options.name))
}

/// Generates the DRBD resource. It identifies both hosts by address, so host names do not matter.
pub fn resource(name: &str, minor: u16, hosts: [(IpAddr, &str); 2]) -> String {
    let mut text = format!(
        "resource {name} {{\n    device minor {minor};\n    meta-disk internal;\n    \
         options {{ on-no-data-accessible suspend-io; }}\n    disk {{ fencing resource-and-stonith; c-min-rate 4M; resync-rate 40M; }}\n    \
         net {{ protocol C; connect-int 1; ping-int 1; verify-alg sha256; }}\n"
    );
    for (ip, disk) in hosts {
        let (family, at) = (if ip.is_ipv4() { "" } else { "ipv6 " }, SocketAddr::new(ip, FIRST_PORT + minor));
        let _ = writeln!(text, "    floating {family}{at} {{ disk {disk}; }}");
    }
    text + "}\n"
}

/// Generates a cluster.conf without services.
pub fn cluster(options: &InitOptions, nodes: [&str; 2]) -> String {
    let (quorum_element, device, unfence) = match (&options.witness, &options.quorum_disk) {
        (Some(host), _) => (
            format!("<quorumd witness=\"{host}\"/>"),
            Some(format!("agent=\"fence_plinth\" ipaddr=\"{host}\"")),
            "",
        ),
        (None, Some(disk)) => (
            format!("<quorumd device=\"{disk}\" interval=\"1\" tko=\"3\"/>"),
            Some(format!("agent=\"fence_scsi\" devices=\"{disk}\"")),
            "\n      <unfence><device name=\"third\" action=\"on\"/></unfence>",
        ),
        (None, None) => ("<cman two_node=\"1\" expected_votes=\"1\"/>".to_owned(), None, ""),
    };
    let mut text = format!(
        "<?xml version=\"1.0\"?>\n<cluster name=\"{}\" config_version=\"1\">\n  <totem token=\"{}\"/>\n  {quorum_element}\n  <clusternodes>\n",
        options.name, options.token
    );
    for (id, node) in (1..).zip(nodes) {
        let rest = match device {
            Some(_) => format!(
                ">\n      <fence><method name=\"1\"><device name=\"third\"/></method></fence>{unfence}\n    </clusternode>"
            ),
            None => "/>".to_owned(),
        };
        let _ = writeln!(text, "    <clusternode name=\"{node}\" nodeid=\"{id}\"{rest}");
    }
    let device =
        device.map(|device| format!("\n    <fencedevice name=\"third\" {device}/>\n  ")).unwrap_or_default();
    format!("{text}  </clusternodes>\n  <fencedevices>{device}</fencedevices>\n</cluster>\n")
}

fn element(tag: &str, attributes: &[(&str, &str)]) -> Element {
    let given = attributes.iter().filter(|(_, value)| !value.is_empty());
    given.fold(Element::new(tag), |element, (name, value)| element.with(name, value))
}

fn monitor(interval: &str, role: &str) -> Element {
    element("op", &[("name", "monitor"), ("interval", interval), ("role", role)])
}

fn primitive(service: &str, id: &str, agent: &str, parameters: &[(&str, &str)], interval: &str) -> Element {
    let resource = element(
        "primitive",
        &[("id", &format!("{service}-{id}")), ("agent", &format!("ocf:plinth:{agent}"))],
    );
    resource.with_child(element("params", parameters)).with_child(monitor(interval, ""))
}

/// The group that serves `device` at the service's addresses.
pub fn service_group(options: &InitOptions, device: &str, pool_parameters: &[(&str, &str)]) -> Element {
    let (name, iqn) = (options.name.as_str(), iqn(options));
    let portals: Vec<String> =
        options.address.iter().map(|a| SocketAddr::new(a.ip, ISCSI_PORT).to_string()).collect();
    let target = [
        ("iqn", iqn.as_str()),
        ("portals", &portals.join(" ")),
        ("allowed_initiators", &options.initiator.join(" ")),
    ];
    let unit = [("target_iqn", iqn.as_str()), ("lun", "1"), ("path", device)];
    let mut group = element("group", &[("id", name), ("resource-stickiness", "100")]);
    if options.is_pool {
        let pool = [("pool", name), ("device", device), target[0], target[1]];
        let timeout = |operation| element("op", &[("name", operation), ("timeout", "60s")]);
        group.push(
            primitive(name, "pool", "pool", &[&pool, pool_parameters].concat(), "2s")
                .with_child(timeout("start"))
                .with_child(timeout("stop")),
        );
    } else {
        group.push(primitive(name, "target", "iSCSITarget", &target, "2s"));
        group.push(primitive(name, "lun1", "iSCSILogicalUnit", &unit, "2s"));
    }
    for (number, address) in (1..).zip(&options.address) {
        let prefix = address.prefix.map(|bits| bits.to_string()).unwrap_or_default();
        let parameters = [("ip", &*address.ip.to_string()), ("cidr_netmask", &prefix), ("lease", "1")];
        group.push(primitive(name, &format!("address{number}"), "IPaddr2", &parameters, "2s"));
    }
    group
}

/// Returns the next version of a cluster.conf, with the service added. `diskless_nodes` are the cluster nodes that do not have the disk.
pub fn with_service(
    text: &str,
    options: &InitOptions,
    minor: u16,
    diskless_nodes: &[&str],
    preferred_node: Option<&str>,
) -> anyhow::Result<String> {
    let name = options.name.as_str();
    // These scores prevent promoting a disk that is still being synced, even if the peer could serve its reads.
    let replica =
        [("drbd_resource", name), ("attach_devices", "false"), ("adjust_master_score", "0 0 1000 10000")];
    let replica = primitive(name, "disk", "drbd", &replica, "1s").with_child(monitor("2s", "Promoted"));
    let disk = format!("{name}-disk-clone");
    let node_addresses = ("node_addresses", if options.keep_data { "true" } else { "" });
    let group = service_group(options, &format!("/dev/drbd{minor}"), &[node_addresses]);
    let mut draft = Draft::open(text).map_err(|problem| anyhow!("{problem}"))?;
    let rm = draft.rm_mut();
    if rm.children().next().is_none() && rm.get("no-quorum-policy").is_none() {
        // Freezing is safe: without quorum, the replica completes no I/O and the address leases expire. A replica that had been
        // stopped could not continue alone.
        rm.set("no-quorum-policy", "freeze");
    }
    rm.push(element("clone", &[("id", &disk), ("promotable", "1"), ("clone-max", "2")]).with_child(replica));
    rm.push(group);
    rm.push(element(
        "colocation",
        &[("rsc", name), ("with-rsc", &disk), ("with-rsc-role", "Promoted"), ("score", "INFINITY")],
    ));
    rm.push(element("order", &[("first", &disk), ("first-action", "promote"), ("then", name)]));
    diskless_nodes.iter().for_each(|node| {
        rm.push(element("location", &[("rsc", &disk), ("node", node), ("score", "-INFINITY")]));
    });
    if let Some(node) = preferred_node {
        // The score is below the group's stickiness, so a running pool does not fail back.
        rm.push(element(
            "location",
            &[("rsc", &disk), ("node", node), ("role", "Promoted"), ("score", "50")],
        ));
    }
    draft.set_version(draft.version() + 1);
    draft.text().map_err(|e| anyhow!("{e}"))
}
