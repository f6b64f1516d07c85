//! Benchmarks a VG with 10,000 LVs: `cargo run --release -p plinth-clvm-formats --example rates`.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use base::random::SeededRandom;
use clvm_formats::metadata::commit::{CommitTarget, MetadataCommit, text_for};
use clvm_formats::metadata::label::Area;
use clvm_formats::metadata::text::{LocalTime, TextFormat};
use clvm_formats::metadata::vg::{CreationInfo, Flags, Segment, SegmentArea, SegmentKind, Striped};
use clvm_formats::metadata::{LogicalVolume, Uuid, VolumeGroup};

const LVS: u32 = 10_000;
const ROUNDS: u32 = 100;
/// The metadata of the VG without any LVs.
const EMPTY: &str = r#"
contents = "Text Format Volume Group" version = 1
vg { id = "TukB9s-bXgS-8ZzR-2Jhq-fjeS-kPYr-lG0XrO" seqno = 1 extent_size = 8192
     physical_volumes { pv0 { id = "9pVQ5L-oNTM-n6Px-jFao-IAkT-7Uvm-lGpTMP" pe_start = 2048 pe_count = 1000000 } } }"#;

fn group() -> VolumeGroup {
    let mut random = SeededRandom::new(1);
    let (mut group, _) = VolumeGroup::parse(EMPTY).expect("a group");
    let lv = |number| {
        let mut lv = LogicalVolume::new(format!("volume-{number:05}"), Uuid::random(&mut random));
        lv.created = Some((1_797_863_835, "node1.example.com".to_owned()));
        lv.flags = Flags::READ.with(&Flags::WRITE).with(&Flags::VISIBLE);

        let stripes = vec![SegmentArea::Pv { pv: 0, extent: number * 50 }];
        lv.segments = vec![Segment::new(0, 50, SegmentKind::Striped(Striped { stripe_size: 0, stripes }))];
        lv
    };

    group.lvs = (0..LVS).map(lv).collect();
    group
}

/// Returns this thread's CPU time in nanoseconds, which excludes other load on the host.
fn thread_cpu_ns() -> u64 {
    let times = std::fs::read_to_string("/proc/thread-self/schedstat").expect("a kernel with schedstat");
    times.split(' ').next().and_then(|spent| spent.parse().ok()).expect("a number")
}

/// Prints the mean of several rounds, because the kernel accounts CPU time in ticks.
fn measure<T>(label: &str, mut run: impl FnMut() -> T) {
    let mut sum = 0;
    for _ in 0..ROUNDS {
        let began = thread_cpu_ns();
        let result = run();
        sum += thread_cpu_ns() - began;
        drop(result);
    }

    println!("{label:<40} {:>6.1} ms", sum as f64 / f64::from(ROUNDS) / 1e6);
}

fn main() {
    let group = group();
    let creation_info = CreationInfo::default();
    let target =
        CommitTarget { device: 0, area: Area { offset: 4096, bytes: 16 << 20 }, protected_text: None };
    let text = text_for(&group, &creation_info, &[target]);

    println!("{LVS} LVs, {} bytes", text.len());
    measure("read: text to types, checked", || VolumeGroup::parse(&text).expect("a group"));
    measure("change: a copy without one LV", || {
        let mut next = group.clone();
        next.seqno += 1;
        next.lvs.swap_remove(5);
        next
    });

    measure("backup: types to text with comments", || {
        group.print(&creation_info, TextFormat::Backup(LocalTime::default()))
    });

    measure("commit: types to text, checksum, writes", || {
        let mut commit = MetadataCommit::new(&text_for(&group, &creation_info, &[target]), vec![target])
            .expect("enough free space");
        [commit.next_step(), commit.next_step(), commit.next_step()]
    });
}
