//! Deletes a share. Its hosts and their cluster remain, because they may have other uses.

use anyhow::{Result, anyhow, bail};
use base::shell_command;
use pool_api::procedures::ShareState;
use pool_catalog::ErrorKind;
use pool_catalog::api::{Edit, Outcome, typed};

use crate::conf;
use crate::shares::{OpenShare, Shares, resumable};
use crate::status::Survey;

impl Shares<'_> {
    /// Unmounts a share everywhere, and deletes its volume. With `snapshots`, those are deleted too.
    pub fn delete(&mut self, pool: &str, name: &str, snapshots: bool) -> Result<Outcome> {
        let _lock = self.lock()?;
        let Some(mut open) = self.find(pool, name)? else { return Ok(Outcome::default()) };
        self.check_deletable(&open, snapshots)?;

        // Until the file system is complete, the cluster has no resource for it.
        let share = &open.share;
        let may_be_mounted =
            share.state >= ShareState::Formatted && share.cluster.is_some() && !share.hosts.is_empty();
        let survey =
            may_be_mounted.then(|| self.survey(&open, &share.hosts)).transpose().map_err(|error| {
                let command = shell_command!("plinth volume delete {}", share.path());
                anyhow!(
                    "{error:#}\nNothing was changed. If the share's hosts are gone for good, run `{command}`"
                )
            })?;

        let effect =
            if share.snapshot.is_some() { "The snapshot remains." } else { "All of its files are lost." };
        self.operator.confirm(&format!(
            "Unmount share {pool}/{name} on {}, kill the processes that use it, and delete it? {effect}",
            if share.hosts.is_empty() { "its hosts".to_owned() } else { share.hosts.join(", ") }
        ))?;

        if survey.is_none() {
            open.share.cluster = None;
        }
        self.set_state(&mut open.share, ShareState::Deleting)?;
        self.dismantle(&open, survey.as_ref(), snapshots).map_err(resumable)?;

        Ok(Outcome { changed: true })
    }

    /// Finds the reasons for which the pool would refuse, before anything is unmounted.
    fn check_deletable(&self, OpenShare { share, volume, .. }: &OpenShare, snapshots: bool) -> Result<()> {
        let path = share.path();
        let in_use = |reason: String| ErrorKind::InUse.error(format!("share {path} {reason}"));

        if volume.snapshots > 0 && !snapshots {
            bail!(in_use("has snapshots; delete them first, or together with it (--snapshots)".to_owned()));
        }
        if let Some(other) = volume.mappings.iter().find(|mapping| !share.hosts.contains(&mapping.host)) {
            bail!(in_use(format!("is also mapped to {}; see `plinth volume unmap`", other.host)));
        }

        let all =
            self.pools.list(Some(&share.pool), |page| typed::Snapshots(Some(share.name.clone()), page))?;
        if let Some(mapped) = all.iter().find(|snapshot| !snapshot.mappings.is_empty()) {
            bail!(in_use(format!("has the mapped snapshot {}; see `plinth snapshot unmap`", mapped.name)));
        }

        if let Some(locked) = all.iter().find(|snapshot| snapshot.locked_until.is_some()) {
            bail!(in_use(format!("has the locked snapshot {}; see `plinth snapshot list`", locked.name)));
        }

        let mirrors = self.pools.list(Some(&share.pool), typed::Mirrors)?;
        if let Some(mirror) = mirrors.iter().find(|mirror| mirror.volumes.contains(&share.name)) {
            bail!(in_use(format!("belongs to mirror {}; delete that first", mirror.name)));
        }
        Ok(())
    }

    fn dismantle(&mut self, open: &OpenShare, survey: Option<&Survey>, snapshots: bool) -> Result<()> {
        let OpenShare { share, volume, layout } = open;

        if let Some(Survey { cluster, .. }) = survey {
            self.operator.step(&share.hosts, "unmount the share");
            let draft = self.edit_conf(cluster, |draft| conf::remove_share(draft, &layout.resources()))?;
            self.await_mounts(cluster, (layout, &draft), &[], &share.hosts)?;
        }

        self.operator.step(&[], &format!("delete volume {}", share.path()));
        if !share.hosts.is_empty() {
            self.pools.edit(&share.pool, Edit::Unmap(share.name.clone(), share.hosts.clone()))?;
        }
        let deletion =
            Edit::DeleteVolumeWithWwn { name: share.name.clone(), snapshots, wwn: volume.wwn.clone() };
        self.pools.edit(&share.pool, deletion)?;

        self.rescan(
            volume,
            &Vec::from_iter(share.hosts.iter().filter(|host| volume.connected.contains(*host)).cloned()),
        );
        Ok(())
    }
}
