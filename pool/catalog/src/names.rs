//! The syntax of names and secrets. Valid names need no quoting in a shell, a URL, LVM metadata or a LUN mapping.

use crate::{ErrorKind, PoolResult};

/// Starts the names of the volumes that the CSI driver creates.
pub const CSI_VOLUME_PREFIX: &str = "csi.";
/// The maximum length of a name.
pub const NAME_BYTES_MAX: usize = 63;
/// What [`check`] accepts, for API schemas.
pub const NAME_PATTERN: &str = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}$";
/// The maximum length of a pool's name, which may also become a cluster's name.
pub const POOL_NAME_BYTES_MAX: usize = 15;
/// RFC 7143 4.2.7.1. An NQN has the same limit.
const ISCSI_NAME_BYTES_MAX: usize = 223;

pub(crate) fn is_word(text: &str, bytes_max: usize, punctuation: &str) -> bool {
    text.len() <= bytes_max
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

/// Checks the name of a `kind` of object, such as a volume.
pub fn check(kind: &str, name: &str) -> PoolResult {
    check_with_limit(kind, name, NAME_BYTES_MAX)
}

pub(crate) fn check_with_limit(kind: &str, name: &str, bytes_max: usize) -> PoolResult {
    if is_word(name, bytes_max, "._-") {
        return Ok(());
    }
    Err(ErrorKind::Invalid.error(format!(
        "invalid {kind} name {name:?}: expected 1 to {bytes_max} letters, digits and ._-, starting with a letter or digit"
    )))
}

/// Checks a pool's name. It is lowercase, because it becomes part of an iSCSI name.
pub fn check_pool(name: &str) -> PoolResult {
    let is_lowercase =
        name.starts_with(|c: char| c.is_ascii_lowercase()) && name == name.to_ascii_lowercase();

    // To drbdadm, `all` means every resource.
    if is_word(name, POOL_NAME_BYTES_MAX, "-") && is_lowercase && name != "all" {
        return Ok(());
    }

    Err(ErrorKind::Invalid.error(format!(
        "invalid pool name {name:?}: expected 1 to {POOL_NAME_BYTES_MAX} lowercase letters, digits and dashes, starting with a \
         letter, and not \"all\""
    )))
}

fn is_qualified_name(lowercase: &str, kinds: &[&str]) -> bool {
    let rest = kinds.iter().find_map(|kind| lowercase.strip_prefix(kind));

    rest.is_some_and(|rest| is_word(rest, ISCSI_NAME_BYTES_MAX - 4, ".-:_"))
}

/// Returns an initiator's iSCSI name or NQN in lowercase.
pub fn initiator(name: &str) -> PoolResult<String> {
    let lowercase = name.to_ascii_lowercase();
    if is_qualified_name(&lowercase, &["iqn.", "eui.", "naa.", "nqn."]) && lowercase != nvme::DISCOVERY_NQN {
        return Ok(lowercase);
    }

    Err(ErrorKind::Invalid.error(format!(
        "invalid initiator name {name:?}: expected an iSCSI name such as iqn.2001-04.com.example:web1, or an NQN; on Linux, they \
         are in /etc/iscsi/initiatorname.iscsi and /etc/nvme/hostnqn"
    )))
}

/// Checks the name of a pool's target.
pub fn check_target(name: &str) -> PoolResult {
    if is_qualified_name(&name.to_ascii_lowercase(), &["iqn.", "eui.", "naa."]) {
        return Ok(());
    }

    Err(ErrorKind::Invalid
        .error(format!("invalid target name {name:?}: expected a name such as iqn.2001-04.com.example:tank")))
}

/// The length of the random end of a generated target name.
pub const TARGET_ID_CHARS: usize = 8;

/// Whether a pool's target has a generated name, which no later pool can get.
pub fn is_generated_target(pool: &str, target: &str) -> bool {
    let rest = target.strip_prefix("iqn.2026-01.dev.plinth:").and_then(|rest| rest.strip_prefix(pool));
    let id = rest.filter(|rest| rest.starts_with('.')).and_then(|rest| rest.rsplit('.').next());

    id.is_some_and(|id| id.len() == TARGET_ID_CHARS && is_word(id, TARGET_ID_CHARS, ""))
}

/// RFC 7143 9.2.1 requires 96 bits.
pub(crate) fn check_secret(secret: &str) -> PoolResult {
    if (12..=255).contains(&secret.len()) && secret.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(ErrorKind::Invalid
        .error("invalid CHAP secret: expected 12 to 255 printable ASCII characters without spaces"))
}
