//! Sorts the frames of a burst by receiver, so that each port's frames can be written together.
//!
//! # Theory of operation
//! [`Sorter::sort`] collects frames as long as they belong to a [`Run`]. It stops at the first frame that does not, because the
//! decision for that frame may have side effects, such as moving a learned address. The caller then:
//!
//! 1. writes the collected frames ([`Sorter::for_each_receiver`]);
//! 2. handles the frame at which the sorter stopped;
//! 3. sorts the rest of the burst, for which no earlier run is reused.
//!
//! Each port therefore gets its frames in order. The order between frames for different ports is not kept.

use arrayvec::ArrayVec;
use vswitch_proto::id::PortId;
use vswitch_proto::wire::vnet_hdr;

use super::{Decision, EntryPoint, Run};
use crate::frame::{Frame, FrameError};

/// Maximum number of frames in a burst.
pub const FRAMES_MAX: usize = u64::BITS as usize;

/// Maximum number of remembered runs. Each further run replaces the newest one.
const RUNS_MAX: usize = 16;

/// The frames for one port. Bit N of `members` stands for frame N.
#[derive(Debug)]
struct Group {
    to: PortId,
    members: u64,
}

/// The frame at which [`Sorter::sort`] stopped.
#[derive(Debug)]
pub enum Unsorted<'t, 'f> {
    /// The frame has a decision, which the caller must execute.
    Decided(Frame<'f>, Decision<'t>),
    Invalid(FrameError),
}

/// The receivers of the frames that were sorted last.
#[derive(Debug, Default)]
pub struct Sorter {
    groups: ArrayVec<Group, FRAMES_MAX>,
}

impl Sorter {
    /// Sorts frames from one port until one cannot join a run. Returns the number of sorted frames, and the next frame if there is one.
    /// `frames` has at most [`FRAMES_MAX`] frames, each with its virtio-net header.
    ///
    /// `decide` must make and record a frame's decision. `is_diverted` selects frames that must not be sorted, whatever their decision.
    #[inline]
    pub fn sort<'t, 'f>(
        &mut self,
        frames: &[&'f [u8]],
        mut decide: impl FnMut(&Frame<'f>) -> Decision<'t>,
        is_diverted: Option<impl Fn(&EntryPoint<'_>, &Frame<'_>) -> bool>,
    ) -> (usize, Option<Unsorted<'t, 'f>>) {
        assert!(frames.len() <= FRAMES_MAX);
        self.groups.clear();

        let diverts = |run: &Run<'_>, frame: &Frame<'_>| {
            is_diverted.as_ref().is_some_and(|is_diverted| is_diverted(&run.entry, frame))
        };
        let includes = |run: &Run<'_>, raw: &[u8]| {
            Frame::parse(raw).is_ok_and(|frame| run.includes(&frame) && !diverts(run, &frame))
        };

        // Each run has the index of its receiver's group.
        let mut runs = ArrayVec::<(Run<'t>, usize), RUNS_MAX>::new();
        for (index, raw) in frames.iter().enumerate() {
            let bytes = raw.get(vnet_hdr::HEADER_BYTES..).unwrap_or_default();
            if let Some((run, group)) = runs.iter().find(|(run, _)| run.has_addresses_of(bytes))
                && (is_diverted.is_none() && run.includes_unparsed(raw) || includes(run, raw))
            {
                self.groups[*group].members |= 1 << index;
                continue;
            }

            let frame = match Frame::parse(raw) {
                Ok(frame) => frame,
                Err(error) => return (index, Some(Unsorted::Invalid(error))),
            };
            let decision = decide(&frame);
            let Some(run) = Run::start(&frame, &decision).filter(|run| !diverts(run, &frame)) else {
                return (index, Some(Unsorted::Decided(frame, decision)));
            };

            let group = self.group_of(run.to);
            self.groups[group].members |= 1 << index;
            runs.truncate(RUNS_MAX - 1);
            runs.push((run, group));
        }
        (frames.len(), None)
    }

    /// Returns the index of a port's group, which is added if necessary. Several runs can lead to the same port.
    #[inline]
    fn group_of(&mut self, to: PortId) -> usize {
        if let Some(index) = self.groups.iter().position(|group| group.to == to) {
            return index;
        }

        self.groups.push(Group { to, members: 0 });
        self.groups.len() - 1
    }

    /// Calls `write` once for each port, with its frames in order. `sorted` must be the frames that were sorted last.
    #[inline]
    pub fn for_each_receiver<'f>(&self, sorted: &[&'f [u8]], mut write: impl FnMut(PortId, &[&'f [u8]])) {
        if let [only] = &self.groups[..] {
            return write(only.to, sorted);
        }

        for group in &self.groups {
            let mut frames = ArrayVec::<&[u8], FRAMES_MAX>::new();
            let mut members = group.members;
            while members != 0 {
                frames.push(sorted[members.trailing_zeros() as usize]);
                members &= members - 1;
            }
            write(group.to, &frames);
        }
    }
}
