//! Tests with a volume group that contains LVs of every type.

use anyhow::{Context, Result, ensure};
use base::random::SeededRandom;
use clvm_formats::metadata::assemble::AssembledGroups;
use clvm_formats::metadata::label::{Label, PvLayout};
use clvm_formats::metadata::text::{LocalTime, TextFormat};
use clvm_formats::metadata::vg::{Discards, Flags};
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::attributes::{self, LvAttributes, LvRuntimeState};
use clvm_formats::volume::create::{CreateLv, LvLayout, create};
use clvm_formats::volume::group::{
    CreateGroup, NewPv, create_group, remove_missing, set_clustered, set_lock, set_system_id,
};
use clvm_formats::volume::pv_selection::PvSelection;
use clvm_formats::volume::pvmove::{PvMoveRequest, abort, finish, start_move};
use clvm_formats::volume::snapshot::{CreateSnapshot, create_snapshot};
use clvm_formats::volume::thin::{
    CreatePool, CreateThin, ThinSource, clear_pool_messages, create_pool, create_thin,
};
use clvm_formats::volume::{ChangeContext, SizeSpec, convert};

use super::fixture::LvmFixture;
use crate::case_group::CaseGroup;

/// Registers the cases.
pub fn register(round: &mut CaseGroup<'_, '_>) {
    round.add("pv_layout_matches_lvm2", pvcreate);
    round.add("lvm2_reads_and_changes_our_volumes", lvm2_changes_plinth_volumes);
    round.add("lvm2_reads_operations_in_progress", intermediate_states);
    round.add("interrupted_commit", interrupted_commits);
    round.add("missing_pv", missing_pvs);
    round.add("groups_with_restricted_access", group_ownership);
    round.add("full_metadata_area", full_area);
    round.add("group_with_2000_volumes", many_volumes);
}

/// Creates PVs with Plinth on all of a fixture's devices.
pub fn new_pvs(fixture: &LvmFixture, random: &mut SeededRandom, plan: &PvLayout) -> Result<Vec<NewPv>> {
    let new = |(number, device): (usize, &super::fixture::Device)| {
        Ok(NewPv::of(&fixture.create_pv(number, Uuid::random(random), plan)?, &device.path))
    };
    fixture.devices.iter().enumerate().map(new).collect()
}

/// Checks that both tools lay out a PV in the same way.
fn pvcreate() -> Result<()> {
    let fixture = LvmFixture::new(&[301])?;
    let device = &fixture.devices[0];
    let usual = PvLayout::default();
    let small = PvLayout { metadata_bytes: 250 << 10, alignment: 64 << 10, ..usual };
    for (options, plan) in [
        ("", usual),
        ("--metadatacopies 2", PvLayout { copies: 2, ..usual }),
        ("--metadatacopies 0", PvLayout { copies: 0, ..usual }),
        ("--metadatasize 3m --metadatacopies 2", PvLayout { metadata_bytes: 3 << 20, copies: 2, ..usual }),
        ("--metadatasize 250k --dataalignment 64k", small),
        ("--metadatasize 250k --dataalignment 64k --metadatacopies 2", PvLayout { copies: 2, ..small }),
        ("--dataalignment 1m --dataalignmentoffset 7s", PvLayout { alignment_offset: 7 * 512, ..usual }),
        ("--bootloaderareasize 1m", PvLayout { bootloader_bytes: 1 << 20, ..usual }),
    ] {
        fixture.run_without_warnings(&format!("pvcreate -ff -y {options} {}", device.path))?;
        let found = fixture.scan()?.remove(0).context("no PV found")?;
        let ours = Label::plan(found.label.uuid, device.bytes, &plan)?;
        ensure!(ours == found.label, "{options}: lvm2 has {:#?}, ours is {ours:#?}", found.label);

        if plan.copies == 0 {
            continue;
        }

        let extents = |listed: &str| listed.trim().parse::<u32>();
        fixture.run_without_warnings(&format!("vgcreate -s 64k vgx {}", device.path))?;

        let theirs = fixture.run_without_warnings("vgs --noheadings -o vg_extent_count vgx")?;
        let pv = NewPv::of(&ours, &device.path);
        let mut random = SeededRandom::new(1);
        let mut ctx = ChangeContext::new(&mut random, 1, "node1");
        let request = CreateGroup { extent_size: 128, ..CreateGroup::new("vgx") };
        let count = create_group(&request, &[pv], &mut ctx)?.pvs[0].pe_count;

        ensure!(extents(&theirs)? == count, "{options}: lvm2 has {theirs} extents, ours would be {count}");
        fixture.run_without_warnings("vgremove -y vgx")?;
    }

    Ok(())
}

