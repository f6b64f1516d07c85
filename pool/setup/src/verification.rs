//! Reads all of a new disk before a pool gets it, because samples miss sparse data.
//!
//! The pool cannot put this off until it needs a block. It writes its metadata and checksums immediately, a resync overwrites the whole
//! disk, and a host's write would fail long after the command has succeeded.

use std::path::Path;
use std::time::Duration;

use ::disks::{DataSearch, RawDisk};
use anyhow::{Context as _, Result};
use ha_setup::erasure::Erasure;
use ha_setup::facts::DiskFacts;
use ha_setup::steps::{Host, Plan, Step};
use pool_claims::UnusedDisk;
use pool_client::operations::{CheckShared, SharedDisk};

use crate::replicated::check_size;
use crate::setup::PoolSetup;

impl PoolSetup {
    pub(crate) fn needs_verification(&self) -> bool {
        !self.overwrite && !self.assume_blank
    }

    fn verify(&mut self, host: &Host, verification: Erasure) -> Result<()> {
        self.runner.apply(&Plan { steps: vec![(host.clone(), Step::Erase(verification))] })
    }

    /// Verifies a disk of any host. One on which samples have found data has been refused already, or is being resumed.
    pub(crate) fn verify_examined_disk(&mut self, host: &Host, path: &str, disk: &DiskFacts) -> Result<()> {
        if !self.needs_verification() || disk.has_data || !disk.may_have_data {
            return Ok(());
        }

        self.verify(host, Erasure::Verify { path: path.to_owned(), from: 0 })
    }

    /// Verifies a disk for a pool on this host. The daemon has the better advice for one that is missing, too small or visibly used.
    pub(crate) fn verify_local_disk(&mut self, path: &str) -> Result<()> {
        if !self.needs_verification() || !Path::new(path).try_exists().with_context(|| path.to_owned())? {
            return Ok(());
        }

        let disk = UnusedDisk(RawDisk::inspect(path).with_context(|| path.to_owned())?);
        if check_size(disk.0.size_bytes()).is_err()
            || !disk.starts_blank()?
            || disk.0.find_data(Duration::ZERO).with_context(|| format!("cannot read {path}"))?
                == DataSearch::Blank
        {
            return Ok(());
        }

        self.verify(&Host::local(), Erasure::Verify { path: path.to_owned(), from: 0 })
    }

    pub(crate) fn verify_shared_disk(&mut self, request: &SharedDisk) -> Result<()> {
        // Any other reason for a refusal should not take hours to appear.
        self.client.call::<CheckShared>(request)??;

        self.verify(&Host::local(), Erasure::VerifyShared { path: request.path.clone(), from: 0 })
    }
}
