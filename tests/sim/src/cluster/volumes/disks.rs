//! The disks that all nodes share: their metadata areas sector by sector, and the parsed metadata.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use base::random::SeededRandom;
use clvm_formats::metadata::area::AreaHeader;
use clvm_formats::metadata::assemble::{AreaFault, AssembledGroups};
use clvm_formats::metadata::commit::{CommitTarget, MetadataCommit, text_for};
use clvm_formats::metadata::label::{Label, PvLayout};
use clvm_formats::metadata::scan::{DeviceScan, FoundPv};
use clvm_formats::metadata::vg::{CreationInfo, SegmentArea};
use clvm_formats::metadata::{LogicalVolume, SECTOR_BYTES, Sector, Uuid, VolumeGroup};
use clvm_formats::volume::ChangeContext;
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group};

use crate::{Failure, fail};

/// The number of PVs in the volume group.
const PVS: usize = 2;
/// The size of each PV. It has only a dozen extents, so that extents are reused quickly.
const DISK_BYTES: u64 = 13 << 20;
/// The extent size in sectors.
const EXTENT_SIZE: u32 = 2048;
/// The metadata area is small, so that it wraps around quickly.
const AREA_BYTES: u64 = 32 << 10;

/// A physical extent: the index of the PV, and the extent number on it.
pub(super) type Extent = (usize, u32);

/// The parsed on-disk metadata.
pub(super) struct ParsedMetadata {
    pub group: VolumeGroup,
    text: Arc<str>,
    /// The metadata areas to which the next text is written.
    pub targets: Vec<CommitTarget>,
    /// The volume that owns each extent.
    owners: BTreeMap<Extent, Uuid>,
}

/// The shared disks, which check their metadata after every write.
pub(super) struct SharedDisks {
    sectors: Vec<BTreeMap<u64, Sector>>,
    current: Rc<ParsedMetadata>,
    /// The metadata texts that nodes have started to write.
    started_texts: Vec<Arc<str>>,
}

/// Returns a volume's physical extents in order.
pub(super) fn extents(volume: &LogicalVolume) -> Vec<Extent> {
    let mut all = Vec::new();
    for segment in &volume.segments {
        for part in segment.areas() {
            if let SegmentArea::Pv { pv, extent } = part {
                all.extend((*extent..extent + segment.area_extents()).map(|extent| (*pv, extent)));
            }
        }
    }

    all
}

impl ParsedMetadata {
    /// Returns a copy with a different volume group.
    pub fn with(&self, group: VolumeGroup) -> ParsedMetadata {
        ParsedMetadata {
            group,
            text: self.text.clone(),
            targets: self.targets.clone(),
            owners: self.owners.clone(),
        }
    }

    /// Returns the volume that owns an extent.
    pub fn owner(&self, extent: Extent) -> Option<Uuid> {
        self.owners.get(&extent).copied()
    }
}

impl SharedDisks {
    /// Creates the disks with a new volume group.
    pub fn new(random: &mut SeededRandom) -> SharedDisks {
        let mut sectors = Vec::new();
        let mut pvs = Vec::new();
        let mut targets = Vec::new();

        for device in 0..PVS {
            let plan = PvLayout { metadata_bytes: AREA_BYTES, alignment: 64 << 10, ..PvLayout::default() };
            let label = Label::plan(Uuid::random(random), DISK_BYTES, &plan)
                .expect("the disk is large enough for a PV");
            let mut disk = BTreeMap::from([(label.sector, label.encode())]);

            for &area in &label.metadata {
                disk.insert(area.offset / SECTOR_BYTES, AreaHeader::default().encode(&area));
                targets.push(CommitTarget { device, area, protected_text: None });
            }

            pvs.push(NewPv::of(&label, &format!("/dev/disk{device}")));
            sectors.push(disk);
        }

        let request = CreateGroup { extent_size: EXTENT_SIZE, is_clustered: true, ..CreateGroup::new("vg") };
        let group = create_group(&request, &pvs, &mut ChangeContext::new(random, 1, "web1"))
            .expect("the volume group is valid");
        let text = text_for(&group, &CreationInfo::default(), &targets);
        let mut commit = MetadataCommit::new(&text, targets).expect("the text fits into the metadata area");

        loop {
            let writes = commit.next_step();
            if writes.is_empty() {
                break;
            }

            for write in writes.iter() {
                write_sectors(&mut sectors[write.device], write.offset, &write.bytes);
            }
        }

        let found = Rc::new(find(&sectors).unwrap_or_else(|e| panic!("{e}")));
        SharedDisks { sectors, current: found, started_texts: Vec::new() }
    }

