//! Fuzzes the target's state files, which may come from another release or have been edited. Each must be rejected or must
//! round-trip.

use base::stored;
use block::{BlockDevice, MemoryDevice};
use target_config::admission::AdmissionTable;
use target_config::fake_backend::FakeBackend;
use target_config::{ControlState, SavedState, StateDelta};
use target_core::scsi::{LogicalUnit, LuConfig};

use crate::FuzzTarget;

/// The input is the text of a file, optionally followed by a zero byte and the text of a delta to apply.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "target-state",
    description: "the target's saved state, fenced nodes and reservations",
    input_bytes_max: 8192,
    run,
};

fn run(input: &[u8]) {
    let mut texts = input.splitn(2, |&b| b == 0);
    let text = texts.next().unwrap_or_default();
    let change = texts.next();

    if let Ok(mut state) = stored::from_bytes::<SavedState>(text) {
        if let Some(Ok(change)) = change.map(stored::from_bytes::<StateDelta>) {
            change.apply(&mut state);
        }
        restore(&state);
    }

    if let Ok(table) = AdmissionTable::from_bytes(text) {
        assert_eq!(AdmissionTable::from_bytes(&table.to_bytes()).as_ref(), Ok(&table));
    }

    let unit = new_logical_unit();
    if unit.restore(text).is_ok() {
        let persisted = unit.durable_state();
        let again = self::new_logical_unit();
        let restored = again.restore(&persisted);
        assert!(restored.is_ok(), "{restored:?}: {}", String::from_utf8_lossy(&persisted));
        assert_eq!(again.durable_state(), persisted);
    }
}

fn new_logical_unit() -> std::sync::Arc<LogicalUnit> {
    let device = MemoryDevice::new(1 << 20, 512);
    LogicalUnit::new(LuConfig::default(), device.geometry(), device.features())
}

fn restore(state: &SavedState) {
    let mut control = ControlState::new([7; 16]);
    let mut backend = FakeBackend::default();
    if control.restore(state, &mut backend).is_err() {
        return;
    }

    let saved = control.saved();
    let mut control = ControlState::new([7; 16]);
    let mut backend = FakeBackend::default();
    let restored = control.restore(&saved, &mut backend);

    assert!(restored.is_ok(), "{restored:?}: {saved:?}");
    assert_eq!(control.saved(), saved);
}
