//! Remembers which volumes have held data, so that a client does not mistake one whose data was discarded for a new one.

use pool_catalog::{Change, ErrorKind, PoolResult, Volume};

use crate::storage::Storage;

fn needs_mark(storage: &Storage, volume: &Volume) -> PoolResult<bool> {
    Ok(storage.has_format_2() && !volume.extras.was_written && storage.thin().used_bytes(volume.device)? > 0)
}

/// Adds the mark to the records of an edit, which may unmap a volume or replace its device before the next tick.
pub(crate) fn add_marks(storage: &Storage, changes: &mut [Change]) -> PoolResult {
    for change in changes {
        if let Change::Volume(name, Some(new)) = change
            && let Some(old) = storage.catalog().volumes.get(name)
            && needs_mark(storage, old)?
        {
            new.extras.was_written = true;
        }
    }

    Ok(())
}

/// Adds the marks in the background.
#[derive(Default)]
pub(crate) struct WrittenMarks {
    /// The transaction after which the catalog had no space for them.
    refused_at: Option<u64>,
}

impl WrittenMarks {
    /// Marks the mapped volumes that have received their first write.
    pub fn update(&mut self, storage: &mut Storage) -> PoolResult {
        if self.refused_at == Some(storage.sequence()) {
            return Ok(());
        }

        let mut changes = Vec::new();
        let mapped = storage.exports().devices();
        for (name, volume) in mapped.filter_map(|(name, _)| storage.catalog().volumes.get_key_value(name)) {
            if needs_mark(storage, volume)? {
                let mut volume = volume.clone();
                volume.extras.was_written = true;
                changes.push(Change::Volume(name.clone(), Some(volume)));
            }
        }

        if changes.is_empty() {
            return Ok(());
        }

        match storage.commit(&changes) {
            // A full catalog must not stop the other background work. Only another transaction can make space in it.
            Err(error) if error.kind == ErrorKind::Limit => {
                self.refused_at = Some(storage.sequence());
                Ok(())
            }
            result => result.map(drop),
        }
    }
}
