//! Fuzzes management requests: decoding them, applying them to the control state, and saving and restoring that state.

use target_config::fake_backend::FakeBackend;
use target_config::mgmt::{HEADER_BYTES, MgmtRequest, Mode, Op, RequestHeader};
use target_config::{ControlState, SavedState};

use crate::FuzzTarget;

/// The input is a sequence of requests. Each has a mode, operation, tid, LUN, flags (1 outgoing, 2 force, 4 names the driver, 8
/// controller device), payload length and payload. Mode 255 is followed by a complete raw header.
pub const TARGET: FuzzTarget = FuzzTarget {
    name: "mgmt",
    description: "tgtadm requests, and the daemon's saved state",
    input_bytes_max: 8192,
    run,
};

const INSTANCE: [u8; 16] = [7; 16];
const MODES: [Mode; 8] = [
    Mode::System,
    Mode::Target,
    Mode::Device,
    Mode::Portal,
    Mode::Lld,
    Mode::Session,
    Mode::Connection,
    Mode::Account,
];
const OPS: [Op; 9] =
    [Op::New, Op::Delete, Op::Show, Op::Bind, Op::Unbind, Op::Update, Op::Stats, Op::Start, Op::Stop];

fn run(input: &[u8]) {
    let mut control = ControlState::new(INSTANCE);
    let mut backend = FakeBackend::default();
    let mut rest = input;
    while let [mode, op, tid, lun, flags, len, tail @ ..] = rest {
        if *mode == 255 {
            let Some((header, after)) = rest[1..].split_first_chunk::<HEADER_BYTES>() else { return };
            rest = apply_raw_request(&mut control, &mut backend, header, after);
            continue;
        }

        let (payload, after) = tail.split_at(tail.len().min(usize::from(*len)));
        rest = after;

        let mut request = MgmtRequest::new(MODES[usize::from(mode % 8)], OPS[usize::from(op % 9)]);
        request.tid = if *tid == 255 { request.tid } else { i32::from(*tid) };
        request.lun = if *lun == 255 { request.lun } else { u64::from(*lun) };
        request.sid = u64::from(*lun);
        request.outgoing = flags & 1 != 0;
        request.force = flags & 2 != 0;

        if flags & 4 != 0 {
            request.lld = "iscsi".into();
        }

        if flags & 8 != 0 {
            request.device_type = 0x0c;
        }

        request.payload = String::from_utf8_lossy(payload).replace('\0', " ");
        let bytes = request.encode();
        let Some((header, text)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
            panic!("the encoded request has no header")
        };

        let decoded = RequestHeader::decode(header).and_then(|header| header.with_payload(text));
        assert_eq!(decoded.as_ref(), Ok(&request));

        apply(&mut control, &mut backend, &request);
    }

    assert_state_round_trips(&control);
}

fn apply_raw_request<'i>(
    control: &mut ControlState,
    backend: &mut FakeBackend,
    header: &[u8; HEADER_BYTES],
    rest: &'i [u8],
) -> &'i [u8] {
    let Ok(header) = RequestHeader::decode(header) else { return rest };
    let (payload, after) = rest.split_at(rest.len().min(header.payload_bytes()));
    if let Ok(request) = header.with_payload(payload) {
        apply(control, backend, &request);
    }
    after
}

fn apply(control: &mut ControlState, backend: &mut FakeBackend, request: &MgmtRequest) {
    let outcome = control.apply(request, backend);
    assert!(outcome.response.is_ok() || !outcome.changed, "a failed request changed the state");
}

/// Checks that the accepted state can be saved and restored unchanged.
fn assert_state_round_trips(control: &ControlState) {
    let state = control.saved();
    let bytes = base::stored::to_bytes(&state);
    let Ok(bytes) = bytes else { panic!("{bytes:?}") };
    let json = String::from_utf8_lossy(&bytes);
    let read = base::stored::from_bytes::<SavedState>(&bytes);
    let Ok(read) = read else { panic!("{read:?}: {json}") };
    let mut again = ControlState::new(INSTANCE);

    let mut backend = FakeBackend::default();
    let restored = again.restore(&read, &mut backend);
    assert!(restored.is_ok(), "{restored:?}: {json}");
    assert_eq!(again.saved(), state);
}
