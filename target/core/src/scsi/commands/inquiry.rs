//! INQUIRY: standard data and vital product data (SPC-4 6.6, 7.8; SBC-3 6.6).

use base::limits::TRANSFER_BYTES_MAX;

use crate::scsi::alua::Alua;
use crate::scsi::cdb::{ParameterDataBuilder, be16, flag, u8_at};
use crate::scsi::context::CommandContext;
use crate::scsi::handler::{CommandEntry, HandlerOutcome, INQUIRY_LIKE, MediumAccess};
use crate::scsi::limits::{
    ATOMIC_BLOCKS_MAX, COMPARE_AND_WRITE_BLOCKS_MAX, UNMAP_BLOCKS_MAX, UNMAP_DESCRIPTORS_MAX,
    WRITE_SAME_BLOCKS_MAX,
};
use crate::scsi::logical_unit::LogicalUnitState;
use crate::scsi::sense::{Asc, CommandError, Sense};
use crate::scsi::{LogicalUnit, LuKind, TargetPort, continuity};

pub(crate) const COMMANDS: &[CommandEntry] = &[CommandEntry {
    service_action: None,
    name: "INQUIRY",
    usage: &[0x12, 0x01, 0xff, 0xff, 0xff, 0x04],
    access: MediumAccess::Always,
    needs: INQUIRY_LIKE,
    timeout_seconds: 10,
    handler: inquiry,
}];

/// SPC-4 6.6.
fn inquiry(call: &mut CommandContext<'_>) -> Result<HandlerOutcome, CommandError> {
    let cdb = call.cdb();
    let evpd = flag(cdb, 1, 0);
    let page = u8_at(cdb, 2);
    if !evpd && page != 0 {
        return Err(Sense::field(2).into());
    }

    let allocation_len = u32::from(be16(cdb, 3));
    let unit = call.unit();
    if let Some(source) = unit.continuity.get().filter(|_| page == continuity::PAGE) {
        call.attached.reported_failures.mark_verifying();
        return Ok(HandlerOutcome::Data { bytes: continuity::page(&**source, call.cx.now), allocation_len });
    }

    let mut state = unit.lock();

    let bytes = if evpd {
        build_vpd_page(unit, &state, &call.attached.nexus.target, page).ok_or(Sense::field(2))?
    } else {
        // This reply carries the changed data, so the unit attention is no longer needed (SPC-4 6.6.1).
        if let Some(entry) = state.nexuses.get_mut(&call.attached.nexus.id) {
            entry.attentions.withdraw(Asc::INQUIRY_DATA_CHANGED);
        }
        standard(unit.kind, &state)
    };

    Ok(HandlerOutcome::Data { bytes, allocation_len })
}

fn device_type(kind: LuKind) -> u8 {
    match kind {
        LuKind::Disk => 0x00,
        LuKind::Controller => 0x0c,
    }
}

/// Returns the version descriptors for SAM-5, iSCSI, SPC-4 and, for disks, SBC-3. Each is the "no version claimed" code (SPC-4 table
/// 144).
fn version_descriptors(kind: LuKind) -> &'static [u16] {
    match kind {
        LuKind::Disk => &[0x00a0, 0x0960, 0x0460, 0x04c0],
        LuKind::Controller => &[0x00a0, 0x0960, 0x0460],
    }
}

/// Standard INQUIRY data, 96 bytes (SPC-4 6.6.2).
fn standard(kind: LuKind, state: &LogicalUnitState) -> Vec<u8> {
    let c = &state.config;
    let mut b = ParameterDataBuilder::default();
    b.u8(device_type(kind));
    b.u8(if c.removable { 0x80 } else { 0 });
    b.u8(0x06); // VERSION: SPC-4
    b.u8(0x02); // RESPONSE DATA FORMAT
    b.u8(91); // ADDITIONAL LENGTH
    b.u8(capabilities(kind, state));
    b.u8(0x10); // MULTIP
    b.u8(0x02); // CMDQUE
    b.ascii(&c.vendor, 8);
    b.ascii(&c.product, 16);
    b.ascii(&c.revision, 4);
    b.zeroes(58 - 36);

    for v in version_descriptors(kind) {
        b.u16(*v);
    }

    b.zeroes(96 - b.0.len());
    b.0
}

/// Byte 5: TPGS and 3PC.
fn capabilities(kind: LuKind, state: &LogicalUnitState) -> u8 {
    const THIRD_PARTY_COPY: u8 = 0x08;
    Alua::tpgs(&state.config) | if kind == LuKind::Disk { THIRD_PARTY_COPY } else { 0 }
}

