//! FRR routers. They run either from the programs installed on the machine, or from an image that starts like the official FRR
//! image.

use std::fs;
use std::path::Path;

use vswitch_needs::Need;

use crate::Host;
use crate::docker::IMAGE_FILES;

/// Script that applies the addresses and the forwarding setting of `/tmp/frr.conf`. The zebra of FRR 10 ignores that file.
const ADDRESSES: &str = r#"
[ ! -e /usr/lib/frr/mgmtd ] || awk '
    /^interface / { name = $2 }
    /^ ip address / { print "ip address add", $3, "dev", name }
    /^ip forwarding/ { print "echo 1 >/proc/sys/net/ipv4/ip_forward" }' /tmp/frr.conf | sh
"#;

/// Builds a script that starts zebra and then executes the given FRR daemon. Both read their configuration from `/tmp/frr.conf`.
pub fn script(daemon: &str) -> String {
    Need::Installed("/usr/lib/frr/ospfd").require();
    format!(
        "{ADDRESSES}
         mkdir /run/frr; chown frr:frr /run/frr
         /usr/lib/frr/zebra -f /tmp/frr.conf -P 0 &
         until [ -e /run/frr/zserv.api ]; do sleep 0.1; done
         exec /usr/lib/frr/{daemon} -f /tmp/frr.conf -P 0\n"
    )
}

/// Program that starts the daemons listed in `/etc/frr/daemons`.
pub const START: &str = "/usr/lib/frr/docker-start";

/// Script that adds FRR, its libraries and its users to the busybox image. It also adds bash, which FRR's scripts need.
const FILES: &str = r#"
programs="/bin/bash /usr/bin/vtysh $(printf '/usr/lib/frr/%s ' zebra bgpd ospfd staticd watchfrr) $(find /usr/lib/frr -name mgmtd)"
{
    printf '%s\n' $programs
    ldd $programs | grep -o '/[^ ]*\.so[^ ]*'
    find -L /lib/*/security /usr/lib/*/security -name pam_permit.so -o -name pam_rootok.so
    dpkg -L frr | grep -E '^/etc/(frr/daemons$|pam.d/.)|^/usr/lib/frr/.*sh$|^/usr/share/yang/.'
} | sort -u | tar -chPT - | tar -xC /tmp/image
cd /tmp/image
mkdir -p etc/frr run/frr var/lib/frr var/log/frr var/run/frr var/tmp
chown frr:frr run/frr var/lib/frr var/log/frr var/run/frr
touch etc/frr/vtysh.conf
echo 'account sufficient pam_permit.so' >>etc/pam.d/frr
for list in passwd group; do grep -E '^(root|frr|frrvty):' "/etc/$list" >"etc/$list"; done
printf '#!/bin/bash\n. /usr/lib/frr/frrcommon.sh\nexec /usr/lib/frr/watchfrr $(daemon_list)\n' >usr/lib/frr/docker-start
chmod 0755 usr/lib/frr/docker-start
tar -cf /tmp/image.tar .
"#;

/// Writes the image as a tar archive that container engines can import.
pub fn write_image(to: &Path) {
    Need::Installed("/usr/lib/frr/ospfd").require();
    let host = Host::new();
    host.sh(&[IMAGE_FILES, FILES].concat());
    fs::copy(host.path("/tmp/image.tar"), to).expect("the machine has written it");
}
