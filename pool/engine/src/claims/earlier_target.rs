//! The target name of the pool that a disk held, whose hosts may still have devices.

use base::shell_command;
use pool_catalog::{ErrorKind, PoolResult};
use pool_store::{DiskIo, layout};
use serde::{Deserialize, Serialize};

use crate::claims::{stored_target, target_names};

/// What a disk reveals about the target of its pool.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum EarlierTarget {
    /// It holds no pool, or one that was never served.
    #[default]
    None,
    /// The target's name.
    Named(String),
    /// The name cannot be read, for this reason.
    Unknown(String),
}

impl EarlierTarget {
    /// Examines a disk. A failure matters only if the operator chooses a name, so it is part of the result.
    pub fn read(disk: &dyn DiskIo) -> EarlierTarget {
        let read = || -> PoolResult<EarlierTarget> {
            if layout::read_label(disk)?.is_none() && layout::has_pool_group(disk)? {
                return Ok(EarlierTarget::Unknown(
                    "the pool has format 1, or its label is corrupt".to_owned(),
                ));
            }

            Ok(stored_target(disk)?.map_or(EarlierTarget::None, EarlierTarget::Named))
        };

        read().unwrap_or_else(|error| EarlierTarget::Unknown(error.message))
    }

    /// Fails unless `chosen` is known to differ from the name on the disk at `path`.
    pub fn check(&self, chosen: &str, path: &str) -> PoolResult {
        match self {
            EarlierTarget::None => Ok(()),
            EarlierTarget::Named(name) => target_names::check_unused(chosen, [name]),
            EarlierTarget::Unknown(reason) => Err(ErrorKind::Refused.error(format!(
                "cannot check --iqn against the target of the earlier pool on {path}: {reason}; omit --iqn, or if no host has devices \
                 of {chosen}, destroy that pool with `{}`",
                shell_command!("dd if=/dev/zero of={} bs=1M count=1 conv=notrunc,fsync", path)
            ))),
        }
    }
}
