//! Discovery records.

use std::path::PathBuf;

use initiator_core::records::value::Method;
use initiator_core::records::{DiscoveryRecord, Record};

use super::{Database, DatabaseLock, DbError, names, read, validate_name_field};

/// A portal, as written in its directory's name, and its record.
pub type DiscoveryEntry = (String, Result<DiscoveryRecord, DbError>);

/// Returns the directory and file name for a discovery method.
fn record_location(method: Method) -> (&'static str, &'static str) {
    match method {
        Method::SendTargets => ("send_targets", "st_config"),
        Method::Isns => ("isns", "isns_config"),
    }
}

impl Database {
    pub(super) fn discovery_path(
        &self,
        method: Method,
        address: &str,
        port: i32,
    ) -> Result<PathBuf, DbError> {
        Ok(self.dir.join(record_location(method).0).join(format!("{},{port}", validate_name_field(address)?)))
    }

    /// Returns the record for a portal, if there is one.
    pub fn discovery(
        &self,
        method: Method,
        address: &str,
        port: i32,
    ) -> Result<Option<DiscoveryRecord>, DbError> {
        let dir = self.discovery_path(method, address, port)?;

        // In the old layout, which had no links, the record was a file in place of the directory.
        let path = if dir.is_dir() { dir.join(record_location(method).1) } else { dir };
        let Some(text) = read(&path)? else { return Ok(None) };
        DiscoveryRecord::parse(&text).map(Some).map_err(|source| DbError::InvalidLine { path, source })
    }

    /// All records of a method.
    pub fn discoveries(&self, method: Method) -> Result<Vec<DiscoveryEntry>, DbError> {
        let mut records = Vec::new();
        for name in names(&self.dir.join(record_location(method).0))? {
            let Some((address, port)) = name.split_once(',') else { continue };

            // Links from old open-iscsi versions have more fields.
            let Ok(port) = port.parse() else { continue };
            if let Some(record) = self.discovery(method, address, port).transpose() {
                records.push((name, record));
            }
        }

        Ok(records)
    }

    /// Writes a record.
    pub fn write_discovery(&self, lock: &DatabaseLock, record: &DiscoveryRecord) -> Result<(), DbError> {
        let dir = self.discovery_path(record.method, &record.address, record.port)?;
        if dir.is_file() {
            std::fs::remove_file(&dir).map_err(DbError::system("remove", &dir))?;
        }

        self.write_file(lock, &dir.join(record_location(record.method).1), &record.write())
    }

    /// Removes a record and its links. The caller is responsible for the node records that it discovered.
    pub fn remove_discovery(
        &self,
        lock: &DatabaseLock,
        method: Method,
        address: &str,
        port: i32,
    ) -> Result<(), DbError> {
        let dir = self.discovery_path(method, address, port)?;
        let removed = if dir.is_dir() { std::fs::remove_dir_all(&dir) } else { std::fs::remove_file(&dir) };
        removed.map_err(DbError::system("remove", &dir))?;
        lock.mark_dir_modified(dir.parent().unwrap_or(&self.dir));
        Ok(())
    }
}
