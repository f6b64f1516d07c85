//! Benchmarks changes to a VG with 10,000 LVs: `cargo run --release -p plinth-clvm-formats --example change_rates`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use base::random::SeededRandom;
use clvm_formats::metadata::commit::{CommitTarget, MetadataCommit, text_for};
use clvm_formats::metadata::label::{Area, Label, PvLayout};
use clvm_formats::metadata::vg::CreationInfo;
use clvm_formats::metadata::{Uuid, VolumeGroup};
use clvm_formats::volume::create::{CreateLv, create};
use clvm_formats::volume::group::{CreateGroup, NewPv, create_group};
use clvm_formats::volume::remove::remove;
use clvm_formats::volume::resize::{ExtendLv, extend};
use clvm_formats::volume::{ChangeContext, ChangeResult, SizeSpec, pv_selection::PvSelection};

const LVS: usize = 10_000;
const ROUNDS: u32 = 100;

/// Returns this thread's CPU time in nanoseconds. Unlike wall-clock time, it excludes other load on the host.
fn thread_cpu_ns() -> u64 {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a kernel with schedstat");
    times.split(' ').next().and_then(|spent| spent.parse().ok()).expect("a number")
}

/// Prints the mean of several rounds, because the kernel accounts CPU time in ticks.
fn measure<T>(label: &str, mut run: impl FnMut() -> T) {
    let mut sum = 0;
    for _ in 0..ROUNDS {
        let start = thread_cpu_ns();
        let result = run();
        sum += thread_cpu_ns() - start;
        drop(result);
    }

    println!("{label:<40} {:>6.1} ms", sum as f64 / f64::from(ROUNDS) / 1e6);
}

fn large_group(context: &mut ChangeContext<'_>) -> ChangeResult {
    let label =
        Label::plan(Uuid::random(context.entropy), 1 << 40, &PvLayout::default()).expect("enough free space");
    let mut group = create_group(&CreateGroup::new("vg"), &[NewPv::of(&label, "/dev/sda")], context)?;
    let template = create(&group, &CreateLv::linear(&group, SizeSpec::Extents(10)), context)?.lvs.remove(0);

    for number in 0..LVS {
        let mut lv = template.clone();
        lv.name = format!("volume-{number:05}");
        lv.uuid = Uuid::random(context.entropy);

        for area in lv.segments[0].areas_mut() {
            if let clvm_formats::metadata::vg::SegmentArea::Pv { extent, .. } = area {
                *extent = number as u32 * 20;
            }
        }

        group.lvs.push(lv);
    }

    group.check()?;
    Ok(group)
}

fn main() {
    let mut random = SeededRandom::new(1);
    let mut context = ChangeContext::new(&mut random, 1_800_000_000, "node1");
    let group: VolumeGroup = large_group(&mut context).expect("a group");
    measure("lvcreate: the next group", || {
        create(&group, &CreateLv::linear(&group, SizeSpec::Extents(5)), &mut context)
            .expect("enough free space")
    });

    measure("lvextend: the next group", || {
        let size = SizeSpec::Extents(5);
        let choice = PvSelection::all(&group);
        let request =
            ExtendLv { name: "volume-05000", size, is_added: true, stripes: None, choice, allocation: None };

        extend(&group, &request, &mut context).expect("enough free space")
    });

    measure("lvremove: the next group", || remove(&group, "volume-05000").expect("the LV can be removed"));
    let target =
        CommitTarget { device: 0, area: Area { offset: 4096, bytes: 16 << 20 }, protected_text: None };
    measure("lvcreate, and its commit", || {
        let next = create(&group, &CreateLv::linear(&group, SizeSpec::Extents(5)), &mut context)
            .expect("enough free space");
        let mut commit =
            MetadataCommit::new(&text_for(&next, &CreationInfo::default(), &[target]), vec![target])
                .expect("enough free space");

        [commit.next_step(), commit.next_step(), commit.next_step()]
    });
}
