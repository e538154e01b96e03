//! Leaves the AppArmor profile that is installed with vswitchd (`packaging/apparmor.in`).
//!
//! The profile restricts nothing, and exists only to let a rootless daemon create its user namespace. However, shims and containers
//! would inherit its label, and confined programs such as tcpdump accept signals only from processes labeled `unconfined`.

use std::fs;
use std::io::{self, Write};

const LABEL_FILE: &str = "/proc/self/attr/apparmor/current";

/// Makes this process unconfined if it has the installed profile. A profile that an administrator enforces is kept. Call this
/// before starting any threads, because each thread has its own label.
pub fn leave_profile() {
    if fs::read_to_string(LABEL_FILE).is_ok_and(|label| label.trim_end() == "vswitchd (unconfined)")
        && let Err(error) = fs::write(LABEL_FILE, "changeprofile unconfined")
    {
        let _ = writeln!(
            io::stderr(),
            "vswitchd: cannot leave its AppArmor profile, so containers with confined programs may not stop: {error}"
        );
    }
}
