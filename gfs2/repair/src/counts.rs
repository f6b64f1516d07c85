//! Repairs the counts that derive from everything else: link counts, the next inode numbers and the statfs totals.

use std::collections::HashMap;

use gfs2_ondisk::{Dinode, InodeType, InumRange, StatfsChange};

use crate::inode::NUMBER_MAX;
use crate::run::{RepairResult, RepairRun, differences, fault, pointers};
use crate::system_files::SystemInodes;

impl RepairRun<'_> {
    fn small(&mut self, at: u64) -> RepairResult<Vec<u8>> {
        Ok(self.store.block(at)?.split_off(Dinode::BYTES))
    }

    pub fn repair_link_counts(&mut self) -> RepairResult {
        let mut below: HashMap<u64, u32> = HashMap::new();
        for known in
            self.inodes.values().filter(|known| known.kind == InodeType::Directory && known.names > 0)
        {
            *below.entry(known.parent.0).or_default() += 1;
        }
        let mut after = 0;
        while let Some((at, known)) = self.next_inode(after) {
            after = at;
            // An inode that is still lost keeps one link, or the next run would free it.
            let links = if known.kind == InodeType::Directory {
                2 + below.get(&at).unwrap_or(&0)
            } else {
                known.names.max(1)
            };
            if links != known.links
                && self.offer(fault(at, "di_nlink", known.links, format!("has to be {links}")))?
            {
                self.change_dinode(at, |dinode, _| dinode.links = links)?;
            }
        }
        Ok(())
    }

    /// Ensures that the inode numbers still to be assigned are unused, and that no two nodes' ranges overlap.
    pub fn repair_inum_ranges(&mut self, own: &SystemInodes) -> RepairResult {
        let Some(inum) = own.inum else { return Ok(()) };
        let numbered = self.inodes.values().filter(|known| known.formal != known.generation);
        let mut used: Vec<u64> = numbered.map(|known| known.formal).collect();
        used.sort_unstable();
        let found = pointers(&self.small(inum)?).next().unwrap_or(0);
        let least = used.last().unwrap_or(&0) + 1;
        let next = if (least..=NUMBER_MAX).contains(&found) { found } else { least };
        if next != found
            && self.offer(fault(
                inum,
                "the next inode number",
                found,
                format!("has to be {least} or some more"),
            ))?
        {
            self.change_dinode(inum, |_, content| content[..8].copy_from_slice(&next.to_be_bytes()))?;
        }
        let mut ranges = Vec::new();
        for at in &own.inum_ranges {
            ranges.push((InumRange::read(&self.small(*at)?), *at));
        }
        ranges.retain(|(range, _)| range.length > 0);
        ranges.sort_by_key(|(range, _)| range.start);
        let mut free = 0;
        for (range, at) in ranges {
            let end = range.start.saturating_add(range.length);
            let is_used = used
                .get(used.partition_point(|number| *number < range.start))
                .is_some_and(|number| *number < end);
            if range.start >= free && end <= next && !is_used {
                free = end;
            } else if self.offer(fault(
                at,
                "ir_length",
                range.length,
                "has to be 0: others have these numbers, or will get them",
            ))? {
                self.change_dinode(at, |_, content| InumRange::default().write(content))?;
            }
        }
        Ok(())
    }

    pub fn repair_statfs(&mut self, own: &SystemInodes) -> RepairResult {
        let Some(statfs) = own.statfs else { return Ok(()) };
        let mut sums = StatfsChange::default();
        for at in own.statfs_changes.iter().chain([&statfs]) {
            sums = sums.plus(StatfsChange::read(&self.small(*at)?));
        }
        let totals = self.outcome.totals;
        let (mut found, mut right) = ([0; StatfsChange::BYTES], [0; StatfsChange::BYTES]);
        sums.write(&mut found);
        totals.write(&mut right);
        let Some(wrong) = differences(statfs, StatfsChange::FIELDS, &found, &right).into_iter().next() else {
            return Ok(());
        };
        if !self.offer(wrong)? {
            return Ok(());
        }
        for at in &own.statfs_changes {
            if StatfsChange::read(&self.small(*at)?) != StatfsChange::default() {
                self.change_dinode(*at, |_, content| StatfsChange::default().write(content))?;
            }
        }
        self.change_dinode(statfs, |_, content| totals.write(content))
    }
}
