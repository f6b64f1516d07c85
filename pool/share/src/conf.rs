//! What a share needs in its hosts' cluster.conf. Each edit changes nothing if it is repeated.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use base::shell_command;
use ha_conf::draft::{Draft, Element};
use ha_services::manager::storage_methods;

use crate::layout::{Layout, Resources, short_id};

/// The start of the name of each cluster that was formed for a share.
pub const CLUSTER_PREFIX: &str = "share-";
const QUORUM_POLICY: &str = "no-quorum-policy";
const METHOD: &str = "pools";
/// A start that has failed because the pool was down is retried after this time.
const RETRY_DELAY: &str = "20s";
/// The first mount reads every journal, and may have to wait for a fence or a failover of the pool.
pub const START_TIMEOUT: Duration = Duration::from_secs(300);
/// A stop that times out gets its node fenced.
const STOP_TIMEOUT: &str = "90s";

/// The fence device for a pool.
#[derive(Clone, Debug)]
pub struct PoolFence {
    name: String,
    /// The addresses of the pool.
    addresses: Vec<IpAddr>,
    /// The one that a new device gets.
    preferred: IpAddr,
}

impl PoolFence {
    pub fn new(pool: &str, target: &str, addresses: Vec<IpAddr>, preferred: IpAddr) -> PoolFence {
        PoolFence { name: format!("pool-{pool}-{}", short_id(target)), addresses, preferred }
    }

    /// Makes every method that leaves a node running also cut it off from the pool. A node without a method gets one.
    pub fn add_to(&self, draft: &mut Draft) -> Result<()> {
        let conf = ha_conf::parse(&draft.text()?).map_err(ha_admin::error::diagnostics_to_error)?;
        let entry = Element::new("device").with("name", &self.name);
        let mut is_used = false;

        for element in draft.cluster_mut().section("clusternodes").children_mut() {
            let Some(node) = conf.node_by_name(element.text("name")) else { continue };
            if node.methods.is_empty() {
                element
                    .section("fence")
                    .push(Element::new("method").with("name", METHOD).with_child(entry.clone()));
                is_used = true;
            }

            for name in storage_methods(&conf, node).map(|method| &method.name) {
                for method in
                    element.section("fence").children_mut().filter(|method| method.text("name") == name)
                {
                    method.child_or_insert(|device| device.text("name") == self.name, entry.clone());
                    is_used = true;
                }
            }
        }

        if is_used {
            let device = draft.device_mut(&self.name);
            device.set("agent", ha_conf::STORAGE_AGENT);

            if !device.text("ipaddr").parse().is_ok_and(|address| self.addresses.contains(&address)) {
                device.set("ipaddr", &self.preferred.to_string());
            }
        }
        Ok(())
    }
}

pub fn open(text: &str) -> Result<Draft> {
    Draft::open(text).map_err(|problem| anyhow!("cluster.conf: {problem}"))
}

fn resources(draft: &Draft) -> impl Iterator<Item = &Element> {
    draft
        .rm()
        .children()
        .filter(|child| ha_conf::draft::is_resource(child) || ["service", "vm"].contains(&child.tag()))
}

fn is_share(resource: &Element) -> bool {
    resource.tag() == "clone" && resource.id().starts_with(Resources::CLONE_PREFIX)
}

/// Whether the cluster was formed for shares, and runs nothing else.
pub fn serves_only_shares(draft: &Draft) -> bool {
    draft.cluster().text("name").starts_with(CLUSTER_PREFIX) && resources(draft).all(is_share)
}

/// Whether the cluster runs nothing at all.
pub fn is_idle(draft: &Draft) -> bool {
    resources(draft).next().is_none()
}

/// Whether any share is mounted on `host`.
pub fn has_share_on(draft: &Draft, host: &str) -> bool {
    resources(draft).any(|share| hosts_of(draft, share.id()).iter().any(|other| other == host))
}

/// GFS2 cannot be unmounted without quorum, so the cluster must not try to.
pub fn check_quorum_policy(draft: &Draft) -> Result<()> {
    let name = draft.cluster().text("name");
    ensure!(
        is_idle(draft) || draft.rm().text(QUORUM_POLICY) == "freeze",
        "cluster {name} stops its services without quorum, which GFS2 does not allow; run `{}` on one of its nodes",
        shell_command!("pcs property set {}", "no-quorum-policy=freeze")
    );
    Ok(())
}

fn primitive(id: &str, agent: &str, parameters: &[(&str, &str)]) -> Element {
    let parameters =
        parameters.iter().fold(Element::new("params"), |all, (name, value)| all.with(name, value));
    let operation = |name| Element::new("op").with("name", name);

    Element::new("primitive")
        .with("id", id)
        .with("agent", agent)
        .with_child(parameters)
        .with_child(operation("start").with("timeout", &format!("{}s", START_TIMEOUT.as_secs())))
        .with_child(operation("stop").with("timeout", STOP_TIMEOUT))
        .with_child(operation("monitor").with("interval", "5s"))
}

/// Makes the cluster mount a share on `hosts`.
pub fn add_share(
    draft: &mut Draft,
    layout: &Layout,
    mount: &str,
    is_read_only: bool,
    hosts: &[String],
) -> Result<()> {
    let ids = layout.resources();

    if draft.resource(&ids.clone).is_none() {
        check_quorum_policy(draft)?;
        draft.rm_mut().set(QUORUM_POLICY, "freeze");

        let lvm = layout.lvm();
        let volume = [
            ("vgname", &*lvm.group),
            ("lvname", &lvm.volume),
            ("vg_access_mode", "clvmd"),
            ("activation_mode", "shared"),
        ];
        let options = if is_read_only { "ro" } else { "rw" };
        let device = layout.device();
        let file_system =
            [("device", &*device), ("directory", mount), ("fstype", "gfs2"), ("options", options)];

        let group = Element::new("group")
            .with("id", &ids.group)
            .with_child(primitive(&ids.volume, "ocf:plinth:LVM-activate", &volume))
            .with_child(primitive(&ids.mount, "ocf:plinth:Filesystem", &file_system));
        let clone = Element::new("clone").with("id", &ids.clone).with("interleave", "true");
        draft.add(clone.with("failure-timeout", RETRY_DELAY).with_child(group));
    }

    set_hosts(draft, &ids, hosts);
    Ok(())
}

