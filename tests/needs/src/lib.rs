//! Declares what a test needs in order to run.
//!
//! A test or a constructor of the harness calls [`Need::require`], and a module uses [`needs!`] for all its tests. An unmet need ends
//! the test's process, and is appended to the file that `TEST_SKIPS` names. `tests/runner` and `tests/pass` set that variable and count
//! the skipped tests. Without it, nothing would count them, so the test runs anyway.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

#[derive(Debug, Clone, Copy)]
pub enum Need {
    /// A run that includes the slow tests: `make test-all`, or `cargo test` with a name filter.
    FullRun,
    /// Namespaces and TAPs, with `ip` and `busybox`. Root of a user namespace is enough.
    Namespaces,
    /// Root of the machine, for eBPF programs, container engines, other users, system files or large socket buffers.
    Root,
    /// The IPv6 loopback address, which many containers lack.
    Ipv6,
    /// A program in the `PATH`, or the absolute path of something that `packaging/setup` installs or downloads.
    Installed(&'static str),
    /// A feature of the kernel or of a program, which the test has probed and found missing.
    Missing(&'static str),
}

static HAS_NAMESPACES: LazyLock<bool> = LazyLock::new(|| {
    let probe =
        "command -v ip && command -v busybox && unshare --net --pid --fork --mount-proc true <>/dev/net/tun";
    Command::new("sh").args(["-c", probe]).output().is_ok_and(|output| output.status.success())
});

impl Need {
    /// Ends the test as skipped unless the need is met. No destructors run, so call this before creating files or cgroups.
    pub fn require(self) {
        if test_name().is_some() && !self.check() {
            std::process::exit(0);
        }
    }

    /// Returns whether the need is met. If it is not, the test counts as skipped, but it can clean up or check something else.
    pub fn check(self) -> bool {
        if self.is_met() {
            return true;
        }
        let (need, remedy) = match self {
            Need::FullRun => ("the full run", "run make test-all"),
            Need::Namespaces => ("namespaces, TAPs, ip and busybox", "run them as root, outside a container"),
            Need::Root => ("root", "run make test-all as root"),
            Need::Ipv6 => ("IPv6", "enable it on the loopback interface"),
            Need::Installed(name) => (name, "make test-all installs it, as root on Debian or Ubuntu"),
            Need::Missing(feature) => (feature, "run them on a system that has it"),
        };
        eprintln!("skipped: this test needs {need}");
        if let Some((test, path)) = test_name().zip(env::var_os("TEST_SKIPS")) {
            let file = fs::File::options().create(true).append(true).open(path);
            // A single write keeps the lines of concurrent tests apart.
            let line = format!("{test}|{need}|{remedy}\n");
            file.and_then(|mut file| file.write_all(line.as_bytes())).expect("TEST_SKIPS is writable");
        }
        false
    }

    /// Returns whether the need is met, without counting the test as skipped.
    pub fn is_met(self) -> bool {
        match self {
            Need::FullRun => env::var_os("TEST_ALL").is_some(),
            Need::Namespaces => *HAS_NAMESPACES,
            Need::Root => {
                let map = fs::read_to_string("/proc/self/uid_map");
                let is_nested = map.is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]));
                !is_nested && *HAS_NAMESPACES
            }
            Need::Ipv6 => std::net::UdpSocket::bind("[::1]:0").is_ok(),
            Need::Installed(path) if path.starts_with('/') => Path::new(path).exists(),
            Need::Installed(program) => env::split_paths(&env::var_os("PATH").unwrap_or_default())
                .any(|dir| dir.join(program).exists()),
            Need::Missing(_) => false,
        }
    }
}

/// Returns the name of the only test in this process, if skipped tests are being counted.
fn test_name() -> Option<String> {
    env::var_os("TEST_SKIPS")?;
    env::args().skip_while(|argument| argument != "--exact").nth(1)
}

#[doc(hidden)]
pub fn require_in_module(module_path: &str, needs: &[Need]) {
    // Test names omit the crate.
    let prefix = module_path.split_once("::").map_or(String::new(), |(_, module)| format!("{module}::"));
    if test_name().is_some_and(|name| name.starts_with(&prefix)) {
        needs.iter().for_each(|need| need.require());
    }
}

/// Declares the needs of all tests in this module and its submodules, such as `needs!(FullRun, Root);`.
#[macro_export]
macro_rules! needs {
    ($($need:expr),+) => {
        const _: () = {
            extern "C" fn require() {
                use $crate::Need::*;
                $crate::require_in_module(module_path!(), &[$($need),+]);
            }
            // libtest has no setup hook, so the C library calls the function before `main`.
            #[used]
            #[unsafe(link_section = ".init_array")]
            static REQUIRE: extern "C" fn() = require;
        };
    };
}