    /// Returns the metadata that a reader would find now.
    pub fn read(&self) -> Rc<ParsedMetadata> {
        Rc::clone(&self.current)
    }

    /// Records that a node is about to write `text`.
    pub fn record_write_start(&mut self, text: &str) {
        self.started_texts.push(text.into());
    }

    /// Persists a header or part of a text, and checks that a reader now finds either the old volume group or a new one.
    pub fn write(&mut self, device: usize, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        write_sectors(&mut self.sectors[device], offset, bytes);
        let found = find(&self.sectors)?;
        if found.text == self.current.text {
            self.current = Rc::new(found);
            return Ok(());
        }

        let old = self.current.group.seqno;
        let new = found.group.seqno;
        if new <= old {
            fail!("the volume group's seqno was {old}, but the disks have a different text with seqno {new}");
        }

        if !self.started_texts.contains(&found.text) {
            fail!("the disks have a text with seqno {new} that no node wrote");
        }

        self.started_texts.clear();
        self.current = Rc::new(found);
        Ok(())
    }
}

fn write_sectors(disk: &mut BTreeMap<u64, Sector>, offset: u64, bytes: &[u8]) {
    let (all, _) = bytes.as_chunks::<{ SECTOR_BYTES as usize }>();
    disk.extend((offset / SECTOR_BYTES..).zip(all.iter().copied()));
}

fn scan(disk: &BTreeMap<u64, Sector>) -> Option<FoundPv> {
    let mut scan = DeviceScan::default();
    while let Some(wanted) = scan.next_range() {
        let first = wanted.start / SECTOR_BYTES;
        let zeroes = [0; SECTOR_BYTES as usize];
        let sectors = first..wanted.end.div_ceil(SECTOR_BYTES);
        let all: Vec<Sector> = sectors.map(|at| *disk.get(&at).unwrap_or(&zeroes)).collect();
        let all = all.as_flattened();
        let start = (wanted.start - first * SECTOR_BYTES) as usize;

        scan.read(Some(&all[start..start + (wanted.end - wanted.start) as usize]));
    }

    scan.finish().ok()
}

/// Parses the disks, and checks that a reader finds exactly one unambiguous volume group.
fn find(sectors: &[BTreeMap<u64, Sector>]) -> Result<ParsedMetadata, Failure> {
    let devices: Vec<Option<FoundPv>> = sectors.iter().map(scan).collect();
    let assembled = AssembledGroups::of(&devices);
    let is_corrupt =
        |fault: &AreaFault| !matches!(fault, AreaFault::Stale { .. } | AreaFault::Unfinished { .. });
    let of_groups = assembled.groups.iter().flat_map(|group| &group.findings);

    if let Some(problem) =
        assembled.orphan_findings.iter().chain(of_groups).find(|finding| is_corrupt(&finding.fault))
    {
        fail!("a metadata scan found a problem on disk {}: {}", problem.at.device, problem.fault);
    }

    let [found] = &assembled.groups[..] else {
        fail!("a metadata scan found {} volume groups", assembled.groups.len());
    };

    let group = found.group.clone();
    let owned_extents =
        |lv: &LogicalVolume| extents(lv).into_iter().map(|at| (at, lv.uuid)).collect::<Vec<_>>();
    let owners = group.lvs.iter().flat_map(owned_extents).collect();

    Ok(ParsedMetadata { text: found.text.clone(), targets: found.targets(&devices), owners, group })
}
