//! Reads a caller's signals, groups and capabilities from /proc, because FUSE requests omit them.

use gfs2_core::node::{Caller, Capability};
use gfs2_formats::ondisk::Dinode;
use linux::fuse::wire::Request;

/// The capability's number in linux/capability.h.
const CAP_SYS_ADMIN: u32 = 21;
/// The signals that terminate a process with a core dump unless it handles them.
const CORE_DUMP_SIGNALS: [i32; 10] = {
    use libc::*;
    [SIGQUIT, SIGILL, SIGTRAP, SIGABRT, SIGBUS, SIGFPE, SIGSEGV, SIGXCPU, SIGXFSZ, SIGSYS]
};

/// The thread that sent a request, and the credentials that the request carries.
#[derive(Clone, Copy, Debug)]
pub struct CallingProcess {
    uid: u32,
    gid: u32,
    pub pid: u32,
}

fn field<'a>(status: &'a str, key: &str) -> &'a str {
    status.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim()
}

fn hex_field(status: &str, key: &str) -> u64 {
    u64::from_str_radix(field(status, key), 16).unwrap_or(0)
}

fn is_mapped(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let numbers: Vec<u64> = line.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&id.into()))
    })
}

/// Whether a fatal signal is pending. Fatal signals that do not dump core all appear as SIGKILL.
fn has_fatal_signal(status: &str) -> bool {
    let mask = |key| hex_field(status, key);
    let unhandled =
        (mask("SigPnd:") | mask("ShdPnd:")) & !(mask("SigBlk:") | mask("SigIgn:") | mask("SigCgt:"));
    CORE_DUMP_SIGNALS.into_iter().chain([libc::SIGKILL]).any(|signal| unhandled >> (signal - 1) & 1 == 1)
}

impl CallingProcess {
    pub fn of(&Request { uid, gid, pid, .. }: &Request<'_>) -> CallingProcess {
        CallingProcess { uid, gid, pid }
    }

    /// Reads one of the thread's files in /proc. Returns an empty string if the thread has exited or is outside the daemon's
    /// namespace. The conversion is lossy because the thread's name may not be valid UTF-8.
    fn read(&self, name: &str) -> String {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{}/{name}", self.pid)).unwrap_or_default())
            .into_owned()
    }

    /// Whether the thread has received a fatal signal.
    pub fn is_killed(&self) -> bool {
        has_fatal_signal(&self.read("status"))
    }

    /// Whether the thread has a capability over `uid` and `gid`, both of which must be mapped in its user namespace.
    fn has_capability(&self, capability: u32, uid: u32, gid: u32) -> bool {
        hex_field(&self.read("status"), "CapEff:") >> capability & 1 == 1
            && is_mapped(&self.read("uid_map"), uid)
            && is_mapped(&self.read("gid_map"), gid)
    }

    /// Whether the thread has a capability in the initial user namespace. If /proc does not show the thread, only root qualifies.
    fn has_init_ns_capability(&self, capability: u32) -> bool {
        match self.read("status").as_str() {
            "" => self.uid == 0,
            status => {
                hex_field(status, "CapEff:") >> capability & 1 == 1
                    && self.read("uid_map").split_whitespace().eq(["0", "0", "4294967295"])
            }
        }
    }

    /// Whether the request carries other credentials than /proc shows. The kernel's NFS server uses those of its clients.
    fn has_foreign_credentials(&self, status: &str) -> bool {
        field(status, "Uid:").split_whitespace().nth(3).is_some_and(|fsuid| fsuid.parse() != Ok(self.uid))
    }

    /// Whether the caller may modify a file without clearing its set-ID bits.
    pub fn may_keep_set_id(&self) -> bool {
        self.has_init_ns_capability(Capability::Fsetid as u32)
            && !self.has_foreign_credentials(&self.read("status"))
    }

    pub fn is_admin(&self) -> bool {
        self.has_capability(CAP_SYS_ADMIN, 0, 0)
    }
}

impl Caller for CallingProcess {
    fn uid(&self) -> u32 {
        self.uid
    }

    fn is_member(&self, gid: u32) -> bool {
        gid == self.gid || {
            let status = self.read("status");
            // If /proc does not show the caller's groups, trust the kernel's own check.
            self.has_foreign_credentials(&status)
                || field(&status, "Groups:").split_whitespace().any(|group| group.parse() == Ok(gid))
        }
    }

    fn is_capable(&self, capability: Capability, inode: &Dinode) -> bool {
        if capability == Capability::LinuxImmutable {
            return self.has_init_ns_capability(capability as u32);
        }

        // For CAP_FOWNER, the kernel ignores the inode's group.
        let gid = if capability == Capability::Fowner { self.gid } else { inode.gid };
        self.has_capability(capability as u32, inode.uid, gid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_root_has_no_privilege_over_unmapped_uids() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert_eq!(
            [0, 1000, 1001, 165_535, 165_536].map(|uid| is_mapped(map, uid)),
            [false, true, false, true, false]
        );
        assert!(is_mapped("0 0 4294967295\n", 7));
    }

    #[test]
    fn only_unhandled_signals_count_as_fatal() {
        let all = [
            "SigPnd:\t100",
            "ShdPnd:\t4",
            "ShdPnd:\t4\nSigCgt:\t4",
            "SigPnd:\t20\nSigBlk:\t20",
            "ShdPnd:\t80000",
            "",
        ];
        assert_eq!(all.map(has_fatal_signal), [true, true, false, false, false, false]);
    }

    #[test]
    fn non_utf8_thread_name_is_tolerated() {
        rustix::thread::set_name(c"\xd1\x80\xd0").unwrap();
        let process =
            CallingProcess { uid: 0, gid: 0, pid: rustix::thread::gettid().as_raw_nonzero().get() as u32 };
        assert_eq!(field(&process.read("status"), "Pid:"), process.pid.to_string());
    }
}
