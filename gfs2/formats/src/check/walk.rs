//! Walks a file system from its resource groups to its inodes, and compares the result with the groups.

use std::collections::HashMap;

use crate::check::CheckReport;
use crate::check::bitmaps::AllocationMap;
use crate::journal::{FileReader, FsReadError};
use crate::ondisk::resource_group::{BlockState, Index};
use crate::ondisk::{BlockFaults, Disk, FieldFault, InodeType, Inum, SUPERBLOCK_OFFSET, Superblock};

/// What the walk has recorded about an inode.
#[derive(Clone, Copy, Debug)]
pub struct VisitedInode {
    pub formal: u64,
    pub kind: Option<InodeType>,
    /// The inode's generation. Kernels since 2.6.34 also use it as the formal inode number, `formal`. Older kernels and mkfs take
    /// `formal` from the `inum` file.
    pub generation: u64,
    /// The link count in the dinode.
    pub links: u32,
    /// The number of directory entries found for the inode.
    pub names: u32,
}

impl VisitedInode {
    /// Whether the formal number came from the `inum` file, and must therefore be unique.
    pub fn is_from_inum_file(&self) -> bool {
        self.formal != self.generation
    }
}

/// The system files, if they exist.
#[derive(Clone, Debug, Default)]
pub struct SystemInodes {
    pub jindex: Option<Inum>,
    pub per_node: Option<Inum>,
    pub inum: Option<Inum>,
    pub statfs: Option<Inum>,
    pub rindex: Option<Inum>,
    pub quota: Option<Inum>,
}

pub struct Checker<'a> {
    pub files: FileReader<'a>,
    pub superblock: Superblock,
    /// The size of the device in blocks.
    pub blocks: u64,
    pub system_inodes: SystemInodes,
    pub map: AllocationMap,
    pub inodes: HashMap<u64, VisitedInode>,
    /// Directories whose entries have yet to be checked, each with its parent.
    pub directories: Vec<(u64, u64)>,
    pub report: CheckReport,
}

impl<'a> Checker<'a> {
    pub fn new(disk: &'a mut dyn Disk) -> Result<Self, FsReadError> {
        let mut bytes = [0; 512];
        disk.read(SUPERBLOCK_OFFSET, &mut bytes)?;

        let superblock = Superblock::read(&bytes);
        let blocks = disk.size_bytes() / u64::from(superblock.block_bytes.max(1));
        let faults = superblock.check(&bytes, blocks);

        let Some(geometry) = superblock.geometry().filter(|_| crate::ondisk::MetaType::Superblock.is(&bytes))
        else {
            faults.first()?;
            return Err(crate::journal::FsReadError::Missing { name: "superblock".into(), directory: 0 });
        };

        let mut report = CheckReport::default();
        report.add(faults.list());
        Ok(Checker {
            files: FileReader { disk, geometry },
            superblock,
            blocks,
            system_inodes: SystemInodes::default(),
            map: AllocationMap::default(),
            inodes: HashMap::new(),
            directories: Vec::new(),
            report,
        })
    }

    pub fn report_fault(&mut self, block: u64, field: &'static str, found: u64, expected: impl Into<String>) {
        self.report.add([FieldFault { block, field, found, expected: expected.into() }]);
    }