fn add_all_lv_types(group: &VolumeGroup, ctx: &mut ChangeContext<'_>) -> Result<VolumeGroup> {
    let choice = PvSelection::all(group);
    let named =
        |name, layout| CreateLv { name: Some(name), layout, ..CreateLv::linear(group, SizeSpec::Extents(6)) };
    let mut next = create(group, &named("lin", LvLayout::LINEAR), ctx)?;

    next = create(&next, &named("str", LvLayout::Striped { stripes: 2, stripe_size: 128 }), ctx)?;
    next =
        create(&next, &named("r1", LvLayout::Raid1 { images: 2, region_size: None, is_synced: false }), ctx)?;

    let snapshot = CreateSnapshot {
        name: Some("snap"),
        origin: "lin",
        size: SizeSpec::Extents(2),
        chunk_size: 8,
        choice: choice.clone(),
        is_read_only: false,
    };

    next = create_snapshot(&next, &snapshot, ctx)?;
    let pool = CreatePool {
        name: Some("pool"),
        size: SizeSpec::Extents(10),
        metadata_size: None,
        chunk_size: 128,
        discards: Discards::Passdown,
        zero_new_blocks: true,
        choice,
    };

    next = create_pool(&next, &pool, ctx)?;
    let thin =
        CreateThin { name: Some("thin1"), pool: "pool", content: ThinSource::New(SizeSpec::Extents(4)) };
    next = create_thin(&next, &thin, ctx)?;
    next = clear_pool_messages(&next, "pool")?;

    let again = CreateThin { name: Some("thin2"), pool: "pool", content: ThinSource::Snapshot("thin1") };
    Ok(create_thin(&next, &again, ctx)?)
}

/// Builds a group with LVs of every type, in memory.
pub fn group_with_all_lv_types(name: &str, pvs: &[NewPv]) -> Result<VolumeGroup> {
    let mut random = SeededRandom::new(1);
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let empty = create_group(&CreateGroup::new(name), pvs, &mut ctx)?;
    add_all_lv_types(&empty, &mut ctx)
}

fn lvm2_changes_plinth_volumes() -> Result<()> {
    let fixture = LvmFixture::new(&[64, 64, 64])?;
    let mut random = SeededRandom::new(1);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout::default())?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let request = CreateGroup { extent_size: 2048, ..CreateGroup::new("vgx") };
    let empty = create_group(&request, &pvs, &mut ctx)?;

    fixture.commit(&empty)?;
    fixture.check("vgx")?;

    let full = add_all_lv_types(&empty, &mut ctx)?;
    fixture.commit(&full)?;
    fixture.check("vgx")?;
    assert_same_attributes(&fixture, &full)?;
    assert_backup_round_trips(&fixture, &full)?;

    let listed = fixture.run_without_warnings(
        "lvs --noheadings -a -o lv_name,seg_type,lv_size --units s --nosuffix --separator : vgx",
    )?;
    let mut listed: Vec<String> = listed.lines().map(|line| line.trim().replace(['[', ']'], "")).collect();

    listed.sort();
    let line = |lv: &clvm_formats::metadata::LogicalVolume| {
        let kind = match lv.segments[0].type_name() {
            "striped" if lv.segments[0].areas().len() == 1 => "linear",
            other => other,
        };
        format!("{}:{kind}:{}", lv.name, u64::from(lv.extents()) * 2048)
    };

    // The internal LV that represents a snapshot is never listed.
    let mut expected: Vec<String> = full.lvs.iter().filter(|lv| lv.name != "snapshot0").map(line).collect();
    expected.sort();
    ensure!(listed == expected, "lvs has {listed:#?}, expected {expected:#?}");

    // lvm2 changes the group, and Plinth continues from there.
    fixture.run_without_warnings("lvcreate -an -Zn -Wn -y -n theirs -L 3m vgx")?;
    fixture.run_without_warnings("lvextend -L +2m vgx/lin")?;

    let theirs = fixture.group()?.group;
    ensure!(theirs.seqno == full.seqno + 2 && theirs.lv("theirs").is_some_and(|lv| lv.extents() == 3));

    let last = clvm_formats::volume::remove::remove(&theirs, "pool")?;
    fixture.commit(&last)?;
    fixture.check("vgx")?;
    ensure!(fixture.group()?.group == last);

    Ok(())
}

