//! Forms or extends the hosts' cluster, and changes its configuration.

use std::slice::from_ref;

use anyhow::{Context as _, Result};
use ha_admin::files::{self, Installation};
use ha_admin::new_cluster::{ClusterSpec, NodeSpec};
use ha_admin::node::{NodeFacts, NodeRequest};
use ha_cluster::node::api::ClusterStatus;
use ha_conf::draft::Draft;
use ha_pcs::{ChangeReply, MembershipChange, ToolRequest};

use crate::checks::seed;
use crate::client::{ClientRequest, Placement};
use crate::conf::{self, CLUSTER_PREFIX, PoolFence};
use crate::hosts::{Facts, require_all};
use crate::layout::Layout;
use crate::shares::Shares;

const NAME_SUFFIX_CHARS: usize = 6;

/// The hosts' cluster.
pub struct Cluster {
    pub name: String,
    /// The member through which it is changed.
    pub leader: String,
}

/// What a node needs in order to join.
struct ClusterFiles {
    conf: String,
    key: Vec<u8>,
    admin_key: Option<Vec<u8>>,
}

impl ClusterFiles {
    fn generate(hosts: &[String], fence: &PoolFence) -> Result<ClusterFiles> {
        let suffix = pool_api::random_text(NAME_SUFFIX_CHARS)?.to_ascii_lowercase();
        let spec = ClusterSpec {
            name: format!("{CLUSTER_PREFIX}{suffix}"),
            nodes: hosts.iter().map(|host| NodeSpec::named(host)).collect(),
            ..ClusterSpec::default()
        };

        let mut draft = conf::open(&spec.text(&|_| Vec::new(), &mut drop)?)?;
        fence.add_to(&mut draft)?;
        Ok(ClusterFiles { conf: draft.text()?, key: files::new_key()?, admin_key: Some(files::new_key()?) })
    }

    fn installation(&self, host: &str) -> ClientRequest {
        let installation = Installation {
            conf: self.conf.clone(),
            replaces: None,
            key: Some(self.key.clone()),
            node: Some(host.to_owned()),
        };
        ClientRequest::InstallClient { installation, admin_key: self.admin_key.clone() }
    }
}

impl Shares<'_> {
    /// Makes all hosts members of one cluster, which the pool fences.
    pub(crate) fn join_hosts(&mut self, facts: &Facts, fence: &PoolFence) -> Result<Cluster> {
        let hosts = Vec::from_iter(facts.keys().cloned());
        let (leader, mut files) = match seed(facts) {
            Some((host, own)) => {
                let (conf, key) = own
                    .node
                    .conf
                    .clone()
                    .zip(own.node.key.clone())
                    .context("its cluster has no key")
                    .context(host.clone())?;
                (host.clone(), ClusterFiles { conf, key, admin_key: own.admin_key.clone() })
            }
            None => (
                hosts.first().context("the share has no hosts")?.clone(),
                ClusterFiles::generate(&hosts, fence)?,
            ),
        };

        let draft = conf::open(&files.conf)?;
        let cluster = Cluster { name: draft.cluster().text("name").to_owned(), leader };
        let (listed, unlisted): (Vec<_>, Vec<_>) =
            hosts.into_iter().partition(|host| draft.node(host).is_some());

        // A host gets the key before the storage does, so that an interruption leaves no unused key on the storage.
        self.operator.step(&listed, &format!("join cluster {}", cluster.name));
        let fresh = Vec::from_iter(listed.iter().filter(|host| facts[*host].node.conf.is_none()).cloned());
        require_all::<()>(self.clients.call_each(&fresh, |host| files.installation(host)))?;
        self.permit_fences(&cluster.name, &Vec::from_iter(facts.keys().cloned()))?;
        self.serve_fences(&cluster.name, &files.key)?;
        self.start_nodes(&cluster, &listed)?;
        self.edit_conf(&cluster, |draft| fence.add_to(draft))?;

        for host in unlisted {
            self.operator.step(from_ref(&host), &format!("join cluster {}", cluster.name));
            let addition = MembershipChange::AddNode {
                name: host.clone(),
                alternatives: Vec::new(),
                skip_offline: false,
            };
            self.change_membership(&cluster, addition)?;

            files.conf = self.edit_conf(&cluster, |draft| fence.add_to(draft))?.text()?;
            self.clients.call::<()>(&host, &files.installation(&host))?;
            self.start_nodes(&cluster, from_ref(&host))?;
        }
        Ok(cluster)
    }

    /// Lets the cluster fence its nodes at every storage node.
    fn serve_fences(&self, cluster: &str, key: &[u8]) -> Result<()> {
        let root = self.clients.root();

        files::add_witness_key(root, cluster, key)?;
        ha_api::state::synchronize_files(root)
            .context("cannot pass the cluster's key to the other storage nodes")
    }

    fn start_nodes(&mut self, cluster: &Cluster, hosts: &[String]) -> Result<()> {
        require_all::<()>(self.clients.call_each(hosts, |_| ClientRequest::StartClient))?;
        let members = ClientRequest::AwaitMembers(hosts.to_vec());
        let status: ClusterStatus = self.clients.call(&cluster.leader, &members)?;

        // The second node joins without a vote.
        if let [_, second] = &status.nodes[..]
            && second.votes == 0
            && hosts.contains(&second.name)
        {
            self.change_membership(cluster, MembershipChange::GrantVote(second.name.clone()))?;
        }

        require_all::<ClusterStatus>(self.clients.call_each(hosts, |_| members.clone())).map(drop)
    }

    pub(crate) fn change_membership(&mut self, cluster: &Cluster, change: MembershipChange) -> Result<()> {
        let reply: ChangeReply = self.clients.call(&cluster.leader, &ToolRequest::Change(change))?;

        self.warn_of(&cluster.leader, reply.warnings);
        Ok(())
    }

    /// Changes cluster.conf, and returns the result. The cluster refuses the change if another one has come in between.
    pub(crate) fn edit_conf(
        &mut self,
        cluster: &Cluster,
        edit: impl FnOnce(&mut Draft) -> Result<()>,
    ) -> Result<Draft> {
        let leader = &cluster.leader;
        let facts: NodeFacts =
            self.clients.call(leader, &NodeRequest::Inspect { names_to_resolve: Vec::new() })?;
        let mut draft = conf::open(&facts.conf.with_context(|| format!("{leader} has left its cluster"))?)?;

        let before = draft.text()?;
        edit(&mut draft)?;
        if draft.text()? != before {
            draft.set_version(draft.version().saturating_add(1));
            let warnings = self.clients.call(leader, &NodeRequest::Activate(draft.text()?))?;
            self.warn_of(leader, warnings);
        }
        Ok(draft)
    }

    /// Waits until the cluster has followed `draft`.
    pub(crate) fn await_mounts(
        &self,
        cluster: &Cluster,
        (layout, draft): (&Layout, &Draft),
        mounted: &[String],
        unmounted: &[String],
    ) -> Result<()> {
        let placement = Placement {
            resources: layout.resources(),
            config_version: draft.version(),
            mounted: mounted.to_vec(),
            unmounted: unmounted.to_vec(),
        };
        self.clients.call(&cluster.leader, &ClientRequest::AwaitMounts(placement))
    }

    /// Checks that each host reaches every fence device.
    pub(crate) fn drill_fences(&mut self, hosts: &[String]) -> Result<()> {
        self.operator.step(hosts, "check the fence devices");
        require_all::<()>(self.clients.call_each(hosts, |_| ClientRequest::DrillFences)).map(drop)
    }
}
