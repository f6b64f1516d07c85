//! Applies a [`VolumeChange`] in a helper process. The change scans disks, and the daemon must never wait for one that it serves.

use std::path::Path;
use std::time::Duration;

use base::Root;
use clvm_engine::VolumeError;
use clvm_engine::backup_restore::{VolumeAdmin, VolumeChange};
use serde::{Deserialize, Serialize};
use service::program::Program;

/// The helper's subcommand.
pub const COMMAND: &str = "volume-helper";
/// A change may wait for a failed node to be fenced.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
const ERROR_BYTES_MAX: usize = 1000;

/// The helper's input.
#[derive(Serialize, Deserialize)]
pub enum HelperRequest {
    /// Changes one volume.
    V1 {
        /// Its group.
        group: String,
        /// Its name.
        name: String,
        /// The change.
        change: VolumeChange,
    },
}

pub(crate) struct AdminHelper<'a>(pub &'a Root);

impl VolumeAdmin for AdminHelper<'_> {
    fn apply(&self, group: &str, name: &str, change: VolumeChange) -> Result<(), VolumeError> {
        let request = HelperRequest::V1 { group: group.to_owned(), name: name.to_owned(), change };
        let program = Program {
            path: Path::new("/proc/self/exe"),
            arguments: &[COMMAND],
            variables: &[(base::root::ROOT_VARIABLE, self.0.dir().as_os_str())],
            input: &serde_json::json!(request).to_string(),
            limit: CHANGE_TIMEOUT,
            output_bytes_max: 1 << 20,
        };

        let exit = program.run().map_err(|e| VolumeError::new(format!("{COMMAND}: {e}")))?;
        if exit.status.success() {
            return Ok(());
        }

        let reason = Vec::from_iter(exit.last(ERROR_BYTES_MAX).split_whitespace()).join(" ");
        Err(VolumeError::new(format!("{group}/{name}: {reason}")))
    }
}
