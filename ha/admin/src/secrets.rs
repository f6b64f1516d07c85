//! Generates and derives the channel's keys, and stores lists of them.

use std::path::Path;

use base::Root;
use hmac::{Hmac, KeyInit, Mac};
use runtime::state::{self, Stored};
use sha2::Sha256;

use crate::conf_file;
use crate::error::Result;
use crate::files::io_error;

/// Returns random bytes.
pub fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|error| format!("cannot generate a random key: {error}"))?;
    Ok(bytes)
}

/// Derives a key for one purpose from a random secret, with HMAC-SHA-256.
pub fn derive(secret: &[u8], purpose: &str) -> [u8; 32] {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret)
        .unwrap_or_else(|_| unreachable!("HMAC accepts keys of any length"));

    mac.update(format!("plinth admin 1 {purpose}").as_bytes());
    mac.finalize().into_bytes().into()
}

/// Reads a file, or returns the default if there is none.
pub(crate) fn read<T: Stored + Default>(root: &Root, path: &str) -> Result<T> {
    Ok(state::read(&root.join(path)).map_err(|error| error.to_string())?.unwrap_or_default())
}

/// Changes a file under a lock. If `change` fails, nothing is written.
pub(crate) fn update<T: Stored + Default, R>(
    root: &Root,
    path: &str,
    change: impl FnOnce(&mut T) -> Result<R>,
) -> Result<R> {
    let file = root.join(path);
    state::make_dir(file.parent().unwrap_or(Path::new("/"))).map_err(io_error(&file))?;
    let _lock = conf_file::lock(&file)?;

    let mut value = read(root, path)?;
    let result = change(&mut value)?;

    state::write(&file, &value, 0o600).map_err(|error| error.to_string())?;
    Ok(result)
}
