//! Runs DPDK's testpmd, and uses it to circulate frames through a switch.
//!
//! Ports 0 and 1 of the [`Generator`] lead to the switch. Ports 2 and 3 read and write pcap files, through which the frames enter
//! and leave. testpmd's own frames would not do, because all of them have the same source IP address.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use vswitch_tests::capture::savefile;

use super::switches::Setup;
use crate::lab::Netns;
use crate::lab::process::{Process, SHORT, wait_until};
use crate::stop;

const PROMPT: &str = "testpmd> ";
/// Pairs each port of the switch with its pcap port.
const TO_FILES: &str = "set portlist 0,2,1,3";
/// Pairs the two ports of the switch.
const IN_A_CIRCLE: &str = "set portlist 0,1";
/// Time before each sample in which the switch fills its caches.
pub const WARM_UP: Duration = Duration::from_millis(100);
/// Time after which frames that have not arrived count as lost.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Lengths of the header of a pcap file, and of the header of each frame in it.
const FILE_HEADER_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 16;

/// The frames that each of the two ports sends.
pub type Frames = [Vec<Vec<u8>>; 2];

/// Starts testpmd with these drivers and DPDK options, and waits for its prompt. It does not forward yet.
pub fn start(
    host: &Netns,
    dir: &Path,
    setup: &Setup,
    cpu: usize,
    drivers: &[&str],
    options: &[String],
) -> anyhow::Result<Process> {
    let words = setup.dpdk.testpmd(dir, cpu, drivers)?;
    let mut command = host.command(&words[0]);
    command.args(&words[1..]).args(options).args(["--", "--interactive", "--no-flush-rx", "--no-mlockall"]);
    command.args([
        "--total-num-mbufs=8192",
        "--txd=1024",
        "--rxd=1024",
        "--disable-link-check",
        "--no-lsc-interrupt",
    ]);
    let mut process = Process::start("testpmd", command, dir)?;
    process.wait_for_prompt(PROMPT, 0)?;
    Ok(process)
}

/// Runs testpmd commands, and returns the output of the last one.
pub fn run(testpmd: &mut Process, commands: &[&str]) -> anyhow::Result<String> {
    commands.iter().try_fold(String::new(), |_, command| testpmd.ask(command, PROMPT))
}

/// The testpmd that plays both guests.
#[derive(Debug)]
pub struct Generator {
    testpmd: Process,
    dir: PathBuf,
}

impl Generator {
    /// Starts testpmd. `options` must contain the two virtio devices.
    pub fn start(
        host: &Netns,
        dir: &Path,
        setup: &Setup,
        mut options: Vec<String>,
    ) -> anyhow::Result<Generator> {
        for port in 0..2 {
            let [sent, received] = files(dir, port);
            fs::write(&sent, savefile(&[]))?;
            options.push(format!(
                "--vdev=net_pcap{port},rx_pcap={},tx_pcap={}",
                sent.display(),
                received.display()
            ));
        }
        let testpmd = start(host, dir, setup, setup.cpus[0], &["net_virtio", "net_pcap"], &options)?;
        Ok(Generator { testpmd, dir: dir.to_owned() })
    }

    /// Puts frames into the transmit rings. The switch must be suspended, or the frames would come out again at once.
    pub fn load(&mut self, frames: &Frames) -> anyhow::Result<()> {
        // A pcap port reopens its files when it is started.
        run(&mut self.testpmd, &["port stop 2", "port stop 3"])?;
        for (port, frames) in frames.iter().enumerate() {
            fs::write(&files(&self.dir, port)[0], savefile(frames))?;
        }
        run(&mut self.testpmd, &["port start 2", "port start 3", "clear port stats all", TO_FILES, "start"])?;
        let count = frames.iter().map(Vec::len).sum::<usize>() as u64;
        wait_until("testpmd to send the frames", SHORT, || {
            Ok((self.counter("TX-packets:")? >= count).then_some(()))
        })?;
        run(&mut self.testpmd, &["stop"]).map(drop)
    }

    /// Lets the frames circulate, and returns the number received per second on both ports together.
    pub fn circulate(&mut self, duration: Duration) -> anyhow::Result<f64> {
        run(&mut self.testpmd, &[IN_A_CIRCLE, "start"])?;
        stop::sleep(WARM_UP)?;
        // testpmd reports the rate since the previous query.
        self.counter("Rx-pps:")?;
        stop::sleep(duration)?;
        let rate = self.counter("Rx-pps:")?;
        run(&mut self.testpmd, &["stop"])?;
        Ok(rate as f64)
    }

