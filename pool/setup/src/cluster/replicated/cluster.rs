//! Plans the cluster below a replicated service.
use anyhow::{Result, bail, ensure};
use ha_admin::files::Installation;
use ha_admin::new_cluster::{ClusterSpec, NodeSpec, Tiebreaker};
use ha_conf::ClusterConf;
use ha_engine::cluster::KEY_PATH;
use ha_engine::cluster::witness::{KEYS_DIR, STATE_DIR};

use super::planner::{Node, Planner};
use crate::cluster::facts::{CLUSTER_CONF, EMPTY_TARGETS_CONF, TARGETS_CONF, fingerprint_or_key};
use crate::cluster::networks::{self, Attachment};
use crate::cluster::service::{first_diagnostic, open_draft};
use crate::cluster::steps::Step;

/// The cluster that the two nodes have or will get.
pub struct PlannedCluster {
    /// Its cluster.conf, without a new service.
    pub text: String,
    /// The same, parsed.
    pub conf: ClusterConf,
    /// The names of this host and its peer in it.
    pub names: [String; 2],
    /// Whether neither host has it yet.
    pub is_new: bool,
}

impl Planner<'_> {
    fn new_cluster_conf(&self, uses_storage_networks: bool) -> Result<String> {
        let spec = self.spec;
        let cluster = ClusterSpec {
            name: spec.service.name.clone(),
            nodes: self.nodes.iter().map(|node| NodeSpec::named(&node.host.name)).collect(),
            totem: vec![("token".into(), spec.token_ms.to_string())],
            tiebreaker: spec
                .witness
                .clone()
                .map(Tiebreaker::Witness)
                .or(spec.quorum_disk.clone().map(Tiebreaker::QuorumDisk)),
            fences_with_tiebreaker: true,
            starts_alone: true,
            ..ClusterSpec::default()
        };
        let mut draft = open_draft(&cluster.text(&|_| Vec::new(), &mut drop)?)?;

        if uses_storage_networks {
            let nodes = self
                .nodes
                .each_ref()
                .map(|node| Attachment { interfaces: &node.facts.interfaces, in_use: vec![node.ip] });
            let witness = self.witness.as_ref().map(|(host, facts)| Attachment {
                interfaces: &facts.interfaces,
                in_use: self.nodes[0].facts.resolved.get(&host.name).cloned().unwrap_or_default(),
            });

            for ip in spec.service.ips() {
                networks::add(&mut draft, ip, &[], &nodes, witness.as_ref());
            }
        }
        Ok(draft.text()?)
    }

    /// Returns the newest existing cluster.conf, or generates an initial one.
    pub(super) fn choose_cluster(&self, uses_storage_networks: bool) -> Result<PlannedCluster> {
        let read =
            |text: &String| ha_conf::parse(text).map(|conf| (text.clone(), conf)).map_err(first_diagnostic);
        let existing: Vec<_> = self
            .nodes
            .iter()
            .filter_map(|node| node.facts.files.get(CLUSTER_CONF))
            .map(read)
            .collect::<Result<_>>()?;
        if let [(_, local), (_, remote)] = &existing[..] {
            ensure!(
                local.name == remote.name,
                "the hosts belong to different clusters, {} and {}",
                local.name,
                remote.name
            );
        }

        let is_new = existing.is_empty();
        let (text, conf) = match existing.into_iter().max_by_key(|(_, conf)| conf.version) {
            Some(newest) => newest,
            None => read(&self.new_cluster_conf(uses_storage_networks)?)?,
        };

        let name_in_conf = |node: &Node<'_>| {
            let names = [&node.host.name, &node.ip.to_string(), &node.facts.host];
            Some(names.into_iter().find_map(|name| conf.node_of_host(name))?.name.clone())
        };
        let [Some(local), Some(peer)] = self.nodes.each_ref().map(name_in_conf) else {
            let [local, peer] = self.nodes.each_ref().map(|node| &node.host.name);
            bail!(
                "{CLUSTER_CONF} already exists, but does not list both {local} and {peer}; add the missing node with `ccs_tool addnode`"
            );
        };
        ensure!(
            local != peer,
            "both hosts are the node {local} in {CLUSTER_CONF}; give each its own host name"
        );

        let wanted = (&self.spec.witness, &self.spec.quorum_disk);
        ensure!(
            wanted == (&None, &None)
                || conf.quorumd.as_ref().map(|device| (&device.witness, &device.device)) == Some(wanted),
            "cluster {} already exists, but does not use this witness or quorum disk; omit that option, or run `plinth cluster invite HOST --witness`",
            conf.name
        );
        Ok(PlannedCluster { text, conf, names: [local, peer], is_new })
    }

    /// Plans the cluster's files and daemons. `new_key` is used if the cluster has no key yet.
    pub(super) fn plan_cluster(&mut self, cluster: &PlannedCluster, new_key: &[u8]) -> Result<()> {
        let key = match self.nodes.each_ref().map(|node| node.facts.keys.get(KEY_PATH)) {
            [Some(local), Some(remote)] if local != remote => {
                bail!("the hosts have different cluster keys in {KEY_PATH}")
            }
            [local, remote] => local.or(remote).map_or(new_key, Vec::as_slice),
        };

        if let Some(path) = self.spec.quorum_disk.as_ref().filter(|_| cluster.is_new) {
            let Node { host, facts, .. } = &self.nodes[0];
            ensure!(
                !facts.quorum_disk_is_used || self.spec.overwrite,
                "{path} contains data; use --overwrite to discard it"
            );

            let path = facts.quorum_disk_device.as_ref().unwrap_or(path).clone();
            self.plan.add(host, Step::FormatQuorumDisk { path, label: self.spec.service.name.clone() });
        }

        for (Node { host, facts, .. }, name) in self.nodes.iter().zip(&cluster.names) {
            let replaces = facts.files.get(CLUSTER_CONF).cloned();
            if replaces.is_none() || !facts.keys.contains_key(KEY_PATH) {
                let conf = replaces.clone().unwrap_or_else(|| cluster.text.clone());
                self.plan.add(
                    host,
                    Step::InstallCluster(Installation {
                        conf,
                        replaces,
                        key: Some(key.to_vec()),
                        node: Some(name.clone()),
                    }),
                );
            }

            facts.plan_file(&mut self.plan, host, TARGETS_CONF, EMPTY_TARGETS_CONF, 0o600);
        }

        self.plan_witness(&cluster.conf.name, key)?;
        for node in self.nodes {
            node.facts.plan_daemon(&mut self.plan, &node.host, &["cluster", "target", "replicator"], false);
        }
        Ok(())
    }

    fn plan_witness(&mut self, cluster: &str, key: &[u8]) -> Result<()> {
        let Some((host, facts)) = &self.witness else { return Ok(()) };
        let path = format!("{KEYS_DIR}/{cluster}");

        // The witness needs the target engine, because that engine records which nodes were fenced.
        facts.plan_file(&mut self.plan, host, TARGETS_CONF, EMPTY_TARGETS_CONF, 0o600);
        match facts.keys.get(&path) {
            Some(known) if *known == fingerprint_or_key(key.to_vec(), false) => {}
            Some(_) => bail!(
                "{} is already the witness for another cluster named {cluster}. If that cluster no longer exists, stop plinthd there, and \
                 delete {path} and that cluster's files in {STATE_DIR}. Otherwise, use another witness",
                host.name
            ),
            None => {
                self.plan.add(host, Step::AddWitnessKey { cluster: cluster.to_owned(), key: key.to_vec() });
            }
        }

        facts.plan_daemon(
            &mut self.plan,
            host,
            &["witness", "target"],
            !facts.serves.iter().any(|name| name == cluster),
        );
        Ok(())
    }
}
