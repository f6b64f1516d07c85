//! What the kernel's requests do not say of who asks.

use std::fs::read_to_string;

/// Capabilities, by their bits: to give files away, and to do what their owners may.
pub const CHOWN: u32 = 0;
pub const FOWNER: u32 = 3;

/// What /proc says of a thread; nothing where it is gone, or in no namespace of the daemon's.
fn about(pid: u32, key: &str) -> String {
    let status = read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim().to_owned()
}

fn has_bit(pid: u32, key: &str, bit: u32) -> bool {
    u64::from_str_radix(&about(pid, key), 16).is_ok_and(|bits| bits >> bit & 1 == 1)
}

/// Whether it has that group beside its first one.
pub fn is_member(pid: u32, gid: u32) -> bool {
    about(pid, "Groups:").split_whitespace().any(|group| group.parse() == Ok(gid))
}

/// Whether a signal has come that ends it: each of these shows as SIGKILL.
pub fn is_killed(pid: u32) -> bool {
    has_bit(pid, "SigPnd:", libc::SIGKILL as u32 - 1)
}

/// Whether it has a capability for the files of a user: that one is known in its user namespace.
pub fn is_capable(pid: u32, capability: u32, uid: u32) -> bool {
    has_bit(pid, "CapEff:", capability)
        && is_mapped(&read_to_string(format!("/proc/{pid}/uid_map")).unwrap_or_default(), uid)
}

fn is_mapped(map: &str, uid: u32) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&uid.into()))
    })
}

#[test]
fn root_of_a_container_has_no_say_in_the_files_of_others() {
    let map = "         0       1000          1\n         1     100000      65536\n";
    assert_eq!(
        [0, 1000, 1001, 165_535, 165_536].map(|uid| is_mapped(map, uid)),
        [false, true, false, true, false]
    );
    assert!(is_mapped("0 0 4294967295\n", 7));
}
