//! Assembles volume groups from the scans of several devices.
//!
//! Each metadata area holds a copy of its VG's text. The committed copy with the highest seqno is current, whichever area holds it. An
//! interrupted commit has therefore taken effect if at least one area has committed the new text. A precommitted text is used only if
//! no area has an intact committed text. Discrepancies are reported as [`AreaFinding`]s. The next commit repairs them, and
//! [`AssembledGroup::repair`] does so without changing the VG. Removed PVs are handled by [`AssembledGroup::removed_pv_areas`].

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use crate::metadata::commit::{CommitPlanError, CommitTarget, MetadataCommit};
use crate::metadata::scan::{AreaCorruption, FoundPv, TextCopy};
use crate::metadata::text::TextError;
use crate::metadata::transfer::Transfer;
use crate::metadata::vg::CreationInfo;
use crate::metadata::{Uuid, VolumeGroup};

/// A VG, and the condition of its metadata copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AssembledGroup {
    /// The current metadata.
    pub group: VolumeGroup,
    /// Who wrote the current metadata, when and why.
    pub creation_info: CreationInfo,
    /// The metadata text as it was read.
    pub text: Arc<str>,
    /// The problems with the copies.
    pub findings: Vec<AreaFinding>,
}

/// Where a text was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct AreaRef {
    /// The index of the device among those that were scanned.
    pub device: usize,
    /// The zero-based index of the metadata area.
    pub area: usize,
}

/// A problem with a metadata area.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AreaFinding {
    /// The affected area.
    pub at: AreaRef,
    /// The problem.
    pub fault: AreaFault,
}

/// The kind of problem in an [`AreaFinding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AreaFault {
    /// The area or its text is unreadable or corrupt.
    Corrupt(AreaCorruption),
    /// The text has a valid checksum, but invalid contents.
    InvalidText(TextError),
    /// The PV was missing when the VG was changed.
    Stale {
        /// The seqno of this copy.
        seqno: u32,
        /// The seqno of the current metadata.
        newest: u32,
    },
    /// A different text has the same seqno, so two writers changed the VG independently.
    Conflict {
        /// The seqno of both texts.
        seqno: u32,
    },
    /// A commit was interrupted.
    Unfinished {
        /// The seqno that it would have committed.
        seqno: u32,
    },
    /// The PV was removed from the VG while it was missing.
    RemovedPv,
}

impl fmt::Display for AreaFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AreaFault::Corrupt(corruption) => write!(f, "{corruption}"),
            AreaFault::InvalidText(error) => write!(f, "invalid metadata text: {error}"),
            AreaFault::Stale { seqno, newest } => {
                write!(f, "stale metadata with seqno {seqno}; the newest is {newest}")
            }
            AreaFault::Conflict { seqno } => {
                write!(f, "conflicting metadata: a different copy also has seqno {seqno}")
            }
            AreaFault::Unfinished { seqno } => {
                write!(f, "the commit of seqno {seqno} was interrupted and never took effect")
            }
            AreaFault::RemovedPv => f.write_str("the PV was removed from its VG while it was missing"),
        }
    }
}

/// The VGs found on a set of devices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AssembledGroups {
    /// The VGs, in the order in which they were found.
    pub groups: Vec<AssembledGroup>,
    /// Problems with areas whose VG is unknown.
    pub orphan_findings: Vec<AreaFinding>,
    /// The UUIDs of the VGs whose stored text does not reflect an interrupted change yet ([`crate::metadata::transfer`]). `groups` shows them
    /// as the change leaves them, and omits a VG that has lost all of its PVs.
    pub outdated: Vec<Uuid>,
}

type ParsedGroup = Result<(VolumeGroup, CreationInfo), TextError>;

/// A text, and where it was found.
struct CandidateText {
    at: AreaRef,
    text: Arc<str>,
    /// The index into the parsed texts.
    parsed: usize,
    is_committed: bool,
}