/// The standard data for a LUN with no logical unit: qualifier 011b, type 1Fh (SPC-4 6.6.2).
pub(crate) fn no_device_inquiry_data() -> Vec<u8> {
    let mut b = vec![0x7f, 0, 0x06, 0x02, 31, 0, 0, 0x02];
    b.resize(36, b' ');
    b
}

/// Pages in ascending order (SPC-4 7.8.15).
fn pages(kind: LuKind) -> &'static [u8] {
    match kind {
        LuKind::Disk => &[0x00, 0x80, 0x83, 0x86, 0x87, 0x8f, 0xb0, 0xb1, 0xb2],
        LuKind::Controller => &[0x00, 0x80, 0x83, 0x86, 0x87],
    }
}

/// A page of vital product data, or `None` if it does not exist.
fn build_vpd_page(
    unit: &LogicalUnit,
    state: &LogicalUnitState,
    port: &TargetPort,
    page: u8,
) -> Option<Vec<u8>> {
    if !pages(unit.kind).contains(&page) {
        return None;
    }

    let mut b = ParameterDataBuilder::default();
    b.u8(device_type(unit.kind));
    b.u8(page);
    b.u16(0);

    match page {
        0x00 => {
            b.bytes(pages(unit.kind));
            if unit.continuity.get().is_some() {
                b.u8(continuity::PAGE);
            }
        }
        0x80 => b.ascii(&state.config.serial, state.config.serial.len().max(4)),
        0x83 => designators(state, port, &mut b),
        0x86 => extended(unit, &mut b),
        // One policy for all mode pages: shared by all I_T nexuses (SPC-4 7.8.9).
        0x87 => b.bytes(&[0x3f, 0xff, 0x00, 0x00]),
        0x8f => super::copy::vital_product_data(&mut b),
        0xb0 => block_limits(unit, state, &mut b),
        0xb1 => characteristics(unit, state, &mut b),
        _ => provisioning(unit, state, &mut b),
    }

    b.patch_len16(2);
    Some(b.0)
}

const ASSOCIATION_PORT: u8 = 0x10;
const ASSOCIATION_DEVICE: u8 = 0x20;
/// PROTOCOL IDENTIFIER iSCSI in the high nibble, and PIV.
const ISCSI: u8 = 0x50;
const PIV: u8 = 0x80;

fn designator(b: &mut ParameterDataBuilder, protocol_and_code_set: u8, kind: u8, value: &[u8]) {
    b.u8(protocol_and_code_set);
    b.u8(kind);
    b.u8(0);
    b.u8(value.len() as u8);
    b.bytes(value);
}

/// A SCSI name string: NUL-terminated, padded to a multiple of four (SPC-4 7.8.6.11).
fn name_string(name: &str) -> Vec<u8> {
    let mut v: Vec<u8> = name.bytes().take(243).collect();
    v.resize((v.len() + 1).next_multiple_of(4), 0);
    v
}

/// The NAA designator's bytes: 16 for NAA 6, else 8 (SPC-4 7.8.6.6).
pub(crate) fn naa(state: &LogicalUnitState) -> &[u8] {
    let all = &state.config.naa;
    if all[0] >> 4 == 6 { all } else { &all[..8] }
}

/// Device identification (SPC-4 7.8.6).
fn designators(state: &LogicalUnitState, port: &TargetPort, b: &mut ParameterDataBuilder) {
    let mut t10 = ParameterDataBuilder::default();
    t10.ascii(&state.config.vendor, 8);
    t10.bytes(state.config.scsi_id.as_bytes());
    designator(b, 0x02, 0x01, &t10.0);

    let naa = naa(state);
    if naa.iter().any(|&x| x != 0) {
        designator(b, 0x01, 0x03, naa);
        if !state.config.omits_naa_name_string {
            let hex: String = naa.iter().map(|x| format!("{x:02X}")).collect();
            designator(b, 0x03, 0x08, &name_string(&format!("naa.{hex}")));
        }
    }

    if let Some(eui) = state.config.eui64 {
        designator(b, 0x01, 0x02, &eui);
    }

    let group = state.config.port_number(port.portal_group).to_be_bytes();
    let numbered = [0, 0, group[0], group[1]];
    designator(b, ISCSI | 0x01, PIV | ASSOCIATION_PORT | 0x04, &numbered);
    designator(b, ISCSI | 0x01, PIV | ASSOCIATION_PORT | 0x05, &numbered);

    let port_name = format!("{},t,0x{:04x}", port.name, port.portal_group);
    designator(b, ISCSI | 0x03, PIV | ASSOCIATION_PORT | 0x08, &name_string(&port_name));
    designator(b, ISCSI | 0x03, PIV | ASSOCIATION_DEVICE | 0x08, &name_string(&port.name));
}

