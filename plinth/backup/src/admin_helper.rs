//! Applies a [`VolumeChange`] in the volume helper.

use std::path::Path;
use std::time::Duration;

use base::Root;
use clvm_api::helper::ChangeVolume;
use clvm_engine::VolumeError;
use clvm_engine::backup_restore::{VolumeAdmin, VolumeChange};

/// A change may wait for a failed node to be fenced.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);

pub struct AdminHelper<'a>(pub &'a Root);

impl VolumeAdmin for AdminHelper<'_> {
    fn apply(&self, group: &str, name: &str, change: VolumeChange) -> Result<(), VolumeError> {
        let request = ChangeVolume { group: group.to_owned(), name: name.to_owned(), change };

        clvm_api::helper::call(Path::new("/proc/self/exe"), self.0, request, CHANGE_TIMEOUT)
            .map_err(|error| VolumeError::new(format!("{group}/{name}: {error}")))
    }
}
