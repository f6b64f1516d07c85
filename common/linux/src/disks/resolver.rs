//! Decides which disk a configured path stands for.
use std::path::Path;

use base::{Root, shell_command};
use runtime::state::StateError;

use crate::disks::bindings::{Binding, Bindings, DiskUser};
use crate::disks::inventory::{Disk, DiskIdentity, is_id_link, is_kernel_name};
use crate::disks::samples::OtherLuns;

/// Whether the disk at a path has the user's own label. It must not write, or open the disk exclusively.
pub type ContentCheck<'a> = &'a dyn Fn(&str) -> bool;

/// Why a user has no disk.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// The bindings are unreadable, so no kernel name can be trusted.
    #[error(
        "{0}; restore the file, or check that each configured path leads to the right disk and remove it"
    )]
    Bindings(StateError),
    /// The disk is not present.
    #[error(
        "the disk that {user} knows as {path} ({identity}) is missing; see `plinth disk list`. If you have replaced it, run `{command}`", command = shell_command!("plinth disk forget {}", .path))]
    Missing {
        /// The user.
        user: DiskUser,
        /// The configured path.
        path: String,
        /// A description of the disk.
        identity: String,
    },
    /// A new LUN's path can mean either the disk that has that name, or the one that had it.
    #[error(
        "{path} is ambiguous: {user} knew another disk ({identity}) by that name; use the right disk's name in /dev/disk/by-id (see `plinth disk list`), or run `{command}`", command = shell_command!("plinth disk forget {}", .path))]
    Renamed {
        /// The LUN that has used the path.
        user: DiskUser,
        /// The path.
        path: String,
        /// A description of that LUN's disk.
        identity: String,
    },
    /// A disk without a serial number may have taken another one's name.
    #[error(
        "{path} has no serial number of its own, and by its contents, {} the disk of {user}; restore the order of the disks, or correct the configured paths. If it is the right disk, run `{command}`", other.as_ref().map_or("it is not".to_owned(), |other| format!("{other} may be")), command = shell_command!("plinth disk forget --force {}", .path))]
    Swapped {
        /// The LUN.
        user: DiskUser,
        /// Its path.
        path: String,
        /// A disk that may be the LUN's.
        other: Option<String>,
    },
    /// Several disks match, and the configured path leads to none of them.
    #[error("{} all look like the disk of {user}; configure the right one by its name in /dev/disk/by-id or /dev/disk/by-path", candidates.join(", "))]
    Ambiguous {
        /// The user.
        user: DiskUser,
        /// Their current names.
        candidates: Vec<String>,
    },
}

/// The current names that may be the disk at `path`. `bound` is its recorded identity.
fn candidates(
    path: &str,
    bound: Option<&DiskIdentity>,
    disks: &[Disk],
    has_label: Option<ContentCheck<'_>>,
) -> Vec<String> {
    let select = |is_match: &dyn Fn(&Disk) -> bool| -> Vec<String> {
        disks.iter().filter(|disk| is_match(disk)).map(|disk| disk.path.clone()).collect()
    };
    let has_label_at_path = || has_label.is_some_and(|has_label| has_label(path));

    if let Some(bound) = bound.filter(|bound| bound.is_unique()) {
        let found = select(&|disk| bound.matches(&disk.identity));

        // Only the label tells disks with equal serial numbers apart.
        let is_labelled =
            |name: &&String| found.len() > 1 && has_label.is_some_and(|has_label| has_label(name));
        let labelled = Vec::from_iter(found.iter().filter(is_labelled).cloned());
        if !labelled.is_empty() {
            return labelled;
        }

        // A virtual machine's disks get new serial numbers when it is restored or migrated.
        return if found.is_empty() && has_label_at_path() { vec![path.to_owned()] } else { found };
    }

    if has_label_at_path() {
        return vec![path.to_owned()];
    }
    let found = has_label.map(|has_label| select(&|disk| has_label(&disk.path))).unwrap_or_default();
    let is_ruled_out =
        |disk: &Disk| disk.path == path && bound.is_some_and(|bound| bound.is_in_other_slot(&disk.identity));

    if found.is_empty() && !disks.iter().any(is_ruled_out) { vec![path.to_owned()] } else { found }
}

