use proptest::prelude::*;
use zerocopy::IntoBytes;

use super::request::{HEADER_BYTES, InHeader};
use super::*;

const MKNOD: u32 = 8;
const RENAME2: u32 = 45;
const WRITE: u32 = 16;
const INIT: u32 = 26;
const BATCH_FORGET: u32 = 42;

/// Encodes a complete request.
fn request(opcode: u32, unique: u64, arguments: &[u8]) -> Vec<u8> {
    let len = (HEADER_BYTES + arguments.len()) as u32;
    let header =
        InHeader { len, opcode, unique, nodeid: ROOT, uid: 0, gid: 0, pid: 0, total_extlen: 0, padding: 0 };
    [header.as_bytes(), arguments].concat()
}

fn encode_u32s(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|w| w.to_ne_bytes()).collect()
}

fn operation(bytes: &[u8]) -> Operation<'_> {
    parse(bytes, bytes.len()).unwrap().operation
}

#[test]
fn write_payload_follows_header() {
    let arguments = [8192, 512].map(u64::to_ne_bytes).concat();
    let bytes = request(WRITE, 7, &[&[0; 8][..], &arguments, &[0; 16], &[9; 512]].concat());
    let head = parse(&bytes[..HEAD_BYTES], bytes.len()).unwrap();
    let range = Range { handle: 0, offset: 8192, len: 512, io_flags: 0, flags: 0 };

    assert_eq!((head.unique, head.operation), (7, Operation::Write(range)));
    assert!(is_write(&bytes) && !is_write(&request(INIT, 7, &[])) && !is_write(&[]));
    assert!(
        parse(&bytes[..HEAD_BYTES], bytes.len() - 1).is_err(),
        "the header's length must match the bytes received"
    );
}

#[test]
fn names_are_parsed_after_fixed_arguments() {
    let mknod = request(MKNOD, 1, &[&encode_u32s(&[0o100_644, 3, 0o22, 0])[..], b"file\0"].concat());
    let expected = Operation::Mknod { name: b"file", mode: 0o100_644, rdev: 3, umask: 0o22 };
    assert_eq!(operation(&mknod), expected);

    let rename = request(RENAME2, 1, &[&encode_u32s(&[9, 0, 1, 0])[..], b"a\0b\0"].concat());
    assert_eq!(operation(&rename), Operation::Rename { name: b"a", to: 9, new_name: b"b", flags: 1 });

    let unterminated = request(MKNOD, 1, &[&encode_u32s(&[0; 4])[..], b"file"].concat());
    assert!(parse(&unterminated, unterminated.len()).is_err());

    let batch_forget = request(BATCH_FORGET, 1, &encode_u32s(&[2, 0, 5, 0, 1, 0, 6, 0, 3, 0]));
    let Operation::BatchForget(nodes) = operation(&batch_forget) else { panic!("expected a batch forget") };
    assert_eq!(nodes.collect::<Vec<_>>(), [(5, 1), (6, 3)]);
}

#[test]
fn init_rejects_old_kernel_and_negotiates_features() {
    let offer = |bytes: &[u8]| match operation(&request(INIT, 2, bytes)) {
        Operation::Init(offer) => offer,
        other => panic!("{other:?}"),
    };

    assert!(offer(&encode_u32s(&[7, 27, 65536, u32::MAX, 0, 0])).negotiate(64, 0).is_none());
    assert!(offer(&encode_u32s(&[7, 36, 65536, 0, 0, 0])).negotiate(64, 0).is_none());

    let short = offer(&encode_u32s(&[7, 31, 65536, u32::MAX]));
    assert!(!short.resends() && short.negotiate(64, 0).is_some());

    let new = offer(&encode_u32s(&[7, 45, 65536, u32::MAX, u32::MAX, 0]));
    let reply = new.negotiate(64, feature::FLOCK_LOCKS).unwrap();
    assert!(new.resends() && reply.flags2 == 1 << 7 && reply.minor == init::MINOR);
    assert_eq!(reply.flags & (1 << 10 | 1 << 1), 1 << 10, "features that were not requested must stay off");
}

#[test]
fn syncfs_is_enabled_only_if_the_kernel_offers_it() {
    for (offered, enabled) in [(1 << 11, 1 << 11), (0, 0)] {
        let init = request(INIT, 2, &encode_u32s(&[7, 47, 65536, u32::MAX, offered, 0]));
        let Operation::Init(offer) = operation(&init) else { panic!("expected INIT") };
        assert_eq!(offer.negotiate(64, feature::SYNCFS).unwrap().flags2, enabled);
    }
    assert_eq!(operation(&request(50, 3, &[0; 8])), Operation::Syncfs);
}

#[test]
fn dirent_buffer_accepts_entries_until_full() {
    let mut dirents = DirentBuffer::new(72, false);
    let entry = Entry::default();
    assert!(dirents.push(b"a", 1, &entry) && dirents.push(b"12345678", 2, &entry));
    assert!(!dirents.push(b"b", 3, &entry));
    assert_eq!(dirents.bytes().len(), 32 + 32);
}

proptest! {
    #[test]
    fn arbitrary_bytes_do_not_panic_parser(bytes in proptest::collection::vec(any::<u8>(), 0..200), total in 0..4000usize) {
        let _ = parse(&bytes, total);
        let _ = parse(&bytes, bytes.len());
    }

    #[test]
    fn parsed_write_length_matches_received_bytes(
        opcode in 0..60u32,
        arguments in proptest::collection::vec(any::<u8>(), 0..200),
    ) {
        let bytes = request(opcode, 1, &arguments);
        if let Ok(Request { operation: Operation::Write(range), .. }) = parse(&bytes, bytes.len()) {
            prop_assert_eq!(range.len as usize + HEAD_BYTES, bytes.len());
        }
    }
}
