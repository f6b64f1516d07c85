//! Tests of the HA target with full state disks, with access rules and CHAP accounts, and during reconfiguration.

use std::fs::File;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use interop::ha_pair::{ADDRESSES, EVENT_TIMEOUT, HaPair, INITIATOR, IQN, WITNESS_HOST};
use interop::star_network::Host;
use interop::target::sparse_file;
use testkit::command::TestCommand;
use testkit::wait::until;

use super::ClusterEnv;
use crate::raw_initiator::RawInitiator;
use crate::target_fixture::Tmpfs;

/// The initiator name prefix. Initiators 1 and 2 of [`RawInitiator::login`] may log in, and 3 may not.
const INITIATOR_PREFIX: &str = "iqn.2026-11.org.plinth.e2e";
const LUN: u8 = 1;
const ACCOUNTS: [&str; 4] = [
    "incoming_username=host",
    "incoming_password=secret-of-the-host",
    "outgoing_username=san",
    "outgoing_password=secret-of-the-san",
];

fn connect(env: &ClusterEnv, initiator: u32) -> Result<RawInitiator> {
    env.star.run_in_namespace(INITIATOR, || {
        RawInitiator::login(SocketAddr::from((ADDRESSES[0], 3260)), initiator, IQN)
    })
}

fn session(env: &ClusterEnv, initiator: u32) -> Result<RawInitiator> {
    let mut client = until(EVENT_TIMEOUT, "the target accepts a login", || Ok(connect(env, initiator).ok()))?;
    client.clear_unit_attentions(LUN)?;
    Ok(client)
}

fn register(client: &mut RawInitiator, key: u8) -> Result<()> {
    let list = [[0; 8], [key; 8], [0; 8]].concat();
    client.command(LUN, &[0x5f, 6, 0, 0, 0, 0, 0, 0, 24, 0], &list, 0)?.expect_good().map(drop)
}

fn fill(disk: &Tmpfs) -> Result<()> {
    let end = std::fs::write(disk.at().join("filler"), vec![0; 1 << 20]).err();
    ensure!(
        end.as_ref().is_some_and(|e| e.kind() == ErrorKind::StorageFull),
        "the disk is not full: {end:?}"
    );

    Ok(())
}

/// Checks registration, fencing of the owner and failover while no host has free space for a file.
fn without_free_space(env: &ClusterEnv, pair: &mut HaPair<'_>, disks: &[Tmpfs]) -> Result<()> {
    let owner = pair.wait_until_healthy()?;
    for initiator in [1, 2] {
        disks.iter().try_for_each(fill)?;
        register(&mut session(env, initiator)?, initiator as u8)?;
    }

    disks.iter().try_for_each(fill)?;
    pair.node_mut(owner).kill()?;
    pair.wait_for_takeover(3 - owner)?;

    let keys = session(env, 1)?.command(LUN, &[0x5e, 0, 0, 0, 0, 0, 0, 0, 24, 0], &[], 24)?.expect_good()?;
    ensure!(keys == [[0, 0, 0, 2, 0, 0, 0, 16], [1; 8], [2; 8]].concat(), "unexpected keys: {keys:02x?}");
    ensure!(connect(env, 3).is_err(), "an initiator without an access rule logged in after the failover");

    pair.node_mut(owner).launch()?;
    pair.wait_until_healthy().context("a node starts on a full disk")?;
    disks.iter().try_for_each(|disk| Ok(std::fs::remove_file(disk.at().join("filler"))?))
}

/// Whether libiscsi can log in as `initiator` with the given CHAP secrets of the host and the target.
fn can_log_in(env: &ClusterEnv, initiator: u32, [host_secret, target_secret]: [&str; 2]) -> Result<bool> {
    let url = format!("iscsi://{}/{IQN}/{LUN}", ADDRESSES[0]);
    let inquiry = TestCommand::new("ip")
        .args(["netns", "exec", &env.star.namespace(INITIATOR), "iscsi-inq", "-i"])
        .args([format!("{INITIATOR_PREFIX}:{initiator}"), url])
        .env("LIBISCSI_CHAP_USERNAME", "host")
        .env("LIBISCSI_CHAP_PASSWORD", format!("secret-of-{host_secret}"))
        .env("LIBISCSI_CHAP_TARGET_USERNAME", "san")
        .env("LIBISCSI_CHAP_TARGET_PASSWORD", format!("secret-of-{target_secret}"));

    Ok(inquiry.output()?.ok())
}

fn with_accounts(env: &ClusterEnv, pair: &HaPair<'_>) -> Result<()> {
    const VALID_CREDENTIALS: [&str; 2] = ["the-host", "the-san"];

    let pcs =
        |arguments: &[&str]| pair.node(1).plinth(&[&["pcs", "resource"], arguments].concat())?.success();
    pcs(&[&["update", "san-target"], &ACCOUNTS[..]].concat())?;

    for moves in [false, true] {
        if moves {
            let other = Host(3 - pair.wait_until_healthy()?).address().to_string();
            pcs(&["move", "san-disk-clone", &other, "--promoted"])?;
        }

        until(EVENT_TIMEOUT, "mutual CHAP is required", || {
            Ok((connect(env, 1).is_err() && can_log_in(env, 1, VALID_CREDENTIALS)?).then_some(()))
        })?;
        pair.wait_until_healthy()?;
        ensure!(connect(env, 1).is_err(), "a login without CHAP succeeded");

        for (initiator, secrets) in [
            (3, VALID_CREDENTIALS),
            (1, ["another", VALID_CREDENTIALS[1]]),
            (1, [VALID_CREDENTIALS[0], "another"]),
        ] {
            ensure!(
                !can_log_in(env, initiator, secrets)?,
                "initiator {initiator} logged in with {secrets:?}"
            );
        }
    }

    Ok(())
}

