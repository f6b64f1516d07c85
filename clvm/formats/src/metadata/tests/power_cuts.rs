//! Cuts the power at every write of every commit, and loses any subset of the unflushed sectors. Every PV must always have either
//! the old or the new metadata.

use base::Entropy;
use base::random::SeededRandom;
use world::{each_seed, seeds::catch_panic};

use super::disk::{SimDisk, UnflushedSector, apply, scan_all, sectors};
use super::samples::{group, sample_creation_info};
use crate::metadata::area::{TextLocation, text_bytes_max};
use crate::metadata::assemble::{AreaFault, AssembledGroups, targets};
use crate::metadata::commit::{
    CommitPhase, CommitPlanError, CommitTarget, MetadataCommit, fill_percent, text_for, wipe,
};
use crate::metadata::label::{Area, Label};
use crate::metadata::text::TextFormat;
use crate::metadata::vg::{CreationInfo, Flags, Segment, SegmentArea, SegmentKind, Striped};
use crate::metadata::{LogicalVolume, Uuid, VolumeGroup};

/// Has space for 3,584 bytes of metadata text.
const SMALL_AREA: Area = Area { offset: 4096, bytes: 17 * 512 };
const LARGE_AREA: Area = Area { offset: 4096, bytes: 64 * 512 };
const SECOND_AREA: Area = Area { offset: 1 << 22, bytes: 21 * 512 };

struct CommitSimulation {
    random: SeededRandom,
    disks: Vec<SimDisk>,
    labels: Vec<Label>,
    /// The last committed group.
    group: VolumeGroup,
    /// The text of `group`, and the text of the change in progress.
    texts: [String; 2],
    /// Skips all flushes. This is the injected bug that the test must detect.
    never_flushes: bool,
    power_cuts: usize,
}

impl CommitSimulation {
    fn new(seed: u64) -> CommitSimulation {
        let mut random = SeededRandom::new(seed);
        let areas: [&[Area]; 3] = [&[SMALL_AREA], &[LARGE_AREA, SECOND_AREA], &[]];
        let group = group(&mut random, areas.len());
        let disks: Vec<SimDisk> =
            group.pvs.iter().zip(areas).map(|(pv, areas)| SimDisk::new(pv.uuid, areas)).collect();
        let labels = scan_all(&disks).into_iter().map(|found| found.expect("a PV").label).collect();

        let mut world = CommitSimulation {
            random,
            disks,
            labels,
            group,
            texts: Default::default(),
            never_flushes: false,
            power_cuts: 0,
        };

        let first = world.commit(&world.group);
        world.run(first.unwrap());
        world.texts[0] = world.text(&world.group);
        world
    }

    fn text(&self, group: &VolumeGroup) -> String {
        text_for(group, &sample_creation_info(), &targets(group, &scan_all(&self.disks)))
    }

    fn commit(&self, group: &VolumeGroup) -> Result<MetadataCommit, CommitPlanError> {
        MetadataCommit::new(&self.text(group), targets(group, &scan_all(&self.disks)))
    }

    fn run(&mut self, mut commit: MetadataCommit) {
        while commit.phase() != CommitPhase::Done {
            apply(&mut self.disks, &sectors(&commit.next_step()));
        }
    }

    /// Returns a random change that adds or removes an LV. The caller handles a full metadata area.
    fn change(&mut self) -> VolumeGroup {
        let mut next = self.group.clone();
        next.seqno += 1;

        if !next.lvs.is_empty() && self.random.below(3) == 0 {
            next.lvs.remove(self.random.below(next.lvs.len() as u64) as usize);
            return next;
        }

        let mut lv = LogicalVolume::new(format!("lv{}", next.seqno), Uuid::random(&mut self.random));
        lv.flags = Flags::READ.with(&Flags::VISIBLE);

        let stripes = vec![SegmentArea::Pv { pv: 0, extent: next.seqno }];
        lv.segments = vec![Segment::new(0, 1, SegmentKind::Striped(Striped { stripe_size: 0, stripes }))];
        next.lvs.push(lv);
        next
    }

