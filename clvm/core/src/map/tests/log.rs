//! Compares the contents of a raid1's metadata volumes with what the kernel writes there.

use std::sync::Arc;

use base::Mono;
use block::{BlockDevice, ChannelContext, MemoryDevice};

use super::client::TestClient;
use crate::map::MirrorDevice;
use crate::map::mirror::{ImageState, MirrorImage, RaidError, RaidParameters};

const RAID_PARAMETERS: RaidParameters =
    RaidParameters { size_bytes: 8 << 20, region_bytes: 65536, is_synced: true, stripe_bytes: None };

/// The superblock that dm-raid writes for image `number` of an 8 MiB array with two images.
fn superblock(number: u8, events: u8, failed: u8, is_clean: bool) -> Vec<u8> {
    let mut sector = vec![0; 512];
    sector[..4].copy_from_slice(b"DmRd");
    (sector[4], sector[8], sector[12], sector[16], sector[24]) = (1, 2, number, events, failed);
    sector[32..40].fill(0xff);
    sector[40..48].fill(if is_clean { 0xff } else { 0 });
    (sector[48], sector[72]) = (1, 1);
    sector[64..72].fill(0xff);
    (sector[89], sector[113]) = (0x40, 0x40);
    sector
}

/// The bitmap's header, followed by the bits of the first 64 regions.
fn bitmap(events: u8, cleared: u8, marks: u64) -> Vec<u8> {
    let mut head = vec![0; 264];
    head[..4].copy_from_slice(b"bitm");
    (head[4], head[24], head[32], head[41], head[54], head[56]) = (4, events, cleared, 0x40, 1, 5);
    head[256..].copy_from_slice(&marks.to_le_bytes());
    head
}

fn image() -> MirrorImage {
    let device = |bytes| Arc::new(MemoryDevice::new(bytes, 512)) as Arc<dyn BlockDevice>;
    MirrorImage { data: device(8 << 20), metadata: device(512 << 10), is_new: false }
}

fn read_log(image: &MirrorImage) -> Vec<u8> {
    TestClient::of(&image.metadata).read(0, 65536).unwrap()
}

fn assemble(images: &[MirrorImage], present: &[usize]) -> Result<MirrorDevice, RaidError> {
    let is_present = |number: &usize| present.contains(number);
    let given = images.iter().enumerate().map(|(n, image)| is_present(&n).then(|| image.clone()));
    let logs: Vec<_> = images.iter().map(|image| Some(read_log(image))).collect();
    MirrorDevice::raid(given.collect(), &logs, RAID_PARAMETERS)
}

/// Writes to one region of the active array. If `shuts_down` is set, shuts the array down cleanly afterwards.
fn write_region(mirror: &MirrorDevice, offset: u64, shuts_down: bool) {
    let is_marked = mirror.progress().stale == mirror.progress().regions;
    let context = ChannelContext::in_memory_only();
    let resync_worker = mirror.start_worker(&context, || Mono::ZERO).unwrap();

    let run_worker = || {
        for _ in 0..10 {
            context.notifications.dispatch();
            context.completions.run();
        }
    };

    run_worker();
    let user = TestClient::of(&(Arc::new(mirror.clone()) as Arc<dyn BlockDevice>));
    let number = user.submit(block::Request::write(offset, super::client::bufs(&[7; 512], &[]), false));
    user.poll();

    let early = user.take_completed(number);

    // Stale regions are already marked, so a write to them does not wait for the log.
    assert_eq!(early.is_none(), !is_marked);
    run_worker();
    user.poll();
    user.poll();
    assert_eq!(early.or_else(|| user.take_completed(number)).unwrap().result, Ok(()));

    if shuts_down {
        for _ in 0..3 {
            resync_worker.clear_dirty_marks();
            run_worker();
        }
    }
}

#[test]
fn superblock_and_bitmap_match_kernel_format() {
    let images = [image(), image()];
    write_region(&assemble(&images, &[0, 1]).unwrap(), 65536 * 9, false);

    for (number, image) in images.iter().enumerate() {
        let log = read_log(image);
        assert_eq!(log[..512], superblock(number as u8, 2, 0, false));
        assert_eq!(log[4096..][..264], bitmap(2, 2, 1 << 9));
    }

    // After an unclean shutdown, the marked region is resynced. The array is then clean.
    let mirror = assemble(&images, &[0, 1]).unwrap();
    assert_eq!((mirror.progress().stale, mirror.progress().regions), (1, 128));

    write_region(&mirror, 0, true);
    assert!(mirror.progress().is_done());

    let clean = read_log(&images[1]);
    assert_eq!(clean[..512], superblock(1, clean[16], 0, true));
    assert_eq!(clean[4096..][..264], bitmap(clean[16], clean[16], 0));
}

