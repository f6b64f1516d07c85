//! Reservations (NVMe Base 2.0, 8.19) as SCSI persistent reservations, which have the same six types.
//!
//! Register and Report read the state first. A Register then names the key that it has read, so that it fails if another command of
//! the same host has changed that in between.

use block::Buf;
use target_core::scsi::reservation::TransportId;
use target_core::scsi::{self, InitiatorPort};

use super::task::{reading, writing};
use crate::controller::Controller;
use crate::entry::{Entry, Page, field, le64};
use crate::status::Status;

/// SCSI's numbers of the types 1 to 6.
const TYPES: [u8; 6] = [1, 3, 5, 6, 7, 8];
const IGNORE_EXISTING_KEY: u32 = 1 << 3;
/// The size of a report's header, and of each of its entries.
const REPORT_ENTRY_BYTES: usize = 64;

/// A registration in the reply to READ FULL STATUS.
struct Registration {
    port: InitiatorPort,
    key: u64,
    /// Set if it holds the reservation: SCSI's number of its type.
    holds: Option<u8>,
}

/// A namespace's reservations.
pub(super) struct State {
    generation: u32,
    persists: bool,
    registrations: Vec<Registration>,
}

/// REPORT CAPABILITIES, and then READ FULL STATUS.
pub(super) fn query(action: u8) -> scsi::Command {
    reading(&[0x5e, action, 0, 0, 0, 0, 0, 0xff, 0xff, 0], u16::MAX.into())
}

/// PERSISTENT RESERVE OUT.
fn change(action: u8, kind: u8, keys: [u64; 2], persists: bool) -> scsi::Command {
    let mut list = Page::new(24);
    list.set(0, keys.map(u64::to_be_bytes).as_flattened()).set(20, [u8::from(persists)]);

    writing(&[0x5f, action, kind, 0, 0, 0, 0, 0, 24, 0], [Buf::copy_of(&list.0)])
}

fn reservation_type(entry: &Entry) -> Result<u8, Status> {
    let number = usize::from((entry.dword(10) >> 8) as u8);

    TYPES.get(number.wrapping_sub(1)).copied().ok_or(Status::INVALID_FIELD)
}

/// The keys in a command's data, which must have `len` bytes.
pub(super) fn keys(data: &[u8], len: usize) -> Result<[u64; 2], Status> {
    if data.len() == len { Ok([le64(data, 0), le64(data, 8)]) } else { Err(Status::INVALID_DATA_LENGTH) }
}

pub(super) fn acquire(entry: &Entry, data: &[u8]) -> Result<scsi::Command, Status> {
    let action = match entry.dword(10) & 0x0f {
        0 => 0x01,
        1 => 0x04,
        2 => 0x05,
        _ => return Err(Status::INVALID_FIELD),
    };

    Ok(change(action, reservation_type(entry)?, keys(data, 16)?, false))
}

pub(super) fn release(entry: &Entry, data: &[u8]) -> Result<scsi::Command, Status> {
    // The command has one key, but Linux sends two.
    let [key, _] = keys(data, 8).or_else(|_| keys(data, 16))?;

    match entry.dword(10) & 0x0f {
        0 => Ok(change(0x02, reservation_type(entry)?, [key, 0], false)),
        1 => Ok(change(0x03, 0, [key, 0], false)),
        _ => Err(Status::INVALID_FIELD),
    }
}

impl State {
    pub fn parse(persists: bool, status: &[u8]) -> State {
        let mut registrations = Vec::new();
        let mut rest = status.get(8..).unwrap_or_default();

        while let Some(Ok((TransportId::Port(port), len))) = rest.get(24..).map(TransportId::parse) {
            let holds = (rest[12] & 1 != 0).then_some(rest[13] & 0x0f);
            registrations.push(Registration { port, key: u64::from_be_bytes(field(rest, 0)), holds });
            rest = &rest[24 + len..];
        }

        State { generation: u32::from_be_bytes(field(status, 0)), persists, registrations }
    }

    pub fn register(
        &self,
        entry: &Entry,
        keys: [u64; 2],
        controller: &Controller,
    ) -> Result<scsi::Command, Status> {
        let [current, new] = keys;
        let own = controller.registrant();
        let registered = self.registrations.iter().find(|other| other.port == own).map(|own| own.key);
        let ignores_key = entry.dword(10) & IGNORE_EXISTING_KEY != 0;
        let proved =
            registered.filter(|key| ignores_key || *key == current).ok_or(Status::RESERVATION_CONFLICT);

        let persists = match entry.dword(10) >> 30 {
            0 => self.persists,
            1 => return Err(Status::INVALID_FIELD),
            setting => setting == 3,
        };
        let keys = match entry.dword(10) & 7 {
            0 if new == 0 => return Err(Status::INVALID_FIELD),
            0 if registered.is_some_and(|key| key != new) => return Err(Status::RESERVATION_CONFLICT),
            0 => [registered.unwrap_or(0), new],
            1 => [proved?, 0],
            // Linux unregisters by replacing the key with 0, which also unregisters in SCSI.
            2 => [proved?, new],
            _ => return Err(Status::INVALID_FIELD),
        };

        Ok(change(0x00, 0, keys, persists))
    }

    /// The extended data structure of Reservation Report.
    pub fn report(&self, controller: &Controller) -> Vec<u8> {
        let own = controller.registrant();
        let held = self.registrations.iter().find_map(|registration| registration.holds);
        let kind = TYPES.iter().position(|kind| Some(*kind) == held).map_or(0, |at| at as u8 + 1);

        let mut page = Page::new(REPORT_ENTRY_BYTES * (1 + self.registrations.len()));
        page.set(0, self.generation.to_le_bytes())
            .set(4, [kind])
            .set(5, (self.registrations.len() as u16).to_le_bytes())
            .set(9, [u8::from(self.persists)]);

        for (number, Registration { port, key, holds }) in (1..).zip(&self.registrations) {
            let at = number * REPORT_ENTRY_BYTES;

            // A registrant belongs to no particular controller.
            page.set(at, if *port == own { controller.id } else { u16::MAX }.to_le_bytes())
                .set(at + 2, [u8::from(holds.is_some())])
                .set(at + 8, key.to_le_bytes())
                .set(at + 16, Controller::host_id_of(port).unwrap_or_default());
        }

        page.0
    }
}
