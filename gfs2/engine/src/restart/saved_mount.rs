//! The state of a mount that one daemon passes to the next: a line of JSON, followed by the bulk of the state in postcard's encoding.

use gfs2_api::{AccessTimes, DeviceNumber, MountRequest};
use gfs2_core::node::SavedNode;
use serde::{Deserialize, Serialize};

use super::RestartFailure;

/// The version of [`Header`] and [`Body`]. A release must also read the version that the previous release writes.
const VERSION: u64 = 1;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Header {
    /// The options that are in effect, with the device's current name.
    pub options: MountRequest,
    pub access_times: Option<AccessTimes>,
    /// Whether the last remount has stopped all updates of access times.
    pub never_updates_atime: bool,
    /// Whether the device is in the daemon's registry. Otherwise, it is a path.
    pub is_registered: bool,
    pub uuid: [u8; 16],
    pub number: DeviceNumber,
    /// The kernel's FUSE_INIT, unless it is among the requests.
    pub offer: Option<[u64; 4]>,
    pub can_map_uncached: bool,
    pub last_handle: u64,
    pub last_sentinel: u32,
    /// When the pause began, in nanoseconds since the boot.
    pub paused_at: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Body {
    pub node: SavedNode,
    /// Each directory that the kernel knows, with its parent and name.
    pub dentries: Vec<(u64, u64, Vec<u8>)>,
    /// The inodes whose modified pages were evicted, each with the time of the writeback.
    pub evictions: Vec<(u64, u64)>,
    /// The requests that were read but not answered.
    pub requests: Vec<Vec<u8>>,
}

#[derive(Clone, Debug)]
pub struct SavedMount {
    pub header: Header,
    pub body: Body,
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u64,
    mount: T,
}

impl SavedMount {
    pub fn encode(&self) -> Result<Vec<u8>, RestartFailure> {
        let mut bytes = serde_json::to_vec(&Versioned { version: VERSION, mount: &self.header })?;
        bytes.push(b'\n');

        Ok(postcard::to_extend(&self.body, bytes)?)
    }

    pub fn decode(bytes: &[u8]) -> Result<SavedMount, RestartFailure> {
        let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
        let line: Versioned<serde_json::Value> = serde_json::from_slice(parts.next().unwrap_or_default())?;
        if line.version != VERSION {
            return Err(RestartFailure::Version(line.version));
        }

        let header = serde_json::from_value(line.mount)?;
        let body = postcard::from_bytes(parts.next().unwrap_or_default())?;
        Ok(SavedMount { header, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What release 0.5 writes for a mount with one open and locked file, one guarded directory and one parked request.
    fn version_1() -> Vec<u8> {
        let header = r#"{"version":1,"mount":{"options":{"device":"/dev/vg/lv","path":"/mnt"},"access_times":null,"never_updates_atime":false,"is_registered":true,"uuid":[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15],"number":[0,50],"offer":[7,40,4096,3],"can_map_uncached":true,"last_handle":9,"last_sentinel":2,"paused_at":100}}"#;
        let file = [7, 1, 2, 1, 1, 0, 1, 0];
        let size = [5, 5, 5, 1, 5, 1, 4, 33];
        let access = [100, 0, 0, 0];
        let locks = [1, 7, 1, 3, 8, 33, 0, 0, 9, 1];
        let directories = [1, 6, 1, 12, 1];
        let rest = [1, 6, 1, 1, b'd', 1, 7, 90, 1, 2, 0xaa, 0xbb];

        [header.as_bytes(), b"\n", &[20, 1], &file, &size, &access, &locks, &directories, &rest].concat()
    }

    #[test]
    fn state_of_release_0_5_is_readable() {
        let bytes = version_1();
        let saved = SavedMount::decode(&bytes).unwrap();
        assert_eq!(saved.header.options.path, "/mnt");
        assert_eq!(saved.body.node.guarded_directories().map(|file| file.0).collect::<Vec<_>>(), [6]);
        assert_eq!(saved.body.requests, [[0xaa, 0xbb]]);

        let body = |bytes: &[u8]| bytes.splitn(2, |byte| *byte == b'\n').last().unwrap().to_vec();
        assert_eq!(body(&saved.encode().unwrap()), body(&bytes));
    }

    #[test]
    fn later_version_and_truncated_state_are_refused() {
        let later = SavedMount::decode(b"{\"version\":2,\"mount\":[]}\n");
        assert!(matches!(later, Err(RestartFailure::Version(2))));

        let bytes = version_1();
        assert!((0..bytes.len()).all(|len| SavedMount::decode(&bytes[..len]).is_err()));
    }
}
