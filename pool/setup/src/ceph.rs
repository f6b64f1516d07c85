//! What a cluster needs for a pool on a Ceph image: a path from each node, and a way to fence each node.
use anyhow::Result;
use ha_conf::CEPH_AGENT;
use ha_conf::draft::{Draft, Element};

use crate::cluster::doctor::{self, Member, Role, Topology};
use crate::cluster::survey::{Finding, Severity};
use crate::setup::PoolSetup;

/// The length of the random end of the object's name, which keeps a reinstalled cluster from reading its predecessor's fences.
const OBJECT_ID_CHARS: usize = 12;

impl PoolSetup {
    /// Checks that all nodes reach the image. A node that is down causes only a warning.
    pub(crate) fn check_image_on_nodes(&mut self, image: &str) -> Result<()> {
        let hosts = &self.runner.hosts;
        let mut findings = Vec::new();

        for host in hosts.cluster_nodes()? {
            let members = vec![Member { host, role: Role::Standalone, names: Vec::new() }];
            let topology = Topology { members, images: vec![image.to_owned()], ..Topology::default() };

            findings.extend(doctor::check(hosts, &topology).findings.into_iter().map(|finding| {
                match &*finding.check {
                    "ceph" => finding,
                    _ => Finding { severity: finding.severity.max(Severity::Warning), ..finding },
                }
            }));
        }

        self.runner.require(findings)
    }

    /// Makes `fence_ceph` the fence method of the nodes that have none.
    pub(crate) fn add_ceph_fencing(&mut self, draft: &mut Draft, image: &str) -> Result<()> {
        let has_method =
            |node: &&Element| node.children_named("fence").any(|fence| fence.children().next().is_some());
        let unfenced = Vec::from_iter(
            draft.nodes().filter(|node| !has_method(node)).map(|node| node.text("name").to_owned()),
        );
        if unfenced.is_empty() {
            return Ok(());
        }

        let existing = draft.devices().find(|device| device.text("agent") == CEPH_AGENT);
        let existing = existing.map(|device| device.text("name").to_owned());
        let name = existing.clone().unwrap_or_else(|| draft.unused_id("ceph"));
        if existing.is_none() {
            let object = format!("plinth_fences.{}", pool_api::random_text(OBJECT_ID_CHARS)?);
            let device = Element::new("fencedevice").with("name", &name).with("agent", CEPH_AGENT);
            draft
                .cluster_mut()
                .section("fencedevices")
                .push(device.with("image", image).with("object", &object));
        }

        let nodes = draft.cluster_mut().section("clusternodes").children_mut();
        for node in nodes.filter(|node| unfenced.iter().any(|name| name == node.text("name"))) {
            let device = Element::new("device").with("name", &name);
            node.section("fence").push(Element::new("method").with("name", "1").with_child(device));
        }

        self.warn(format!(
            "{} had no fence device, and now use `{name}`, which fences through Ceph; it protects only pools on Ceph",
            unfenced.join(", ")
        ));
        Ok(())
    }
}
