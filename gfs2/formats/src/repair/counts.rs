//! Repairs the counts that derive from everything else: link counts, the next inode numbers and the statfs totals.

use std::collections::HashMap;

use crate::ondisk::pointers;
use crate::ondisk::{Dinode, InodeType, InumRange, StatfsChange};
use crate::repair::inode::NUMBER_MAX;
use crate::repair::run::{RepairResult, RepairRun, differences, fault};
use crate::repair::system_files::SystemInodes;

impl RepairRun<'_> {
    fn stuffed_data(&mut self, at: u64) -> RepairResult<Vec<u8>> {
        Ok(self.disk.block(at)?.split_off(Dinode::BYTES))
    }

    pub fn repair_link_counts(&mut self) -> RepairResult {
        let mut subdirectories: HashMap<u64, u32> = HashMap::new();
        for summary in self
            .inodes
            .values()
            .filter(|summary| summary.kind == InodeType::Directory && summary.kept_links > 0)
        {
            *subdirectories.entry(summary.parent.0).or_default() += 1;
        }

        let mut after = 0;
        while let Some((at, summary)) = self.next_inode(after) {
            after = at;

            // An inode that is still lost keeps one link, or the next run would free it.
            let links = if summary.kind == InodeType::Directory {
                2 + subdirectories.get(&at).unwrap_or(&0)
            } else {
                summary.kept_links.max(1)
            };

            if links != summary.links
                && self.offer_count_repair(fault(
                    at,
                    "di_nlink",
                    summary.links,
                    format!("must be {links}"),
                ))?
            {
                self.change_dinode(at, |dinode, _| dinode.links = links)?;
            }
        }

        Ok(())
    }

    /// Ensures that the inode numbers still to be assigned are unused, and that no two nodes' ranges overlap.
    pub fn repair_inum_ranges(&mut self, system: &SystemInodes) -> RepairResult {
        let Some(inum) = system.inum else { return Ok(()) };
        let numbered = self.inodes.values().filter(|summary| summary.formal != summary.generation);
        let mut used: Vec<u64> = numbered.map(|summary| summary.formal).collect();
        used.sort_unstable();

        let found = pointers(&self.stuffed_data(inum)?).next().unwrap_or(0);
        let min_next = used.last().unwrap_or(&0) + 1;
        let next = if (min_next..=NUMBER_MAX).contains(&found) { found } else { min_next };
        if next != found
            && self.offer_count_repair(fault(
                inum,
                "the next inode number",
                found,
                format!("must be {min_next} or slightly greater"),
            ))?
        {
            self.change_dinode(inum, |_, content| content[..8].copy_from_slice(&next.to_be_bytes()))?;
        }

        let mut ranges = Vec::new();
        for at in &system.inum_ranges {
            ranges.push((InumRange::read(&self.stuffed_data(*at)?), *at));
        }

        ranges.retain(|(range, _)| range.length > 0);
        ranges.sort_by_key(|(range, _)| range.start);

        let mut previous_end = 0;
        for (range, at) in ranges {
            let end = range.start.saturating_add(range.length);
            let is_used = used
                .get(used.partition_point(|number| *number < range.start))
                .is_some_and(|number| *number < end);
            if range.start >= previous_end && end <= next && !is_used {
                previous_end = end;
            } else if self.offer_count_repair(fault(
                at,
                "ir_length",
                range.length,
                "must be 0, because these inode numbers are in use or will be assigned elsewhere",
            ))? {
                self.change_dinode(at, |_, content| InumRange::default().write(content))?;
            }
        }

        Ok(())
    }

    pub fn repair_statfs(&mut self, system: &SystemInodes) -> RepairResult {
        let Some(statfs) = system.statfs else { return Ok(()) };
        let mut sums = StatfsChange::default();

        for at in system.statfs_changes.iter().chain([&statfs]) {
            sums = sums.plus(StatfsChange::read(&self.stuffed_data(*at)?));
        }

        let totals = self.outcome.totals;
        let mut found = [0; StatfsChange::BYTES];
        let mut expected = [0; StatfsChange::BYTES];
        sums.write(&mut found);
        totals.write(&mut expected);

        let Some(mismatch) = differences(statfs, StatfsChange::FIELDS, &found, &expected).into_iter().next()
        else {
            return Ok(());
        };

        if !self.offer_count_repair(mismatch)? {
            return Ok(());
        }

        for at in &system.statfs_changes {
            if StatfsChange::read(&self.stuffed_data(*at)?) != StatfsChange::default() {
                self.change_dinode(*at, |_, content| StatfsChange::default().write(content))?;
            }
        }

        self.change_dinode(statfs, |_, content| totals.write(content))
    }
}
