//! A program as the assembler produces it and the kernel loads it.

/// One instruction.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Insn {
    pub(crate) code: u8,
    pub(crate) registers: u8,
    pub(crate) offset: i16,
    pub(crate) immediate: i32,
}

/// A program for [`crate::bpf::sys::Program::load`].
#[derive(Debug)]
pub struct Bytecode {
    /// The program's instructions.
    pub insns: Vec<Insn>,
    /// BTF that declares the program's functions.
    pub(crate) types: Vec<u8>,
    /// The first instruction and the BTF type ID of each function.
    pub(crate) functions: Vec<[u32; 2]>,
}