/// Checks that `lvs`, `vgs` and `pvs` show the same attribute letters as Plinth.
fn assert_same_attributes(fixture: &LvmFixture, group: &VolumeGroup) -> Result<()> {
    let letters = LvAttributes::of(group);
    let listed =
        fixture.run_without_warnings(&format!("lvs --noheadings -a -o lv_name,lv_attr {}", group.name))?;
    for line in listed.lines() {
        let (name, reported) = line.trim().split_once(' ').context("expected a name and attributes")?;
        let lv = group
            .lv(name.trim_matches(['[', ']']))
            .with_context(|| format!("{name} is not in Plinth's group"))?;
        let ours = letters.lv(lv, LvRuntimeState::UNKNOWN);

        ensure!(ours == reported.trim(), "lvm2 reports {reported} for {name}, Plinth {ours}");
    }

    let of_group = fixture.run_without_warnings(&format!("vgs --noheadings -o vg_attr {}", group.name))?;
    ensure!(of_group.trim() == attributes::group(group), "the group has {of_group}");

    let of_pvs = fixture.run_without_warnings("pvs --noheadings -o pv_attr")?;
    ensure!(of_pvs.lines().map(str::trim).eq(group.pvs.iter().map(attributes::pv)), "PVs have {of_pvs}");
    Ok(())
}

/// Checks that Plinth parses the file that `vgcfgbackup` writes, and prints it identically.
fn assert_backup_round_trips(fixture: &LvmFixture, group: &VolumeGroup) -> Result<()> {
    let path = fixture.path("backup");
    fixture.run_without_warnings(&format!("vgcfgbackup -f {} {}", path.display(), group.name))?;

    let text = std::fs::read_to_string(path)?;
    let (read, made) = VolumeGroup::parse(&text)?;
    ensure!(read == *group, "the backup describes a different group");

    let again = read.print(&made, TextFormat::Backup(LocalTime::default()));
    let differs = |(one, other): &(&str, &str)| one != other;
    ensure!(
        again == text,
        "the backup changes when it is printed again: {:?}",
        text.lines().zip(again.lines()).find(differs)
    );

    Ok(())
}

/// Tests the intermediate states that a crash may leave.
fn intermediate_states() -> Result<()> {
    let fixture = LvmFixture::new(&[64, 64, 64])?;
    let mut random = SeededRandom::new(2);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout::default())?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let request = CreateGroup { extent_size: 2048, ..CreateGroup::new("vgx") };
    let full = add_all_lv_types(&create_group(&request, &pvs, &mut ctx)?, &mut ctx)?;
    let whole = |pv: usize| (pv, std::iter::once(0..full.pvs[pv].pe_count).collect());

    let choice = PvSelection::all(&full);
    let moving = PvMoveRequest { from: whole(0), lv: None, choice: choice.clone(), allocation: None };
    let moving = start_move(&full, &moving, &mut ctx)?;
    let merging = convert::merge_snapshot(&full, "snap")?;
    let filling = convert::add_image(&full, "r1", &choice, None, &mut ctx)?;
    let states = [moving.clone(), finish(&moving, "pvmove0")?, abort(&moving, "pvmove0")?, merging, filling];

    for (seqno, state) in (1..).zip(states) {
        let state = VolumeGroup { seqno, ..state };
        fixture.commit(&state)?;
        fixture.check("vgx").with_context(|| format!("state {seqno}"))?;
        ensure!(fixture.group()?.group == state);
        assert_same_attributes(&fixture, &state).with_context(|| format!("state {seqno}"))?;
        assert_backup_round_trips(&fixture, &state)?;
    }

    Ok(())
}

/// Tests both tools with 2000 LVs, whose metadata wraps around its ring buffer.
fn many_volumes() -> Result<()> {
    let fixture = LvmFixture::new(&[256, 256])?;
    let mut random = SeededRandom::new(3);
    let pvs = new_pvs(
        &fixture,
        &mut random,
        &PvLayout { metadata_bytes: (2 << 20) - 4096, ..PvLayout::default() },
    )?;

    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let request = CreateGroup { extent_size: 128, ..CreateGroup::new("vgx") };
    let mut group = create_group(&request, &pvs, &mut ctx)?;

    for number in 1..=2000 {
        group = create(&group, &CreateLv::linear(&group, SizeSpec::Extents(1 + number % 3)), &mut ctx)?;
        if number % 400 == 0 {
            fixture.commit(&group)?;
        }
    }

    fixture.check("vgx")?;
    for line in ["lvremove -f vgx/lvol7", "lvcreate -an -Zn -Wn -y -l 5 -n one vgx", "lvrename vgx lvol8 two"]
    {
        fixture.run_without_warnings(line)?;
    }

    let theirs = fixture.group()?.group;
    ensure!(theirs.lvs.len() == 2000 && theirs.lv("two").is_some());

    fixture.commit(&clvm_formats::volume::remove::remove(&theirs, "two")?)?;
    fixture.check("vgx")
}

