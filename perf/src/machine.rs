//! Reads CPU, memory and interface statistics from `/proc`.

use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context, bail};
use nix::time::{ClockId, clock_getcpuclockid};
use nix::unistd::{Pid, SysconfVar, sysconf};

use crate::results::{Apart, Machine};

/// CPU time of the whole machine since boot, in seconds summed over all cores.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct CpuTime {
    pub busy_s: f64,
    pub idle_s: f64,
    /// Steal time, during which the hypervisor ran other virtual machines.
    pub stolen_s: f64,
}

impl CpuTime {
    pub fn now() -> anyhow::Result<CpuTime> {
        parse_stat(&read("/proc/stat")?, ticks_per_s()?)
    }

    pub fn since(&self, earlier: &CpuTime) -> CpuTime {
        CpuTime {
            busy_s: self.busy_s - earlier.busy_s,
            idle_s: self.idle_s - earlier.idle_s,
            stolen_s: self.stolen_s - earlier.stolen_s,
        }
    }

    pub fn busy_percent(&self) -> f64 {
        self.percent(self.busy_s)
    }

    pub fn stolen_percent(&self) -> f64 {
        self.percent(self.stolen_s)
    }

    fn percent(&self, part_s: f64) -> f64 {
        let all_s = self.busy_s + self.idle_s + self.stolen_s;
        if all_s > 0.0 { part_s / all_s * 100.0 } else { 0.0 }
    }
}

/// Parses the first line of `/proc/stat` (proc(5)): user nice system idle iowait irq softirq steal guest
/// guest_nice, where user and nice include the guest times.
fn parse_stat(text: &str, ticks_per_s: f64) -> anyhow::Result<CpuTime> {
    let line =
        text.lines().find(|line| line.starts_with("cpu ")).context("/proc/stat has no line for all cores")?;
    let fields: Result<Vec<u64>, _> = line.split_whitespace().skip(1).map(str::parse).collect();
    let [user, nice, system, idle, iowait, irq, softirq, steal, ..] = fields?[..] else {
        bail!("/proc/stat has too few columns");
    };
    let seconds = |ticks: u64| ticks as f64 / ticks_per_s;
    Ok(CpuTime {
        busy_s: seconds(user + nice + system + irq + softirq),
        idle_s: seconds(idle + iowait),
        stolen_s: seconds(steal),
    })
}

fn ticks_per_s() -> anyhow::Result<f64> {
    let ticks =
        sysconf(SysconfVar::CLK_TCK)?.context("the system does not report its clock tick (CLK_TCK)")?;
    Ok(ticks as f64)
}

/// CPU time of a process, in seconds summed over all of its threads.
pub fn process_cpu_s(pid: u32) -> anyhow::Result<f64> {
    let time = clock_getcpuclockid(Pid::from_raw(pid as i32)).and_then(ClockId::now);
    let time = time.with_context(|| format!("cannot read the CPU time of process {pid}"))?;
    Ok(Duration::from(time).as_secs_f64())
}

/// Like [`process_cpu_s`], for the content of `/proc/PID/stat`, which is only as precise as a clock tick.
pub fn cpu_s_in(stat: &str) -> anyhow::Result<f64> {
    parse_process_stat(stat, ticks_per_s()?)
}

/// Parses fields 14 and 15 of `/proc/PID/stat`, counted from the end of the command name, which may contain
/// spaces.
fn parse_process_stat(text: &str, ticks_per_s: f64) -> anyhow::Result<f64> {
    let (_, rest) = text.rsplit_once(") ").context("/proc/PID/stat has no command name")?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let ticks = |at: usize| -> anyhow::Result<u64> {
        Ok(fields.get(at).context("/proc/PID/stat has too few fields")?.parse()?)
    };
    Ok((ticks(11)? + ticks(12)?) as f64 / ticks_per_s)
}

/// Resident memory of a process in KiB.
pub fn process_rss_kib(pid: u32) -> anyhow::Result<u64> {
    kib_field(&read(format!("/proc/{pid}/status"))?, "VmRSS:")
}

/// Returns the memory in use that is neither process-private nor reclaimable, in KiB. This is mostly kernel memory.
pub fn kernel_memory_kib() -> anyhow::Result<f64> {
    let meminfo = read("/proc/meminfo")?;
    let field = |name| Ok::<f64, anyhow::Error>(kib_field(&meminfo, name)? as f64);
    let used_kib = field("MemTotal:")? - field("MemAvailable:")? - field("AnonPages:")?;

    let page_bytes = sysconf(SysconfVar::PAGE_SIZE)?.context("the page size is unknown")?;
    let free_pages = per_cpu_free_pages(&read("/proc/zoneinfo")?)?;
    Ok(used_kib - free_pages as f64 * page_bytes as f64 / 1024.0)
}

/// Counts the pages in the per-CPU free lists. `/proc/meminfo` shows them as used, and they can vary by hundreds of MiB.
fn per_cpu_free_pages(zoneinfo: &str) -> anyhow::Result<u64> {
    let counts = zoneinfo.lines().filter_map(|line| line.trim_start().strip_prefix("count:"));
    counts.map(|count| count.trim().parse::<u64>().context("cannot parse /proc/zoneinfo")).sum()
}

/// Parses a line such as `VmRSS:     1234 kB`.
fn kib_field(text: &str, name: &str) -> anyhow::Result<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let value = line.and_then(|line| line.split_whitespace().next());
    Ok(value.with_context(|| format!("no {name} line"))?.parse()?)
}

