//! The contents of log pages (NVMe Base 2.0, 5.16).

use std::collections::BTreeSet;

use super::identify::{ANA_GROUP, FIRMWARE};
use crate::api::{DiscoveryLog, Namespace};
use crate::entry::Page;
use crate::translate::opcode;

/// With more changed namespaces than this, the log says only that there are many.
pub(super) const CHANGED_NAMESPACES_MAX: usize = 1024;
const DISCOVERY_ENTRY_BYTES: usize = 1024;

/// A pool has no temperature or wear, and its counters are in the metrics. Zeros mean that those are not reported.
pub(super) fn health() -> Page {
    let mut page = Page::new(512);
    page.set(3, [100]); // Available spare
    page
}

pub(super) fn firmware() -> Page {
    let mut page = Page::new(512);
    page.set(0, [1]).text(8, 8, FIRMWARE);
    page
}

pub(super) fn changed_namespaces(changed: &BTreeSet<u32>) -> Page {
    let mut page = Page::new(4 * CHANGED_NAMESPACES_MAX);
    if changed.len() > CHANGED_NAMESPACES_MAX {
        page.set(0, u32::MAX.to_le_bytes());
    } else {
        page.set(0, Vec::from_iter(changed.iter().flat_map(|id| id.to_le_bytes())));
    }

    page
}

/// The supported commands, and whether each changes blocks.
pub(super) fn effects(admin_opcodes: &[u8]) -> Page {
    let mut page = Page::new(4096);
    for &code in admin_opcodes {
        page.set(4 * usize::from(code), [1]);
    }

    for code in opcode::ALL {
        let writes = matches!(code, opcode::WRITE | opcode::WRITE_ZEROES | opcode::DATASET_MANAGEMENT);
        page.set(1024 + 4 * usize::from(code), [if writes { 0b11 } else { 0b01 }]);
    }
    page
}

pub(super) fn ana(changes: u64, is_accessible: bool, namespaces: &[Namespace]) -> Page {
    let mut page = Page::new(48);
    page.set(0, changes.to_le_bytes())
        .set(8, [1])
        .set(16, ANA_GROUP.to_le_bytes())
        .set(20, (namespaces.len() as u32).to_le_bytes())
        .set(24, changes.to_le_bytes())
        .set(32, [if is_accessible { 1 } else { 3 }]);

    page.0.extend(namespaces.iter().flat_map(|namespace| namespace.id.to_le_bytes()));
    page
}

pub(super) fn discovery(DiscoveryLog { generation, entries }: &DiscoveryLog) -> Page {
    let mut page = Page::new(DISCOVERY_ENTRY_BYTES * (1 + entries.len()));
    page.set(0, generation.to_le_bytes()).set(8, (entries.len() as u64).to_le_bytes());

    for (number, (subsystem, address)) in (1..).zip(entries) {
        let at = number * DISCOVERY_ENTRY_BYTES;
        let family = if address.is_ipv4() { 1 } else { 2 };

        // TCP, an NVM subsystem, and flow control that a host may turn off.
        page.set(at, [3, family, 2, 0b100])
            .set(at + 4, (number as u16).to_le_bytes()) // PORTID
            .set(at + 6, [0xff, 0xff, 32]) // Any controller. ASQSZ.
            .text(at + 32, 32, &address.port().to_string())
            .set(at + 256, subsystem)
            .text(at + 512, 256, &address.ip().to_string());
    }

    page
}
