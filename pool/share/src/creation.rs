//! Creates a share, either empty or from a snapshot.

use std::collections::BTreeSet;
use std::slice::from_ref;

use anyhow::{Result, bail, ensure};
use base::shell_command;
use pool_api::procedures::{NewShare, Share, ShareState};
use pool_catalog::api::{Edit, NewVolume, typed};
use pool_catalog::{ErrorKind, SIZE_STEP_BYTES};

use crate::client::{ClientRequest, Inspection, MountCheck};
use crate::cluster::Cluster;
use crate::conf::{self, PoolFence};
use crate::hosts::Facts;
use crate::layout::Layout;
use crate::shares::{OpenShare, Shares, resumable};

/// Fails unless `new` repeats the request that has created `share`.
fn check_is_repetition(share: &Share, new: &NewShare, snapshot: Option<&str>) -> Result<()> {
    let path = share.path();
    ensure!(
        share.state != ShareState::Deleting,
        "share {path} is being deleted; run `{}` first",
        shell_command!("plinth share delete {}", path)
    );

    let differences = [
        (share.snapshot.as_deref() != snapshot, "other contents; choose a different name"),
        (
            share.size_bytes != new.size_bytes.div_ceil(SIZE_STEP_BYTES).saturating_mul(SIZE_STEP_BYTES),
            "another size; see `plinth share grow`",
        ),
        (
            BTreeSet::from_iter(&share.hosts) != BTreeSet::from_iter(&new.hosts),
            "other hosts; see `plinth share list`",
        ),
        (share.mount != new.mount, "another mount point; see `plinth share list`"),
    ];

    match differences.iter().find(|(differs, _)| *differs) {
        Some((_, what)) => bail!(ErrorKind::Exists.error(format!("share {path} already exists with {what}"))),
        None => Ok(()),
    }
}

impl Shares<'_> {
    /// Creates a share, and returns once all of its hosts have mounted it.
    pub fn create(&mut self, pool: &str, new: &NewShare) -> Result<Share> {
        new.check()?;
        self.create_from(pool, new, None)
    }

    /// With `snapshot`, the share is a read-only clone of it.
    pub(crate) fn create_from(
        &mut self,
        pool: &str,
        new: &NewShare,
        snapshot: Option<&str>,
    ) -> Result<Share> {
        let _lock = self.lock()?;
        let existing = self.find(pool, &new.name)?.map(|open| open.share);
        if let Some(share) = &existing {
            check_is_repetition(share, new, snapshot)?;
        }

        self.operator.step(&new.hosts, "check the host");
        let group = existing
            .as_ref()
            .map_or_else(|| Layout::group_name(pool, &new.name), |share| share.group.clone());
        let names = Layout { group, wwn: String::new() };
        let inspection = Inspection {
            names: new.hosts.clone(),
            portals: self.portals(pool)?.1,
            mount: Some(MountCheck { device: names.device(), directory: new.mount.clone() }),
        };
        let facts = self.clients.inspect_all(&new.hosts, &inspection)?;
        let (fence, draft) = self.check(pool, &facts)?;

        let cluster = draft.as_ref().map(|draft| draft.cluster().text("name"));
        if let Some(owner) = existing.as_ref().and_then(|share| share.cluster.as_deref()) {
            ensure!(
                cluster == Some(owner),
                "share {pool}/{} belongs to cluster {owner}, and its hosts have left that cluster",
                new.name
            );
        }

        let id = names.resources().clone;
        let is_taken = draft.is_some_and(|draft| draft.is_used(&id));
        let may_be_defined = existing.as_ref().is_some_and(|share| share.state >= ShareState::Formatted);
        ensure!(
            may_be_defined || !is_taken,
            "the hosts' cluster already has a resource {id}; choose a different name"
        );

        let volume = NewVolume {
            name: new.name.clone(),
            size_bytes: Some(new.size_bytes),
            source: snapshot.map(str::to_owned),
            labels: Share::initial_labels(&new.mount, &names.group),
            ..NewVolume::default()
        };
        if existing.is_none() {
            self.pools.send(pool, typed::Check(Edit::CreateVolume(volume.clone())))?;
        }

        self.register_hosts(&facts)?;
        if existing.is_none() {
            self.operator.step(&[], &format!("create volume {pool}/{}", new.name));
            self.pools.edit(pool, Edit::CreateVolume(NewVolume { hosts: new.hosts.clone(), ..volume }))?;
        }

        self.build(pool, new, &facts, &fence).map_err(resumable)
    }

    fn build(&mut self, pool: &str, new: &NewShare, facts: &Facts, fence: &PoolFence) -> Result<Share> {
        let hosts = &new.hosts;
        let mut open = self.open(pool, &new.name)?;
        let cluster = self.join_hosts(facts, fence)?;

        self.connect(&open.volume, hosts)?;
        self.drill_fences(hosts)?;

        if open.share.state == ShareState::New {
            self.test_fence(&cluster, &open, hosts)?;

            let is_written = self.pools.send(pool, typed::Volume(new.name.clone()))?.written;
            ensure!(
                !is_written || open.share.snapshot.is_some(),
                "a host has written to volume {pool}/{}, so it was not formatted; if you do not need that data, delete the share",
                new.name
            );

            open.share.cluster = Some(cluster.name.clone());
            self.set_state(&mut open.share, ShareState::Formatting)?;
        }

        if open.share.state == ShareState::Formatting {
            self.format(&cluster, &open)?;
            self.set_state(&mut open.share, ShareState::Formatted)?;
        }

        self.operator.step(hosts, &format!("mount {}, now and at boot", new.mount));
        let is_read_only = open.share.snapshot.is_some();
        let draft = self.edit_conf(&cluster, |draft| {
            conf::add_share(draft, &open.layout, &new.mount, is_read_only, hosts)
        })?;
        self.await_mounts(&cluster, (&open.layout, &draft), hosts, &[])?;

        self.set_state(&mut open.share, ShareState::Ready)?;
        Ok(self.open(pool, &new.name)?.share)
    }

    /// Really fences a host, unless that could interrupt something.
    fn test_fence(&mut self, cluster: &Cluster, open: &OpenShare, hosts: &[String]) -> Result<()> {
        let draft = self.edit_conf(cluster, |_| Ok(()))?;
        if !conf::serves_only_shares(&draft) || !conf::is_idle(&draft) {
            return Ok(());
        }

        for victim in hosts.iter().filter(|host| **host != cluster.leader) {
            // A fence also detaches the host's other disks.
            if self.clients.call::<usize>(victim, &ClientRequest::CountDisks)? == 1 {
                self.operator.step(from_ref(&cluster.leader), &format!("fence {victim} as a test"));
                self.clients.call::<()>(&cluster.leader, &ClientRequest::TestFence(victim.clone()))?;

                return self.connect(&open.volume, from_ref(victim));
            }
        }
        Ok(())
    }

    fn format(&mut self, cluster: &Cluster, OpenShare { share, layout, .. }: &OpenShare) -> Result<()> {
        let lock_table = layout.lock_table(&cluster.name);
        let layout = layout.clone();
        let (description, request) = match share.snapshot {
            Some(_) => {
                ("import the snapshot's volume group", ClientRequest::ImportShare { layout, lock_table })
            }
            None => {
                let journals = u32::try_from(share.hosts.len())?;
                (
                    "create the volume group and GFS2",
                    ClientRequest::FormatShare { layout, lock_table, journals },
                )
            }
        };

        self.operator.step(from_ref(&cluster.leader), description);
        self.clients.call(&cluster.leader, &request)
    }
}
