//! The fuzz target (tests/fuzz) for raid1 metadata volumes with arbitrary contents.

use std::sync::Arc;

use block::{BlockDevice, MemoryDevice};

use crate::mirror::{ImageState, MirrorDevice, MirrorImage, RaidParameters};

const SIZE: u64 = 1 << 20;

/// Returns the log of an image of a cleanly closed raid1.
fn clean(number: u8) -> Vec<u8> {
    let mut said = vec![0; 8192];
    said[..4].copy_from_slice(b"DmRd");
    (said[4], said[8], said[12], said[16]) = (1, 2, number, 7);
    said[32..48].fill(0xff);
    said[4096..4100].copy_from_slice(b"bitm");
    // Version 4, 7 events, 2048 sectors, regions of 4 KiB.
    (said[4100], said[4120], said[4137], said[4149]) = (4, 7, 8, 16);
    said
}

/// Mutates the logs of two images. Each input record gives an image, an offset and a byte. If the raid opens, its state must be
/// consistent.
///
/// # Panics
/// The state is inconsistent.
pub fn fuzz(input: &[u8]) {
    let mut said = [clean(0), clean(1)];
    for change in input.chunks_exact(4) {
        // The fields are at the start of each of the two blocks.
        let at = usize::from(change[1] & 1) * 4096 + usize::from(change[2]) * 2 + usize::from(change[1] >> 7);
        said[usize::from(change[0] & 1)][at] = change[3];
    }
    let device = |bytes| Arc::new(MemoryDevice::new(bytes, 512)) as Arc<dyn BlockDevice>;
    let image = || Some(MirrorImage { data: device(SIZE), metadata: device(1 << 20), is_new: false });
    let about = RaidParameters { size_bytes: SIZE, region_bytes: 4096, is_synced: false };
    let Ok(copies) = MirrorDevice::raid1(vec![image(), image()], &said.map(Some), about) else { return };
    let progress = copies.progress();
    assert!(
        progress.images.contains(&ImageState::InSync) && progress.stale <= progress.regions,
        "{progress:?}"
    );
    assert!(progress.share() <= 10_000, "{progress:?}");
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
        let about = RaidParameters { size_bytes: SIZE, region_bytes: 65536, is_synced: false };
        let said = [clean(0), clean(1)].map(Some);
        let progress = MirrorDevice::raid1(vec![image(), image()], &said, about).unwrap().progress();
        assert!(progress.is_done() && progress.regions == 256, "{progress:?}");
    }
}
