//! Networks with a parent interface. A bridge with dnsmasq is the LAN.

use vswitch_tests::ctl::assert_says;
use vswitch_tests::{Host, Lab};

pub mod in_kernel;

#[test]
fn without_the_fast_path_a_parent_is_refused_with_advice() {
    let lab = Lab::with(Host::new(), &["--ports", "tap"]);
    lab.sh("ip link add u0 type veth peer name u1");
    let output = lab.ctl(&["network", "create", "-d", "macvlan", "-o", "parent=u0", "lan"]);
    assert_says(&output.stderr, &["run as root", "publish ports", "overlay network"]);
}
