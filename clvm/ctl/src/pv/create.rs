//! `pvcreate` and `pvremove`, and the PVs that `vgcreate` and `vgextend` make.

use clvm_metadata::Uuid;
use clvm_metadata::label::{Label, Plan};
use clvm_store::signatures::{self, Signature};
use clvm_store::{Device, backup, pv};

use crate::session::{Done, Fail, Session};
use crate::units::Units;
use crate::world::World;

/// How new PVs are made.
pub struct Wish {
    plan: Plan,
    /// `--setphysicalvolumesize`, in bytes.
    bytes: Option<u64>,
    /// In the place of a new one.
    uuid: Option<Uuid>,
}

impl Wish {
    /// As the options say.
    ///
    /// # Errors
    /// They do not fit together.
    pub fn of(session: &Session<'_, '_>) -> Done<Wish> {
        let given = &session.given;
        let bytes = |name: &str, usual: char| given.sectors(name, usual).map(|sectors| sectors * 512);
        let usual = Plan::default();
        let copies = given.value("pvmetadatacopies").or(given.value("metadatacopies"));
        let copies = copies.map_or_else(|| session.conf.text("metadata/pvmetadatacopies"), str::to_owned);
        let mut plan = Plan {
            metadata_bytes: bytes("metadatasize", 'm').unwrap_or(usual.metadata_bytes),
            copies: copies
                .parse()
                .map_err(|_| session.usage(format!("Invalid number of metadata copies: {copies}")))?,
            alignment: bytes("dataalignment", 'k').filter(|bytes| *bytes > 0).unwrap_or(usual.alignment),
            alignment_offset: bytes("dataalignmentoffset", 'k').unwrap_or(0),
            bootloader_bytes: bytes("bootloaderareasize", 'm').unwrap_or(0),
        };
        plan.metadata_bytes = plan.metadata_bytes.max(clvm_metadata::label::METADATA_BYTES_MIN);
        let uuid = match given.value("uuid") {
            None => None,
            Some(_) if !given.has_any(&["restorefile", "norestorefile"]) => {
                return Err(session.usage("--restorefile is required with --uuid"));
            }
            Some(text) => Some(text.parse().map_err(|e| session.usage(format!("Invalid UUID {text}: {e}")))?),
        };
        if let Some((file, uuid)) = given.value("restorefile").zip(uuid) {
            let (group, _) = backup::read(file.as_ref())
                .map_err(|e| Fail::failed(format!("Unable to read volume group from {file}: {e}")))?;
            let known = group.pvs.iter().find(|pv| pv.uuid == uuid);
            let known =
                known.ok_or_else(|| Fail::failed(format!("Can't find uuid {uuid} in backup file {file}")))?;
            // Extents begin where they did.
            plan = Plan {
                alignment: 512,
                alignment_offset: 0,
                metadata_bytes: known.pe_start * 512 - 4096,
                ..plan
            };
        }
        Ok(Wish { plan, bytes: bytes("setphysicalvolumesize", 'm'), uuid })
    }
}

/// `pvcreate`
pub fn run(session: &mut Session<'_, '_>) -> Done {
    let wish = Wish::of(session)?;
    let _lock = super::lock_all(session)?;
    let world = session.look()?;
    let (mut done, mut names) = (Ok(()), Vec::new());
    for name in session.given.operands.clone() {
        match check(session, &world, &name, &wish) {
            Ok(()) => names.push(name),
            Err(fail) => done = Err(session.say_fail(fail)),
        }
    }
    // All or none, as for lvm2.
    done.clone()?;
    prepare(session, &world, &names, &wish)?;
    done
}

fn check(session: &mut Session<'_, '_>, world: &World, name: &str, wish: &Wish) -> Done {
    let looked = &world.looked;
    let at = looked.device(name).ok_or_else(|| Fail::failed(world.no_device(name)))?;
    let refused = |words: Option<String>| {
        let last = format!("{name}: physical volume not initialized.");
        Err(Fail { code: 5, lines: words.into_iter().chain([last]).collect() })
    };
    if let Some(other) = wish.uuid.and_then(|uuid| looked.place(uuid)).filter(|other| *other != at) {
        let uuid = wish.uuid.unwrap_or(Uuid::NONE);
        return Err(Fail::failed(format!(
            "UUID {uuid} already in use on \"{}\".",
            looked.devices[other].name()
        )));
    }
    let found = looked.found[at].as_ref();
    let owner = found.and_then(|found| looked.owner(found.label.uuid)).map(|group| group.name.clone());
    // A PV whose group nobody knows may have one all the same.
    let is_used = found.is_some_and(|found| found.label.is_used() == Some(true));
    if let Some(owner) = owner.or(is_used.then(|| "[unknown]".to_owned())) {
        if session.given.count("force") < 2 {
            return refused(Some(format!(
                "Can't initialize physical volume \"{name}\" of volume group \"{owner}\" without -ff"
            )));
        }
        let question =
            format!("Really INITIALIZE physical volume \"{name}\" of volume group \"{owner}\" [y/n]? ");
        if !session.is_sure(&question) {
            return refused(None);
        }
        session.warn(&format!(
            "WARNING: Forcing physical volume creation on {name} of volume group \"{owner}\""
        ));
    }
    let real = looked.devices[at].size_bytes();
    if let Some(bytes) = wish.bytes.filter(|bytes| *bytes != real) {
        let long = |bytes: u64| Units::usual().long(bytes / 512);
        let sizes = format!("device size {} does not match requested size {}", long(real), long(bytes));
        if !session.is_sure(&format!("WARNING: {name}: {sizes}. Proceed? [y/n]: ")) {
            return refused(None);
        }
        session.warn(&format!("WARNING: Faking size of PV {name}. Don't write outside real device."));
    }
    Ok(())
}

