//! An assembler for BPF instructions (RFC 9669), with blocks, conditions and named memory operands.
//!
//! This example rewrites each frame's destination and forwards it:
//!
//! ```text
//! let mut a = Asm::new();
//! a.set(R2, R1.u32(0)).set(R3, R1.u32(4));
//! a.set(R4, R2).add(R4, 14).when(R4.gt(R3), |a| a.exit(XDP_PASS));
//! a.set(R2.u32(0), 0x0202_0202).set(R2.u16(4), 0x0202);
//! a.set(R1, link).set(R2, 0).call(BpfHelper::Redirect).exit(R0);
//! Program::load(ProgramType::Xdp, "forward", &a.finish()?)
//! ```
//!
//! R0 is the assembler's scratch register. Any operation that needs a temporary (a memory-to-memory move, a comparison with
//! memory) clobbers it.

use std::io;
use std::marker::PhantomData;

pub use crate::bpf::bytecode::{Bytecode, Insn};
use crate::bpf::sys::Map;

/// A register. Calls take arguments in R1 to R5 and clobber them, return their result in R0, and preserve R6 to R9.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reg(u8);

macro_rules! registers {
    ($($name:ident $number:literal)*) => { $(#[doc = "See [`Reg`]."] pub const $name: Reg = Reg($number);)* };
}
registers!(R0 0 R1 1 R2 2 R3 3 R4 4 R5 5 R6 6 R7 7 R8 8 R9 9 STACK 10);

/// A `T` in memory, at an offset from the address in a register.
#[derive(Debug)]
pub struct MemOperand<T> {
    base: Reg,
    offset: i16,
    of: PhantomData<T>,
}

impl<T> Clone for MemOperand<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for MemOperand<T> {}

impl<T> MemOperand<T> {
    /// The offset in bytes.
    pub const fn offset(self) -> usize {
        self.offset as usize
    }

    /// The `U` that starts `offset` bytes into this value.
    pub const fn field_at<U>(self, offset: usize) -> MemOperand<U> {
        MemOperand { base: self.base, offset: self.offset + offset as i16, of: PhantomData }
    }
}

impl<T, const N: usize> MemOperand<[T; N]> {
    /// Element `n` of the array.
    pub const fn nth(self, n: usize) -> MemOperand<T> {
        assert!(n < N);
        self.field_at(n * size_of::<T>())
    }
}

/// Declares a struct shared by the daemon and the program, and an accessor on its [`MemOperand`] for each field.
macro_rules! record {
    ($($(#[$about:meta])* struct $name:ident { $($(#[$doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, zerocopy::FromBytes, zerocopy::IntoBytes, zerocopy::Immutable)]
        #[repr(C)]
        pub(crate) struct $name { $($(#[$doc])* pub $field: $type,)* }

        #[allow(dead_code, reason = "only the daemon uses some fields")]
        impl $crate::bpf::asm::MemOperand<$name> {$(
            pub(crate) const fn $field(self) -> $crate::bpf::asm::MemOperand<$type> {
                self.field_at(std::mem::offset_of!($name, $field))
            }
        )*}
    )*};
}
pub(crate) use record;

impl Reg {
    /// The `T` that the register points to.
    pub const fn to<T>(self) -> MemOperand<T> {
        self.at(0)
    }

    /// The `T` at `offset` bytes from the address in the register.
    pub const fn at<T>(self, offset: i16) -> MemOperand<T> {
        MemOperand { base: self, offset, of: PhantomData }
    }

    /// [`Self::at`] for a `u8`.
    pub const fn u8(self, offset: i16) -> MemOperand<u8> {
        self.at(offset)
    }

    /// [`Self::at`] for a `u16`.
    pub const fn u16(self, offset: i16) -> MemOperand<u16> {
        self.at(offset)
    }

    /// [`Self::at`] for a `u32`.
    pub const fn u32(self, offset: i16) -> MemOperand<u32> {
        self.at(offset)
    }

    /// [`Self::at`] for a `u64`.
    pub const fn u64(self, offset: i16) -> MemOperand<u64> {
        self.at(offset)
    }
}

/// An operand that an instruction reads or writes.
#[derive(Clone, Copy, Debug)]
pub enum OperandValue {
    /// All 64 bits of a register.
    Reg(Reg),
    /// A sign-extended immediate.
    Number(i32),
    /// An unsigned value in memory: base register, offset and size in bytes.
    Memory(Reg, i16, usize),
}

/// A type that converts to an [`OperandValue`]. All comparisons are unsigned.
pub trait Operand: Sized {
    /// Converts the operand.
    fn value(self) -> OperandValue;
    /// `==`
    fn is(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0x10, self.value(), other.value())
    }
    /// `!=`
    fn not(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0x50, self.value(), other.value())
    }
    /// `>`
    fn gt(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0x20, self.value(), other.value())
    }
    /// `>=`
    fn ge(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0x30, self.value(), other.value())
    }
    /// `<`
    fn lt(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0xa0, self.value(), other.value())
    }
    /// `<=`
    fn le(self, other: impl Operand) -> JumpCondition {
        JumpCondition(0xb0, self.value(), other.value())
    }
    /// True if any of `bits` is set.
    fn has(self, bits: impl Operand) -> JumpCondition {
        JumpCondition(JSET, self.value(), bits.value())
    }
    /// True if none of `bits` is set.
    fn has_no_bits(self, bits: impl Operand) -> JumpCondition {
        JumpCondition(JNSET, self.value(), bits.value())
    }
}

impl Operand for OperandValue {
    fn value(self) -> OperandValue {
        self
    }
}

impl Operand for Reg {
    fn value(self) -> OperandValue {
        OperandValue::Reg(self)
    }
}

macro_rules! numbers {
    ($($type:ty)*) => {$(
        impl Operand for $type {
            #[allow(clippy::cast_lossless, clippy::unnecessary_cast)]
            fn value(self) -> OperandValue {
                OperandValue::Number(self as i32)
            }
        }

        impl Operand for MemOperand<$type> {
            fn value(self) -> OperandValue {
                OperandValue::Memory(self.base, self.offset, size_of::<$type>())
            }
        }
    )*};
}
numbers!(u8 u16 u32 u64 i32 usize);

const JSET: u8 = 0x40;
/// A pseudo opcode for the opposite of `JSET`. It is emitted as a `JSET` that skips an unconditional jump.
const JNSET: u8 = 0xff;

/// The condition of a jump: its opcode and two operands.
#[derive(Clone, Copy, Debug)]
pub struct JumpCondition(u8, OperandValue, OperandValue);

impl JumpCondition {
    fn opposite(self) -> JumpCondition {
        let pairs = [(0x10, 0x50), (0x20, 0xb0), (0x30, 0xa0), (JSET, JNSET)];
        let other =
            pairs.iter().find_map(|&(a, b)| (self.0 == a).then_some(b).or((self.0 == b).then_some(a)));
        JumpCondition(other.unwrap_or(self.0), self.1, self.2)
    }
}

/// A position in the code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Label(usize);

/// Kernel helper functions that a program under any licence may call.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "documented in bpf-helpers(7)")]
pub enum BpfHelper {
    MapLookup = 1,
    MapUpdate = 2,
    MapDelete = 3,
    Now = 5,
    Random = 7,
    Processor = 8,
    L4CsumReplace = 11,
    TailCall = 12,
    Redirect = 23,
    SkbChangeTail = 38,
    SkbPullData = 39,
    XdpAdjustHead = 44,
    SkbAdjustRoom = 50,
    RedirectMap = 51,
    XdpAdjustTail = 65,
    RingOutput = 130,
    CoarseNow = 160,
}

/// A program under construction.
#[derive(Debug, Default)]
pub struct Asm {
    code: Vec<Insn>,
    labels: Vec<Option<usize>>,
    is_used: Vec<bool>,
    /// Instructions that refer to labels.
    uses: Vec<(usize, Label)>,
    /// For each function: its name, its first instruction, and the sizes of the objects that its arguments point to.
    functions: Vec<(&'static str, usize, Vec<usize>)>,
    /// The next instruction is unreachable. The verifier rejects unreachable code, so it is omitted.
    is_dead: bool,
    error: Option<&'static str>,
}

const LDX: u8 = 0x61;
const ST: u8 = 0x62;
const STX: u8 = 0x63;
const ATOMIC: u8 = 0xc3;
const ALU32: u8 = 0x04;
const ALU: u8 = 0x07;
const JUMP: u8 = 0x05;
const LD_IMM64: u8 = 0x18;
const CALL: u8 = 0x85;
const FROM_REGISTER: u8 = 0x08;
const MOVE: u8 = 0xb0;

fn size(bytes: usize) -> u8 {
    match bytes {
        1 => 0x10,
        2 => 0x08,
        4 => 0x00,
        _ => 0x18,
    }
}

macro_rules! arithmetic {
    ($($name:ident $class:ident $code:literal $about:literal,)*) => {$(
        #[doc = $about]
        pub fn $name(&mut self, to: impl Operand, with: impl Operand) -> &mut Asm {
            self.emit_alu($class | $code, to.value(), with.value())
        }
    )*};
}

#[allow(clippy::should_implement_trait)]
impl Asm {
    /// Creates an empty program.
    pub fn new() -> Asm {
        Asm::default()
    }

    fn emit(&mut self, code: u8, to: Reg, from: Reg, offset: i16, immediate: i32) -> &mut Asm {
        let registers = if cfg!(target_endian = "little") { from.0 << 4 | to.0 } else { to.0 << 4 | from.0 };
        if !self.is_dead {
            self.code.push(Insn { code, registers, offset, immediate });
        }
        self
    }

    fn record_error(&mut self, reason: &'static str) -> &mut Asm {
        self.error.get_or_insert(reason);
        self
    }

    /// Returns `value` as a register or an immediate. A memory operand is loaded into R0, in which case `other` must not use R0.
    fn direct(&mut self, value: OperandValue, other: OperandValue) -> OperandValue {
        let OperandValue::Memory(..) = value else { return value };
        if matches!(other, OperandValue::Reg(R0) | OperandValue::Memory(R0, ..)) {
            self.record_error("R0 is both an operand and the scratch register");
        }

        self.set(R0, value);
        OperandValue::Reg(R0)
    }

    /// `to = from`
    pub fn set(&mut self, to: impl Operand, from: impl Operand) -> &mut Asm {
        match (to.value(), from.value()) {
            (OperandValue::Reg(to), OperandValue::Memory(base, at, bytes)) => {
                self.emit(LDX | size(bytes), to, base, at, 0)
            }
            (to @ OperandValue::Reg(_), from) => self.emit_alu(ALU | MOVE, to, from),
            (OperandValue::Memory(base, at, bytes), OperandValue::Reg(from)) => {
                self.emit(STX | size(bytes), base, from, at, 0)
            }
            (OperandValue::Memory(base, at, bytes), OperandValue::Number(n)) => {
                self.emit(ST | size(bytes), base, R0, at, n)
            }
            (to @ OperandValue::Memory(..), from) => {
                let from = self.direct(from, to);
                self.set(to, from)
            }
            (OperandValue::Number(_), _) => self.record_error("cannot assign to an immediate"),
        }
    }

    fn emit_alu(&mut self, code: u8, to: OperandValue, with: OperandValue) -> &mut Asm {
        match (to, with) {
            (OperandValue::Reg(to), OperandValue::Reg(with)) => {
                self.emit(code | FROM_REGISTER, to, with, 0, 0)
            }
            (OperandValue::Reg(to), OperandValue::Number(n)) => self.emit(code, to, R0, 0, n),
            (OperandValue::Reg(_), _) => {
                let with = self.direct(with, to);
                self.emit_alu(code, to, with)
            }
            (OperandValue::Memory(base, ..), _) if base != R0 => {
                let scratch = self.direct(to, with);
                self.emit_alu(code, scratch, with).set(to, scratch)
            }
            _ => self.record_error("invalid destination operand"),
        }
    }

    arithmetic! {
        add ALU 0x00 "`to += with`",
        sub ALU 0x10 "`to -= with`",
        mul ALU 0x20 "`to *= with`",
        div ALU 0x30 "`to /= with`",
        or ALU 0x40 "`to |= with`",
        and ALU 0x50 "`to &= with`",
        shl ALU 0x60 "`to <<= with`",
        shr ALU 0x70 "`to >>= with`",
        rem ALU 0x90 "`to %= with`",
        xor ALU 0xa0 "`to ^= with`",
        add32 ALU32 0x00 "`to += with`, in 32 bits",
        sub32 ALU32 0x10 "`to -= with`, in 32 bits",
        mul32 ALU32 0x20 "`to *= with`, in 32 bits",
        shl32 ALU32 0x60 "`to <<= with`, in 32 bits",
        xor32 ALU32 0xa0 "`to ^= with`, in 32 bits",
        set32 ALU32 0xb0 "`to = with`, in 32 bits",
    }

    /// Converts the low `bits` bits between host and network byte order.
    pub fn swap(&mut self, register: Reg, bits: i32) -> &mut Asm {
        self.emit(ALU32 | 0xd0 | FROM_REGISTER, register, R0, 0, bits)
    }

    /// `to = number`
    pub fn wide(&mut self, to: Reg, number: u64) -> &mut Asm {
        self.emit(LD_IMM64, to, R0, 0, number as i32).emit(0, R0, R0, 0, (number >> 32) as i32)
    }

    /// `to = map`, as an argument for a helper.
    pub fn map(&mut self, to: Reg, map: &Map) -> &mut Asm {
        self.emit(LD_IMM64, to, R1, 0, map.fd()).emit(0, R0, R0, 0, 0)
    }

    /// Points `to` at `offset` in the value of a single-element array.
    pub fn map_value_pointer(&mut self, to: Reg, map: &Map, offset: usize) -> &mut Asm {
        self.emit(LD_IMM64, to, R2, 0, map.fd()).emit(0, R0, R0, 0, offset as i32)
    }

    /// `to = &operand`
    pub fn point<T>(&mut self, to: Reg, operand: MemOperand<T>) -> &mut Asm {
        if to != operand.base {
            self.set(to, operand.base);
        }
        if operand.offset == 0 { self } else { self.add(to, i32::from(operand.offset)) }
    }

    /// Splits the first `bytes` bytes of a `T` into the largest possible aligned pieces.
    fn pieces<T>(operand: MemOperand<T>, bytes: usize) -> impl Iterator<Item = OperandValue> {
        let each = align_of::<T>().min(8);
        (0..bytes as i16)
            .step_by(each)
            .map(move |at| OperandValue::Memory(operand.base, operand.offset + at, each))
    }

    /// `to = from`, piece by piece.
    pub fn copy<T>(&mut self, to: MemOperand<T>, from: MemOperand<T>) -> &mut Asm {
        self.copy_first(to, from, size_of::<T>())
    }

    /// Copies the first `bytes` bytes of `from` to `to`.
    pub fn copy_first<T>(&mut self, to: MemOperand<T>, from: MemOperand<T>, bytes: usize) -> &mut Asm {
        Asm::pieces(to, bytes).zip(Asm::pieces(from, bytes)).fold(self, |a, (to, from)| a.set(to, from))
    }

    /// Jumps to `label` unless the first `bytes` bytes of `one` and `other` are equal. Clobbers R5.
    pub fn jump_unless_equal<T>(
        &mut self,
        one: MemOperand<T>,
        other: MemOperand<T>,
        bytes: usize,
        label: Label,
    ) -> &mut Asm {
        let pairs = Asm::pieces(one, bytes).zip(Asm::pieces(other, bytes));
        pairs.fold(self, |a, (one, other)| a.set(R5, one).jump_if(R5.not(other), label))
    }

    /// Fills `operand` with zeros.
    pub fn clear<T>(&mut self, operand: MemOperand<T>) -> &mut Asm {
        Asm::pieces(operand, size_of::<T>()).fold(self, |a, piece| a.set(piece, 0))
    }

    fn atomic<T>(&mut self, operation: i32, operand: MemOperand<T>, with: Reg) -> &mut Asm {
        self.emit(ATOMIC | size(size_of::<T>()), operand.base, with, operand.offset, operation)
    }

    /// Atomic `operand += with`.
    pub fn atomic_add<T>(&mut self, operand: MemOperand<T>, with: impl Operand) -> &mut Asm {
        match with.value() {
            OperandValue::Reg(with) => self.atomic(0, operand, with),
            _ if operand.base == R0 => self.record_error("R0 is both an operand and the scratch register"),
            with => self.set(R0, with).atomic(0, operand, R0),
        }
    }

    /// Atomic `operand += with`. `with` receives the old value.
    pub fn fetch_add<T>(&mut self, operand: MemOperand<T>, with: Reg) -> &mut Asm {
        self.atomic(0x01, operand, with)
    }

    /// Atomically sets `operand = new` if `operand` equals R0. R0 receives the old value.
    pub fn compare_exchange<T>(&mut self, operand: MemOperand<T>, new: Reg) -> &mut Asm {
        self.atomic(0xf1, operand, new)
    }

    /// Calls a kernel helper.
    pub fn call(&mut self, helper: BpfHelper) -> &mut Asm {
        self.emit(CALL, R0, R0, 0, helper as i32)
    }

    fn record_label_use(&mut self, label: Label) -> &mut Asm {
        if !self.is_dead {
            self.uses.push((self.code.len(), label));
            self.is_used[label.0] = true;
        }
        self
    }

    /// Calls a [`Self::function`].
    pub fn run(&mut self, function: Label) -> &mut Asm {
        self.record_label_use(function).emit(CALL, R0, R1, 0, 0)
    }

    /// Returns `value`.
    pub fn exit(&mut self, value: impl Operand) -> &mut Asm {
        match value.value() {
            OperandValue::Reg(R0) => {}
            value => drop(self.set(R0, value)),
        }

        self.emit(JUMP | 0x90, R0, R0, 0, 0).is_dead = true;
        self
    }

    /// Creates a label, to be placed later.
    pub fn label(&mut self) -> Label {
        self.labels.push(None);
        self.is_used.push(false);
        Label(self.labels.len() - 1)
    }

    /// Binds `label` to the current position.
    pub fn bind_label(&mut self, label: Label) -> &mut Asm {
        self.is_dead &= !self.is_used[label.0];
        self.labels[label.0] = (!self.is_dead).then_some(self.code.len());
        self
    }

    /// Defines a function with its own registers and stack. The function takes one or two pointers, which `body` finds in R6 and R7.
    /// `bytes` lists the sizes of the objects that they point to.
    ///
    /// The verifier checks the function once for all callers. The function must be emitted after its callers, and is omitted if
    /// it has none.
    pub fn function(
        &mut self,
        name: &'static str,
        label: Label,
        bytes: &[usize],
        body: impl FnOnce(&mut Asm) -> &mut Asm,
    ) -> &mut Asm {
        if !self.is_dead {
            self.record_error("code falls through into a function");
        }

        if !self.bind_label(label).is_dead {
            self.functions.push((name, self.code.len(), bytes.to_vec()));
        }

        for (from, to) in [(R1, R6), (R2, R7)].into_iter().take(bytes.len()) {
            self.when(from.is(0), |a| a.exit(0)).set(to, from);
        }
        body(self)
    }

    /// Jumps to `label`.
    pub fn goto(&mut self, label: Label) -> &mut Asm {
        self.record_label_use(label).emit(JUMP, R0, R0, 0, 0).is_dead = true;
        self
    }

    /// Jumps to `label` if `test` is true.
    pub fn jump_if(&mut self, test: JumpCondition, label: Label) -> &mut Asm {
        let JumpCondition(code, left, right) = test;
        if code == JNSET {
            return self.when(test, |a| a.goto(label));
        }

        let left = self.direct(left, right);
        match (left, self.direct(right, left)) {
            (OperandValue::Reg(left), OperandValue::Reg(right)) => {
                self.record_label_use(label).emit(JUMP | code | FROM_REGISTER, left, right, 0, 0)
            }
            (OperandValue::Reg(left), OperandValue::Number(n)) => {
                self.record_label_use(label).emit(JUMP | code, left, R0, 0, n)
            }
            _ => self.record_error("the left operand of a comparison is an immediate"),
        }
    }

    /// Emits a block. The body receives a label for the end of the block.
    pub fn block(&mut self, body: impl FnOnce(&mut Asm, Label) -> &mut Asm) -> &mut Asm {
        let end = self.label();
        body(self, end).bind_label(end)
    }

    /// `if`
    pub fn when(&mut self, test: JumpCondition, then: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        self.all(&[test], then)
    }

    /// `if` with `&&`
    pub fn all(&mut self, tests: &[JumpCondition], then: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        self.block(|a, end| then(tests.iter().fold(a, |a, test| a.jump_if(test.opposite(), end))))
    }

    /// `if` with `else`
    pub fn either(
        &mut self,
        test: JumpCondition,
        then: impl FnOnce(&mut Asm) -> &mut Asm,
        otherwise: impl FnOnce(&mut Asm) -> &mut Asm,
    ) -> &mut Asm {
        self.block(|a, end| otherwise(a.when(test, |a| then(a).goto(end))))
    }

    /// `loop`; the body gets the labels of `continue` and `break`.
    pub fn emit_loop(&mut self, body: impl FnOnce(&mut Asm, Label, Label) -> &mut Asm) -> &mut Asm {
        let again = self.label();
        self.bind_label(again).block(|a, end| body(a, again, end).goto(again))
    }

    /// Emits `part` within a chain of method calls.
    pub fn with(&mut self, part: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        part(self)
    }

    /// Emits `part` for each of `items`.
    pub fn each<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        mut part: impl FnMut(&mut Asm, T) -> &mut Asm,
    ) -> &mut Asm {
        for item in items {
            part(self, item);
        }
        self
    }

    /// `for counter in 0..count`. The body receives the `break` label and must not change `counter`.
    pub fn times(
        &mut self,
        counter: Reg,
        count: usize,
        body: impl FnOnce(&mut Asm, Label) -> &mut Asm,
    ) -> &mut Asm {
        self.set(counter, 0)
            .emit_loop(|a, _, end| body(a, end).add(counter, 1).jump_if(counter.ge(count), end))
    }

    /// Emits `part` only if `is_enabled`, to build variants of a program.
    pub fn only(&mut self, is_enabled: bool, part: impl FnOnce(&mut Asm) -> &mut Asm) -> &mut Asm {
        if is_enabled { part(self) } else { self }
    }

    /// Resolves the labels and returns the finished code.
    pub fn finish(mut self) -> io::Result<Bytecode> {
        let asm_error = |reason: &str| io::Error::other(format!("cannot assemble the BPF program: {reason}"));
        if let Some(reason) = self.error {
            return Err(asm_error(reason));
        }

        for (at, label) in self.uses {
            let target = self.labels[label.0].ok_or_else(|| asm_error("unbound label"))?;
            let distance = target as i32 - at as i32 - 1;

            match &mut self.code[at] {
                insn if insn.code == CALL => insn.immediate = distance,
                insn => {
                    insn.offset = distance.try_into().map_err(|_| asm_error("jump offset out of range"))?;
                }
            }
        }

        let (types, functions) = declare(&self.functions);
        Ok(Bytecode { insns: self.code, types, functions })
    }
}

/// Declares `int main()`, and `int name(struct {..} *it, ..)` for each function, in the format of the kernel's
/// Documentation/bpf/btf.rst.
fn declare(functions: &[(&str, usize, Vec<usize>)]) -> (Vec<u8>, Vec<[u32; 2]>) {
    let [int, pointer, record, function, prototype] = [1, 2, 4, 12, 13].map(|kind: u32| kind << 24);
    let mut names = b"\0int\0it\0".to_vec();
    let it = 5;
    let mut types = vec![1, int, 4, 32, 0, prototype, 1, it, function, 2];
    let mut starts = vec![[0, 3]];
    let mut last = 3;

    for (name, start, arguments) in functions {
        let mut declared = vec![0, prototype | arguments.len() as u32, 1];
        for bytes in arguments {
            types.extend([it, record, *bytes as u32, 0, pointer, last + 1]);
            last += 2;
            declared.extend([it, last]);
        }

        types.extend(declared);
        types.extend([names.len() as u32, function | 1, last + 1]);
        last += 2;
        names.extend(name.bytes().chain([0]));
        starts.push([*start as u32, last]);
    }

    let types_bytes = 4 * types.len() as u32;
    let words = [24, 0, types_bytes, types_bytes, names.len() as u32].into_iter().chain(types);
    let magic = 0xeb9f_u16.to_ne_bytes().into_iter().chain([1, 0]);
    (magic.chain(words.flat_map(u32::to_ne_bytes)).chain(names).collect(), starts)
}
