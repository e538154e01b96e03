//! A file system that never responds.

use crate::Host;
use crate::process::Process;

/// Mount point of the hung file system on the machine.
pub const AT: &str = "/tmp/hung";

/// Mounts a FUSE file system whose requests are never served. It hangs until the returned process exits.
pub fn mount(host: &Host) -> Process {
    let options = "fd=3,rootmode=40000,user_id=0,group_id=0";
    let script = format!(
        "mkdir -p {AT}; exec 3<>/dev/fuse; mount -i -t fuse -o {options} hung {AT}; echo mounted; exec sleep 100000"
    );
    let server = Process::spawn(host, &["sh", "-ec", &script]);
    server.wait_for("mounted");
    server
}