/// Extended INQUIRY data (SPC-4 7.8.7).
fn extended(unit: &LogicalUnit, b: &mut ParameterDataBuilder) {
    b.u8(0);
    b.u8(0x07); // HEADSUP, ORDSUP, SIMPSUP
    b.u8(if unit.features.volatile_cache { 0x01 } else { 0 }); // V_SUP
    b.u8(0x01); // LUICLR
    b.zeroes(64 - 8);
}

/// Block limits (SBC-3 6.6.4), with the atomic write fields of SBC-4.
fn block_limits(unit: &LogicalUnit, state: &LogicalUnitState, b: &mut ParameterDataBuilder) {
    let c = &state.config;
    let block = 1u32 << unit.shift;
    let transfer_max = TRANSFER_BYTES_MAX >> unit.shift;

    let optimal = match c.optimal_transfer_len {
        0 => state.geometry.optimal_io_bytes >> unit.shift,
        n => n,
    };

    let granularity = match c.optimal_transfer_granularity {
        0 => 1u16.checked_shl(u32::from(physical_exponent(unit, state))).unwrap_or(0),
        n => n,
    };

    b.u8(u8::from(c.thin)); // WSNZ
    b.u8(if c.has_uncoordinated_writers() { 0 } else { COMPARE_AND_WRITE_BLOCKS_MAX });
    b.u16(granularity);
    b.u32(transfer_max);
    b.u32(optimal.min(transfer_max));
    b.u32(0); // MAXIMUM PREFETCH LENGTH: no limit

    if c.thin {
        b.u32(UNMAP_BLOCKS_MAX);
        b.u32(UNMAP_DESCRIPTORS_MAX);
        b.u32(state.geometry.discard_granularity_bytes / block);
        b.u32(0x8000_0000); // UGAVALID, alignment 0
    } else {
        b.zeroes(16);
    }

    b.u64(WRITE_SAME_BLOCKS_MAX);
    if c.has_uncoordinated_writers() {
        return b.zeroes(20);
    }

    b.u32(ATOMIC_BLOCKS_MAX);
    b.u32(atomic_granularity(unit, state)); // ATOMIC ALIGNMENT
    b.u32(atomic_granularity(unit, state)); // ATOMIC TRANSFER LENGTH GRANULARITY
    b.u32(0); // no atomic boundaries
    b.u32(0);
}

/// Logical blocks per physical block exponent.
pub(crate) fn physical_exponent(unit: &LogicalUnit, state: &LogicalUnitState) -> u8 {
    state.config.lbppbe.unwrap_or_else(|| {
        let physical = state.geometry.physical_block_bytes.checked_ilog2().unwrap_or(0);
        physical.saturating_sub(unit.shift).min(15) as u8
    })
}

/// Returns the granularity and alignment of atomic writes, in logical blocks: one physical block, or 0 if there is no constraint.
pub(crate) fn atomic_granularity(unit: &LogicalUnit, state: &LogicalUnitState) -> u32 {
    match physical_exponent(unit, state) {
        // If a physical block exceeds the atomic write limit, report no constraint, because no atomic write could satisfy it.
        n @ 1..=8 => 1 << n,
        _ => 0,
    }
}

/// Block device characteristics (SBC-3 6.6.2).
fn characteristics(unit: &LogicalUnit, state: &LogicalUnitState, b: &mut ParameterDataBuilder) {
    // The speed of a rotating medium is unknown, so it is "not reported".
    let rate = state.config.rotation_rate.unwrap_or(if unit.features.rotational { 0 } else { 1 });
    b.u16(rate);
    b.u8(0);

    // WABEREQ and WACEREQ: thin LUNs support SANITIZE BLOCK ERASE and CRYPTOGRAPHIC ERASE. If unmapped blocks read as zeroes, erased
    // blocks also read as zeroes until they are written.
    b.u8(if state.config.thin && unit.features.unmapped_reads_zeroes() { 0x50 } else { 0 });
    b.zeroes(64 - 8);
}

/// Logical block provisioning (SBC-3 6.6.6).
fn provisioning(unit: &LogicalUnit, state: &LogicalUnitState, b: &mut ParameterDataBuilder) {
    b.u8(0); // THRESHOLD EXPONENT
    if state.config.thin {
        // LBPU, LBPWS and LBPWS10, plus LBPRZ if unmapped blocks read as zeroes.
        b.u8(if unit.features.unmapped_reads_zeroes() { 0xe4 } else { 0xe0 });
        b.u8(0x02); // PROVISIONING TYPE: thin
    } else {
        b.u8(0);
        b.u8(0);
    }

    b.u8(0);
}
