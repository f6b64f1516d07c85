//! The host's NQN and ID, in the files that nvme-cli uses too. Together they name a registrant of a reservation, so neither may change.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use base::Root;
use runtime::state;
use rustix::rand::{GetRandomFlags, getrandom};

use super::error::NvmeError;
use super::sysfs::Controllers;

const NQN_FILE: &str = "/etc/nvme/hostnqn";
const ID_FILE: &str = "/etc/nvme/hostid";
const UUID_NQN_PREFIX: &str = "nqn.2014-08.org.nvmexpress:uuid:";
const UUID_GROUPS: [usize; 5] = [8, 4, 4, 4, 12];

/// How the host introduces itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostIdentity {
    /// Its name.
    pub nqn: String,
    /// A UUID.
    pub id: String,
}

/// A comma would start another option of the kernel's.
pub(super) fn check_nqn(what: &'static str, text: &str) -> Result<(), NvmeError> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
    if nvme::is_nqn(text) && is_plain && text.len() <= nvme::NQN_BYTES_MAX {
        return Ok(());
    }

    Err(NvmeError::Invalid { what, text: text.to_owned() })
}

fn is_uuid(text: &str) -> bool {
    text.split('-').map(str::len).eq(UUID_GROUPS)
        && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit())
}

/// A UUID of version 4, for `file`.
fn random_uuid(file: &Path) -> Result<String, NvmeError> {
    let mut bytes = [0; 16];
    getrandom(&mut bytes, GetRandomFlags::empty()).map_err(NvmeError::file(file))?;
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;

    let hex = base::hex::encode(&bytes);
    Ok([&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
}

/// Images often have an empty file, which counts as a missing one.
fn read_line(path: &Path) -> Result<Option<String>, NvmeError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(text.lines().map(str::trim).find(|line| !line.is_empty()).map(str::to_owned)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(NvmeError::file(path)(error)),
    }
}

fn write_line(path: &Path, line: &str) -> Result<(), NvmeError> {
    path.parent()
        .map_or(Ok(()), state::make_dir)
        .and_then(|()| state::write_durably(path, format!("{line}\n").as_bytes(), 0o644))
        .map_err(NvmeError::file(path))
}

impl HostIdentity {
    /// The host's NQN, if it has one.
    pub fn read_nqn(root: &Root) -> Result<Option<String>, NvmeError> {
        let nqn = read_line(&root.join(NQN_FILE))?;
        nqn.iter().try_for_each(|nqn| check_nqn("NQN in /etc/nvme/hostnqn", nqn))?;

        Ok(nqn)
    }

    /// Reads the identity, and stores the parts that are missing. A host without an NQN gets `new_nqn`, or else a random one.
    pub fn read_or_create(
        root: &Root,
        new_nqn: Option<&str>,
        controllers: &Controllers,
    ) -> Result<HostIdentity, NvmeError> {
        let (nqn_file, id_file) = (root.join(NQN_FILE), root.join(ID_FILE));
        let stored_id = read_line(&id_file)?;
        if let Some(text) = stored_id.clone().filter(|id| !is_uuid(id)) {
            return Err(NvmeError::Invalid { what: "UUID in /etc/nvme/hostid", text });
        }

        let stored_nqn = HostIdentity::read_nqn(root)?;
        let nqn = match stored_nqn.as_deref().or(new_nqn) {
            Some(nqn) => nqn.to_owned(),
            None => {
                format!("{UUID_NQN_PREFIX}{}", stored_id.clone().map_or_else(|| random_uuid(&nqn_file), Ok)?)
            }
        };
        if stored_nqn.is_none() {
            check_nqn("host NQN", &nqn)?;
            write_line(&nqn_file, &nqn)?;
        }

        if let Some(id) = stored_id {
            return Ok(HostIdentity { nqn, id });
        }

        // The kernel allows one ID for each NQN, so the ID of an existing connection comes first.
        let in_use = controllers.iter().find(|controller| controller.host_nqn == nqn);
        let known =
            in_use.map(|controller| controller.host_id.as_str()).or(nqn.strip_prefix(UUID_NQN_PREFIX));
        let id =
            known.filter(|id| is_uuid(id)).map_or_else(|| random_uuid(&id_file), |id| Ok(id.to_owned()))?;

        write_line(&id_file, &id)?;
        Ok(HostIdentity { nqn, id })
    }
}
