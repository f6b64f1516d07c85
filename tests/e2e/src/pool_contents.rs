//! Tests what a pool's volume holds after discards, copies and restores.

use std::fs::File;

use anyhow::{Context, Result, ensure};

use crate::CaseRegistry;
use crate::raw_initiator::{RawInitiator, unmap};
use crate::target_fixture::{IQN, TargetEnv};

const LUN: u8 = 1;
const CHUNK_SECTORS: u32 = 128;
const CHUNK_BYTES: usize = 64 << 10;

/// Runs `plinth` with the words of a line, and fails if that does.
type Plinth<'a> = &'a dyn Fn(&str) -> Result<()>;

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add_on_two_hosts("e2e::pools::unmapped_blocks_read_as_zeros", |env| with_volume(env, discard));
    registry
        .add_on_two_hosts("e2e::pools::extended_copy_shares_chunks", |env| with_volume(env, extended_copy));
    registry.add_on_two_hosts("e2e::pools::backups_are_restored_whole_or_not_at_all", |env| {
        with_volume(env, |plinth| back_up_and_restore(env, plinth))
    });
}

/// Runs a test on the volume tank/db, which is larger than its pool.
fn with_volume(env: &TargetEnv, test: impl FnOnce(Plinth<'_>) -> Result<()> + Send) -> Result<()> {
    env.net.run_in_namespace(|| {
        let image = env.scratch.join("pool.img");
        File::create(&image)?.set_len(128 << 20)?;

        let node = env.node("pool")?;
        let plinth = |line: &str| node.plinth(&Vec::from_iter(line.split_whitespace()))?.success().map(drop);
        plinth(&format!("pool create tank --disk {} --iqn {IQN}", image.display()))?;
        plinth("host create a --no-chap --initiator iqn.test:a")?;
        plinth("volume create tank/db --size 256M --host a")?;

        test(&plinth)
    })
}

fn log_in() -> Result<RawInitiator> {
    let mut session = RawInitiator::login_as(([127, 0, 0, 1], 3260).into(), "iqn.test:a", [1; 6], IQN)?;

    session.clear_unit_attentions(LUN).map(|()| session)
}

fn write_chunk(session: &mut RawInitiator, lun: u8, chunk: u32, byte: u8) -> Result<()> {
    session.write(lun, chunk * CHUNK_SECTORS, &vec![byte; CHUNK_BYTES])?.expect_good().map(drop)
}

fn unmap_sectors(session: &mut RawInitiator, lba: u32, sectors: u32) -> Result<()> {
    session.pipeline(LUN, &[unmap(lba, sectors)])?.remove(0).expect_good().map(drop)
}

fn expect_sectors(session: &mut RawInitiator, lun: u8, expected: &[(u32, u8)]) -> Result<()> {
    for &(lba, byte) in expected {
        ensure!(session.read(lun, lba, 1)? == [byte; 512], "sector {lba} is not filled with {byte}");
    }

    Ok(())
}

fn discard(plinth: Plinth<'_>) -> Result<()> {
    let mut session = log_in()?;
    let read_capacity = [0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 32, 0, 0];
    let capacity = session.command(LUN, &read_capacity, &[], 32)?.expect_good()?;
    ensure!(capacity[14] & 0xc0 == 0xc0, "the volume does not report LBPME and LBPRZ");

    for chunk in 0..4 {
        write_chunk(&mut session, LUN, chunk, 1)?;
    }
    plinth("snapshot create tank/db@old")?;

    // Parts of shared chunks stay mapped, because zeroing them would take space.
    unmap_sectors(&mut session, 127, 130)?;
    expect_sectors(&mut session, LUN, &[(127, 1), (128, 0), (255, 0), (256, 1)])?;

    // The range starts in the last shared chunk, for whose copy the full pool has no space.
    let mut chunk = 4;
    while write_chunk(&mut session, LUN, chunk, 2).is_ok() {
        chunk += 1;
    }
    unmap_sectors(&mut session, 511, 1 + 64 * CHUNK_SECTORS)?;
    expect_sectors(&mut session, LUN, &[(510, 1), (512, 0), (68 * CHUNK_SECTORS, 2)])?;

    write_chunk(&mut session, LUN, chunk, 2)
}

/// Copies 2 MiB with EXTENDED COPY, from the start of [`LUN`] to a sector of another LUN.
fn copy_to(session: &mut RawInitiator, lun: u8, lba: u32) -> Result<()> {
    let mut list = [&[0, 0x18, 0, 64][..], &[0; 4], &28_u32.to_be_bytes(), &[0; 4]].concat();

    for lun in [LUN, lun] {
        let page = session.command(lun, &[0x12, 1, 0x83, 0, 255, 0], &[], 255)?.expect_good()?;
        let naa = page
            .windows(20)
            .find(|designator| designator[..4] == [1, 3, 0, 16])
            .context("the LUN has no NAA")?;
        list.extend([&[0xe4, 0, 0, 0], naa, &[0; 4], &512_u32.to_be_bytes()].concat());
    }
    list.extend(
        [&[2, 0, 0, 24, 0, 0, 0, 1, 0, 0][..], &4096_u16.to_be_bytes(), &[0; 12], &lba.to_be_bytes()]
            .concat(),
    );

    let cdb = [&[0x83][..], &[0; 9], &(list.len() as u32).to_be_bytes(), &[0; 2]].concat();
    session.command(lun, &cdb, &list, 0)?.expect_good().map(drop)
}

fn extended_copy(plinth: Plinth<'_>) -> Result<()> {
    plinth("volume create tank/copy --size 256M --host a")?;
    let mut session = log_in()?;
    let copy = LUN + 1;
    session.clear_unit_attentions(copy)?;

    for chunk in 0..32 {
        write_chunk(&mut session, LUN, chunk, chunk as u8 + 1)?;
    }

    // The pool has space for less than half of these copies. The last one is misaligned, and takes space.
    for lba in (0..126).map(|number| number * 4096).chain([126 * 4096 + 1]) {
        copy_to(&mut session, copy, lba)?;
    }

    write_chunk(&mut session, LUN, 0, 0xaa)?;
    session.write(copy, 4096, &[0xbb; 512])?.expect_good()?;
    expect_sectors(&mut session, LUN, &[(0, 0xaa), (128, 2)])?;
    expect_sectors(
        &mut session,
        copy,
        &[(0, 1), (4095, 32), (4096, 0xbb), (4097, 1), (126 * 4096, 0), (127 * 4096, 32)],
    )
}

fn back_up_and_restore(env: &TargetEnv, plinth: Plinth<'_>) -> Result<()> {
    let file = |name: &str| env.scratch.join(name).display().to_string();
    let mut session = log_in()?;

    // That takes more batches than can be in transit.
    for chunk in 0..200 {
        write_chunk(&mut session, LUN, chunk, chunk as u8 + 1)?;
    }
    plinth("snapshot create tank/db@full")?;
    plinth(&format!("backup tank/db@full {} --verify", file("full")))?;

    session.write(LUN, 8, &[0xee; 4096])?.expect_good()?;
    unmap_sectors(&mut session, CHUNK_SECTORS, CHUNK_SECTORS)?;
    plinth(&format!("backup tank/db {} --since full", file("changes")))?;

    let full = std::fs::read(file("full"))?;
    std::fs::write(file("cut"), &full[..full.len() / 2])?;
    let cut = plinth(&format!("restore {} tank/copy --create", file("cut")));
    ensure!(cut.is_err() && plinth("volume show tank/copy").is_err(), "half of a backup was restored");

    plinth(&format!("restore {} tank/copy --create", file("full")))?;
    plinth(&format!("restore {} tank/copy --yes --verify", file("changes")))?;
    plinth("volume map tank/copy --host a")?;

    let copy = LUN + 1;
    session.clear_unit_attentions(copy)?;
    expect_sectors(&mut session, copy, &[(7, 1), (8, 0xee), (16, 1), (128, 0), (200 * CHUNK_SECTORS, 0)])?;
    expect_sectors(&mut session, copy, &Vec::from_iter((2..200).map(|n| (n * CHUNK_SECTORS, n as u8 + 1))))
}