/// Interrupts a commit at each of its steps, once for every subset of that step's writes. lvm2 must choose the same metadata version
/// as Plinth, and a commit by either tool must repair the other copies.
fn interrupted_commits() -> Result<()> {
    let fixture = LvmFixture::new(&[20, 20])?;
    let mut random = SeededRandom::new(4);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout { copies: 2, ..PvLayout::default() })?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let mut group =
        create_group(&CreateGroup { extent_size: 128, ..CreateGroup::new("vgx") }, &pvs, &mut ctx)?;

    fixture.commit(&group)?;
    let mut old = 0;
    let mut new = 0;

    for steps in 0..3 {
        for subset in 0u32..16 {
            let next = create(&group, &CreateLv::linear(&group, SizeSpec::Extents(1)), &mut ctx)?;
            let mut commit = fixture.begin_commit(&next)?;

            for _ in 0..steps {
                commit.next_step().iter().try_for_each(|write| fixture.write(write))?;
            }

            let cut = commit.next_step();
            let persisted = cut.iter().enumerate().filter(|(i, _)| subset & (1 << i) != 0);
            persisted.map(|(_, write)| write).try_for_each(|write| fixture.write(write))?;

            let survey = AssembledGroups::of(&fixture.scan()?);
            let found = survey.groups.first().context("no group")?;
            *(if found.group == next { &mut new } else { &mut old }) += 1;
            ensure!(found.group == next || found.group == group, "neither old nor new");

            // lvm2 may warn that the copies differ.
            let reported = fixture.lvm("vgs --noheadings -o vg_seqno vgx")?;
            let seqno = found.group.seqno.to_string();
            ensure!(
                reported.ok() && reported.stdout.trim() == seqno,
                "{steps} {subset:04b}: {seqno} and {}",
                reported.text()
            );

            group = found.group.clone();
            if subset % 2 == 0 {
                fixture.lvm("vgck --updatemetadata vgx")?;
            } else if let Some(mut repair) = found.repair(&fixture.scan()?)? {
                (0..3).flat_map(|_| repair.next_step()).try_for_each(|write| fixture.write(&write))?;
            }

            fixture.check("vgx").with_context(|| format!("{steps} {subset:04b}"))?;
            group = VolumeGroup { seqno: fixture.group()?.group.seqno, ..group };
        }
    }

    ensure!((old, new) == (33, 15), "{old} were old and {new} new");
    Ok(())
}

/// `vgreduce --removemissing` keeps the LVs on a missing PV. With `--force`, it removes the same LVs as Plinth.
fn missing_pvs() -> Result<()> {
    let mut fixture = LvmFixture::new(&[20, 20, 20, 20])?;
    let mut random = SeededRandom::new(5);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout::default())?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let mut group =
        create_group(&CreateGroup { extent_size: 2048, ..CreateGroup::new("vgx") }, &pvs, &mut ctx)?;

    for (name, on, stripes) in [("here", 0..1, 1), ("there", 1..2, 1), ("both", 0..2, 2), ("last", 2..3, 1)] {
        let on: Vec<&str> = pvs[on].iter().map(|pv| pv.device.as_str()).collect();
        let choice = PvSelection::parse(&group, &on)?;
        let layout = LvLayout::Striped { stripes, stripe_size: 128 };
        let request =
            CreateLv { name: Some(name), choice, layout, ..CreateLv::linear(&group, SizeSpec::Extents(4)) };

        group = create(&group, &request, &mut ctx)?;
    }

    fixture.commit(&group)?;

    // The loop device stays attached until the end. Otherwise another test could get its name, which lvm2's filter accepts.
    let missing = fixture.devices.remove(1);
    missing.erase()?;
    group.pvs[1].flags.set(&Flags::MISSING, true);

    let reported = fixture.lvm("vgreduce --removemissing vgx")?;
    let refusal = remove_missing(&group, false)
        .err()
        .context("Plinth did not refuse to remove the missing PV")?
        .to_string();

    let same = refusal.lines().take(2).all(|line| reported.stderr.contains(line));
    ensure!(!reported.ok() && same, "lvm2 reports {}, Plinth reports {refusal}", reported.text());
    ensure!(fixture.group()?.group.lvs == group.lvs, "lvm2 removed or changed LVs");

    let ours = remove_missing(&group, true)?;
    let reported = fixture.lvm("vgreduce --removemissing --force vgx")?;
    let theirs = fixture.group()?.group;
    ensure!(
        reported.ok() && VolumeGroup { seqno: theirs.seqno, ..ours } == theirs,
        "{}{theirs:#?}",
        reported.text()
    );

    fixture.check("vgx")
}

