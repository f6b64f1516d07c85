//! Checks that journals are intact, clean and in sequence.

use crate::check::walk::Checker;
use crate::journal::{FsReadError, JournalLocation};
use crate::ondisk::log::{self, LogHeader};
use crate::ondisk::{Disk, FieldFault, Geometry, MetaType};

/// The unit that a power failure cannot tear.
const SECTOR: usize = 512;

impl Checker<'_> {
    pub fn check_journals(&mut self) -> Result<(), FsReadError> {
        let Some(jindex) = self.system_inodes.jindex else { return Ok(()) };
        let names = self.files.names(jindex.addr);
        for (name, inum) in self.record_corruption(names)?.unwrap_or_default() {
            let jid =
                std::str::from_utf8(&name).ok().and_then(|name| name.strip_prefix("journal")?.parse().ok());
            if let Some(jid) = jid {
                self.check_journal(jid, inum.addr)?;
            }
        }

        self.report.dirty.sort_unstable();
        Ok(())
    }

    fn check_journal(&mut self, jid: usize, addr: u64) -> Result<(), FsReadError> {
        let journal = JournalLocation::open(self.files.disk, self.files.geometry, addr);
        let Some(journal) = self.record_corruption(journal)? else { return Ok(()) };
        let checked = check_journal_headers(self.files.disk, self.files.geometry, &journal, jid);
        let Some((head, faults)) = self.record_corruption(checked)? else { return Ok(()) };

        self.report.add(faults);
        if head.flags & log::CLEAN == 0 {
            self.report.dirty.push(jid);
        }
        Ok(())
    }
}

/// Returns the newest log header of journal `jid` and the faults in its headers. A journal that needs replay counts as a fault.
pub fn check_journal_headers(
    disk: &mut dyn Disk,
    geometry: Geometry,
    journal: &JournalLocation,
    jid: usize,
) -> Result<(LogHeader, Vec<FieldFault>), FsReadError> {
    let mut head: Option<LogHeader> = None;
    let mut headers = Vec::new();
    let mut journal_faults = Vec::new();
    journal.scan(disk, geometry, |blkno, block| {
        // Check only log headers. Other blocks may be obsolete and partly overwritten.
        if MetaType::of(block) != Some(MetaType::LogHeader) {
            return;
        }

        let header = LogHeader::read(block);
        let at = journal.blocks[blkno as usize];
        let faults = header.check(at, block, blkno, journal.len()).list();

        // An interrupted transaction can leave a torn block: part log header, part other data.
        let is_torn = || {
            faults.iter().all(|fault| fault.field == "lh_crc")
                && block.iter().skip(SECTOR).any(|byte| *byte != 0)
        };

        match faults.is_empty() {
            true => {
                headers.push((blkno, header.sequence));
                head = head.filter(|head| head.sequence > header.sequence).or(Some(header));
            }
            false if is_torn() => {}
            false => journal_faults.extend(faults),
        }
    })?;

    // If no header is valid, let `JournalLocation::head` report the error.
    let head = head.map_or_else(|| journal.head(disk, geometry), Ok)?;

    // Sort from the oldest header to the newest, starting after the head and wrapping around.
    headers.sort_by_key(|(blkno, _)| (*blkno + journal.len() - head.blkno - 1) % journal.len());
    for pair in headers.windows(2).filter(|pair| pair[0].1 >= pair[1].1) {
        let expected =
            format!("must be greater than {}, the sequence number of the previous header", pair[0].1);
        journal_faults.push(FieldFault {
            block: journal.blocks[pair[1].0 as usize],
            field: "lh_sequence",
            found: pair[1].1,
            expected,
        });
    }

    if head.flags & log::CLEAN == 0 {
        let at = journal.blocks[head.blkno as usize];
        let expected = format!(
            "must have the clean flag (1) set: journal {jid} has transactions that may not have been written in place; replay it"
        );

        journal_faults.push(FieldFault { block: at, field: "lh_flags", found: head.flags.into(), expected });
    }

    Ok((head, journal_faults))
}
