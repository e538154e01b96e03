//! Test runs of eBPF programs (BPF_PROG_TEST_RUN).

use std::io;

use aya_obj::generated::bpf_cmd::BPF_PROG_TEST_RUN;

use super::{Program, bpf, no_attributes, number};

/// Maximum number of bytes that a program adds to a frame.
const ADDED_BYTES_MAX: usize = 128;

/// Index of the `mark` field in the first array of [`TestContext`].
const MARK: usize = 2;

impl Program {
    /// Runs the program on a test frame without transmitting the frame (BPF_PROG_TEST_RUN).
    pub fn run(&self, frame: &[u8], input: TestInput) -> io::Result<TestOutput> {
        let mut context = TestContext {
            interface: input.interface,
            gso_size: input.gso_size,
            scratch: input.scratch,
            ..Default::default()
        };
        context.length_to_ingress[MARK] = input.mark;

        let mut changed = vec![0; frame.len() + ADDED_BYTES_MAX];
        let mut attributes = no_attributes();
        attributes.test.prog_fd = number(self);
        attributes.test.repeat = input.repeat;
        attributes.test.data_in = frame.as_ptr() as u64;
        attributes.test.data_size_in = frame.len() as u32;
        attributes.test.data_out = changed.as_mut_ptr() as u64;
        attributes.test.data_size_out = changed.len() as u32;
        (attributes.test.ctx_in, attributes.test.ctx_out) = [&raw mut context as u64; 2].into();
        (attributes.test.ctx_size_in, attributes.test.ctx_size_out) =
            [size_of::<TestContext>() as u32; 2].into();

        // SAFETY: the kernel copies the frame and the context first. It then overwrites the context and writes the frame to a
        // separate buffer. All buffers have the given lengths and outlive the call. The results in the union are integers.
        let test = unsafe { bpf(BPF_PROG_TEST_RUN, &mut attributes).map(|_| attributes.test) }?;

        changed.truncate(test.data_size_out as usize);
        Ok(TestOutput {
            result: test.retval,
            scratch: context.scratch,
            mark: context.length_to_ingress[MARK],
            frame: changed,
            nanoseconds: test.duration,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TestInput {
    /// Index of the frame's ingress interface, in the calling thread's network namespace.
    pub interface: u32,
    /// GSO segment size, or 0 if the frame is not a GSO frame.
    pub gso_size: u32,
    /// Initial content of the control buffer (`cb` in `struct __sk_buff`).
    pub scratch: [u32; 5],
    /// Initial packet mark.
    pub mark: u32,
    pub repeat: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestOutput {
    /// Return value of the program (`TC_ACT_*`).
    pub result: u32,
    /// Content of the control buffer after the run (`cb` in `struct __sk_buff`).
    pub scratch: [u32; 5],
    /// Packet mark after the run.
    pub mark: u32,
    /// Frame after the run, including any changes made by the program.
    pub frame: Vec<u8>,
    pub nanoseconds: u32,
}

/// Program context for a test run, with the layout of `struct __sk_buff`.
#[derive(Default)]
#[repr(C)]
struct TestContext {
    length_to_ingress: [u32; 10],
    interface: u32,
    tc_index: u32,
    scratch: [u32; 5],
    hash_to_wire_length: [u32; 24],
    gso_segments: u32,
    socket: u64,
    gso_size: u32,
    timestamp_kind: u32,
    hardware_timestamp: u64,
}