/// Creates LVs until the metadata area is full. lvm2 must still read the group, and removing an LV must still work.
fn full_area() -> Result<()> {
    let fixture = LvmFixture::new(&[20])?;
    let mut random = SeededRandom::new(6);
    let plan = PvLayout { metadata_bytes: 32 << 10, alignment: 4096, ..PvLayout::default() };
    let pvs = new_pvs(&fixture, &mut random, &plan)?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let mut group =
        create_group(&CreateGroup { extent_size: 128, ..CreateGroup::new("vgx") }, &pvs, &mut ctx)?;

    fixture.commit(&group)?;
    loop {
        let next = create(&group, &CreateLv::linear(&group, SizeSpec::Extents(1)), &mut ctx)?;
        match fixture.begin_commit(&next) {
            Ok(_) => fixture.commit(&next)?,
            Err(error) => {
                ensure!(error.to_string().contains("metadata too large"), "{error}");
                break;
            }
        }

        group = next;
    }

    ensure!(group.lvs.len() > 30, "{} LVs", group.lvs.len());
    fixture.check("vgx")?;

    let theirs = fixture.lvm("lvcreate -an -Zn -Wn -y -l 1 vgx")?;
    ensure!(!theirs.ok() && theirs.stderr.contains("exceeds maximum metadata size"), "{}", theirs.text());

    fixture.commit(&clvm_formats::volume::remove::remove(&group, "lvol3")?)?;
    fixture.check("vgx")
}

/// Tests shared, clustered and single-host groups. lvm2 must show their owner, and show them as writable.
fn group_ownership() -> Result<()> {
    let fixture = LvmFixture::new(&[20])?;
    let mut random = SeededRandom::new(7);
    let pvs = new_pvs(&fixture, &mut random, &PvLayout::default())?;
    let mut ctx = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let empty = create_group(&CreateGroup { extent_size: 2048, ..CreateGroup::new("vgx") }, &pvs, &mut ctx)?;
    let plain = create(&empty, &CreateLv::linear(&empty, SizeSpec::Extents(2)), &mut ctx)?;

    fixture.commit(&plain)?;
    let locked = set_lock(&plain, Some(("dlm", "1.0.0:alpha")))?;
    fixture.commit(&locked)?;

    let reported = fixture.lvm("vgs --shared --noheadings -o vg_attr,lock_type,lock_args vgx")?;
    ensure!(reported.stdout.split_whitespace().eq(["wz--ns", "dlm", "1.0.0:alpha"]), "{}", reported.text());
    ensure!(attributes::group(&locked) == "wz--ns" && fixture.group()?.group == locked);

    let one = set_system_id(&set_lock(&locked, None)?, Some("other"))?;
    fixture.commit(&one)?;

    let reported = fixture.lvm("lvs --foreign --noheadings -o lv_attr,vg_systemid vgx")?;
    let letters = LvAttributes::of(&one).lv(&one.lvs[0], LvRuntimeState::UNKNOWN);
    ensure!(reported.stdout.split_whitespace().eq([letters.as_str(), "other"]), "{}", reported.text());
    ensure!(fixture.group()?.text.contains("flags = [\"WRITE_LOCKED\"]"), "{}", fixture.group()?.text);

    fixture.commit(&set_system_id(&one, None)?)?;
    fixture.check("vgx")?;

    let clustered = set_clustered(&fixture.group()?.group, true)?;
    fixture.commit(&clustered)?;
    ensure!(fixture.group()?.group == clustered && attributes::group(&clustered) == "wz--nc");

    let reported = fixture.lvm("vgs vgx")?;
    ensure!(!reported.ok() && reported.stderr.contains("clustered"), "{}", reported.text());
    Ok(())
}
