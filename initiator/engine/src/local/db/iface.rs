//! Interface records.

use std::path::PathBuf;

use initiator_core::records::iface::DEFAULT;
use initiator_core::records::value::BoundedString;
use initiator_core::records::{IfaceRecord, Record};

use super::{Database, DatabaseLock, DbError, atomic_write, names, read, validate_name_field};

/// The interfaces that exist without a record.
pub const BUILT_IN: [&str; 2] = [DEFAULT, "iser"];

impl Database {
    fn iface_path(&self, name: &str) -> Result<PathBuf, DbError> {
        Ok(self.dir.join("ifaces").join(validate_name_field(name)?))
    }

    /// Returns the interface with this name, if there is one.
    pub fn iface(&self, name: &str) -> Result<Option<IfaceRecord>, DbError> {
        if BUILT_IN.contains(&name) {
            return Ok(Some(built_in(name)));
        }

        let path = self.iface_path(name)?;
        let Some(text) = read(&path)? else { return Ok(None) };
        let mut iface = IfaceRecord::parse(&text).map_err(|source| DbError::InvalidLine { path, source })?;

        // open-iscsi also identifies an interface by its file name.
        iface.name = BoundedString::new(name).map_err(|_| DbError::Name(name.to_owned()))?;
        Ok(Some(iface))
    }

    /// Returns the names of the records, excluding the built-in interfaces.
    pub fn iface_names(&self) -> Result<Vec<String>, DbError> {
        let mut all = names(&self.dir.join("ifaces"))?;
        all.retain(|n| n != "iface.example" && !BUILT_IN.contains(&n.as_str()));
        Ok(all)
    }

    /// Writes a record.
    pub fn write_iface(&self, lock: &DatabaseLock, iface: &IfaceRecord) -> Result<(), DbError> {
        self.write_file(lock, &self.iface_path(&iface.name)?, &iface.write())
    }

    /// Removes a record.
    pub fn remove_iface(&self, lock: &DatabaseLock, name: &str) -> Result<(), DbError> {
        let path = self.iface_path(name)?;
        std::fs::remove_file(&path).map_err(DbError::system("remove", &path))?;
        lock.mark_dir_modified(&self.dir.join("ifaces"));
        Ok(())
    }

    /// Creates the ifaces directory, as open-iscsi does whenever it lists interfaces.
    pub fn make_iface_dir(&self) -> Result<(), DbError> {
        let dir = self.dir.join("ifaces");
        atomic_write::make_dir(&dir, &mut |_| ()).map_err(DbError::system("make", &dir))
    }
}

/// Returns a built-in interface. Its transport has the same name as the interface, unless the interface is [`DEFAULT`].
fn built_in(name: &str) -> IfaceRecord {
    let mut iface = IfaceRecord::default_iface();
    if name != DEFAULT {
        iface.name = BoundedString::new(name).unwrap_or_default();
        iface.transport = BoundedString::new(name).unwrap_or_default();
    }
    iface
}
