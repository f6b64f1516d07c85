//! The volume groups that several devices tell of.
//!
//! Each metadata area has a copy of its group's text. The committed one with the highest seqno counts, wherever it is: a commit that was
//! cut off between its areas has been made, as soon as one of them says so. A precommitted text counts only where no area has a
//! committed one that is whole. What does not match is told as [`Finding`]s, and the next commit puts it right; so does
//! [`Group::repair`] without a change. PVs that were taken out are left to [`Group::outcasts`].

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use crate::commit::{Commit, Refused, Target};
use crate::scan::{Copy, Damage, FoundPv};
use crate::text::TextError;
use crate::vg::Made;
use crate::{Uuid, VolumeGroup};

/// A group, and how its copies are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// What counts.
    pub group: VolumeGroup,
    /// Who wrote that.
    pub made: Made,
    /// As it was found.
    pub text: Arc<str>,
    /// What is not as it should be.
    pub findings: Vec<Finding>,
}

/// Where a text was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Where {
    /// The device, by its place among those that were looked at.
    pub device: usize,
    /// The metadata area, from 0 on.
    pub area: usize,
}

/// Something that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Where.
    pub at: Where,
    /// What.
    pub what: Fault,
}

/// See [`Finding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The area or its text cannot be used.
    Damaged(Damage),
    /// The text is whole, but says nothing that can be.
    Senseless(TextError),
    /// The PV was away when the group was changed.
    Stale {
        /// Of the copy.
        seqno: u32,
        /// Of what counts.
        newest: u32,
    },
    /// Another text has the same seqno: two changed the group without knowing of each other.
    Conflict {
        /// Of both.
        seqno: u32,
    },
    /// A commit began and did not end.
    Unfinished {
        /// What it would have been.
        seqno: u32,
    },
    /// The group went on without this PV.
    Outcast,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Fault::Damaged(damage) => write!(f, "{damage}"),
            Fault::Senseless(error) => write!(f, "the text cannot be used: {error}"),
            Fault::Stale { seqno, newest } => {
                write!(f, "the text has seqno {seqno}, the newest one has {newest}")
            }
            Fault::Conflict { seqno } => write!(f, "another text has the same seqno {seqno}"),
            Fault::Unfinished { seqno } => write!(f, "a change to seqno {seqno} was begun and never made"),
            Fault::Outcast => f.write_str("the PV was taken out of its group while it was away"),
        }
    }
}

/// What several devices tell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// Those with a name, in the order in which they were found.
    pub groups: Vec<Group>,
    /// Areas of which nobody knows the group.
    pub lost: Vec<Finding>,
}

type Parsed = Result<(VolumeGroup, Made), TextError>;

/// A text, and where it was found.
struct Candidate {
    at: Where,
    text: Arc<str>,
    /// Of the parsed texts.
    parsed: usize,
    is_committed: bool,
}

impl Survey {
    /// Puts together what was found on devices; those that are no PV have their place too.
    pub fn of(devices: &[Option<FoundPv>]) -> Survey {
        let (candidates, parsed, mut damaged) = gather(devices);
        let mut by_group: Vec<(Uuid, Vec<&Candidate>)> = Vec::new();
        for candidate in &candidates {
            match &parsed[candidate.parsed] {
                Ok((group, _)) => match by_group.iter_mut().find(|(uuid, _)| *uuid == group.uuid) {
                    Some((_, of_group)) => of_group.push(candidate),
                    None => by_group.push((group.uuid, vec![candidate])),
                },
                Err(error) if candidate.is_committed => {
                    damaged.push(Finding { at: candidate.at, what: Fault::Senseless(error.clone()) });
                }
                Err(_) => {}
            }
        }
        let chosen: Vec<_> =
            by_group.iter().filter_map(|(_, of_group)| choose(devices, of_group, &parsed)).collect();
        let mut parsed: Vec<_> = parsed.into_iter().map(Result::ok).collect();
        let groups = chosen.into_iter().filter_map(|(newest, findings)| {
            let (group, made) = parsed[newest.parsed].take()?;
            Some(Group { group, made, text: newest.text.clone(), findings })
        });
        let mut survey = Survey { groups: groups.collect(), lost: Vec::new() };
        for finding in damaged {
            let uuid = devices[finding.at.device].as_ref().map(|pv| pv.label.uuid);
            let owner = survey.groups.iter_mut().find(|g| g.group.pvs.iter().any(|pv| Some(pv.uuid) == uuid));
            owner.map_or(&mut survey.lost, |owner| &mut owner.findings).push(finding);
        }
        survey
    }
}