/// Receive counters of an interface. A GSO frame with several UDP packets (UDP_SEGMENT) counts as one frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Received {
    pub bytes: u64,
    pub frames: u64,
}

/// Reads the receive counters of `interface` in the calling thread's network namespace.
pub fn received(interface: &str) -> anyhow::Result<Received> {
    parse_net_dev(&read("/proc/thread-self/net/dev")?, interface)
}

/// Parses `/proc/net/dev`, whose lines have the form `name: rx_bytes rx_packets ...`.
fn parse_net_dev(text: &str, interface: &str) -> anyhow::Result<Received> {
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix(interface)?.strip_prefix(':'));
    let mut counters = line.with_context(|| format!("there is no interface {interface}"))?.split_whitespace();
    let mut next = || anyhow::Ok(counters.next().context("a counter is missing")?.parse()?);
    Ok(Received { bytes: next()?, frames: next()? })
}

/// Describes the machine, including its CPU load over the period `look_for`.
pub fn describe(look_for: Duration) -> anyhow::Result<Machine> {
    let before = CpuTime::now()?;
    thread::sleep(look_for);
    let busy_before_percent = CpuTime::now()?.since(&before).busy_percent();

    let cpuinfo = read("/proc/cpuinfo")?;
    let release = read("/etc/os-release").unwrap_or_default();
    let pretty = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));

    Ok(Machine {
        cpu: cpu_name(&cpuinfo),
        cores: thread::available_parallelism()?.get(),
        memory_mib: kib_field(&read("/proc/meminfo")?, "MemTotal:")? / 1024,
        kernel: kernel_release()?,
        system: pretty.map_or("unknown system", |name| name.trim_matches('"')).to_owned(),
        busy_before_percent,
        stolen_percent: 0.0,
        congestion_control: read("/proc/sys/net/ipv4/tcp_congestion_control")?.trim().to_owned(),
        apart: Apart::default(),
    })
}

/// Returns the CPU's name with its family and model, because a hypervisor may give different generations the same name.
fn cpu_name(cpuinfo: &str) -> String {
    let field = |name: &str| {
        let mut fields = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
    };

    let name = field("model name").unwrap_or("unknown CPU");
    match field("cpu family").zip(field("model")) {
        Some((family, model)) => format!("{name} (family {family}, model {model})"),
        None => name.to_owned(),
    }
}

pub fn kernel_release() -> anyhow::Result<String> {
    Ok(read("/proc/sys/kernel/osrelease")?.trim().to_owned())
}

fn read(path: impl AsRef<Path>) -> anyhow::Result<String> {
    let path = path.as_ref();
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns the size of the huge pages that the administrator has reserved and that are not in use.
pub fn free_huge_pages_mib() -> anyhow::Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo")?;
    let number = |name: &str| text.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    Ok(number("HugePages_Free:").unwrap_or(0) * number("Hugepagesize:").unwrap_or(0) / 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_busy_idle_or_stolen() {
        let text = "cpu  100 50 250 4000 100 10 90 20 7 3\ncpu0 1 1 1 1 1 1 1 1 1 1\n";
        let time = parse_stat(text, 100.0).unwrap();
        assert_eq!(time, CpuTime { busy_s: 5.0, idle_s: 41.0, stolen_s: 0.2 });
        let later = CpuTime { busy_s: 6.0, idle_s: 44.0, stolen_s: 0.2 };
        assert_eq!(later.since(&time).busy_percent(), 25.0);
        assert!(parse_stat("cpu 1 2 3\n", 100.0).is_err());
        assert!(parse_stat("cpu0 1 2 3\n", 100.0).is_err());
    }

    #[test]
    fn a_command_may_be_called_anything() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194560 100 0 0 0 150 50 0 0 20 0 1 0 100 1000 10 1\n";
        assert_eq!(parse_process_stat(stat, 100.0).unwrap(), 2.0);
        assert!(parse_process_stat("42 (a) S 1", 100.0).is_err());
    }

    #[test]
    fn free_pages_are_summed_over_zones_and_cpus() {
        let zone = "Node 0, zone   Normal
  pages free     9000
  pagesets
    cpu: 0
              count:    100
              high:     6433
    cpu: 1
              count:    23
              high:     9984
";
        assert_eq!(per_cpu_free_pages(&zone.repeat(2)).unwrap(), 246);
    }

    #[test]
    fn this_process_and_machine_can_be_read() {
        let pid = std::process::id();
        assert!(process_rss_kib(pid).unwrap() > 0);
        assert!(kernel_memory_kib().unwrap() > 0.0);
        assert!(process_cpu_s(pid).unwrap() >= 0.0);
        assert!(CpuTime::now().unwrap().idle_s > 0.0);
        assert!(describe(Duration::ZERO).unwrap().memory_mib > 0);
    }

    #[test]
    fn interfaces_are_found_by_their_whole_name() {
        let text = "Inter-| Receive\n face |bytes packets\n  eth01: 1 2 0\n eth0: 300 4 0 0\n    lo:9 8 0\n";
        assert_eq!(parse_net_dev(text, "eth0").unwrap().frames, 4);
        assert_eq!(parse_net_dev(text, "lo").unwrap().frames, 8);
        assert!(parse_net_dev(text, "eth").is_err());
    }
}