/// Whether nobody would lose a device that becomes another thing.
fn check_free(name: &str) -> Done {
    match clvm_store::is_used(name.as_ref()) {
        Ok(true) => {
            let words = format!("Can't open {name} exclusively.  Mounted filesystem?");
            Err(Fail { code: 5, lines: vec![words, format!("Cannot use {name}: device is in use")] })
        }
        // One of the node daemon's is no file.
        _ => Ok(()),
    }
}

/// Makes PVs of devices that were checked, and gives their labels.
///
/// # Errors
/// One of them has something else on it that is to be kept, or is too small.
pub fn prepare(
    session: &mut Session<'_, '_>,
    world: &World,
    names: &[String],
    wish: &Wish,
) -> Done<Vec<(String, Label)>> {
    names.iter().try_for_each(|name| check_free(name))?;
    let mut wipes: Vec<Vec<Signature>> = Vec::new();
    for name in names {
        let at = world.looked.device(name).ok_or_else(|| Fail::failed(world.no_device(name)))?;
        let device: &dyn Device = &*world.looked.devices[at];
        let found = signatures::find(device).map_err(|e| Fail::failed(format!("{name}: {e}")))?;
        // The label of a PV that is made anew is written over.
        let found: Vec<Signature> =
            found.into_iter().filter(|signature| signature.name != "LVM2_member").collect();
        for signature in &found {
            let signs =
                format!("{} signature detected on {name} at offset {}", signature.name, signature.offset);
            if !session.given.has("force") && !session.is_sure(&format!("WARNING: {signs}. Wipe it? [y/n]: "))
            {
                let lines = [
                    format!("Aborted wiping of {}.", signature.name),
                    "1 existing signature left on the device.".to_owned(),
                ];
                return Err(Fail {
                    code: 5,
                    lines: lines
                        .into_iter()
                        .chain([format!("{name}: physical volume not initialized.")])
                        .collect(),
                });
            }
        }
        wipes.push(found);
    }
    let mut labels = Vec::new();
    for (name, wipe) in names.iter().zip(wipes) {
        let Some(at) = world.looked.device(name) else { continue };
        let device: &dyn Device = &*world.looked.devices[at];
        let uuid = wish.uuid.unwrap_or_else(|| Uuid::random(&mut reactor::SystemEntropy));
        let bytes = wish.bytes.unwrap_or(device.size_bytes());
        let least = session.conf.number("devices/pv_min_size")?.unsigned_abs() * 1024;
        if device.size_bytes() < least {
            return Err(Fail::failed(format!("Cannot use {name}: device is too small (pv_min_size)")));
        }
        let failed =
            |e: std::io::Error| Fail::failed(format!("Failed to write physical volume \"{name}\": {e}"));
        let label =
            Label::plan(uuid, bytes, &wish.plan).map_err(|e| Fail::failed(format!("{name}: {e}.")))?;
        if !session.is_test() {
            wipe.iter().for_each(|signature| {
                session.say(&format!("Wiping {} signature on {name}.", signature.name));
            });
            signatures::wipe(device, &wipe).and_then(|()| pv::write(device, &label)).map_err(failed)?;
        }
        labels.push((name.clone(), label));
        session.say(&format!("Physical volume \"{name}\" successfully created."));
    }
    Ok(labels)
}

/// `pvremove`
pub fn remove(session: &mut Session<'_, '_>) -> Done {
    let _lock = super::lock_all(session)?;
    let world = session.look()?;
    let mut done = Ok(());
    for name in session.given.operands.clone() {
        if let Err(fail) = remove_one(session, &world, &name) {
            done = Err(session.say_fail(fail));
        }
    }
    done
}

fn remove_one(session: &mut Session<'_, '_>, world: &World, name: &str) -> Done {
    let looked = &world.looked;
    let at = looked.device(name).ok_or_else(|| Fail::failed(world.no_device(name)))?;
    let found =
        looked.found[at].as_ref().ok_or_else(|| Fail::failed(format!("No PV found on device {name}.")))?;
    if let Some(owner) = looked.owner(found.label.uuid) {
        let last = format!("{name}: physical volume label not removed.");
        if session.given.count("force") < 2 {
            let lines = [
                format!("PV {name} is used by VG {} so please use vgreduce first.", owner.name),
                "(If you are certain you need pvremove, then confirm by using --force twice.)".to_owned(),
            ];
            return Err(Fail { code: 5, lines: lines.into_iter().chain([last]).collect() });
        }
        session.warn(&format!("WARNING: PV {name} is used by VG {}.", owner.name));
        let question = format!(
            "Really WIPE LABELS from physical volume \"{name}\" of volume group \"{}\" [y/n]? ",
            owner.name
        );
        if !session.is_sure(&question) {
            return Err(Fail::failed(last));
        }
        session.warn(&format!(
            "WARNING: Wiping physical volume label from {name} of volume group \"{}\"",
            owner.name
        ));
    }
    check_free(name)?;
    if !session.is_test() {
        pv::remove(&*looked.devices[at]).map_err(|e| Fail::failed(format!("{name}: {e}")))?;
    }
    session.say(&format!("Labels on physical volume \"{name}\" successfully wiped."));
    Ok(())
}
