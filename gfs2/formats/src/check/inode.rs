//! Checks an inode and all blocks that belong to it.

use crate::check::bitmaps::MarkResult;
use crate::check::walk::{Checker, VisitedInode};
use crate::journal::FsReadError;
use crate::ondisk::pointers;
use crate::ondisk::resource_group::BlockState;
use crate::ondisk::{Dinode, DinodeFlags, HEADER_BYTES, InodeType, Inum, MetaType, Owner};

impl Checker<'_> {
    /// Records that block `from` references block `at`. Returns true if `at` lies in a resource group and has no other owner.
    pub fn claim(&mut self, from: u64, field: &'static str, at: u64, state: BlockState) -> bool {
        let marked = self.map.mark(at, state);
        match marked {
            MarkResult::New => {}
            MarkResult::Duplicate => {
                self.report_fault(from, field, at, "must not point to a block that has another owner");
            }
            MarkResult::Outside => {
                self.report_fault(from, field, at, "must point to a block within a resource group");
            }
        }

        marked == MarkResult::New
    }

    /// Follows a directory entry in block `from`, and checks its inode on the first visit. `parent` is the directory that holds
    /// the entry.
    pub fn visit_entry(
        &mut self,
        from: u64,
        inum: Inum,
        kind: Option<InodeType>,
        parent: u64,
    ) -> Result<(), FsReadError> {
        if !self.inodes.contains_key(&inum.addr) {
            self.check_inode(inum.addr, inum, BlockState::Dinode, parent)?;
        }

        let Some(visited) = self.inodes.get(&inum.addr).copied() else { return Ok(()) };
        if visited.formal != inum.formal {
            let expected = format!("must be {}, as in the inode at block {}", visited.formal, inum.addr);
            self.report_fault(from, "de_inum.no_formal_ino", inum.formal, expected);
        }

        if visited.kind != kind {
            let expected =
                format!("must match the type of the inode at block {}: {:?}", inum.addr, visited.kind);
            self.report_fault(from, "de_type", kind.map_or(0, |kind| kind as u64), expected);
        }
        Ok(())
    }

    /// Checks an inode that has not been visited yet.
    pub fn check_inode(
        &mut self,
        at: u64,
        inum: Inum,
        state: BlockState,
        parent: u64,
    ) -> Result<(), FsReadError> {
        if at == 0 || at >= self.blocks {
            self.report_fault(parent, "de_inum.no_addr", at, "must point to a block within the file system");
            return Ok(());
        }

        let block = self.files.block(at)?;
        let dinode = Dinode::read(&block);
        let faults = dinode.check(at, &block, self.files.geometry, self.blocks);
        let is_usable = dinode.check_structure(at, &block, self.files.geometry).first().is_ok();

        self.report.add(faults.list());
        if !self.claim(parent, "de_inum.no_addr", at, state) || !MetaType::Dinode.is(&block) {
            return Ok(());
        }

        let visited = VisitedInode {
            formal: dinode.inum.formal,
            kind: dinode.kind(),
            generation: dinode.generation,
            links: dinode.links,
            names: 0,
        };

        self.inodes.insert(at, visited);
        self.check_fields(at, inum, &dinode);

        if !is_usable {
            return Ok(());
        }

        let mut blocks =
            1 + self.claim_file_blocks(at, &dinode, &block)? + self.claim_xattr_blocks(at, &dinode)?;

        if dinode.is_directory() {
            self.directories.push((at, parent));
            blocks += self.claim_leaves(at, &dinode)?;
        }

        if dinode.blocks != blocks {
            self.report_fault(at, "di_blocks", dinode.blocks, format!("must be {blocks}"));
        }

        if !dinode.has(DinodeFlags::SYSTEM) {
            *self.report.usage.entry(Owner::User(dinode.uid)).or_default() += blocks;
            *self.report.usage.entry(Owner::Group(dinode.gid)).or_default() += blocks;
        }
        Ok(())
    }

    /// Checks the inode's fields against the rest of the file system.
    fn check_fields(&mut self, at: u64, inum: Inum, dinode: &Dinode) {
        for (field, goal) in [("di_goal_meta", dinode.goal_meta), ("di_goal_data", dinode.goal_data)] {
            if goal == 0 || goal >= self.blocks {
                self.report_fault(at, field, goal, format!("must be 1 to {}", self.blocks - 1));
            }
        }

        let next_generation = self.map.generation(at);
        if dinode.generation != 0 && dinode.generation >= next_generation {
            let expected =
                format!("must be less than {next_generation}, the next generation of its resource group");
            self.report_fault(at, "di_generation", dinode.generation, expected);
        }

        // Kernels record the payload format only for linear directories, so 0 is accepted too.
        let payload = match Some(inum) {
            rindex if rindex == self.system_inodes.rindex => 1100,
            quota if quota == self.system_inodes.quota => 1500,
            _ if dinode.is_directory() => 1200,
            _ => 0,
        };

        if dinode.payload_format != payload && dinode.payload_format != 0 {
            self.report_fault(
                at,
                "di_payload_format",
                dinode.payload_format.into(),
                format!("must be {payload} or 0"),
            );
        }
    }

    /// Claims an inode's data blocks and indirect blocks, and returns their number.
    fn claim_file_blocks(&mut self, at: u64, dinode: &Dinode, block: &[u8]) -> Result<u64, FsReadError> {
        if dinode.is_stuffed() {
            return Ok(0);
        }

        let is_table = dinode.is_directory();
        let mut count = 0;
        let mut level: Vec<(u64, u64)> =
            pointers(&block[Dinode::BYTES..]).filter(|to| *to != 0).map(|to| (at, to)).collect();

        for height in (0..dinode.height).rev() {
            let mut next_level = Vec::new();
            for (from, to) in level {
                if !self.claim(from, "a pointer", to, BlockState::Used) {
                    continue;
                }

                count += 1;
                let kind = match height {
                    0 if is_table => MetaType::Table,
                    0 => continue,
                    _ => MetaType::Indirect,
                };

                let block = self.files.block(to)?;
                let faults = kind.check(to, &block);
                let is_kind = kind.is(&block);
                self.report.add(faults.list());

                if height > 0 && is_kind {
                    next_level.extend(
                        pointers(&block[HEADER_BYTES..]).filter(|next| *next != 0).map(|next| (to, next)),
                    );
                }
            }

            level = next_level;
        }

        Ok(count)
    }
}