    /// Records corruption or a missing file as a fault. Passes I/O errors on.
    pub fn record_corruption<T>(&mut self, result: Result<T, FsReadError>) -> Result<Option<T>, FsReadError> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(FsReadError::Corrupt(fault)) => {
                self.report.add([fault]);
                Ok(None)
            }
            Err(FsReadError::Missing { name, directory }) => {
                self.report_fault(directory, "the directory entry count", 0, format!("must be 1 for {name}"));
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub fn run(mut self) -> Result<CheckReport, FsReadError> {
        self.find_system_inodes()?;
        self.read_groups()?;

        let master = self.superblock.master;
        let root = self.superblock.root;
        for inum in [master, root] {
            self.visit_entry(self.superblock.block(), inum, Some(InodeType::Directory), inum.addr)?;
        }

        self.check_directories()?;
        self.visit_unreferenced()?;
        self.check_link_counts_and_inums();

        let differences: Vec<FieldFault> = self.map.differences().take(crate::check::FAULTS_MAX).collect();
        self.report.add(differences);
        self.check_totals()?;
        self.check_journals()?;
        self.report.inodes = self.inodes.len() as u64;

        Ok(self.report)
    }

    fn find_system_inodes(&mut self) -> Result<(), FsReadError> {
        let names = self.files.names(self.superblock.master.addr);
        let names = self.record_corruption(names)?.unwrap_or_default();
        let find =
            |name: &str| names.iter().find(|(found, _)| found == name.as_bytes()).map(|(_, inum)| *inum);

        self.system_inodes = SystemInodes {
            jindex: find("jindex"),
            per_node: find("per_node"),
            inum: find("inum"),
            statfs: find("statfs"),
            rindex: find("rindex"),
            quota: find("quota"),
        };

        for name in ["jindex", "per_node", "inum", "statfs", "rindex", "quota"] {
            if find(name).is_none() {
                let expected = format!("must be 1 for {name} in the master directory");
                self.report_fault(self.superblock.master.addr, "the directory entry count", 0, expected);
            }
        }
        Ok(())
    }

    fn read_groups(&mut self) -> Result<(), FsReadError> {
        let Some(rindex) = self.system_inodes.rindex else { return Ok(()) };
        let content = self.files.read_all(rindex.addr);
        let content = self.record_corruption(content)?.unwrap_or_default();
        if content.is_empty() || content.len() % Index::BYTES != 0 {
            let expected = format!("must be a multiple of {} in the resource group index", Index::BYTES);
            self.report_fault(rindex.addr, "di_size", content.len() as u64, expected);
        }

        let mut groups: Vec<Index> = content.chunks_exact(Index::BYTES).map(Index::read).collect();
        groups.sort_by_key(|group| group.addr);

        let mut end = 0;
        groups.retain(|group| {
            let mut faults = group.check(rindex.addr, self.files.geometry, self.blocks);
            faults.rule("ri_addr", group.addr, group.addr >= end, || {
                format!("must be at least {end}, where the previous resource group ends")
            });

            let faults = faults.list();
            let is_valid = faults.is_empty();
            self.report.add(faults);
            end = if is_valid { group.end() } else { end };
            is_valid
        });

        for (number, group) in groups.iter().enumerate() {
            let next = groups.get(number + 1).map(|next| next.addr);
            let faults = self.map.read(&mut self.files, *group, next)?;
            self.report.add(faults);
        }
        Ok(())
    }

    /// Checks inodes without a directory entry. These were either unlinked while open, or lost.
    fn visit_unreferenced(&mut self) -> Result<(), FsReadError> {
        for at in self.map.unreached() {
            // An earlier iteration may have reached this inode.
            if self.inodes.contains_key(&at) {
                continue;
            }

            let is_unlinked = self.map.state(at) == Some(BlockState::Unlinked);
            let block = self.files.block(at)?;
            let dinode = crate::ondisk::Dinode::read(&block);

            if !crate::ondisk::MetaType::Dinode.is(&block) {
                let faults = crate::ondisk::MetaType::Dinode.check(at, &block);
                self.report.add(faults.list());
                continue;
            }

            self.check_inode(
                at,
                dinode.inum,
                if is_unlinked { BlockState::Unlinked } else { BlockState::Dinode },
                at,
            )?;

            match is_unlinked {
                true => self.report.unlinked.push(at),
                false => self.report_fault(at, "the number of links to the inode", 0, "must be at least 1"),
            }

            // An unlinked directory contains only "." and "..".
            self.directories.retain(|(directory, _)| !is_unlinked || *directory != at);
            self.check_directories()?;
        }
        Ok(())
    }

    fn check_link_counts_and_inums(&mut self) {
        let mut link_faults: Vec<FieldFault> = Vec::new();
        let mut formal: Vec<(u64, u64)> = Vec::with_capacity(self.inodes.len());

        for (at, visited) in &self.inodes {
            let mut faults = BlockFaults::of(*at);
            faults.expect_equal("di_nlink", visited.links, visited.names);
            link_faults.extend(faults.list());

            if visited.is_from_inum_file() {
                formal.push((visited.formal, *at));
            }
        }

        formal.sort_unstable();
        for pair in formal.windows(2).filter(|pair| pair[0].0 == pair[1].0) {
            link_faults.push(FieldFault {
                block: pair[1].1,
                field: "di_num.no_formal_ino",
                found: pair[1].0,
                expected: format!("must differ from that of the inode at block {}", pair[0].1),
            });
        }

        link_faults.sort_by_key(|fault| fault.block);
        self.report.add(link_faults);
    }
}