    /// Tests a power cut at every write of a commit, then completes the commit.
    fn commit_with_cuts(&mut self, next: &VolumeGroup, mut commit: MetadataCommit) {
        let mut unflushed: Vec<UnflushedSector> = Vec::new();
        self.texts[1] = self.text(next);

        while commit.phase() != CommitPhase::Done {
            let phase = commit.phase();
            for write in commit.next_step() {
                unflushed.extend(sectors(&[write]));
                self.check_power_cut(next, phase, &unflushed);
            }

            if !self.never_flushes {
                apply(&mut self.disks, &unflushed);
                unflushed.clear();
            }
        }

        apply(&mut self.disks, &unflushed);
        assert_eq!(self.seqnos(&self.disks, next), vec![next.seqno; 3]);

        self.group = next.clone();
        self.texts.swap(0, 1);
    }

    /// Checks the disks with subsets of the unflushed sectors applied. For a few sectors, it tries every subset. For many, it
    /// tries the nearly full and nearly empty subsets, and random ones.
    fn check_power_cut(&mut self, next: &VolumeGroup, phase: CommitPhase, unflushed: &[UnflushedSector]) {
        let len = unflushed.len();
        let subsets: Vec<u64> = if len <= 5 {
            (0..1 << len).collect()
        } else {
            let random = (0..8).map(|_| self.random.next_u64());
            let ones = (0..len).flat_map(|bit| [1 << (bit % 64), !(1 << (bit % 64))]);
            ones.chain(random).chain([0, u64::MAX]).collect()
        };

        for subset in subsets {
            let mut disks = self.disks.clone();
            let survivors = unflushed.iter().enumerate().filter(|(i, _)| subset & (1 << (i % 64)) != 0);
            apply(&mut disks, survivors.map(|(_, sector)| sector));

            let seqnos = self.seqnos(&disks, next);
            let newest = seqnos.iter().max().expect("some area");
            assert!(
                phase == CommitPhase::Commit || *newest == self.group.seqno,
                "the new metadata is visible before the commit phase"
            );

            self.power_cuts += 1;
        }
    }

    /// Checks that the disks are consistent, and returns the seqno in each metadata area.
    fn seqnos(&self, disks: &[SimDisk], next: &VolumeGroup) -> Vec<u32> {
        let found = scan_all(disks);
        let mut seqnos = Vec::new();

        for (found, label) in found.iter().zip(&self.labels) {
            let found = found.as_ref().expect("a PV was lost");
            assert_eq!(found.label, *label, "a commit changed the label");

            for area in &found.areas {
                assert!(area.header.is_ok(), "a header was torn");
                let copy = area.committed.as_ref().expect("an area was emptied").as_ref();
                let text = &copy.expect("a text was overwritten").text;
                let which =
                    self.texts.iter().position(|known| **known == **text).expect("neither old nor new");

                seqnos.push([self.group.seqno, next.seqno][which]);
            }
        }

        let assembled = AssembledGroups::of(&found);
        let [group] = &assembled.groups[..] else { panic!("one group") };
        let newest = if group.group.seqno == next.seqno { next } else { &self.group };
        assert_eq!((&group.group, Some(&newest.seqno)), (newest, seqnos.iter().max()));

        for finding in &group.findings {
            let is_known = match finding.fault {
                AreaFault::Stale { seqno, newest } => (seqno, newest) == (self.group.seqno, next.seqno),
                AreaFault::Unfinished { seqno } => seqno == next.seqno && group.group == self.group,
                _ => false,
            };
            assert!(is_known, "{finding:?}");
        }

        seqnos
    }
}

#[test]
fn power_cut_leaves_old_or_new_metadata_long_running() {
    let mut cuts = 0;
    let mut refused = 0;
    each_seed(2, |seed| {
        let mut world = CommitSimulation::new(seed);
        for _ in 0..40 {
            let next = world.change();
            match world.commit(&next) {
                Ok(commit) => world.commit_with_cuts(&next, commit),
                Err(CommitPlanError::TooLarge { bytes, max_bytes, .. }) => {
                    assert!(
                        bytes > max_bytes && next.lvs.len() > world.group.lvs.len(),
                        "a removal must always fit"
                    );
                    refused += 1;
                }
                Err(other) => panic!("{other}"),
            }
        }

        cuts += world.power_cuts;
    });
    assert!(cuts > 5000 && refused > 3, "{cuts} cuts, {refused} changes were too large");
}

