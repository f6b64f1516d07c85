//! The data structures of Identify (NVMe Base 2.0, 5.17; NVM Command Set 1.0, 4.1.5).

use sha2::{Digest, Sha256};

use super::events::Notice;
use crate::api::{HostAccess, Namespace};
use crate::controller::Controller;
use crate::entry::{Entry, Page};
use crate::limits::{
    CAPSULE_DATA_BYTES_MAX, COMMANDS_MAX, DEALLOCATE_BLOCKS_MAX, EVENT_REQUESTS_MAX, FUSED_BLOCKS_MAX,
    NAMESPACE_MAX, TRANSFER_BYTES_MAX,
};
use crate::status::Status;

pub(super) const PAGE_BYTES: usize = 4096;
/// Version 1.4.
pub(super) const VERSION: u32 = 0x0001_0400;
pub(super) const FIRMWARE: &str = env!("CARGO_PKG_VERSION");
/// A pool moves as a whole, so all namespaces are in one ANA group.
pub(super) const ANA_GROUP: u32 = 1;
pub(super) const IO_NOTICES: u32 = Notice::Namespaces.bit() | Notice::Ana.bit();

/// log2 of the bytes of one Write Zeroes, in pages: 16 MiB.
const WRITE_ZEROES_ORDER: u8 = 12;

/// `access` is `None` for a discovery controller.
pub(super) fn identify(
    entry: &Entry,
    controller: &Controller,
    access: Option<&HostAccess>,
) -> Result<Page, Status> {
    let structure = entry.dword(10) as u8;
    let Some(access) = access else {
        return if structure == 1 {
            Ok(discovery_controller(controller))
        } else {
            Err(Status::INVALID_FIELD)
        };
    };

    let id = entry.namespace();
    let namespace = || match id {
        1..=NAMESPACE_MAX => Ok(access.namespace(id)),
        _ => Err(Status::INVALID_NAMESPACE),
    };
    let is_nvm_command_set = entry.dword(11) >> 24 == 0;
    let mut page = Page::new(PAGE_BYTES);

    match structure {
        0 => namespace()?.into_iter().for_each(|namespace| describe_namespace(&mut page, namespace)),
        1 => return Ok(io_controller(controller)),
        2 if id >= u32::MAX - 1 => return Err(Status::INVALID_NAMESPACE),
        2 => {
            let later = access.namespaces.iter().filter(|namespace| namespace.id > id);
            for (bytes, namespace) in page.0.chunks_exact_mut(4).zip(later) {
                bytes.copy_from_slice(&namespace.id.to_le_bytes());
            }
        }
        // The descriptors of the NGUID and of the command set.
        3 => {
            let namespace = namespace()?.ok_or(Status::INVALID_NAMESPACE)?;
            page.set(0, [2, 16]).set(4, namespace.guid).set(20, [4, 1]);
        }
        5 if is_nvm_command_set => drop(namespace()?),
        6 if is_nvm_command_set => {
            page.set(1, [WRITE_ZEROES_ORDER, 0, u8::MAX])
                .set(4, (DEALLOCATE_BLOCKS_MAX as u32).to_le_bytes());
        }
        _ => return Err(Status::INVALID_FIELD),
    }

    Ok(page)
}

/// The fields that both kinds of controller have.
fn any_controller(controller: &Controller, kind: u8, notices: u32) -> Page {
    let subsystem = &controller.identity.subsystem;
    let mut page = Page::new(PAGE_BYTES);

    page.text(4, 20, &base::hex::encode(&Sha256::digest(subsystem))) // SN
        .text(24, 40, "Plinth") // MN
        .text(64, 8, FIRMWARE) // FR
        .set(77, [(TRANSFER_BYTES_MAX / 4096).ilog2() as u8]) // MDTS
        .set(78, controller.id.to_le_bytes())
        .set(80, VERSION.to_le_bytes())
        .set(92, notices.to_le_bytes()) // OAES
        .set(96, [1]) // CTRATT: 128-bit host IDs. Traffic does not replace Keep Alive, so that hosts notice a dead node sooner.
        .set(111, [kind])
        .set(259, [EVENT_REQUESTS_MAX as u8 - 1]) // AERL
        .set(261, [0b100]) // LPA: offsets in log pages
        .set(320, [1]) // KAS
        .set(514, (COMMANDS_MAX as u16).to_le_bytes())
        .set(536, (1_u32 | 1 << 20 | 1 << 21).to_le_bytes()) // SGLS: with offsets, and of the transport
        .set(768, subsystem)
        .set(1803, [1]); // MSDBD
    page
}

fn discovery_controller(controller: &Controller) -> Page {
    any_controller(controller, 2, Notice::Discovery.bit())
}

fn io_controller(controller: &Controller) -> Page {
    let mut page = any_controller(controller, 1, IO_NOTICES);

    page.set(76, [0b1011]) // CMIC: several ports and controllers, and ANA
        .set(258, [3]) // ACL
        .set(260, [0b11, 0b110]) // FRMW: one read-only slot. LPA: the effects log too.
        .set(342, [10, 0b101]) // ANATT. ANACAP: optimized and inaccessible.
        .set(344, ANA_GROUP.to_le_bytes()) // ANAGRPMAX
        .set(348, [1]) // NANAGRPID
        .set(512, [0x66, 0x44]) // SQES, CQES
        .set(516, NAMESPACE_MAX.to_le_bytes())
        .set(520, [0b10_1101]) // ONCS: Compare, Dataset Management, Write Zeroes, reservations
        .set(522, [1]) // FUSES
        .set(525, [0b101]) // VWC: a cache, which is flushed for each namespace separately
        .set(532, (FUSED_BLOCKS_MAX as u16 - 1).to_le_bytes()) // ACWU
        .set(540, NAMESPACE_MAX.to_le_bytes()) // MNAN
        .set(1792, ((64 + CAPSULE_DATA_BYTES_MAX) / 16).to_le_bytes()) // IOCCSZ
        .set(1796, [1]); // IORCSZ
    page
}

fn describe_namespace(page: &mut Page, namespace: &Namespace) {
    let blocks = (namespace.size_bytes / u64::from(namespace.logical_bytes)).to_le_bytes();
    let granularity =
        ((namespace.physical_bytes / namespace.logical_bytes).saturating_sub(1) as u16).to_le_bytes();

    page.set(0, [blocks; 3].as_flattened()) // NSZE, NCAP, NUSE
        .set(24, [0x10]) // NSFEAT: the granularities are valid
        .set(30, [1, 0xff]) // NMIC: shared. RESCAP: all types, which persist.
        .set(33, [0b1001]) // DLFEAT: deallocated blocks read as zeros, and Write Zeroes can deallocate
        .set(64, [granularity; 5].as_flattened()) // NPWG, NPWA, NPDG, NPDA, NOWS
        .set(92, ANA_GROUP.to_le_bytes())
        .set(99, [u8::from(namespace.is_read_only)])
        .set(104, namespace.guid)
        .set(130, [namespace.logical_bytes.ilog2() as u8]);
}