/// Every whole text, each parsed once, and what is damaged.
fn gather(devices: &[Option<FoundPv>]) -> (Vec<Candidate>, Vec<Parsed>, Vec<Finding>) {
    let (mut candidates, mut parsed, mut damaged) = (Vec::new(), Vec::new(), Vec::new());
    let mut known: HashMap<(u32, u64), usize> = HashMap::new();
    let mut take = |at: Where, copy: &Copy, is_committed: bool| {
        let place = copy.place;
        let text = copy.text.clone();
        let parsed = *known.entry((place.checksum, place.bytes)).or_insert_with(|| {
            parsed.push(VolumeGroup::parse(&text));
            parsed.len() - 1
        });
        candidates.push(Candidate { at, text, parsed, is_committed });
    };
    for (device, found) in devices.iter().enumerate() {
        for (area, found) in found.iter().flat_map(|found| &found.areas).enumerate() {
            let at = Where { device, area };
            let mut damage =
                |damage: &Damage| damaged.push(Finding { at, what: Fault::Damaged(damage.clone()) });
            match &found.header {
                Ok(header) if header.is_ignored => continue,
                Ok(_) => {}
                Err(error) => damage(error),
            }
            match &found.committed {
                Some(Ok(copy)) => take(at, copy, true),
                Some(Err(error)) => damage(error),
                None => {}
            }
            if let Some(Ok(copy)) = &found.precommitted {
                take(at, copy, false);
            }
        }
    }
    (candidates, parsed, damaged)
}

/// The text of a group that counts, and what is wrong with the others.
fn choose<'c>(
    devices: &[Option<FoundPv>],
    candidates: &[&'c Candidate],
    parsed: &[Parsed],
) -> Option<(&'c Candidate, Vec<Finding>)> {
    let seqno = |candidate: &Candidate| parsed[candidate.parsed].as_ref().map_or(0, |(group, _)| group.seqno);
    let of_area = |at: Where| devices[at.device].as_ref().and_then(|pv| pv.areas.get(at.area));
    // A precommitted text of an area without a committed one is a group that was about to be made.
    let stands_in =
        |c: &Candidate| of_area(c.at).is_some_and(|area| area.kept().is_some_and(|k| k.text == c.text));
    let copies = |c: &Candidate| candidates.iter().filter(|o| o.is_committed && o.parsed == c.parsed).count();
    let committed = candidates.iter().filter(|c| c.is_committed);
    let newest = committed.max_by_key(|c| (seqno(c), copies(c), c.parsed));
    let newest = newest.or_else(|| candidates.iter().filter(|c| stands_in(c)).max_by_key(|c| seqno(c)))?;
    let (group, _) = parsed[newest.parsed].as_ref().ok()?;
    let mut findings = Vec::new();
    for candidate in candidates.iter().filter(|candidate| candidate.parsed != newest.parsed) {
        let seqno = seqno(candidate);
        let uuid = devices[candidate.at.device].as_ref().map(|pv| pv.label.uuid);
        let what = match candidate.is_committed {
            false if seqno > group.seqno => Fault::Unfinished { seqno },
            false => continue,
            true if !group.pvs.iter().any(|pv| Some(pv.uuid) == uuid) => Fault::Outcast,
            true if seqno == group.seqno => Fault::Conflict { seqno },
            true => Fault::Stale { seqno, newest: group.seqno },
        };
        findings.push(Finding { at: candidate.at, what });
    }
    Some((newest, findings))
}

impl Group {
    /// The areas that this group's text goes to: those of its PVs that are there and in use.
    pub fn targets(&self, devices: &[Option<FoundPv>]) -> Vec<Target> {
        targets(&self.group, devices)
    }

    /// The areas of PVs that were taken out of this group while they were away. Wiped ([`crate::commit::wipe`]), they are free.
    pub fn outcasts(&self, devices: &[Option<FoundPv>]) -> Vec<Target> {
        let outcasts = self.findings.iter().filter(|finding| finding.what == Fault::Outcast);
        let area = |finding: &Finding| {
            let found = devices.get(finding.at.device)?.as_ref()?.areas.get(finding.at.area)?;
            Some(Target { device: finding.at.device, area: found.area, kept: None })
        };
        outcasts.filter_map(area).collect()
    }

    /// Writes the same text again where it is missing, stale or damaged.
    ///
    /// # Errors
    /// It does not fit into one of these areas.
    pub fn repair(&self, devices: &[Option<FoundPv>]) -> Result<Option<Commit>, Refused> {
        let is_same = |target: &Target| {
            let found = devices[target.device]
                .as_ref()
                .and_then(|pv| pv.areas.iter().find(|a| a.area == target.area));
            let committed =
                found.and_then(|found| found.committed.as_ref()).and_then(|copy| copy.as_ref().ok());
            let precommitted = found.is_some_and(|found| found.precommitted.is_some());
            committed.is_some_and(|copy| copy.text == self.text) && !precommitted
        };
        let targets: Vec<Target> =
            self.targets(devices).into_iter().filter(|target| !is_same(target)).collect();
        if targets.is_empty() { Ok(None) } else { Commit::new(&self.text, targets).map(Some) }
    }
}

/// The areas of the PVs of `group` that are there and in use.
pub fn targets(group: &VolumeGroup, devices: &[Option<FoundPv>]) -> Vec<Target> {
    let mut targets = Vec::new();
    for (device, found) in devices.iter().enumerate() {
        let Some(found) = found.as_ref().filter(|f| group.pvs.iter().any(|pv| pv.uuid == f.label.uuid))
        else {
            continue;
        };
        let is_used = |found: &&crate::scan::FoundArea| !found.header.as_ref().is_ok_and(|h| h.is_ignored);
        targets.extend(found.areas.iter().filter(is_used).map(|found| Target {
            device,
            area: found.area,
            kept: found.kept().map(|copy| copy.place),
        }));
    }
    targets
}
