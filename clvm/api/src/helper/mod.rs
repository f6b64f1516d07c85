//! Typed requests to the process that reads and changes volume groups for the daemon.
//!
//! These requests scan disks, and the daemon must never wait for a disk that it serves. The helper runs the daemon's own
//! executable, so both ends are always of the same release. `clvm_ctl::admin` performs the requests.

mod requests;

use std::path::Path;
use std::time::Duration;

use base::Root;
use base::root::ROOT_VARIABLE;
pub use requests::*;
use runtime::service::program::{Program, ProgramError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The helper's subcommand. Its only argument is a [`VersionedRequest`], and its last line of output is a [`Reply`].
pub const COMMAND: &str = "volume-helper";
const OUTPUT_BYTES_MAX: usize = 16 << 20;

/// A request with a known reply.
pub trait Request: Into<VolumeRequest> {
    /// The reply.
    type Reply: Serialize + DeserializeOwned;
}

/// The helper's argument.
#[derive(Debug, Serialize, Deserialize)]
pub enum VersionedRequest {
    /// The only version.
    V1(VolumeRequest),
}

/// The result of a request, or the reason for its failure.
pub type Reply<T> = Result<T, String>;

/// Why a request failed. Unless it was refused, its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum HelperError {
    /// The helper did not start or finish.
    #[error(transparent)]
    Program(#[from] ProgramError),
    /// The helper ended with this line instead of a reply.
    #[error("{COMMAND} ended without a reply: {0}")]
    NoReply(String),
    /// The helper reported this failure.
    #[error("{0}")]
    Failed(String),
}

/// Encodes a request as the helper's argument.
pub fn argument(request: impl Into<VolumeRequest>) -> String {
    serde_json::json!(VersionedRequest::V1(request.into())).to_string()
}

/// Decodes the helper's output.
pub fn reply<R: Request>(output: &str) -> Result<R::Reply, HelperError> {
    let line = output.lines().next_back().unwrap_or_default();
    let reply: Reply<R::Reply> =
        serde_json::from_str(line).map_err(|_| HelperError::NoReply(line.to_owned()))?;

    reply.map_err(HelperError::Failed)
}

/// Performs a request in a helper process of the executable at `program`.
pub fn call<R: Request>(
    program: &Path,
    root: &Root,
    request: R,
    limit: Duration,
) -> Result<R::Reply, HelperError> {
    let helper = Program {
        path: program,
        arguments: &[COMMAND, &argument(request)],
        variables: &[(ROOT_VARIABLE, root.dir().as_os_str())],
        input: "",
        limit,
        output_bytes_max: OUTPUT_BYTES_MAX as u64,
    };

    reply::<R>(&helper.run()?.first(OUTPUT_BYTES_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_last_line_is_a_reply() {
        assert!(reply::<IsActive>("a warning\n{\"Ok\":true}\n").unwrap());
        assert!(matches!(reply::<IsActive>(r#"{"Err":"no daemon"}"#), Err(HelperError::Failed(_))));

        for output in ["", r#"{"Ok":fal"#, "{\"Ok\":false}\npanicked"] {
            assert!(matches!(reply::<IsActive>(output), Err(HelperError::NoReply(_))), "{output}");
        }
    }
}
