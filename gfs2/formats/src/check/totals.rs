//! Checks the global accounting: statfs totals, inode numbers and quota files.

use crate::check::walk::Checker;
use crate::journal::FsReadError;
use crate::ondisk::{Inum, InumRange, MetaType, Quota, StatfsChange};

impl Checker<'_> {
    /// Reads a file that must be exactly `size` bytes long.
    fn read_fixed_size_file(
        &mut self,
        inum: Option<Inum>,
        size: usize,
    ) -> Result<Option<Vec<u8>>, FsReadError> {
        let Some(inum) = inum else { return Ok(None) };
        let content = self.files.read_all(inum.addr);
        let Some(content) = self.record_corruption(content)? else { return Ok(None) };
        if content.len() != size {
            self.report_fault(inum.addr, "di_size", content.len() as u64, format!("must be {size}"));
            return Ok(None);
        }

        Ok(Some(content))
    }

    fn list_per_node_files(&mut self) -> Result<Vec<(String, Inum)>, FsReadError> {
        let Some(per_node) = self.system_inodes.per_node else { return Ok(Vec::new()) };
        let names = self.files.names(per_node.addr);
        let names = self.record_corruption(names)?.unwrap_or_default();
        Ok(names
            .into_iter()
            .map(|(name, inum)| (String::from_utf8_lossy(&name).into_owned(), inum))
            .collect())
    }

    pub fn check_totals(&mut self) -> Result<(), FsReadError> {
        let mut sums = match self.read_fixed_size_file(self.system_inodes.statfs, StatfsChange::BYTES)? {
            Some(content) => StatfsChange::read(&content),
            None => return Ok(()),
        };

        let mut ranges = Vec::new();
        for (name, inum) in self.list_per_node_files()? {
            if name.starts_with("statfs_change")
                && let Some(content) = self.read_fixed_size_file(Some(inum), StatfsChange::BYTES)?
            {
                sums = sums.plus(StatfsChange::read(&content));
            } else if name.starts_with("inum_range")
                && let Some(content) = self.read_fixed_size_file(Some(inum), InumRange::BYTES)?
            {
                ranges.push((inum.addr, InumRange::read(&content)));
            } else if name.starts_with("quota_change") {
                self.check_quota_change_file(inum)?;
            }
        }

        let (total, free, dinodes) = self.map.totals;
        let statfs = self.system_inodes.statfs.map_or(0, |inum| inum.addr);

        for (field, found, expected) in [
            ("sc_total", sums.total, total),
            ("sc_free", sums.free, free),
            ("sc_dinodes", sums.dinodes, dinodes),
        ] {
            if found != expected {
                let expected = format!(
                    "must be {expected}, including the nodes' local changes, to match the resource groups"
                );
                self.report_fault(statfs, field, found as u64, expected);
            }
        }

        self.check_inum_ranges(&ranges)?;
        if let Some(quota) = self.system_inodes.quota {
            let (dinode, _) = match self.files.dinode_of_any_size(quota.addr) {
                Ok(found) => found,
                Err(error) => return self.record_corruption(Err::<(), _>(error)).map(drop),
            };
            if !dinode.size.is_multiple_of(Quota::BYTES as u64) {
                let expected = format!("must be a multiple of {}", Quota::BYTES);
                self.report_fault(quota.addr, "di_size", dinode.size, expected);
            }
        }

        Ok(())
    }

    /// Checks that the inode numbers still to be assigned are not in use.
    fn check_inum_ranges(&mut self, ranges: &[(u64, InumRange)]) -> Result<(), FsReadError> {
        let next = match self.read_fixed_size_file(self.system_inodes.inum, 8)? {
            Some(content) => content.first_chunk().map_or(0, |next| u64::from_be_bytes(*next)),
            None => return Ok(()),
        };

        let at = self.system_inodes.inum.map_or(0, |inum| inum.addr);
        let numbered =
            self.inodes.values().filter(|visited| visited.is_from_inum_file()).map(|visited| visited.formal);
        let used = numbered.max().unwrap_or(0);
        if next <= used {
            self.report_fault(
                at,
                "the next inode number",
                next,
                format!("must be greater than {used}, which is already assigned to an inode"),
            );
        }

        let mut free: Vec<_> = ranges.iter().filter(|(_, range)| range.length > 0).collect();
        free.sort_by_key(|(_, range)| range.start);

        for (number, (at, range)) in free.iter().enumerate() {
            let end = range.start.saturating_add(range.length);
            let limit = free.get(number + 1).map_or(next, |(_, next)| next.start);
            if end > limit {
                let expected =
                    format!("must start a range that ends at or before {limit}, where the next range starts");
                self.report_fault(*at, "ir_start", range.start, expected);
            }

            let taken = self
                .inodes
                .values()
                .find(|visited| visited.is_from_inum_file() && (range.start..end).contains(&visited.formal));
            if let Some(visited) = taken {
                let expected =
                    format!("must be greater than {}, which is already assigned to an inode", visited.formal);
                self.report_fault(*at, "ir_start", range.start, expected);
            }
        }

        Ok(())
    }

    fn check_quota_change_file(&mut self, inum: Inum) -> Result<(), FsReadError> {
        let geometry = self.files.geometry;
        let found = self.files.dinode(inum.addr);
        let Some((dinode, block)) = self.record_corruption(found)? else { return Ok(()) };
        let blocks = self.files.blocks(&dinode, &block, geometry.bytes());
        for at in self.record_corruption(blocks)?.unwrap_or_default() {
            if at == 0 {
                self.report_fault(
                    inum.addr,
                    "a pointer",
                    0,
                    "must point to a block, because a quota_change file cannot have holes",
                );
                return Ok(());
            }

            let block = self.files.block(at)?;
            self.report.add(MetaType::QuotaChange.check(at, &block).list());
        }

        Ok(())
    }
}
