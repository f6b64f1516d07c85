//! Keeps a pool's metadata nearly full. The first write to a part of a clone copies a leaf of the template's mappings.

use std::time::Duration;

use anyhow::{Context, Result};

use super::super::fixture::{NODES, OverlapFixture};
use super::writer::{discard, initiator, login, write};
use super::{COMMAND_TIMEOUT, VAT, usage};
use crate::raw_initiator::RawInitiator;

const TEMPLATE_CHUNKS: u32 = 1024;
/// A leaf that was filled in order has this many mappings.
const LEAF_CHUNKS: usize = 126;
const PERMANENT_CLONES: u8 = 100;
/// The clones that each round creates again.
const FRESH_CLONES: u8 = 32;
/// The use of metadata below which the pool has room for the fresh clones, in percent.
const PERMANENT_PERCENT: u64 = 84;
const FULL_PERCENT: u64 = 93;

fn run(fixture: &OverlapFixture<'_>, script: &str) -> Result<()> {
    fixture.hosts.shell(NODES[0], &format!("set -e; {script}"))?.limit(COMMAND_TIMEOUT).success().map(drop)
}

/// Creates the host `name`, and `count` clones of the template for it. Returns its session and their LUNs.
fn create_clones(fixture: &OverlapFixture<'_>, name: &str, count: u8) -> Result<(RawInitiator, Vec<u8>)> {
    let script = format!(
        "plinth host create {name} --no-chap --initiator {}
         for n in $(seq {count}); do plinth volume clone vat/template@base vat/{name}-$n --host {name}; done",
        initiator(name)
    );
    run(fixture, &script)?;

    let mut client = login(&VAT, name, 1)?;
    let report_luns = [0xa0, 0, 0, 0, 0, 0, 0, 0, 0x10, 0, 0, 0];
    let report = client.command(0, &report_luns, &[], 0x1000)?.expect_good()?;

    let luns: Vec<u8> = report.chunks(8).skip(1).map(|entry| entry[1]).filter(|&lun| lun > 0).collect();
    luns.iter().try_for_each(|&lun| client.clear_unit_attentions(lun))?;
    Ok((client, luns))
}

fn unshare_leaves(client: &mut RawInitiator, lun: u8) -> Result<()> {
    for chunk in (0..TEMPLATE_CHUNKS).step_by(LEAF_CHUNKS) {
        write(client, lun, chunk, 1, true)?;
    }
    Ok(())
}

/// Writes to the clones in `luns` until `percent` of the metadata are in use. Removes those clones from the list.
fn fill(
    fixture: &OverlapFixture<'_>,
    client: &mut RawInitiator,
    luns: &mut Vec<u8>,
    percent: u64,
) -> Result<()> {
    while usage(fixture, &VAT)?.metadata_percent < percent
        && let Some(lun) = luns.pop()
    {
        unshare_leaves(client, lun)?;
    }
    Ok(())
}

/// Creates the template and the permanent clones.
pub fn create_template(fixture: &OverlapFixture<'_>) -> Result<()> {
    let size = TEMPLATE_CHUNKS / 16;
    run(
        fixture,
        &format!(
            "plinth volume create vat/template --size {size}M; plinth volume map vat/template --host app --lun 99"
        ),
    )?;

    let mut client = login(&VAT, "app", 99)?;
    client.clear_unit_attentions(99)?;
    (0..TEMPLATE_CHUNKS).try_for_each(|chunk| write(&mut client, 99, chunk, 1, false).map(drop))?;
    run(fixture, "plinth snapshot create vat/template@base")?;

    let (mut client, mut luns) = create_clones(fixture, "permanent", PERMANENT_CLONES)?;
    fill(fixture, &mut client, &mut luns, PERMANENT_PERCENT)
}

/// One round's clones, some of which still share all of their metadata.
pub struct FreshClones {
    host: String,
    client: RawInitiator,
    unwritten: Vec<u8>,
}

impl FreshClones {
    /// Creates the clones, and fills the metadata.
    pub fn create(fixture: &OverlapFixture<'_>, round: u64) -> Result<FreshClones> {
        let host = format!("round{round}");
        let (mut client, mut unwritten) = create_clones(fixture, &host, FRESH_CLONES)?;

        // Metadata that grows never reaches that percentage, so some clones are set aside for `churn`.
        let mut fillers = unwritten.split_off(unwritten.len() / 2);
        fill(fixture, &mut client, &mut fillers, FULL_PERCENT)?;

        unwritten.extend(fillers);
        Ok(FreshClones { host, client, unwritten })
    }

    /// Writes to each remaining clone, and discards it again. Together, these writes need more metadata than is free.
    pub fn churn(&mut self) -> Result<()> {
        let first = self.unwritten.pop().context("no clone is left")?;
        unshare_leaves(&mut self.client, first)?;

        // Let the pool start a commit, which a hung disk may block.
        std::thread::sleep(Duration::from_secs(1));

        for &lun in &self.unwritten {
            unshare_leaves(&mut self.client, lun)?;
            discard(&mut self.client, lun, 0, TEMPLATE_CHUNKS)?;
        }
        Ok(())
    }

    pub fn delete(self, fixture: &OverlapFixture<'_>) -> Result<()> {
        let FreshClones { host, client, .. } = self;
        drop(client);

        let script = format!(
            "for n in $(seq {FRESH_CLONES}); do plinth volume unmap vat/{host}-$n --host {host}; plinth volume delete --yes vat/{host}-$n; done
             plinth host delete --yes {host}"
        );
        run(fixture, &script)
    }
}
