//! Takes a snapshot while a share's file system is frozen, and mounts one.

use std::slice::from_ref;

use anyhow::{Context as _, Result, bail, ensure};
use pool_api::procedures::{NewShare, Share, SnapshotMount};
use pool_catalog::api::{Edit, NewSnapshot, SnapshotName, SnapshotView, typed};

use crate::client::ClientRequest;
use crate::hosts::require_all;
use crate::shares::Shares;

impl Shares<'_> {
    /// Takes a snapshot that has every write that had returned on any host, and needs no recovery.
    pub fn snapshot(&mut self, pool: &str, path: &SnapshotName) -> Result<SnapshotView> {
        let _lock = self.lock()?;
        let open = self.open_for_change(pool, &path.volume)?;
        let edit =
            Edit::CreateSnapshot(NewSnapshot { name: path.name.clone(), volumes: vec![path.volume.clone()] });

        if !self.pools.send(pool, typed::Check(edit.clone()))?.changed {
            self.operator.warn(&format!("{pool}/{path} already exists, so no new snapshot was taken"));
            return Ok(self.pools.send(pool, typed::Snapshot(path.clone()))?);
        }

        let survey = self.survey(&open, &open.share.hosts)?;
        let host = survey.mounting_host(&open.share)?;
        let layout = &open.layout;

        // A freeze writes back memory mappings only on its own node.
        self.operator.step(&survey.mounted, "write back cached data");
        require_all::<()>(
            self.clients.call_each(&survey.mounted, |_| ClientRequest::SyncShare(layout.clone())),
        )?;

        self.operator.step(from_ref(&host), "freeze the file system for the snapshot");
        self.clients.call::<()>(&host, &ClientRequest::FreezeShare(layout.clone()))?;
        let taken = self.pools.edit(pool, edit);
        let thawed = self.clients.call::<bool>(&host, &ClientRequest::ThawShare(layout.clone()));
        taken?;

        if !matches!(thawed, Ok(true)) {
            self.pools.edit(pool, Edit::PurgeSnapshot(path.clone())).with_context(|| {
                format!("the file system may have thawed before {pool}/{path} was taken, and that snapshot cannot be deleted")
            })?;

            thawed.context("no snapshot was taken; the file system thaws automatically within seconds")?;
            bail!(
                "no snapshot was taken, because the file system thawed before the pool had replied; try again"
            );
        }
        Ok(self.pools.send(pool, typed::Snapshot(path.clone()))?)
    }

    /// Mounts a snapshot read-only, as the share `SHARE.SNAPSHOT`. That is a clone, because LVM and GFS2 need new identities for it.
    pub fn mount_snapshot(&mut self, pool: &str, path: &SnapshotName, at: &SnapshotMount) -> Result<Share> {
        at.check()?;
        let origin = self.open(pool, &path.volume)?.share;
        ensure!(origin.snapshot.is_none(), "{} is itself a mounted snapshot", origin.path());

        let new = NewShare {
            name: format!("{}.{}", path.volume, path.name),
            size_bytes: self.pools.send(pool, typed::Snapshot(path.clone()))?.size_bytes,
            hosts: vec![at.host.clone()],
            mount: at.mount.clone(),
        };
        new.check()?;

        self.create_from(pool, &new, Some(&path.to_string()))
    }
}
