//! This installation's instance ID, from which the serial numbers of LUNs are derived.

use std::fs;
use std::io;
use std::path::Path;

use base::Root;
use runtime::state;
use sha2::{Digest, Sha256};

use super::{ID_BYTES, PersistError, STATE_DIR};

const MACHINE_ID: &str = "/etc/machine-id";

/// The instance ID, stored in /var/lib/plinth/instance-id. It is derived from /etc/machine-id, so it stays the same even if the
/// file could not be written at the first start. Without a machine ID it is random, and must be stored.
pub fn instance_id(root: &Root) -> Result<[u8; ID_BYTES], PersistError> {
    let path = root.join(STATE_DIR).join("instance-id");
    let io_error = |operation, source| PersistError::Io { path: path.clone(), operation, source };

    match fs::read_to_string(&path) {
        Ok(text) => {
            let invalid = || {
                io_error("parse the instance ID as 32 hexadecimal digits", io::ErrorKind::InvalidData.into())
            };
            return parse(text.trim()).ok_or_else(invalid);
        }
        Err(e) if e.kind() == io::ErrorKind::NotFound => {}
        Err(e) => return Err(io_error("read the instance ID", e)),
    }

    let derived = id_from_machine_id(&root.join(MACHINE_ID));
    let mut id = derived.unwrap_or_default();

    if derived.is_none() {
        getrandom::fill(&mut id).map_err(|e| io_error("generate an instance ID", io::Error::other(e)))?;
    }

    let text = base::hex::encode(&id);
    let dir = path.parent().map_or(Ok(()), state::make_dir);
    match dir.and_then(|()| state::write_durably(&path, format!("{text}\n").as_bytes(), 0o600)) {
        Err(e) if derived.is_none() => Err(io_error("write the instance ID", e)),
        Err(e) => {
            tracing::warn!(
                path = %path.display(),
                error = %e,
                "cannot write the instance ID; until it is written, serial numbers depend on {MACHINE_ID}"
            );
            Ok(id)
        }
        Ok(()) => Ok(id),
    }
}

/// Derives the ID from the machine ID. `None` if the host has none (yet).
fn id_from_machine_id(path: &Path) -> Option<[u8; ID_BYTES]> {
    let text = fs::read_to_string(path).ok()?;
    let text = text.trim();
    if text.is_empty() || text == "uninitialized" {
        return None;
    }

    let digest = Sha256::new().chain_update(b"plinth instance\0").chain_update(text).finalize();
    let mut id = [0; ID_BYTES];
    for (to, from) in id.iter_mut().zip(digest) {
        *to = from;
    }
    Some(id)
}

fn parse(text: &str) -> Option<[u8; ID_BYTES]> {
    if text.len() != 2 * ID_BYTES || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }

    let mut id = [0; ID_BYTES];
    for (i, byte) in id.iter_mut().enumerate() {
        *byte = u8::from_str_radix(text.get(2 * i..2 * i + 2)?, 16).ok()?;
    }
    Some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn root() -> (tempfile::TempDir, Root) {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        (dir, root)
    }

    #[test]
    fn instance_id_is_generated_once() {
        let (dir, root) = root();
        let first = instance_id(&root).unwrap();
        assert_eq!(instance_id(&root).unwrap(), first);

        fs::write(dir.path().join("var/lib/plinth/instance-id"), "zork").unwrap();
        assert!(instance_id(&root).is_err());
    }

    #[test]
    fn instance_id_is_stable_if_first_write_fails() {
        let (dir, root) = root();
        fs::create_dir_all(dir.path().join("etc")).unwrap();
        fs::write(dir.path().join("etc/machine-id"), "0123456789abcdef0123456789abcdef\n").unwrap();

        // Prevents the new file from being written.
        let obstacle = dir.path().join("var/lib/plinth/instance-id.new");
        fs::create_dir_all(obstacle.join("x")).unwrap();

        let first = instance_id(&root).unwrap();
        assert!(!dir.path().join("var/lib/plinth/instance-id").exists());

        fs::remove_dir_all(obstacle).unwrap();
        assert_eq!(instance_id(&root).unwrap(), first);
        assert!(dir.path().join("var/lib/plinth/instance-id").exists());

        fs::write(dir.path().join("etc/machine-id"), "another").unwrap();
        assert_eq!(
            instance_id(&root).unwrap(),
            first,
            "the stored ID must take precedence over the machine ID"
        );
    }
}
