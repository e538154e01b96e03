//! An assembler for the subset of the BPF instruction set (RFC 9669) that this crate uses.

use vswitch_sys::bpf::{Instruction, load_map};

/// A BPF register. `R0` holds the result of a call. `R1` to `R5` hold the arguments and are clobbered by the call. `R10` is the
/// frame pointer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Register {
    R0,
    R1,
    R2,
    R3,
    R4,
    R5,
    R6,
    R7,
    R8,
    R9,
    R10,
}

/// Size of a memory access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Size {
    U8 = 0x10,
    U16 = 0x08,
    U32 = 0x00,
    U64 = 0x18,
}

/// Condition of a jump. Comparisons are unsigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Condition {
    Equal = 0x10,
    Greater = 0x20,
    NotEqual = 0x50,
    Less = 0xa0,
}

/// The second operand of an instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operand {
    Register(Register),
    Number(i32),
}

impl From<Register> for Operand {
    fn from(register: Register) -> Operand {
        Operand::Register(register)
    }
}

impl From<i32> for Operand {
    fn from(number: i32) -> Operand {
        Operand::Number(number)
    }
}

/// Builds a program from instructions and jump labels of type `L`.
#[derive(Debug)]
pub(crate) struct Assembler<L> {
    instructions: Vec<Instruction>,
    /// Positions of labels.
    labels: Vec<(L, usize)>,
    /// Positions of the jumps whose offsets are not resolved yet.
    jumps: Vec<(L, usize)>,
}

impl<L: Copy + PartialEq> Assembler<L> {
    pub(crate) fn new() -> Assembler<L> {
        Assembler { instructions: Vec::new(), labels: Vec::new(), jumps: Vec::new() }
    }

    fn push(&mut self, code: u8, registers: u8, offset: i16, immediate: i32) {
        self.instructions.push(Instruction { code, registers, offset, immediate });
    }

    /// Appends an instruction whose second operand is a register or a number.
    fn operate(&mut self, code: u8, first: Register, second: Operand) {
        const REGISTER: u8 = 0x08;
        match second {
            Operand::Register(second) => self.push(code | REGISTER, first as u8 | (second as u8) << 4, 0, 0),
            Operand::Number(number) => self.push(code, first as u8, 0, number),
        }
    }

    /// `to = from`.
    pub(crate) fn set(&mut self, to: Register, from: impl Into<Operand>) {
        self.operate(0xb7, to, from.into());
    }

    /// `to += by`.
    pub(crate) fn add(&mut self, to: Register, by: impl Into<Operand>) {
        self.operate(0x07, to, by.into());
    }

    /// `to -= by`.
    pub(crate) fn subtract(&mut self, to: Register, by: Register) {
        self.operate(0x17, to, Operand::Register(by));
    }

    /// `to &= by`.
    pub(crate) fn and(&mut self, to: Register, by: i32) {
        self.operate(0x57, to, Operand::Number(by));
    }

    /// `to |= by`.
    pub(crate) fn or(&mut self, to: Register, by: Register) {
        self.operate(0x47, to, Operand::Register(by));
    }

    /// Converts a 16-bit or 32-bit register value from network byte order to native byte order.
    pub(crate) fn swap_from_wire(&mut self, size: Size, number: Register) {
        self.push(0xdc, number as u8, 0, if size == Size::U16 { 16 } else { 32 });
    }

    /// Emits `*(base + offset) += by` as an atomic 64-bit addition.
    pub(crate) fn add_atomically(&mut self, base: Register, offset: i16, by: Register) {
        self.push(0xdb, base as u8 | (by as u8) << 4, offset, 0);
    }

    /// `to *= by`.
    pub(crate) fn multiply(&mut self, to: Register, by: i32) {
        self.operate(0x27, to, Operand::Number(by));
    }

    /// `to /= by`. The divisor must not be 0.
    pub(crate) fn divide(&mut self, to: Register, by: i32) {
        self.operate(0x37, to, Operand::Number(by));
    }

    /// `to %= by`. The divisor must not be 0.
    pub(crate) fn remainder(&mut self, to: Register, by: i32) {
        self.operate(0x97, to, Operand::Number(by));
    }

    /// `to = *(base + offset)`.
    pub(crate) fn load(&mut self, size: Size, to: Register, base: Register, offset: i16) {
        self.push(0x61 | size as u8, to as u8 | (base as u8) << 4, offset, 0);
    }

    /// `*(base + offset) = from`.
    pub(crate) fn store(&mut self, size: Size, base: Register, offset: i16, from: Register) {
        self.push(0x63 | size as u8, base as u8 | (from as u8) << 4, offset, 0);
    }

    /// Loads a reference to a map into `to`. `position` is the map's index in the program's list of maps.
    pub(crate) fn load_map(&mut self, to: Register, position: i32) {
        self.instructions.extend(load_map(to as u8, position));
    }

    /// Calls a BPF helper by its number in `enum bpf_func_id`: `R0 = function(R1, ...)`.
    pub(crate) fn call(&mut self, function: i32) {
        self.push(0x85, 0, 0, function);
    }

    /// Emits an exit instruction, which returns `R0`.
    pub(crate) fn exit(&mut self) {
        self.push(0x95, 0, 0, 0);
    }

    pub(crate) fn jump(&mut self, to: L) {
        self.jumps.push((to, self.instructions.len()));
        self.push(0x05, 0, 0, 0);
    }

    pub(crate) fn jump_if(
        &mut self,
        first: Register,
        condition: Condition,
        second: impl Into<Operand>,
        to: L,
    ) {
        self.jumps.push((to, self.instructions.len()));
        self.operate(0x05 | condition as u8, first, second.into());
    }

    /// Defines a label at the position of the next instruction.
    pub(crate) fn label(&mut self, label: L) {
        self.labels.push((label, self.instructions.len()));
    }

    pub(crate) fn has_label(&self, label: L) -> bool {
        self.labels.iter().any(|(known, _)| *known == label)
    }

    /// Resolves the jump offsets and returns the instructions.
    pub(crate) fn finish(mut self) -> Vec<Instruction> {
        for (label, at) in self.jumps {
            let target = self.labels.iter().find(|(other, _)| *other == label).map(|(_, target)| *target);
            let target = target.expect("each label of a jump is in the program");
            self.instructions[at].offset = (target as i64 - at as i64 - 1) as i16;
        }
        self.instructions
    }
}