/// Checks that an update fails if the resource then cannot start, that DRBD's by-res device name is accepted, and that a resize
/// does not count as a resource failure.
fn check_reconfiguration(env: &ClusterEnv, pair: &HaPair<'_>, disks: &[PathBuf]) -> Result<()> {
    let owner = pair.node(pair.wait_until_healthy()?);
    let update = |arguments| {
        owner.plinth(&["pcs", "resource", "update", "san-lun1", arguments, "--wait=60"])?.output()
    };
    let invalid = update("lun=16384")?;

    ensure!(!invalid.ok() && invalid.text().contains("san-lun1 could not start"), "{}", invalid.text());
    let named = update("path=/dev/drbd/by-res/san/0")?;
    ensure!(named.ok(), "{}", named.text());

    let owner = pair.node(pair.wait_until_healthy()?);
    let last_block = || -> Result<u32> {
        let data =
            session(env, 1)?.command(LUN, &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0], &[], 8)?.expect_good()?;
        Ok(u32::from_be_bytes(data[..4].try_into()?))
    };

    for mib in (0..env.options.runs).map(|run| 6 + u64::from(run)) {
        let before = last_block()?;
        disks.iter().try_for_each(|disk| File::options().write(true).open(disk)?.set_len(mib << 20))?;
        owner.plinth(&["drbdadm", "resize", "san"])?.success()?;
        until(EVENT_TIMEOUT, "the LUN has grown", || Ok(last_block().ok().filter(|now| *now > before)))?;
        pair.wait_until_healthy()?;
    }

    let status = owner.plinth(&["crm_mon", "-1"])?.success()?.stdout;
    ensure!(!status.contains("Failed"), "{status}");
    Ok(())
}

/// The replica fails to start on a blank replacement disk. Repeating `plinth ha init` must adopt that disk.
fn adopts_replacement_disk(pair: &HaPair<'_>, disks: &[PathBuf], options: &str) -> Result<()> {
    let owner = pair.wait_until_healthy()?;
    let other = Host(3 - owner).address().to_string();
    let disk = &disks[usize::from(2 - owner)];
    let pcs = |verb| pair.node(owner).plinth(&["pcs", "node", verb, &other, "--wait=60"])?.output();

    ensure!(pcs("standby")?.ok(), "`pcs node standby` failed");
    let bytes = disk.metadata()?.len();
    File::create(disk)?.set_len(bytes)?;
    pcs("unstandby")?;

    let status = pair.node(owner).plinth(&["crm_mon", "-1"])?.success()?.stdout;
    ensure!(status.contains("Failed"), "{status}");

    pair.init_ok(owner, options)?;
    pair.wait_until_healthy().map(drop)
}

pub fn all(env: &ClusterEnv) -> Result<()> {
    let dir = env.scratch.at().join("guarded");
    let states =
        (1..=WITNESS_HOST.0).map(|id| Tmpfs::mount(&dir.join(format!("{id}/root/var/lib/plinth")), 1));
    let states = states.collect::<Result<Vec<_>>>()?;
    let disks = [1, 2].map(|id| dir.join(format!("{id}/disk")));

    disks.iter().try_for_each(|disk| sparse_file(disk, 4 << 20))?;
    let mut pair = HaPair::start(&env.star, &env.programs, &dir, disks.clone())?;
    // Those file systems have no space for checksums.
    let options = format!(
        "--witness {} --token 1000 --no-checksums --initiator {INITIATOR_PREFIX}:1",
        WITNESS_HOST.address()
    );
    let wrong_subnet = pair.init(1, &format!("{options} --address 10.80.0.50"))?;

    ensure!(
        wrong_subnet.stdout.is_empty() && wrong_subnet.stderr.contains("in the subnet of 10.80.0.50"),
        "{}",
        wrong_subnet.text()
    );

    pair.init_ok(1, &format!("{options} --initiator {INITIATOR_PREFIX}:2"))?;
    let fewer_rules = pair.init(1, &options)?;
    ensure!(
        !fewer_rules.ok() && fewer_rules.stderr.contains("different access rules"),
        "{}",
        fewer_rules.text()
    );

    without_free_space(env, &mut pair, &states).with_context(|| pair.logs())?;
    check_reconfiguration(env, &pair, &disks).with_context(|| pair.logs())?;
    adopts_replacement_disk(&pair, &disks, &format!("{options} --initiator {INITIATOR_PREFIX}:2"))
        .with_context(|| pair.logs())?;

    with_accounts(env, &pair).with_context(|| pair.logs())
}
