//! Remembers which volumes have held data, so that a client does not mistake one whose data was discarded for a new one.

use pool_catalog::{Change, ErrorKind, PoolResult, Volume};

use crate::open_pool::OpenPool;

impl OpenPool {
    fn needs_written_mark(&self, volume: &Volume) -> PoolResult<bool> {
        Ok(self.has_format_2() && !volume.extras.was_written && self.thin.used_bytes(volume.device)? > 0)
    }

    /// Marks the mapped volumes that have received their first write.
    pub(crate) fn mark_written_volumes(&mut self) -> PoolResult {
        if self.marks_refused_at == Some(self.journal.sequence()) {
            return Ok(());
        }

        let mut changes = Vec::new();
        for (name, volume) in self.exported.keys().filter_map(|name| self.catalog.volumes.get_key_value(name))
        {
            if self.needs_written_mark(volume)? {
                let mut volume = volume.clone();
                volume.extras.was_written = true;
                changes.push(Change::Volume(name.clone(), Some(volume)));
            }
        }

        if changes.is_empty() {
            return Ok(());
        }

        match self.commit(&changes) {
            // A full catalog must not stop the other background work. Only another transaction can make space in it.
            Err(error) if error.kind == ErrorKind::Limit => {
                self.marks_refused_at = Some(self.journal.sequence());
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Adds the mark to the records of an edit, which may unmap a volume or replace its device before the next tick.
    pub(crate) fn add_written_marks(&self, changes: &mut [Change]) -> PoolResult {
        for change in changes {
            if let Change::Volume(name, Some(new)) = change
                && let Some(old) = self.catalog.volumes.get(name)
                && self.needs_written_mark(old)?
            {
                new.extras.was_written = true;
            }
        }

        Ok(())
    }
}
