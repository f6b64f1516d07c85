//! Erases the rest of the disks that a pool on this host, or a shared one, has released.
//!
//! The pool no longer lists those disks, so a file does, until they are erased. The daemon erases only a disk that it has marked for
//! that, so listing another one has no effect.
use anyhow::{Context as _, Result};
use pool_catalog::api::typed;
use runtime::state;
use serde::{Deserialize, Serialize};

use crate::cluster::erasure::Erasure;
use crate::cluster::steps::{Host, Plan, Step};
use crate::setup::PoolSetup;

#[derive(Default, Serialize, Deserialize)]
struct FormerDisks {
    paths: Vec<String>,
}

impl state::Stored for FormerDisks {
    const VERSION: u32 = 1;
}

impl PoolSetup {
    fn former_disks_file(&self) -> String {
        format!("/var/lib/plinth/erasing-{}", self.name)
    }

    /// Runs `release`, which makes the daemon give up the disks at `paths`, and then erases them.
    pub(crate) fn release_and_erase<T>(
        &mut self,
        paths: Vec<String>,
        release: impl FnOnce(&mut PoolSetup) -> Result<T>,
    ) -> Result<T> {
        if self.is_dry_run() {
            return release(self);
        }

        state::write(&self.root().join(self.former_disks_file()), &FormerDisks { paths }, 0o644)?;
        let result = release(self)?;

        self.finish_erasure().map(|_| result)
    }

    /// Continues an erasure, and returns whether there was one.
    pub(crate) fn finish_erasure(&mut self) -> Result<bool> {
        let file = self.former_disks_file();
        let Some(FormerDisks { paths }) = state::read(&self.root().join(&file))? else { return Ok(false) };

        // If the command failed before the pool gave a disk up, the disk is still in use.
        let members = self.client.send(&self.name, typed::Pool).map(|pool| pool.disks).unwrap_or_default();
        for path in paths.into_iter().filter(|path| members.iter().all(|member| member.device != *path)) {
            let step = Step::Erase(Erasure::OfPool { path: path.clone(), replica: None });
            self.runner
                .apply_with(&Plan { steps: vec![(Host::local(), step)] }, &mut |_, _| ())
                .with_context(|| format!("{path} still holds old data"))?;
        }

        self.apply_here(Step::RemoveFile(file)).map(|()| true)
    }
}