/// Checks that the disk that is now called `current` has the contents that `binding` records, if it records any.
fn check_contents(binding: &Binding, current: &str, all: &[Binding]) -> Result<(), ResolveError> {
    let Binding { user, path, identity, sample, .. } = binding;
    let Some(sample) = sample else { return Ok(()) };
    let refusal = |other| ResolveError::Swapped { user: user.clone(), path: path.clone(), other };
    let Some(disk) = Disk::at(current) else {
        // Writing to the name of a missing disk creates a file.
        return if Path::new(current).is_file() { Err(refusal(None)) } else { Ok(()) };
    };

    // The administrator may have given the disk a serial number. A disk with another one is ruled out by that.
    let present = Disk::all();
    if !identity.matches(&disk.identity) && disk.has_own_identity(&present) {
        return Ok(());
    }

    let is_other_lun = |other: &&Binding| {
        other.path != *path && matches!(other.user, DiskUser::Lun(..)) && other.sample.is_some()
    };
    let other_luns = Vec::from_iter(all.iter().filter(is_other_lun));
    let may_be_of = |lun: &Binding, other: &Disk| {
        lun.identity.matches(&other.identity) || !lun.identity.is_unique() && lun.last_name == other.path
    };
    let is_rival =
        |other: &&Disk| other.number != disk.number && other_luns.iter().any(|lun| may_be_of(lun, other));

    let neighbours = OtherLuns {
        disks: present.iter().filter(is_rival).collect(),
        samples: other_luns.iter().filter_map(|lun| lun.sample.as_ref()).collect(),
    };
    sample
        .verify(&disk, identity.is_in_same_slot(&disk.identity), &neighbours)
        .map_err(|found| refusal(found.lookalike))
}

fn check_unambiguous(bindings: &[Binding], path: &str, disks: &[Disk]) -> Result<(), ResolveError> {
    let luns =
        bindings.iter().filter(|binding| matches!(binding.user, DiskUser::Lun(..) | DiskUser::FormerLun(_)));

    for binding @ Binding { user, identity, is_exclusive, .. } in luns.filter(|binding| binding.path == path)
    {
        check_contents(binding, path, bindings)?;

        let names = candidates(path, Some(identity), disks, None);
        let is_obsolete = names.is_empty() && !is_exclusive;

        if !is_obsolete && names.iter().all(|name| name != path) {
            return Err(ResolveError::Renamed {
                user: user.clone(),
                path: path.to_owned(),
                identity: identity.to_string(),
            });
        }
    }
    Ok(())
}

/// Refuses the path of a new LUN if a LUN knew another disk by it. The new one may be that LUN, with another number or target name.
pub fn check_lun_path(root: &Root, path: &str) -> Result<(), ResolveError> {
    if !is_kernel_name(path) {
        return Ok(());
    }

    check_unambiguous(&Bindings::load(root).map_err(ResolveError::Bindings)?.disks, path, &Disk::all())
}