fn constraint_id(clone: &str) -> String {
    format!("hosts-{clone}")
}

/// A rule, unlike a ban for each other node, also keeps the share off the nodes that join later.
pub fn set_hosts(draft: &mut Draft, ids: &Resources, hosts: &[String]) {
    let mut sorted = Vec::from_iter(hosts.iter().map(|host| format!("#uname ne {host}")));
    sorted.sort_unstable();
    sorted.dedup();

    let rule = Element::new("rule").with("score", "-INFINITY").with("expression", &sorted.join(" and "));
    let location = Element::new("location").with("id", &constraint_id(&ids.clone)).with("rsc", &ids.clone);
    draft.set_constraint(location.with_child(rule));
}

/// The hosts on which the cluster mounts the share with this clone.
pub fn hosts_of(draft: &Draft, clone: &str) -> Vec<String> {
    let id = constraint_id(clone);
    let rules = draft
        .rm()
        .children_named("location")
        .filter(|location| location.id() == id)
        .flat_map(Element::children);
    let tests = rules.flat_map(|rule| rule.text("expression").split(" and "));

    tests.filter_map(|test| test.strip_prefix("#uname ne ")).map(str::to_owned).collect()
}

/// A share's mount point, if the cluster has that share.
pub fn mount_point_of(draft: &Draft, ids: &Resources) -> Option<String> {
    Some(draft.resource(&ids.mount)?.children_named("params").next()?.get("directory")?.to_owned())
}

/// Removes a share and its constraints.
pub fn remove_share(draft: &mut Draft, ids: &Resources) -> Result<()> {
    if draft.resource(&ids.clone).is_some() {
        draft.delete(&ids.clone)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIXED: &str = r#"<cluster name="web" config_version="1">
        <clusternodes>
          <clusternode name="a" nodeid="1"/>
          <clusternode name="b" nodeid="2"><fence><method name="1"><device name="power"/></method></fence></clusternode>
          <clusternode name="c" nodeid="3"><fence><method name="1"><device name="witness"/></method></fence></clusternode>
        </clusternodes>
        <fencedevices>
          <fencedevice name="power" agent="fence_apc" ipaddr="apc"/>
          <fencedevice name="witness" agent="fence_plinth" ipaddr="w"/>
        </fencedevices>
      </cluster>"#;

    fn fence(address: [u8; 4]) -> PoolFence {
        PoolFence::new("tank", "iqn.2001-04.com.example:tank", vec![address.into()], address.into())
    }

    #[test]
    fn pool_joins_only_the_methods_that_leave_a_node_running_and_follows_a_new_address() {
        let mut draft = open(MIXED).unwrap();
        let fence_name = fence([10, 0, 0, 5]).name;
        fence([10, 0, 0, 5]).add_to(&mut draft).unwrap();
        let once = draft.text().unwrap();

        let nodes = Vec::from_iter(draft.fenced_by(&fence_name).into_iter().map(|(node, _)| node.to_owned()));
        assert_eq!(nodes, ["a", "c"]);

        fence([10, 0, 0, 5]).add_to(&mut draft).unwrap();
        assert_eq!(draft.text().unwrap(), once);

        fence([10, 0, 0, 6]).add_to(&mut draft).unwrap();
        assert_eq!(draft.text().unwrap(), once.replace("10.0.0.5", "10.0.0.6"));
    }

    #[test]
    fn share_with_the_longest_names_is_valid_and_reads_back() {
        let layout =
            Layout { group: Layout::group_name(&"p".repeat(15), &"s.".repeat(31)), wwn: "6".repeat(32) };
        let ids = layout.resources();
        let hosts = Vec::from_iter((10..26).map(|number| format!("10.0.0.{number}")));
        let mount = "/srv/<a> & \"b\"";

        let mut draft = open(MIXED).unwrap();
        add_share(&mut draft, &layout, mount, false, &hosts).unwrap();
        let text = draft.text().unwrap();
        ha_conf::rm::read(&text).unwrap();

        let mut draft = open(&text).unwrap();
        assert_eq!(hosts_of(&draft, &ids.clone), hosts);
        assert_eq!(mount_point_of(&draft, &ids).as_deref(), Some(mount));
        assert!(has_share_on(&draft, "10.0.0.10") && !has_share_on(&draft, "a"));

        add_share(&mut draft, &layout, mount, false, &hosts).unwrap();
        assert_eq!(draft.text().unwrap(), text);

        remove_share(&mut draft, &ids).unwrap();
        assert_eq!(draft.rm().children().count(), 0);
    }

    #[test]
    fn policy_of_a_cluster_with_other_services_is_never_changed() {
        let text = MIXED.replace("</cluster>", r#"<rm><service name="web"/></rm></cluster>"#);
        let layout = Layout { group: "tank-home".into(), wwn: "6".repeat(32) };

        let error = add_share(&mut open(&text).unwrap(), &layout, "/home", false, &["a".into()]).unwrap_err();
        assert!(error.to_string().contains("no-quorum-policy=freeze"), "{error}");
    }
}