impl AssembledGroups {
    /// Assembles the VGs from the scans of `devices`. A device that is not a PV is `None`, so that indices are preserved.
    pub fn of(devices: &[Option<FoundPv>]) -> AssembledGroups {
        let (candidates, mut parsed, mut corrupt) = collect_texts(devices);
        let is_present = |uuid: Uuid| devices.iter().flatten().any(|pv| pv.label.uuid == uuid);
        let resolve = |parsed: &mut ParsedGroup| {
            parsed.as_mut().is_ok_and(|(group, _)| group.resolve_pv_uuids(is_present))
        };
        let is_resolved: Vec<bool> = parsed.iter_mut().map(resolve).collect();

        let mut outdated = Vec::new();
        let mut by_group: Vec<(Uuid, Vec<&CandidateText>)> = Vec::new();

        for candidate in &candidates {
            match &parsed[candidate.parsed] {
                Ok((group, _)) => match by_group.iter_mut().find(|(uuid, _)| *uuid == group.uuid) {
                    Some((_, of_group)) => of_group.push(candidate),
                    None => by_group.push((group.uuid, vec![candidate])),
                },
                Err(error) if candidate.is_committed => {
                    corrupt
                        .push(AreaFinding { at: candidate.at, fault: AreaFault::InvalidText(error.clone()) });
                }
                Err(_) => {}
            }
        }

        let chosen: Vec<_> = by_group
            .iter()
            .filter_map(|(_, of_group)| select_current_text(devices, of_group, &parsed))
            .collect();

        let mut parsed: Vec<_> = parsed.into_iter().map(Result::ok).collect();
        let groups = chosen.into_iter().filter_map(|(newest, findings)| {
            let (group, creation_info) = parsed[newest.parsed].take()?;
            outdated.extend(is_resolved[newest.parsed].then_some(group.uuid));
            Some(AssembledGroup { group, creation_info, text: newest.text.clone(), findings })
        });

        let groups = groups.collect();
        let mut assembled = AssembledGroups { groups, orphan_findings: Vec::new(), outdated };
        assembled.apply_transfers();

        for finding in corrupt {
            let uuid = devices[finding.at.device].as_ref().map(|pv| pv.label.uuid);
            let owner =
                assembled.groups.iter_mut().find(|g| g.group.pvs.iter().any(|pv| Some(pv.uuid) == uuid));
            owner.map_or(&mut assembled.orphan_findings, |owner| &mut owner.findings).push(finding);
        }
        assembled
    }

    /// Removes transferred PVs and their LVs from each VG that still lists them.
    fn apply_transfers(&mut self) {
        for destination in 0..self.groups.len() {
            let Some(transfer) = Transfer::of(&self.groups[destination].group) else { continue };
            let source = self.groups.iter().position(|found| found.group.uuid == transfer.source);
            let Some(source) = source.filter(|source| *source != destination) else { continue };
            let moved = self.groups[source].group.pvs_also_in(&self.groups[destination].group);
            if !moved.is_empty() {
                self.groups[source].group = self.groups[source].group.without_pvs(&moved);
                self.outdated.push(transfer.source);
            }
        }
        self.groups.retain(|found| !found.group.pvs.is_empty() || !self.outdated.contains(&found.group.uuid));
    }

    /// Returns the destination and the marker of the unfinished transfer in which this VG takes part.
    pub fn transfer_of(&self, uuid: Uuid) -> Option<(&VolumeGroup, Transfer)> {
        let mut all =
            self.groups.iter().filter_map(|found| Some((&found.group, Transfer::of(&found.group)?)));
        all.find(|(destination, transfer)| destination.uuid == uuid || transfer.source == uuid)
    }
}

/// Collects all intact texts and all corrupt areas. Each distinct text is parsed only once.
fn collect_texts(devices: &[Option<FoundPv>]) -> (Vec<CandidateText>, Vec<ParsedGroup>, Vec<AreaFinding>) {
    let mut candidates = Vec::new();
    let mut parsed = Vec::new();
    let mut corrupt = Vec::new();
    let mut parsed_index: HashMap<(u32, u64), usize> = HashMap::new();

    let mut take = |at: AreaRef, copy: &TextCopy, is_committed: bool| {
        let location = copy.location;
        let text = copy.text.clone();
        let parsed = *parsed_index.entry((location.checksum, location.bytes)).or_insert_with(|| {
            parsed.push(VolumeGroup::parse(&text));
            parsed.len() - 1
        });

        candidates.push(CandidateText { at, text, parsed, is_committed });
    };

    for (device, found) in devices.iter().enumerate() {
        for (area, found) in found.iter().flat_map(|found| &found.areas).enumerate() {
            let at = AreaRef { device, area };
            let mut report = |corruption: &AreaCorruption| {
                corrupt.push(AreaFinding { at, fault: AreaFault::Corrupt(corruption.clone()) });
            };

            match &found.header {
                Ok(header) if header.is_ignored => continue,
                Ok(_) => {}
                Err(error) => report(error),
            }

            match &found.committed {
                Some(Ok(copy)) => take(at, copy, true),
                Some(Err(error)) => report(error),
                None => {}
            }

            if let Some(Ok(copy)) = &found.precommitted {
                take(at, copy, false);
            }
        }
    }

    (candidates, parsed, corrupt)
}

