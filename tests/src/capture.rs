//! Captures packets with `vswitchctl` and dissects the captured frames with tshark(1).

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use vswitch_needs::Need;

use crate::Lab;
use crate::process::Process;
use crate::wait::eventually;

/// Path on the test machine to which [`capture`] writes.
pub const FILE: &str = "/tmp/capture.pcapng";

/// Values for the header of a pcap file (pcap-savefile(5)). The header is in native byte order and contains the magic number,
/// version 2.4, no time zone, no accuracy, the maximum frame length and the link type.
const MAGIC: u32 = 0xa1b2_c3d4;
const FRAME_BYTES_MAX: u32 = 262_144;
const LINKTYPE_ETHERNET: u32 = 1;

/// Value of the fields `*.checksum.status` for a correct checksum.
pub const GOOD: &str = "1";

/// Requested fields of one frame, in the order of the request. A field may occur more than once, outer
/// headers first.
pub type Row = Vec<Vec<String>>;

/// Starts a capture to [`FILE`] and waits until it is running.
pub fn capture(lab: &Lab, args: &[&str]) -> Process {
    capture_by(lab, &[&["vswitchctl", "capture", "-w", FILE], args].concat())
}

/// Like [`capture`], but runs the given command.
pub fn capture_by(lab: &Lab, command: &[&str]) -> Process {
    let _ = fs::remove_file(lab.path(FILE));
    let capture = Process::spawn(lab, command);
    eventually("the capture has begun", || {
        ensure!(fs::metadata(lab.path(FILE))?.len() > 60, "{}", capture.output());
        Ok(())
    });
    capture
}

/// Interrupts a capture and returns the summary that it prints.
pub fn end(mut capture: Process) -> String {
    capture.signal("INT");
    assert_eq!(capture.wait(), 0, "{}", capture.output());
    capture.output()
}

/// Parses the summary of a capture into the numbers of captured and missed frames.
pub fn tally(told: &str) -> (usize, usize) {
    let mut numbers = told.split_whitespace().filter_map(|word| word.parse().ok());
    (numbers.next().unwrap_or_else(|| panic!("{told}")), numbers.next().unwrap_or(0))
}

/// Returns the given tshark fields of each frame, with checksum verification enabled.
pub fn dissect(frames: &[Vec<u8>], fields: &[&str]) -> Vec<Row> {
    let file = tempfile::NamedTempFile::new().expect("there is room for a capture");
    fs::write(file.path(), savefile(frames)).expect("there is room for a capture");
    let rows = dissect_file(file.path(), "", fields);
    assert_eq!(rows.len(), frames.len(), "a line for each frame");
    rows
}

/// Like [`dissect`], but for the frames in a capture file that match a display filter.
pub fn dissect_file(file: &Path, filter: &str, fields: &[&str]) -> Vec<Row> {
    Need::Installed("tshark").require();
    let mut command = Command::new("tshark");
    command.args(["-n", "-T", "fields", "-E", "occurrence=a", "-r"]).arg(file);
    if !filter.is_empty() {
        command.args(["-Y", filter]);
    }
    for preference in ["ip.check_checksum", "tcp.check_checksum", "udp.check_checksum"] {
        command.args(["-o", &format!("{preference}:TRUE")]);
    }
    command.args(["-o", "tcp.relative_sequence_numbers:FALSE"]);
    for field in fields {
        command.args(["-e", field]);
    }
    let output = command.output().expect("tshark is installed (packaging/setup test)");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).expect("fields are text");
    let occurrences = |cell: &str| match cell {
        "" => Vec::new(),
        _ => cell.split(',').map(String::from).collect(),
    };
    text.lines().map(|line| line.split('\t').map(occurrences).collect()).collect()
}

/// Reassembles one direction of a TCP connection from the frames in a capture file that match a display filter. Also checks their
/// checksums.
pub fn tcp_data(file: &Path, filter: &str) -> Vec<u8> {
    let mut segments: Vec<(u32, Vec<u8>)> = Vec::new();
    let fields = ["tcp.seq", "tcp.payload", "tcp.checksum.status"];
    for row in dissect_file(file, &format!("tcp.len > 0 && {filter}"), &fields) {
        assert_eq!(row[2], [GOOD], "{:?}", row[0]);
        let pairs = row[1][0].as_bytes().chunks(2).map(String::from_utf8_lossy);
        let bytes = pairs.map(|pair| u8::from_str_radix(&pair, 16).expect("these are hexadecimal digits"));
        segments.push((row[0][0].parse().expect("it is a number"), bytes.collect()));
    }
    segments.sort();
    let (mut data, mut next) = (Vec::new(), segments.first().map_or(0, |(sequence, _)| *sequence));
    for (sequence, bytes) in segments {
        // A busy machine retransmits some bytes, possibly with different segment boundaries.
        data.extend(bytes.iter().skip(next.saturating_sub(sequence) as usize));
        next = next.max(sequence + bytes.len() as u32);
    }
    data
}

pub fn savefile(frames: &[Vec<u8>]) -> Vec<u8> {
    let version = 2u32 | 4 << 16;
    let head = [MAGIC, version, 0, 0, FRAME_BYTES_MAX, LINKTYPE_ETHERNET];
    let mut file: Vec<u8> = head.iter().flat_map(|word| word.to_ne_bytes()).collect();
    for (number, frame) in frames.iter().enumerate() {
        let length = frame.len() as u32;
        // Timestamps are one second apart, in the order of the frames.
        for word in [number as u32, 0, length, length] {
            file.extend(word.to_ne_bytes());
        }
        file.extend(frame);
    }
    file
}
