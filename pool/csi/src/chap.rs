//! A CHAP secret for each node.
//!
//! A node's secret is derived from the StorageClass's *shared secret*, which all nodes get, and from a *salt*. Only the controller has the
//! key that produces salts, and it puts each into the publish context of one node. So no node can compute another's secret, and a
//! VolumeAttachment alone reveals none.
//!
//! If a StorageClass has no secret, the driver's *default secret* takes its place. The controller and the nodes each read it from a file.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use tonic::Status;

use crate::CsiResult;

/// A host with a derived secret is in a group with this prefix, because the API does not reveal secrets.
pub const GROUP_PREFIX: &str = "csi-chap.";
const KEY_BYTES_MIN: usize = 16;
/// The same as for a host's secret.
const DEFAULT_SECRET_BYTES_MIN: usize = 12;
const DIGEST_BYTES: usize = 16;
const GENERATION_CHARS: usize = 8;

fn hmac(key: &str, purpose: &str, text: &str) -> [u8; 32] {
    let mut mac = Hmac::<Sha256>::new_from_slice(key.as_bytes())
        .unwrap_or_else(|_| unreachable!("HMAC accepts keys of any length"));

    mac.update(format!("plinth-csi v1 {purpose} {text}").as_bytes());
    mac.finalize().into_bytes().into()
}

fn digest(key: &str, purpose: &str, text: &str) -> String {
    base::hex::encode(&hmac(key, purpose, text)[..DIGEST_BYTES])
}

/// The secret with which a node authenticates through NVMe/TCP.
pub fn node_key(shared_secret: &str, salt: &str) -> nvme::Key {
    nvme::Key::new(hmac(shared_secret, "nvme key", salt))
}

/// The secret with which a node logs in.
pub fn node_secret(shared_secret: &str, salt: Option<&str>) -> String {
    salt.map_or_else(|| shared_secret.to_owned(), |salt| digest(shared_secret, "secret", salt))
}

/// The file with the default secret, if the driver was given one.
pub struct DefaultSecretFile(pub Option<PathBuf>);

impl DefaultSecretFile {
    /// The file may be missing, because an installation whose StorageClasses all have secrets does not need it. Its text is not
    /// trimmed, so that it equals what Kubernetes passes for the same Secret.
    pub fn read(&self) -> CsiResult<Option<String>> {
        let Some(path) = &self.0 else { return Ok(None) };
        let problem = match std::fs::read_to_string(path) {
            Ok(secret) if secret.trim().len() >= DEFAULT_SECRET_BYTES_MIN => return Ok(Some(secret)),
            Ok(_) => format!("expected at least {DEFAULT_SECRET_BYTES_MIN} random characters"),
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
            Err(e) => e.to_string(),
        };

        Err(Status::failed_precondition(format!(
            "cannot use the CHAP secret in {}: {problem}",
            path.display()
        )))
    }
}

pub struct ChapKey(String);

impl ChapKey {
    /// The key for a controller without one. Nodes can then compute each other's secrets, but the host's group still records which
    /// secret it has.
    pub fn from_secret(shared_secret: &str) -> ChapKey {
        ChapKey(shared_secret.to_owned())
    }

    /// The controller reads the file for each request, so that it can be replaced.
    pub fn read(path: &Path) -> anyhow::Result<ChapKey> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read the CHAP key from {}", path.display()))?;
        let key = text.trim();

        anyhow::ensure!(
            key.len() >= KEY_BYTES_MIN,
            "{}: expected a CHAP key of at least {KEY_BYTES_MIN} random characters",
            path.display()
        );
        Ok(ChapKey(key.to_owned()))
    }

    pub fn salt(&self, host: &str) -> String {
        digest(&self.0, "salt", host)
    }

    /// The group of the hosts whose secrets are derived from this key and `shared_secret`.
    pub fn group(&self, shared_secret: &str) -> String {
        format!("{GROUP_PREFIX}{}", &digest(&self.0, "generation", shared_secret)[..GENERATION_CHARS])
    }
}