#[test]
fn simulator_detects_missing_flushes() {
    let message = (0..10).find_map(|seed| {
        let mut world = CommitSimulation::new(seed);
        world.never_flushes = true;

        let next = world.change();
        let commit = world.commit(&next).unwrap();
        catch_panic(|| world.commit_with_cuts(&next, commit)).err()
    });
    assert!(
        message.is_some_and(|message| message.contains("a text was overwritten")),
        "a header that was written before its text went undetected"
    );
}

#[test]
fn commits_continue_from_state_left_by_power_cut() {
    each_seed(40, |seed| {
        let mut world = CommitSimulation::new(seed);
        for _ in 0..12 {
            let next = world.change();
            let Ok(mut commit) = world.commit(&next) else { continue };

            for _ in 0..world.random.below(3) {
                apply(&mut world.disks, &sectors(&commit.next_step()));
            }

            let cut: Vec<UnflushedSector> = sectors(&commit.next_step());
            let survivors: Vec<&UnflushedSector> =
                cut.iter().filter(|_| world.random.below(2) == 0).collect();
            apply(&mut world.disks, survivors);

            // The next command finds either the old or the new group, and sometimes repairs it first.
            let found = scan_all(&world.disks);
            let group = AssembledGroups::of(&found).groups.remove(0);
            assert!(group.group == world.group || group.group == next);

            world.group = group.group.clone();
            if world.random.below(2) == 0 {
                if let Some(commit) = group.repair(&found).unwrap() {
                    world.run(commit);
                }

                let again = AssembledGroups::of(&scan_all(&world.disks)).groups.remove(0);
                assert_eq!((again.group, again.findings), (group.group, Vec::new()));
            }
        }
    });
}

#[test]
fn corrupt_and_stale_copies_are_reported_and_repaired() {
    let mut world = CommitSimulation::new(3);
    let before = world.disks[0].clone();
    let next = world.change();
    let commit = world.commit(&next).unwrap();

    world.run(commit);

    // The first PV missed the commit. On the second PV, flip a bit in the first area's text, and later in the second area's
    // header.
    world.disks[0] = before;
    let header = world.disks[1].scan().unwrap().areas[0].header.clone().unwrap();
    world.disks[1].flip_bit(LARGE_AREA.offset + header.committed.unwrap().offset + 700);

    let assembled = AssembledGroups::of(&scan_all(&world.disks));
    let seqno = next.seqno - 1;
    let messages = |assembled: &AssembledGroups| {
        assembled.groups[0].findings.iter().map(|f| f.fault.to_string()).collect::<Vec<_>>()
    };

    assert_eq!(assembled.groups[0].group, next, "the second area of the second PV has the new metadata");
    assert_eq!(
        messages(&assembled)[0],
        format!("stale metadata with seqno {seqno}; the newest is {}", next.seqno)
    );
    assert!(messages(&assembled)[1].starts_with("metadata text at offset "), "{:?}", messages(&assembled));

    world.disks[1].flip_bit(SECOND_AREA.offset + 30);
    let assembled = AssembledGroups::of(&scan_all(&world.disks));
    assert_eq!(assembled.groups[0].group.seqno, seqno, "only the stale copy is left");

    world.disks[1].flip_bit(SECOND_AREA.offset + 30);
    let found = scan_all(&world.disks);
    let commit = AssembledGroups::of(&found).groups[0].repair(&found).unwrap().unwrap();
    world.run(commit);

    let found = scan_all(&world.disks);
    let repaired = AssembledGroups::of(&found);
    assert_eq!((&repaired.groups[0].group, messages(&repaired)), (&next, Vec::new()));
    assert!(repaired.groups[0].repair(&found).unwrap().is_none(), "nothing must be left to repair");
}

