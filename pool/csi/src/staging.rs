//! A volume's staging directory.
//!
//! A file system is mounted on the directory, and a block volume on a file in it. The directory also has an empty file whose name records
//! the LUN. That record lets a later request finish or undo the staging while nothing is mounted.

use std::fs::{self, File};
use std::io::ErrorKind;

use pool_catalog::Transport;

use crate::CsiResult;
use crate::address::LunId;
use crate::mounts::{self, Mount};
use crate::programs::{file_error, run};

fn record_prefix(transport: Transport) -> &'static str {
    match transport {
        Transport::Iscsi => "lun.v1.",
        Transport::Nvme => "namespace.v1.",
    }
}

pub struct StagingDirectory<'a> {
    pub path: &'a str,
}

impl StagingDirectory<'_> {
    pub fn device_file(&self) -> String {
        format!("{}/device", self.path)
    }

    pub fn mount(&self) -> CsiResult<Option<Mount>> {
        match Mount::at(self.path)? {
            None => Mount::at(&self.device_file()),
            file_system => Ok(file_system),
        }
    }

    pub fn unmount(&self) -> CsiResult<()> {
        if Mount::at(self.path)?.is_some() {
            run(&["umount", self.path])?;
        }

        // The kernel writes cached data back only at the last close, and another process may have the device open.
        let device_file = self.device_file();
        if Mount::at(&device_file)?.is_some()
            && let Err(error) = File::open(&device_file).and_then(|device| device.sync_all())
        {
            tracing::warn!(%device_file, %error, "cannot flush a block volume");
        }

        mounts::unbind(&device_file)
    }

    fn record_file(&self, LunId { wwn, lun, transport }: &LunId) -> String {
        format!("{}/{}{wwn}.{lun}", self.path, record_prefix(*transport))
    }

    /// The recorded LUNs. As for all uses of the records, no file system may be mounted over them.
    pub fn records(&self) -> CsiResult<Vec<LunId>> {
        let entries = match fs::read_dir(self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(file_error(self.path))?,
        };

        let parse = |name: &str| {
            [Transport::Iscsi, Transport::Nvme].into_iter().find_map(|transport| {
                let (wwn, lun) = name.strip_prefix(record_prefix(transport))?.split_once('.')?;
                Some(LunId { wwn: wwn.to_owned(), lun: lun.parse().ok()?, transport })
            })
        };

        let mut records = Vec::new();
        for entry in entries {
            records.extend(entry.map_err(file_error(self.path))?.file_name().to_str().and_then(parse));
        }
        Ok(records)
    }

    pub fn add_record(&self, id: &LunId) -> CsiResult<()> {
        fs::create_dir_all(self.path)
            .and_then(|()| fs::write(self.record_file(id), ""))
            .map_err(file_error(self.path))
    }

    pub fn remove_record(&self, id: &LunId) -> CsiResult<()> {
        fs::remove_file(self.record_file(id)).map_err(file_error(self.path))
    }
}
