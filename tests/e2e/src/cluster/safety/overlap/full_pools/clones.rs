//! Keeps a pool's metadata nearly full. The first write to a part of a clone copies a leaf of the template's mappings.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Result;

use super::super::fixture::OverlapFixture;
use super::chunk_io::{self, DEPTH_MAX};
use super::pools::{VAT, create_host, run_script};
use crate::raw_initiator::RawInitiator;

const TEMPLATE_CHUNKS: u32 = 2048;
const TEMPLATE_LUN: u8 = 99;
/// A leaf that was filled in order has this many mappings.
const LEAF_CHUNKS: usize = 126;
/// Enough to fill metadata that does not grow.
const PERMANENT_CLONES: u8 = 50;
/// The permanent clones stop at this use of the metadata, in percent, so that the pool still accepts new clones.
const PERMANENT_PERCENT: u64 = 84;
/// The clones that each round creates again.
const FRESH_CLONES: u8 = 15;
/// The first of them are written and discarded. Together, their leaves exceed the free metadata. The others fill the metadata beforehand.
const CHURNED_CLONES: u8 = 10;
const FULL_PERCENT: u64 = 93;

/// Runs `script` with each number from 1 to `count` as $0, several at a time.
fn run_for_each(fixture: &OverlapFixture<'_>, count: u8, script: &str) -> Result<()> {
    run_script(fixture, &format!("seq {count} | xargs -P 4 -n 1 sh -c '{script}'"))
}

/// Creates the host `name`, and clones of the template as its LUNs 1 to `count`. Returns its session.
fn create_clones(fixture: &OverlapFixture<'_>, name: &str, count: u8) -> Result<RawInitiator> {
    create_host(fixture, name)?;
    let script = format!(
        "plinth volume clone vat/template@base vat/{name}-$0 && plinth volume map vat/{name}-$0 --host {name} --lun $0"
    );
    run_for_each(fixture, count, &script)?;

    let mut client = chunk_io::login(&VAT, name, 1)?;
    (1..=count).try_for_each(|lun| client.clear_unit_attentions(lun))?;
    Ok(client)
}

fn unshare_leaves(client: &mut RawInitiator, lun: u8) -> Result<()> {
    let writes = (0..TEMPLATE_CHUNKS).step_by(LEAF_CHUNKS).map(|chunk| chunk_io::write(chunk, 1, 1, true));

    chunk_io::submit(client, lun, &Vec::from_iter(writes)).map(drop)
}

/// Writes to these clones until `percent` of the metadata are in use.
fn fill(
    fixture: &OverlapFixture<'_>,
    client: &mut RawInitiator,
    luns: RangeInclusive<u8>,
    percent: u64,
) -> Result<()> {
    for lun in luns {
        if VAT.status(fixture)?.metadata_percent >= percent {
            break;
        }
        unshare_leaves(client, lun)?;
    }
    Ok(())
}

/// Creates the volume and the snapshot that all clones share.
pub fn create_template(fixture: &OverlapFixture<'_>) -> Result<()> {
    let size = TEMPLATE_CHUNKS / 16;
    let script = format!(
        "plinth volume create vat/template --size {size}M; plinth volume map vat/template --host filler --lun {TEMPLATE_LUN}"
    );
    run_script(fixture, &script)?;

    let mut client = chunk_io::login(&VAT, "filler", TEMPLATE_LUN)?;
    let writes = Vec::from_iter((0..TEMPLATE_CHUNKS).map(|chunk| chunk_io::write(chunk, 1, 1, false)));
    for batch in writes.chunks(DEPTH_MAX) {
        chunk_io::submit(&mut client, TEMPLATE_LUN, batch)?;
    }
    run_script(fixture, "plinth snapshot create vat/template@base")
}

pub fn create_permanent_clones(fixture: &OverlapFixture<'_>) -> Result<()> {
    let mut client = create_clones(fixture, "permanent", PERMANENT_CLONES)?;
    fill(fixture, &mut client, 1..=PERMANENT_CLONES, PERMANENT_PERCENT)
}

/// One round's clones, most of which still share all of their metadata.
pub struct FreshClones {
    host: String,
    client: RawInitiator,
}

impl FreshClones {
    pub fn create(fixture: &OverlapFixture<'_>, round: u64) -> Result<FreshClones> {
        let host = format!("round{round}");
        let mut client = create_clones(fixture, &host, FRESH_CLONES)?;

        fill(fixture, &mut client, CHURNED_CLONES + 1..=FRESH_CLONES, FULL_PERCENT)?;
        Ok(FreshClones { host, client })
    }

    /// Writes to each clone, and discards it again, as short-lived virtual machines do.
    pub fn churn(&mut self) -> Result<()> {
        // Let the pool start a commit, which a hung disk may block.
        std::thread::sleep(Duration::from_secs(1));

        for lun in 1..=CHURNED_CLONES {
            unshare_leaves(&mut self.client, lun)?;
            chunk_io::submit(&mut self.client, lun, &[chunk_io::discard(0, TEMPLATE_CHUNKS)])?;
        }
        Ok(())
    }

    pub fn delete(self, fixture: &OverlapFixture<'_>) -> Result<()> {
        let FreshClones { host, client } = self;
        drop(client);

        let script = format!(
            "plinth volume unmap vat/{host}-$0 --host {host} && plinth volume delete --purge --yes vat/{host}-$0"
        );
        run_for_each(fixture, FRESH_CLONES, &script)?;
        run_script(fixture, &format!("plinth host delete --yes {host}"))
    }
}