#[test]
fn removal_fits_in_full_metadata_area() {
    let target = |protected_text| CommitTarget { device: 0, area: SMALL_AREA, protected_text };
    let mut world = CommitSimulation::new(5);
    let mut group = world.group.clone();

    // Fill the area to the last byte, using a short description.
    let terse = CreationInfo { description: "x".to_owned(), ..CreationInfo::default() };
    let max_bytes = text_bytes_max(SMALL_AREA.bytes) as usize;
    let mut full = String::new();

    for number in 0.. {
        let mut lv = LogicalVolume::new(format!("l{number}"), Uuid::random(&mut world.random));
        lv.segments = vec![Segment::new(0, 1, SegmentKind::Other("zero".to_owned()))];
        group.lvs.push(lv);

        let text = group.print(&terse, TextFormat::Disk);
        if text.len() >= max_bytes {
            group.lvs.pop();
            break;
        }

        full = text;
    }

    group.tags = vec!["t".repeat(max_bytes - 1 - full.len() - "tags = [\"\"]\n".len())];
    full = group.print(&terse, TextFormat::Disk);
    assert_eq!(full.len() + 1, max_bytes);

    let location = TextLocation::after(None, &SMALL_AREA, (max_bytes as u64, 0));
    assert_eq!(fill_percent(location.bytes, &[target(None)]), 100);

    // The removal has a longer description, a longer host name and a seqno with more digits.
    let wordy = CreationInfo {
        description: "Write from lvremove. ".repeat(90),
        host: "h".repeat(64),
        ..sample_creation_info()
    };

    let mut fewer = Vec::new();
    for at in 0..group.lvs.len() {
        let mut next = group.clone();
        next.lvs.remove(at);
        fewer.push(next);
    }

    fewer.push(VolumeGroup { tags: Vec::new(), ..group.clone() });
    for next in fewer {
        let next = VolumeGroup { seqno: 1_000_000_000, ..next };
        let targets = vec![target(Some(location))];
        let commit = MetadataCommit::new(&text_for(&next, &wordy, &targets), targets);
        assert!(commit.is_ok(), "{commit:?}");
    }

    let mut more = group;
    more.tags.push("t".repeat(400));

    let targets = vec![target(Some(location))];
    let refused = MetadataCommit::new(&text_for(&more, &wordy, &targets), targets);
    assert!(matches!(refused, Err(CommitPlanError::TooLarge { .. })), "{refused:?}");
}

#[test]
fn group_exists_until_its_last_metadata_area_is_wiped() {
    let world = CommitSimulation::new(6);
    let wiped = sectors(&wipe(&targets(&world.group, &scan_all(&world.disks))));
    assert_eq!(wiped.len(), 3);

    for subset in 0..8 {
        let mut disks = world.disks.clone();
        apply(
            &mut disks,
            wiped.iter().enumerate().filter(|(i, _)| subset & (1 << i) != 0).map(|(_, sector)| sector),
        );

        let assembled = AssembledGroups::of(&scan_all(&disks));
        let found: Vec<&VolumeGroup> = assembled.groups.iter().map(|group| &group.group).collect();
        assert_eq!(found, if subset == 7 { vec![] } else { vec![&world.group] });
        assert!(assembled.orphan_findings.is_empty() && disks.iter().all(|disk| disk.scan().is_some()));
    }
}

#[test]
fn commit_continues_without_failed_disk() {
    for failing in 0..3 {
        let mut world = CommitSimulation::new(7);
        let next = world.change();
        let mut commit = world.commit(&next).unwrap();

        for step in 0..3 {
            let writes = commit.next_step();
            if step == failing {
                commit.drop_device(0).unwrap();
            }

            let taken: Vec<UnflushedSector> =
                sectors(&writes).into_iter().filter(|w| w.0 != 0 || step < failing).collect();
            apply(&mut world.disks, &taken);
        }

        let assembled = AssembledGroups::of(&scan_all(&world.disks));
        let [group] = &assembled.groups[..] else { panic!("one group") };
        let stale = AreaFault::Stale { seqno: world.group.seqno, newest: next.seqno };
        assert_eq!(
            (&group.group, &group.findings[0].fault),
            (&next, &stale),
            "the disk failed in step {failing}"
        );
        assert_eq!(commit.drop_device(1), Err(CommitPlanError::NoArea));
    }
}

#[test]
fn removed_pv_with_stale_metadata_is_reported_and_wiped() {
    let mut world = CommitSimulation::new(8);
    let mut next = world.group.clone();
    (next.seqno, next.pvs) = (next.seqno + 1, vec![next.pvs[1].clone()]);

    let commit = world.commit(&next).unwrap();
    world.run(commit);

    let found = scan_all(&world.disks);
    let group = AssembledGroups::of(&found).groups.remove(0);
    assert_eq!(
        (&group.group, group.findings.len(), &group.findings[0].fault),
        (&next, 1, &AreaFault::RemovedPv)
    );

    apply(&mut world.disks, &sectors(&wipe(&group.removed_pv_areas(&found))));
    let again = AssembledGroups::of(&scan_all(&world.disks)).groups.remove(0);
    assert_eq!((again.group, again.findings), (next, Vec::new()));
}
