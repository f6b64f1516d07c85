//! The bpf(2) commands that only the benchmark needs.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd};

use lvs_paths::bpf::asm::Insn;
use lvs_paths::bpf::sys::{Map, Program, ProgramType};

const MAP_UPDATE_ELEM: u32 = 2;
const PROG_LOAD: u32 = 5;
const PROG_TEST_RUN: u32 = 10;
const ATTACH_XDP_DEVMAP: u32 = 33;

/// `union bpf_attr`
struct BpfAttr([u8; 128]);

impl BpfAttr {
    fn new(first: u32) -> BpfAttr {
        BpfAttr([0; 128]).number(0, first)
    }

    fn number(mut self, at: usize, value: u32) -> BpfAttr {
        self.0[at..at + 4].copy_from_slice(&value.to_ne_bytes());
        self
    }

    fn pointer<T>(mut self, at: usize, pointer: *const T) -> BpfAttr {
        self.0[at..at + 8].copy_from_slice(&(pointer.expose_provenance() as u64).to_ne_bytes());
        self
    }

    /// # Safety
    ///
    /// Each pointer in the attributes must be valid for as many bytes as `command` reads through it.
    unsafe fn call(&mut self, command: u32) -> io::Result<i32> {
        // SAFETY: the attributes are valid for this size. The caller guarantees the memory that they point to.
        let result = unsafe { libc::syscall(libc::SYS_bpf, command, self.0.as_mut_ptr(), self.0.len()) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result as i32) }
    }
}

/// Loads a program that runs on frames leaving through an entry of a device map.
pub fn load_devmap_program(code: &[Insn]) -> io::Result<OwnedFd> {
    let attr = BpfAttr::new(ProgramType::Xdp as u32).number(4, code.len() as u32).pointer(8, code.as_ptr());
    let mut attr = attr.pointer(16, c"Apache-2.0".as_ptr()).number(68, ATTACH_XDP_DEVMAP);
    // SAFETY: the code has the stated length, and the licence is NUL-terminated. The result is a new descriptor.
    unsafe { attr.call(PROG_LOAD).map(|fd| OwnedFd::from_raw_fd(fd)) }
}

/// Sets an entry of a device map or program map.
pub fn set_map_entry(map: &Map, index: u32, value: &[u32]) -> io::Result<()> {
    if (map.definition().key_bytes, map.definition().value_bytes as usize) != (4, size_of_val(value)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    let mut attr = BpfAttr::new(map.fd() as u32).pointer(8, &raw const index).pointer(16, value.as_ptr());

    // SAFETY: key and value have the map's sizes.
    unsafe { attr.call(MAP_UPDATE_ELEM) }.map(drop)
}

/// Test-runs an XDP program `repeat` times on a frame, as if `link` had received it. The frame is not transmitted. Returns the
/// last verdict and the time per run in ns.
pub fn test_run(program: &Program, link: u32, frame: &[u8], repeat: u32) -> io::Result<[u32; 2]> {
    let xdp_md = [0, frame.len() as u32, 0, link, 0, 0];
    let attr = BpfAttr::new(program.fd() as u32).number(8, frame.len() as u32).pointer(16, frame.as_ptr());
    let mut attr =
        attr.number(32, repeat).number(40, size_of_val(&xdp_md) as u32).pointer(48, xdp_md.as_ptr());

    // SAFETY: the frame and the context have the stated lengths.
    unsafe { attr.call(PROG_TEST_RUN)? };
    Ok([4, 36].map(|at| u32::from_ne_bytes(attr.0.as_chunks().0[at / 4])))
}
