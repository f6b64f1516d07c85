//! Adds a host to a share, and removes one.

use std::slice::from_ref;

use anyhow::{Context as _, Result, ensure};
use base::shell_command;
use ha_admin::node::NodeRequest;
use ha_pcs::MembershipChange;
use pool_api::procedures::{Share, check_share_hosts};
use pool_catalog::api::{Edit, MapOptions};

use crate::client::{ClientRequest, Inspection, MountCheck};
use crate::conf;
use crate::shares::{OpenShare, Shares, resumable};
use crate::status::Survey;

fn without(hosts: &[String], host: &str) -> Vec<String> {
    hosts.iter().filter(|other| *other != host).cloned().collect()
}

impl Shares<'_> {
    /// Mounts a share on one more host, or again on one that was reinstalled.
    pub fn add_host(&mut self, pool: &str, name: &str, host: &str) -> Result<Share> {
        let _lock = self.lock()?;
        let open = self.open_for_change(pool, name)?;
        let new = [host.to_owned()];
        check_share_hosts(&[&without(&open.share.hosts, host), &new[..]].concat())?;

        self.operator.step(&new, "check the host");
        let survey = self.survey(&open, &open.share.hosts)?;
        let mounting_host = survey.mounting_host(&open.share)?;
        let resources = open.layout.resources();
        let directory =
            conf::mount_point_of(&survey.draft, &resources).context("the cluster does not have the share")?;
        let hosts = [&without(&survey.hosts, host), &new[..]].concat();

        // The leader has to resolve the new name too.
        let inspection = Inspection { names: hosts.clone(), portals: self.portals(pool)?.1, mount: None };
        let mut facts = self.clients.inspect_all(from_ref(&survey.cluster.leader), &inspection)?;
        let mount = Some(MountCheck { device: open.layout.device(), directory: directory.clone() });
        facts.extend(self.clients.inspect_all(&new, &Inspection { mount, ..inspection })?);

        let (fence, _) = self.check(pool, &facts)?;
        self.register_hosts(&facts)?;

        let mut finish = || {
            self.operator.step(from_ref(&mounting_host), "provide a journal");
            self.clients
                .call::<()>(&mounting_host, &ClientRequest::AddJournals(open.layout.clone(), hosts.len()))?;

            // The host gets the disk only once the cluster can fence it.
            let cluster = self.join_hosts(&facts, &fence)?;
            self.drill_fences(&new)?;
            let options = MapOptions { read_only: Some(false), ..MapOptions::default() };
            self.pools.map_volume(pool, name, new.to_vec(), options)?;
            self.connect(&open.volume, &new)?;

            self.operator.step(
                &new,
                &format!("mount {}, now and at boot", base::text::escape_unprintable(&directory)),
            );
            let draft = self.edit_conf(&cluster, |draft| {
                let hosts = [&conf::hosts_of(draft, &resources.clone), &new[..]].concat();
                conf::set_hosts(draft, &resources, &hosts);
                Ok(())
            })?;
            self.await_mounts(&cluster, (&open.layout, &draft), &new, &[])?;

            Ok(self.open(pool, name)?.share)
        };
        finish().map_err(resumable)
    }

    /// Unmounts a share on a host, and takes the volume away from it.
    pub fn remove_host(&mut self, pool: &str, name: &str, host: &str) -> Result<Share> {
        let _lock = self.lock()?;
        let open = self.open_for_change(pool, name)?;
        let others = without(&open.share.hosts, host);
        if others.len() == open.share.hosts.len() {
            self.operator.warn(&format!("{host} is not a host of share {pool}/{name}"));
            return Ok(open.share);
        }

        let last = format!(
            "{host} is the last host of share {pool}/{name}; add another one first, or delete the share"
        );
        ensure!(!others.is_empty(), last);
        let survey = self.survey(&open, &others)?;
        ensure!(!without(&survey.hosts, host).is_empty(), last);

        self.operator.confirm(&format!(
            "Unmount share {pool}/{name} on {host}, and kill the processes that use it there?"
        ))?;
        self.take_away(&open, &survey, host).map_err(resumable)?;
        Ok(self.open(pool, name)?.share)
    }

    fn take_away(&mut self, open: &OpenShare, survey: &Survey, host: &str) -> Result<()> {
        let old = [host.to_owned()];
        let resources = open.layout.resources();

        self.operator.step(&old, "unmount the share");
        let draft = self.edit_conf(&survey.cluster, |draft| {
            let hosts = without(&conf::hosts_of(draft, &resources.clone), host);
            conf::set_hosts(draft, &resources, &hosts);
            Ok(())
        })?;
        self.await_mounts(&survey.cluster, (&open.layout, &draft), &[], &old)?;

        // An idle node would still count for the quorum.
        if draft.node(host).is_some() && conf::serves_only_shares(&draft) && !conf::has_share_on(&draft, host)
        {
            self.leave_cluster(survey, host)?;
        }

        // The mapping goes last, because it marks the host as one of the share's.
        self.operator.step(&[], &format!("unmap the volume from {host}"));
        self.pools.edit(&open.share.pool, Edit::Unmap(open.share.name.clone(), old.to_vec()))?;
        if survey.is_member(host) {
            self.rescan(&open.volume, &old);
        }
        Ok(())
    }

    fn leave_cluster(&mut self, survey: &Survey, host: &str) -> Result<()> {
        let cluster = &survey.cluster;
        let absent =
            survey.membership.nodes.iter().any(|node| node.name != host && !survey.is_member(&node.name));

        // The host loses its files before the cluster forgets it, so that it cannot start with the old configuration.
        if absent || self.clients.call::<()>(host, &NodeRequest::Ping).is_err() {
            self.operator.warn(&format!(
                "{host} stays in cluster {}, because a node is down; to remove it, run `{}` on {}",
                cluster.name,
                shell_command!("pcs cluster node remove {} --skip-offline", host),
                cluster.leader
            ));
            return Ok(());
        }

        self.operator.step(&[host.to_owned()], &format!("leave cluster {}", cluster.name));
        self.clients.call::<()>(host, &NodeRequest::Destroy { cluster: Some(cluster.name.clone()) })?;
        self.change_membership(
            cluster,
            MembershipChange::RemoveNode { name: host.to_owned(), skip_offline: false },
        )?;
        self.forbid_fences(&cluster.name, host)
    }
}
