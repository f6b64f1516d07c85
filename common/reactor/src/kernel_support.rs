//! Checks that the kernel's io_uring has everything that a ring uses. The version says too little, because distributions backport
//! features and remove others.

use std::io;
use std::sync::OnceLock;

use io_uring::{IoUring, Probe, opcode};

const OPERATIONS: [(u8, &str); 11] = [
    (opcode::Accept::CODE, "IORING_OP_ACCEPT"),
    (opcode::AsyncCancel::CODE, "IORING_OP_ASYNC_CANCEL"),
    (opcode::Connect::CODE, "IORING_OP_CONNECT"),
    (opcode::PollAdd::CODE, "IORING_OP_POLL_ADD"),
    (opcode::Read::CODE, "IORING_OP_READ"),
    (opcode::Readv::CODE, "IORING_OP_READV"),
    (opcode::Recv::CODE, "IORING_OP_RECV"),
    (opcode::RecvMsg::CODE, "IORING_OP_RECVMSG"),
    (opcode::SendMsg::CODE, "IORING_OP_SENDMSG"),
    (opcode::Write::CODE, "IORING_OP_WRITE"),
    (opcode::Writev::CODE, "IORING_OP_WRITEV"),
];

/// Fails with [`io::ErrorKind::Unsupported`] and the names of what is missing.
pub(crate) fn check(ring: &IoUring) -> io::Result<()> {
    static MISSING: OnceLock<Vec<&str>> = OnceLock::new();

    let missing = match MISSING.get() {
        Some(missing) => missing,
        None => {
            let found = probe(ring)?;
            MISSING.get_or_init(|| found)
        }
    };
    verdict(missing)
}

fn probe(ring: &IoUring) -> io::Result<Vec<&'static str>> {
    let mut operations = Probe::new();
    match ring.submitter().register_probe(&mut operations) {
        Err(e) if e.raw_os_error() == Some(libc::EINVAL) => return Ok(vec!["IORING_REGISTER_PROBE"]),
        result => result?,
    }

    let parameters = ring.params();
    let features = [
        // A lost completion would leak its request.
        (parameters.is_feature_nodrop(), "IORING_FEAT_NODROP"),
        // An idle socket must not occupy a kernel thread.
        (parameters.is_feature_fast_poll(), "IORING_FEAT_FAST_POLL"),
        // Waits need timeouts.
        (parameters.is_feature_ext_arg(), "IORING_FEAT_EXT_ARG"),
        // Blocking operations must run with the daemon's own files and signals.
        (parameters.is_feature_native_workers(), "IORING_FEAT_NATIVE_WORKERS"),
    ];

    let all =
        features.into_iter().chain(OPERATIONS.map(|(code, name)| (operations.is_supported(code), name)));
    Ok(all.filter(|(is_supported, _)| !is_supported).map(|(_, name)| name).collect())
}

fn verdict(missing: &[&str]) -> io::Result<()> {
    if missing.is_empty() {
        return Ok(());
    }

    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        format!("this kernel's io_uring lacks {}", missing.join(", ")),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_each_missing_feature() {
        assert_eq!(probe(&IoUring::new(2).unwrap()).unwrap(), [""; 0]);

        let error = verdict(&["IORING_FEAT_EXT_ARG", "IORING_OP_RECV"]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
        assert_eq!(error.to_string(), "this kernel's io_uring lacks IORING_FEAT_EXT_ARG, IORING_OP_RECV");
    }
}
