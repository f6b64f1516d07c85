//! Parses the names of objects and sizes.

use std::fmt;
use std::str::FromStr;

use pool_catalog::api::SnapshotName;
use pool_catalog::{ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES, names};

/// `POOL/NAME`: a volume or a schedule.
#[derive(Clone, Debug)]
pub struct ObjectPath {
    pub pool: String,
    pub name: String,
}

impl FromStr for ObjectPath {
    type Err = PoolError;

    fn from_str(text: &str) -> PoolResult<ObjectPath> {
        let (pool, name) = text
            .split_once('/')
            .ok_or_else(|| ErrorKind::Invalid.error("expected POOL/NAME, such as tank/db"))?;
        names::check_pool(pool).and_then(|()| names::check("object", name))?;

        Ok(ObjectPath { pool: pool.to_owned(), name: name.to_owned() })
    }
}

impl fmt::Display for ObjectPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.name)
    }
}

/// `POOL/VOLUME@NAME`.
#[derive(Clone, Debug)]
pub struct SnapshotPath {
    pub pool: String,
    pub snapshot: SnapshotName,
}

impl FromStr for SnapshotPath {
    type Err = PoolError;

    fn from_str(text: &str) -> PoolResult<SnapshotPath> {
        let parts = text.split_once('@').filter(|(volume, _)| volume.contains('/'));
        let (volume, name) = parts
            .ok_or_else(|| ErrorKind::Invalid.error("expected POOL/VOLUME@NAME, such as tank/db@monday"))?;
        let ObjectPath { pool, name: volume } = volume.parse()?;

        names::check("snapshot", name)
            .map(|()| SnapshotPath { pool, snapshot: SnapshotName { volume, name: name.to_owned() } })
    }
}

impl fmt::Display for SnapshotPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.pool, self.snapshot)
    }
}

pub fn pool_name(text: &str) -> PoolResult<String> {
    names::check_pool(text).map(|()| text.to_owned())
}

/// Removes `POOL/` from the name of an object that must be in `pool`.
pub fn within(pool: &str, path: &str) -> PoolResult<String> {
    match path.split_once('/') {
        Some((other, _)) if other != pool => {
            Err(ErrorKind::Invalid.error(format!("{path:?} must be in pool {pool}")))
        }
        parts => Ok(parts.map_or(path, |(_, name)| name).to_owned()),
    }
}

/// Parses a volume's size. A small number most likely lacks its unit, and a relative size would not be safe to repeat.
pub fn volume_size(text: &str) -> PoolResult<u64> {
    match text.parse::<tool::size::Size>().map_err(|e| ErrorKind::Invalid.error(e))?.0 {
        bytes if bytes >= SIZE_STEP_BYTES && !text.starts_with('+') => Ok(bytes),
        _ => Err(ErrorKind::Invalid.error("expected an absolute size of at least 1M, such as 100G")),
    }
}

/// Parses a limit in bytes per second. A small number most likely lacks its unit, and would make the host's commands time out.
pub fn bandwidth(text: &str) -> PoolResult<tool::size::Size> {
    const BARE_NUMBER_MIN: u64 = 64 << 10;

    match text.parse::<u64>() {
        Ok(1..BARE_NUMBER_MIN) => Err(ErrorKind::Invalid.error(format!("expected a unit, as in {text}M"))),
        _ => text.parse().map_err(|e| ErrorKind::Invalid.error(e)),
    }
}
