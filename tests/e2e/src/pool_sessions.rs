//! Tests what the sessions of a pool's hosts see while the pool changes. The pool is on a disk with 4 KiB sectors.

use std::fs::File;

use anyhow::{Result, ensure};
use testkit::command::TestCommand;

use crate::CaseRegistry;
use crate::raw_initiator::{RawInitiator, rw};
use crate::target_fixture::{IQN, TargetEnv};

const LUNS_CHANGED: Option<(u8, u8, u8)> = Some((6, 0x3f, 0x0e));
const CAPACITY_CHANGED: Option<(u8, u8, u8)> = Some((6, 0x2a, 9));
const INVALID_OPCODE: Option<(u8, u8, u8)> = Some((5, 0x20, 0));
const INVALID_FIELD: Option<(u8, u8, u8)> = Some((5, 0x24, 0));
const SCSI_RESPONSE: u8 = 0x21;
const RESERVATION_CONFLICT: u8 = 0x18;

/// Registers the cases.
pub fn register(registry: &mut CaseRegistry<'_, '_>) {
    registry.add_on_two_hosts("e2e::pools::changes_reach_only_the_affected_sessions", |env| {
        env.net.run_in_namespace(|| run(env))
    });
}

/// Checks the sense data of a TEST UNIT READY.
fn expect_attention(session: &mut RawInitiator, lun: u8, expected: Option<(u8, u8, u8)>) -> Result<()> {
    let sense = session.command(lun, &[0; 6], &[], 0)?.sense;
    ensure!(sense == expected, "LUN {lun}: expected {expected:x?}, but got {sense:x?}");
    Ok(())
}

/// Reads the WCE bit of the caching mode page.
fn has_write_cache(session: &mut RawInitiator, lun: u8) -> Result<bool> {
    session.clear_unit_attentions(lun)?;
    let reply = session.command(lun, &[0x1a, 8, 8, 0, 64, 0], &[], 64)?.expect_good()?;

    Ok(reply[6] & 4 != 0)
}

fn run(env: &TargetEnv) -> Result<()> {
    let image = env.scratch.join("pool.img");
    File::create(&image)?.set_len(64 << 20)?;

    let disk = TestCommand::new("losetup")
        .args(["--find", "--show", "--sector-size", "4096"])
        .arg(&image)
        .success()?
        .stdout;

    // The loop device disappears when its last user closes it.
    let _holder = File::open(disk.trim());
    TestCommand::new("losetup").args(["--detach", disk.trim()]).success()?;

    let node = env.node("pool")?;
    let plinth = |line: &str| node.plinth(&Vec::from_iter(line.split_whitespace()))?.success().map(drop);
    plinth(&format!("pool create tank --disk {disk} --iqn {IQN}"))?;

    let log_in = |host: &str, lun| -> Result<RawInitiator> {
        plinth(&format!("host create {host} --no-chap --initiator iqn.test:{host}"))?;
        plinth(&format!("volume create tank/{host} --size 8M --host {host}"))?;

        let mut session = RawInitiator::login_as(
            ([127, 0, 0, 1], 3260).into(),
            &format!("iqn.test:{host}"),
            [lun; 6],
            IQN,
        )?;

        session.clear_unit_attentions(lun).map(|()| session)
    };

    let mut a = log_in("a", 1)?;
    let mut b = log_in("b", 2)?;
    plinth("volume resize tank/a --size 16M")?;
    expect_attention(&mut a, 1, CAPACITY_CHANGED)?;

    // A rename causes no unit attention, and the session's reservation stays.
    a.command(1, &[0x16, 0, 0, 0, 0, 0], &[], 0)?.expect_good()?;
    plinth("volume rename tank/a renamed")?;
    expect_attention(&mut a, 1, None)?;
    plinth("volume map tank/renamed --host b")?;
    b.clear_unit_attentions(2)?;
    b.command(1, &[0; 6], &[], 0)?;
    ensure!(
        b.command(1, &[0; 6], &[], 0)?.status == RESERVATION_CONFLICT,
        "the rename dropped a reservation"
    );

    for erase in [&[0x48, 0x82, 0, 0, 0, 0, 0, 0, 0, 0][..], &[4, 0, 0, 0, 0, 0]] {
        let sense = a.command(1, erase, &[], 0)?.sense;
        ensure!(
            matches!(sense, INVALID_OPCODE | INVALID_FIELD),
            "{erase:x?} could outlive an unmap, but returned {sense:x?}"
        );
    }

    plinth("host create c --initiator iqn.test:c")?;

    // The first volume loses its last host, and the second one stays mapped.
    for (lun, other_hosts) in [(3, ""), (4, "--host c")] {
        plinth(&format!("volume create tank/slow{lun} --size 8M --bandwidth 1B --host a {other_hosts}"))?;
        a.clear_unit_attentions(lun)?;
        a.command(lun, &rw(0x28, 0, 1, 0), &[], 512)?.expect_good()?;
        a.start(lun, &rw(0x2a, 0, 1, 0), &[1; 512], 0)?;
        expect_attention(&mut a, 1, LUNS_CHANGED)?;
        plinth(&format!("volume unmap tank/slow{lun} --host a"))?;

        let reply = a.receive()?;
        ensure!(reply.opcode() == SCSI_RESPONSE && reply.head[3] != 0, "the delayed write did not fail");

        expect_attention(&mut a, 1, LUNS_CHANGED)?;
    }

    ["host update c --chap", "host update b --add-group g", "snapshot create tank/b@s", "host disconnect a"]
        .into_iter()
        .try_for_each(plinth)?;
    ensure!(a.command(1, &[0; 6], &[], 0).is_err(), "the disconnected host still has its session");

    expect_attention(&mut b, 2, None)?;

    plinth("volume create tank/direct --size 8M --write-cache off")?;
    plinth("volume map tank/direct --host b --lun 9")?;
    ensure!(
        has_write_cache(&mut b, 2)? && !has_write_cache(&mut b, 9)?,
        "a volume reports the wrong write cache"
    );

    Ok(())
}