    /// Takes the frames out. Returns an error unless each port receives exactly the frames that the other port was loaded with.
    pub fn unload(&mut self, frames: &Frames) -> anyhow::Result<()> {
        run(&mut self.testpmd, &[TO_FILES, "start"])?;
        let length =
            |port, which: usize| fs::metadata(&files(&self.dir, port)[which]).map_or(0, |file| file.len());
        let has_all = |to: usize| frames[1 - to].is_empty() || length(to, 1) >= length(1 - to, 0);
        // After a timeout, the comparison gives the better message.
        drop(wait_until("the frames", ARRIVAL_TIMEOUT, || Ok((has_all(0) && has_all(1)).then_some(()))));
        run(&mut self.testpmd, &["stop"])?;
        for (from, sent) in frames.iter().enumerate() {
            compare(sent, &fs::read(&files(&self.dir, 1 - from)[1])?)?;
        }
        Ok(())
    }

    /// Returns the sum of a statistic over the two ports that lead to the switch.
    fn counter(&mut self, name: &str) -> anyhow::Result<u64> {
        let text = run(&mut self.testpmd, &["show port stats all"])?;
        let values =
            text.split(name).skip(1).take(2).map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        values
            .reduce(|a, b| Some(a? + b?))
            .flatten()
            .with_context(|| format!("testpmd did not report {name}"))
    }
}

/// Returns the paths of the pcap files with the frames that a port sends, and with those that it has received.
fn files(dir: &Path, port: usize) -> [PathBuf; 2] {
    ["sent", "received"].map(|name| dir.join(format!("{name}{port}.pcap")))
}

/// Groups frames by their IPv4 addresses and UDP ports.
fn flows<'f>(frames: impl IntoIterator<Item = &'f [u8]>) -> BTreeMap<Option<&'f [u8]>, Vec<&'f [u8]>> {
    let mut flows: BTreeMap<_, Vec<_>> = BTreeMap::new();
    frames.into_iter().for_each(|frame| flows.entry(frame.get(26..38)).or_default().push(frame));
    flows
}

/// Checks that a pcap file contains exactly these frames, and that each flow has kept its order. The frames have circulated, so a flow
/// may start with any of them.
fn compare(sent: &[Vec<u8>], file: &[u8]) -> anyhow::Result<()> {
    let mut rest = file.get(FILE_HEADER_BYTES..).unwrap_or_default();
    let mut received = Vec::new();
    while let Some((&[.., a, b, c, d], records)) = rest.split_first_chunk::<FRAME_HEADER_BYTES>() {
        let frame;
        (frame, rest) = records.split_at(records.len().min(u32::from_ne_bytes([a, b, c, d]) as usize));
        received.push(frame);
    }
    ensure!(received.len() == sent.len(), "{} frames were sent, but {} arrived", sent.len(), received.len());

    let received = flows(received);
    for (flow, sent) in flows(sent.iter().map(Vec::as_slice)) {
        let arrived = received.get(&flow).filter(|arrived| arrived.len() == sent.len());
        let is_rotation =
            |arrived: &Vec<&[u8]>| sent.repeat(2).windows(sent.len()).any(|frames| frames == arrived);
        ensure!(arrived.is_some_and(is_rotation), "the frames of a flow were damaged or reordered");
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_duplicated_damaged_and_reordered_frames_are_errors() {
        let frames = |bytes: &[u8]| bytes.iter().map(|byte| vec![*byte; 64]).collect::<Vec<_>>();
        let arrives = |bytes: &[u8]| compare(&frames(&[1, 2]), &savefile(&frames(bytes))).is_ok();
        assert!(arrives(&[2, 1]));
        assert!(![&[][..], &[1], &[1, 1], &[1, 3], &[1, 2, 2]].into_iter().any(arrives));
        let flow = |ends: [u8; 3]| ends.map(|end| [vec![0; 60], vec![end; end.into()]].concat());
        let is_in_order = |ends| compare(&flow([1, 2, 3]), &savefile(&flow(ends))).is_ok();
        assert!(is_in_order([3, 1, 2]) && !is_in_order([2, 1, 3]));
        assert!(compare(&[], &[]).is_ok() && compare(&[], &savefile(&frames(&[1]))).is_err());
    }
}