/// Returns the current name of the disk that `user` knows as `path`. With `has_label`, a disk without a serial number is found too.
pub fn resolve(
    root: &Root,
    user: &DiskUser,
    path: &str,
    has_label: Option<ContentCheck<'_>>,
) -> Result<String, ResolveError> {
    let may_be_of_twin = matches!(user, DiskUser::Lun(..)) && is_id_link(path);
    if !is_kernel_name(path) && !may_be_of_twin {
        return Ok(path.to_owned());
    }

    let bindings = Bindings::load(root).map_err(ResolveError::Bindings)?;
    if may_be_of_twin {
        let own = bindings.of(user).filter(|binding| binding.path == path);
        return own
            .map_or(Ok(()), |own| check_contents(own, path, &bindings.disks))
            .map(|()| path.to_owned());
    }

    if matches!(user, DiskUser::Lun(..)) && bindings.of(user).is_none_or(|binding| binding.path != path) {
        check_unambiguous(&bindings.disks, path, &Disk::all())?;
    }

    let bound = match bindings.of(user) {
        Some(binding) if binding.path != path => return Ok(path.to_owned()),
        // Only its label identifies this disk, and that was last found under another name.
        Some(binding)
            if has_label.is_none()
                && user.resource().is_some()
                && !binding.identity.is_unique()
                && binding.last_name != path =>
        {
            return Ok(binding.last_name.clone());
        }
        binding => binding,
    };

    let mut candidates = candidates(path, bound.map(|binding| &binding.identity), &Disk::all(), has_label);
    let current = match candidates.len() {
        _ if candidates.iter().any(|candidate| candidate == path) => Ok(path.to_owned()),
        0 => Err(ResolveError::Missing {
            user: user.clone(),
            path: path.to_owned(),
            identity: bound.map(|binding| binding.identity.to_string()).unwrap_or_default(),
        }),
        1 => Ok(candidates.remove(0)),
        _ => Err(ResolveError::Ambiguous { user: user.clone(), candidates }),
    }?;

    bound.map_or(Ok(()), |binding| check_contents(binding, &current, &bindings.disks)).map(|()| current)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn serial(text: &str) -> DiskIdentity {
        DiskIdentity { serial: Some(text.into()), ..DiskIdentity::default() }
    }

    fn slot(text: &str) -> DiskIdentity {
        DiskIdentity { slots: [text.into()].into(), ..DiskIdentity::default() }
    }

    /// Looks for the disk that was `b` among `b` and `c`. `labelled` has the user's label.
    fn find(bound: Option<&DiskIdentity>, present: [DiskIdentity; 2], labelled: Option<&str>) -> String {
        let disks = ["b", "c"].into_iter().zip(present).map(|(path, identity)| Disk {
            path: path.into(),
            identity,
            ..Disk::default()
        });
        let has_label = |path: &str| labelled == Some(path);

        candidates("b", bound, &Vec::from_iter(disks), labelled.map(|_| &has_label as _)).concat()
    }

    #[test]
    fn replica_disk_without_a_serial_number_is_not_taken_from_its_old_path() {
        let dir = tempfile::tempdir().unwrap();
        let root = Root::new(dir.path());
        let user = DiskUser::Replica("tank".into(), 0);
        let binding = Binding {
            user: user.clone(),
            path: "/dev/sdb".into(),
            last_name: "/dev/sdc".into(),
            identity: slot("pci-1"),
            is_exclusive: true,
            multipath_wwid: None,
            sample: None,
        };
        runtime::state::make_dir(&root.join("/etc/plinth")).unwrap();
        runtime::state::write(&root.join("/etc/plinth/disks"), &Bindings { disks: vec![binding] }, 0o644)
            .unwrap();

        assert_eq!(resolve(&root, &user, "/dev/sdb", None).unwrap(), "/dev/sdc");
    }

    #[test]
    fn renamed_disk_is_found_and_no_other_takes_its_place() {
        assert_eq!(find(Some(&serial("1")), [serial("2"), serial("1")], None), "c");
        assert_eq!(find(Some(&serial("1")), [serial("2"), serial("3")], None), "");
        assert_eq!(find(Some(&serial("1")), [serial("2"), serial("1")], Some("b")), "c", "b is a clone");
        assert_eq!(find(Some(&serial("1")), [serial("2"), serial("3")], Some("c")), "", "c is a clone");
    }

    #[test]
    fn label_tells_disks_with_equal_serial_numbers_apart() {
        assert_eq!(find(Some(&serial("1")), [serial("1"), serial("1")], Some("c")), "c");
    }

    #[test]
    fn new_lun_refuses_the_former_name_of_a_renamed_disk() {
        let is_accepted = |is_exclusive, path: &str, present| {
            let binding = Binding {
                user: DiskUser::Lun("t".into(), 1),
                path: "b".into(),
                last_name: "b".into(),
                identity: serial("1"),
                is_exclusive,
                multipath_wwid: None,
                sample: None,
            };
            check_unambiguous(
                &[binding],
                "b",
                &[Disk { path: path.into(), identity: serial(present), ..Disk::default() }],
            )
            .is_ok()
        };

        assert!(is_accepted(true, "b", "1"));
        assert!(!is_accepted(false, "c", "1"));
        assert!(!is_accepted(true, "b", "2"), "the disk may be late");
        assert!(is_accepted(false, "b", "2"), "both the LUN and its disk are gone");
    }

    #[test]
    fn partitions_and_namespaces_of_one_drive_differ() {
        let partition = |number| DiskIdentity { partition: Some(number), ..serial("1") };
        let namespace = |wwid: &str| DiskIdentity {
            wwid: Some(wwid.into()),
            ids: ["shared".into()].into(),
            ..serial("1")
        };

        assert_eq!(find(Some(&partition(1)), [serial("1"), partition(1)], None), "c");
        assert_eq!(find(Some(&namespace("x")), [namespace("y"), namespace("x")], None), "c");
    }

    #[test]
    fn disk_without_a_serial_number_is_found_by_its_label_and_never_by_its_slot() {
        assert_eq!(find(Some(&slot("1")), [slot("2"), slot("1")], Some("c")), "c");
        assert_eq!(find(Some(&slot("1")), [slot("2"), slot("1")], None), "");
        assert_eq!(find(Some(&slot("1")), [slot("1"), slot("2")], None), "b");
        assert_eq!(find(None, [serial("1"), serial("2")], Some("c")), "c");
    }
}
