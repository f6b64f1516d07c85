//! Parses the names of objects, sizes and intervals.

use std::fmt;
use std::str::FromStr;

use pool_catalog::api::SnapshotName;
use pool_catalog::{ErrorKind, PoolError, PoolResult, SIZE_STEP_BYTES, names};

const INTERVAL_UNITS: [(char, u64); 5] = [('w', 7 * 86_400), ('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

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

pub fn interval(text: &str) -> PoolResult<u64> {
    let seconds =
        |(unit, seconds): &(char, u64)| text.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*seconds);
    INTERVAL_UNITS.iter().find_map(seconds).ok_or_else(|| {
        ErrorKind::Invalid.error("expected a number with the unit s, m, h, d or w, such as 15m")
    })
}

pub fn interval_text(seconds: u64) -> String {
    let (unit, size) =
        INTERVAL_UNITS.into_iter().find(|(_, size)| seconds.is_multiple_of(*size)).unwrap_or(('s', 1));
    format!("{}{unit}", seconds / size)
}