/// Selects a VG's current text, and reports the problems of the other copies.
fn select_current_text<'c>(
    devices: &[Option<FoundPv>],
    candidates: &[&'c CandidateText],
    parsed: &[ParsedGroup],
) -> Option<(&'c CandidateText, Vec<AreaFinding>)> {
    let seqno =
        |candidate: &CandidateText| parsed[candidate.parsed].as_ref().map_or(0, |(group, _)| group.seqno);
    let of_area = |at: AreaRef| devices[at.device].as_ref().and_then(|pv| pv.areas.get(at.area));

    // Ignore a precommitted text if its area has no committed text: it belongs to a VG whose creation was interrupted.
    let is_fallback = |c: &CandidateText| {
        of_area(c.at).is_some_and(|area| area.protected_text().is_some_and(|k| k.text == c.text))
    };
    let copies =
        |c: &CandidateText| candidates.iter().filter(|o| o.is_committed && o.parsed == c.parsed).count();
    let committed = candidates.iter().filter(|c| c.is_committed);
    let newest = committed.max_by_key(|c| (seqno(c), copies(c), c.parsed));
    let newest = newest.or_else(|| candidates.iter().filter(|c| is_fallback(c)).max_by_key(|c| seqno(c)))?;
    let (group, _) = parsed[newest.parsed].as_ref().ok()?;

    let mut findings = Vec::new();
    for candidate in candidates.iter().filter(|candidate| candidate.parsed != newest.parsed) {
        let seqno = seqno(candidate);
        let uuid = devices[candidate.at.device].as_ref().map(|pv| pv.label.uuid);
        let fault = match candidate.is_committed {
            false if seqno > group.seqno => AreaFault::Unfinished { seqno },
            false => continue,
            true if !group.pvs.iter().any(|pv| Some(pv.uuid) == uuid) => AreaFault::RemovedPv,
            true if seqno == group.seqno => AreaFault::Conflict { seqno },
            true => AreaFault::Stale { seqno, newest: group.seqno },
        };

        findings.push(AreaFinding { at: candidate.at, fault });
    }

    Some((newest, findings))
}

impl AssembledGroup {
    /// Returns the areas to which this VG's text is written: all areas of its present PVs, except the ignored ones.
    pub fn targets(&self, devices: &[Option<FoundPv>]) -> Vec<CommitTarget> {
        targets(&self.group, devices)
    }

    /// Returns the areas of PVs that were removed from this VG while they were missing. Wiping them ([`crate::metadata::commit::wipe`])
    /// frees those PVs.
    pub fn removed_pv_areas(&self, devices: &[Option<FoundPv>]) -> Vec<CommitTarget> {
        let removed = self.findings.iter().filter(|finding| finding.fault == AreaFault::RemovedPv);
        let area = |finding: &AreaFinding| {
            let found = devices.get(finding.at.device)?.as_ref()?.areas.get(finding.at.area)?;
            Some(CommitTarget { device: finding.at.device, area: found.area, protected_text: None })
        };

        removed.filter_map(area).collect()
    }

    /// Plans a commit of the current text to the areas in which it is missing, stale or corrupt.
    ///
    /// # Errors
    /// The text does not fit in one of these areas.
    pub fn repair(&self, devices: &[Option<FoundPv>]) -> Result<Option<MetadataCommit>, CommitPlanError> {
        let is_same = |target: &CommitTarget| {
            let found = devices[target.device]
                .as_ref()
                .and_then(|pv| pv.areas.iter().find(|a| a.area == target.area));
            let committed =
                found.and_then(|found| found.committed.as_ref()).and_then(|copy| copy.as_ref().ok());
            let precommitted = found.is_some_and(|found| found.precommitted.is_some());

            committed.is_some_and(|copy| copy.text == self.text) && !precommitted
        };

        let targets: Vec<CommitTarget> =
            self.targets(devices).into_iter().filter(|target| !is_same(target)).collect();
        if targets.is_empty() { Ok(None) } else { MetadataCommit::new(&self.text, targets).map(Some) }
    }
}

/// Returns the metadata areas of the present PVs of `group`, except the ignored ones.
pub fn targets(group: &VolumeGroup, devices: &[Option<FoundPv>]) -> Vec<CommitTarget> {
    all_targets(devices, |uuid| group.pvs.iter().any(|pv| pv.uuid == uuid))
}

/// Returns the metadata areas of the PVs whose UUID `is_selected` accepts, except the ignored ones.
pub fn all_targets(devices: &[Option<FoundPv>], is_selected: impl Fn(Uuid) -> bool) -> Vec<CommitTarget> {
    let mut targets = Vec::new();
    for (device, found) in devices.iter().enumerate() {
        let Some(found) = found.as_ref().filter(|found| is_selected(found.label.uuid)) else {
            continue;
        };

        let is_used =
            |found: &&crate::metadata::scan::FoundArea| !found.header.as_ref().is_ok_and(|h| h.is_ignored);
        targets.extend(found.areas.iter().filter(is_used).map(|found| CommitTarget {
            device,
            area: found.area,
            protected_text: found.protected_text().map(|copy| copy.location),
        }));
    }

    targets
}
