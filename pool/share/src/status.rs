//! Asks a share's hosts for its state.

use anyhow::{Context as _, Result, bail};
use base::shell_command;
use ha_cluster::node::api::{ClusterStatus, NodeStanding};
use ha_conf::draft::Draft;
use ha_services::manager::api::ManagerStatus;
use pool_api::procedures::{Share, ShareStatus};

use crate::client::{Inspection, describe_failure, is_mounted_on};
use crate::cluster::Cluster;
use crate::conf;
use crate::hosts::require_all;
use crate::shares::{OpenShare, Shares, unfinished};

/// A share's cluster, as one of its members sees it.
pub(crate) struct Survey {
    pub cluster: Cluster,
    pub draft: Draft,
    pub membership: ClusterStatus,
    services: ManagerStatus,
    /// The hosts on which the cluster is to mount the share.
    pub hosts: Vec<String>,
    /// Those on which it has.
    pub mounted: Vec<String>,
}

impl Survey {
    pub fn is_member(&self, host: &str) -> bool {
        self.membership.nodes.iter().any(|node| node.name == host && node.standing != NodeStanding::Absent)
    }

    /// A host through which the mounted file system can be changed.
    pub fn mounting_host(&self, share: &Share) -> Result<String> {
        self.mounted.first().cloned().with_context(|| {
            format!(
                "no host has the share mounted; see `{}`",
                shell_command!("plinth share show {}", share.path())
            )
        })
    }

    fn problem_of(&self, open: &OpenShare, host: &str) -> Option<String> {
        let path = open.share.path();
        let resources = open.layout.resources();
        let failure = self
            .services
            .failures
            .iter()
            .rfind(|failure| failure.node == host && resources.has_primitive(&failure.resource));

        Some(match failure {
            _ if !self.hosts.iter().any(|other| other == host) => format!(
                "{host} can write to the share's volume, but does not mount it; run `{}`, or `{}`",
                shell_command!("plinth share add-host {} {}", path, host),
                shell_command!("plinth share remove-host {} {}", path, host)
            ),
            _ if self.mounted.iter().any(|other| other == host) => return None,
            _ if !self.is_member(host) => {
                format!("{host} is not a member of its cluster; start it, or see `plinth status` there")
            }
            Some(failure) => describe_failure(failure),
            None => format!("{host} has not mounted the share; see `pcs status` there"),
        })
    }
}

impl Shares<'_> {
    /// Asks the first of `hosts` that is in the share's cluster and has quorum.
    pub(crate) fn survey(
        &self,
        OpenShare { share, layout, .. }: &OpenShare,
        hosts: &[String],
    ) -> Result<Survey> {
        let name =
            share.cluster.clone().with_context(|| format!("share {} has no cluster yet", share.path()))?;
        let mut errors = Vec::new();

        for (host, reply) in hosts.iter().zip(self.clients.inspect_each(hosts, &Inspection::default())) {
            let facts = match reply {
                Ok(facts) => facts,
                Err(error) => {
                    errors.push(Err::<(), _>(error));
                    continue;
                }
            };

            let membership =
                facts.node.cluster.clone().filter(|cluster| cluster.name == name && cluster.quorum.quorate);
            let Some((membership, services)) = membership.zip(facts.services.clone()) else { continue };
            let draft = conf::open(facts.node.conf.as_deref().unwrap_or_default()).context(host.clone())?;

            // A host's reply must not lead the storage to any machine besides the share's own.
            let resources = layout.resources();
            let mut listed = conf::hosts_of(&draft, &resources.clone);
            listed.retain(|host| share.hosts.contains(host));
            let mounted =
                listed.iter().filter(|host| is_mounted_on(&services, &resources, host)).cloned().collect();

            let cluster = Cluster { name, leader: host.clone() };
            return Ok(Survey { cluster, draft, membership, services, hosts: listed, mounted });
        }

        if errors.len() == hosts.len() {
            require_all(errors)?;
        }
        bail!(
            "cluster {name} has no quorum on any reachable host of share {}; start its hosts, or see `plinth status` there",
            share.path()
        )
    }

    /// A share, with its mounts and problems.
    pub fn status(&self, pool: &str, name: &str) -> Result<ShareStatus> {
        let open = self.open(pool, name)?;
        if let Some(problem) = unfinished(&open.share) {
            return Ok(ShareStatus { share: open.share, mounted: Vec::new(), problems: vec![problem] });
        }

        let (mounted, problems) = match self.survey(&open, &open.share.hosts) {
            Ok(survey) => {
                let problems =
                    open.share.hosts.iter().filter_map(|host| survey.problem_of(&open, host)).collect();
                (survey.mounted, problems)
            }
            Err(error) => (Vec::new(), vec![format!("{error:#}")]),
        };
        Ok(ShareStatus { share: open.share, mounted, problems })
    }
}