#[test]
fn returning_image_resyncs_only_stale_regions() {
    let images = [image(), image()];
    write_region(&assemble(&images, &[0, 1]).unwrap(), 0, true);

    let degraded = assemble(&images, &[1]).unwrap();
    assert_eq!(degraded.progress().images, [ImageState::Missing, ImageState::InSync]);

    write_region(&degraded, 65536 * 3, true);
    let survivor_log = read_log(&images[1]);
    assert_eq!(survivor_log[..512], superblock(1, survivor_log[16], 1, false));
    assert_eq!(survivor_log[4096 + 256], 1 << 3, "the region must stay marked");

    let mirror = assemble(&images, &[0, 1]).unwrap();
    assert_eq!(mirror.progress().images, [ImageState::Recovering, ImageState::InSync]);
    assert_eq!(mirror.progress().stale, 1);

    write_region(&mirror, 0, true);
    assert!(mirror.progress().is_done());
    assert_eq!(TestClient::of(&images[0].data).read(65536 * 3, 512).unwrap(), [7; 512]);
}

#[test]
fn new_image_is_synced_from_existing_image() {
    let old = image();
    let new = MirrorImage { is_new: true, ..image() };
    TestClient::of(&old.data).write(65536 * 5, &[9; 512]).unwrap();

    let images = [new, old];
    let logs = [Some(vec![0; 65536]), Some(vec![0; 65536])];
    let parameters = RaidParameters { is_synced: false, ..RAID_PARAMETERS };
    let mirror = MirrorDevice::raid(images.clone().map(Some).into(), &logs, parameters).unwrap();

    assert_eq!(mirror.progress().images, [ImageState::Recovering, ImageState::InSync]);
    write_region(&mirror, 0, false);
    assert!(mirror.progress().is_done());
    assert_eq!(TestClient::of(&images[0].data).read(65536 * 5, 512).unwrap(), [9; 512]);

    // The image's own superblock now says that it is in sync, which overrides the group's metadata.
    assert_eq!(assemble(&images, &[0, 1]).unwrap().progress().images, [ImageState::InSync; 2]);
}

#[test]
fn invalid_raid_metadata_is_rejected() {
    let images = [image(), image()];
    assert_eq!(assemble(&images, &[]).map(drop), Err(RaidError::Outdated));

    write_region(&assemble(&images, &[0]).unwrap(), 0, true);
    let mut other = read_log(&images[0]);

    // The image's own superblock marks it as failed.
    other[24] = 1;
    let one = |log| {
        MirrorDevice::raid(vec![Some(images[0].clone())], &[Some(log)], RAID_PARAMETERS)
            .map(|c| c.progress().stale)
    };

    assert_eq!(one(other.clone()), Err(RaidError::Outdated));
    (other[24], other[84]) = (0, 1);
    assert_eq!(one(other.clone()), Err(RaidError::Reshaping));

    (other[84], other[4096]) = (0, 0);
    assert_eq!(one(other), Ok(128), "an invalid bitmap makes all regions stale");

    let regions = |region_bytes| {
        let parameters = RaidParameters { region_bytes, ..RAID_PARAMETERS };
        MirrorDevice::raid(vec![Some(images[0].clone())], &[Some(vec![0; 8192])], parameters).map(drop)
    };

    assert_eq!(regions(1000), Err(RaidError::Regions(1000)));
    assert_eq!(regions(0), Err(RaidError::Regions(0)));
}

#[test]
fn too_small_metadata_volume_is_rejected() {
    let small = MirrorImage { metadata: Arc::new(MemoryDevice::new(4096, 512)), ..image() };
    let logs = [Some(vec![0; 65536]), Some(vec![0; 4096])];
    let refused = MirrorDevice::raid(vec![Some(image()), Some(small)], &logs, RAID_PARAMETERS);
    assert_eq!(refused.map(drop), Err(RaidError::MetadataSize { actual: 4096, needed: 8192 }));
}
