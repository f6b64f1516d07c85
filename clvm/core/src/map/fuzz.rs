//! The fuzz target (tests/fuzz) for raid1 metadata volumes and mirror logs with arbitrary contents.

use std::sync::Arc;

use block::{BlockDevice, MemoryDevice};

use crate::map::mirror::{
    ImageState, MirrorDevice, MirrorImage, MirrorLog, MirrorParameters, RaidParameters,
};

const SIZE: u64 = 1 << 20;

/// Returns the log of an image of a cleanly closed raid1.
fn clean_log(number: u8) -> Vec<u8> {
    let mut logs = vec![0; 8192];
    logs[..4].copy_from_slice(b"DmRd");
    (logs[4], logs[8], logs[12], logs[16]) = (1, 2, number, 7);
    logs[32..48].fill(0xff);
    logs[4096..4100].copy_from_slice(b"bitm");

    // Version 4, 7 events, 2048 sectors, regions of 4 KiB.
    (logs[4100], logs[4120], logs[4137], logs[4149]) = (4, 7, 8, 16);
    logs
}

/// Opens a mirror whose disk log has the magic number, followed by `input`.
fn fuzz_mirror_log(input: &[u8]) {
    let device = || Arc::new(MemoryDevice::new(SIZE, 512)) as Arc<dyn BlockDevice>;
    let log = MirrorLog::Disk(device(), [b"rRiM", input].concat());
    let parameters =
        MirrorParameters { size_bytes: SIZE, region_bytes: 4096, is_synced: false, has_new_image: false };
    if let Ok(mirror) = MirrorDevice::with_dirty_log(vec![Some(device()), Some(device())], log, parameters) {
        let progress = mirror.progress();
        assert_eq!(progress.is_done(), progress.stale == 0, "{progress:?}");
    }
}

/// Mutates the logs of two images. Each input record gives an image, an offset and a byte. If the raid opens, its state must be
/// consistent.
///
/// # Panics
/// The state is inconsistent.
pub fn fuzz(input: &[u8]) {
    fuzz_mirror_log(input);
    let mut logs = [clean_log(0), clean_log(1)];

    for change in input.chunks_exact(4) {
        // The fields are at the start of each of the two blocks.
        let at = usize::from(change[1] & 1) * 4096 + usize::from(change[2]) * 2 + usize::from(change[1] >> 7);
        logs[usize::from(change[0] & 1)][at] = change[3];
    }

    let device = |bytes| Arc::new(MemoryDevice::new(bytes, 512)) as Arc<dyn BlockDevice>;
    let image = || Some(MirrorImage { data: device(SIZE), metadata: device(1 << 20), is_new: false });
    let parameters =
        RaidParameters { size_bytes: SIZE, region_bytes: 4096, is_synced: false, stripe_bytes: None };
    let Ok(mirror) = MirrorDevice::raid(vec![image(), image()], &logs.map(Some), parameters) else { return };
    let progress = mirror.progress();

    assert!(
        progress.images.contains(&ImageState::InSync) && progress.stale <= progress.regions,
        "{progress:?}"
    );
    assert!(progress.sync_progress() <= 10_000, "{progress:?}");
}

#[cfg(test)]
mod tests {
    use base::Entropy;

    use super::*;

    #[test]
    fn fuzzed_image_metadata_does_not_panic() {
        let mut random = base::random::SeededRandom::new(1);
        for _ in 0..20_000 {
            let mut input = vec![0; 4 * (1 + random.below(20) as usize)];
            random.fill(&mut input);
            fuzz(&input);
        }
    }

    #[test]
    fn unmodified_fuzz_superblocks_are_valid() {
        let device = |bytes| Arc::new(MemoryDevice::new(bytes, 512)) as Arc<dyn BlockDevice>;
        let image = || Some(MirrorImage { data: device(SIZE), metadata: device(1 << 20), is_new: false });
        let parameters =
            RaidParameters { size_bytes: SIZE, region_bytes: 65536, is_synced: false, stripe_bytes: None };
        let logs = [clean_log(0), clean_log(1)].map(Some);
        let progress = MirrorDevice::raid(vec![image(), image()], &logs, parameters).unwrap().progress();

        assert!(progress.is_done() && progress.regions == 256, "{progress:?}");
    }
}
