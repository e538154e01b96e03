//! A lab whose hosts are upgraded one at a time, from the real programs of the previous release.

use vswitch_tests::cluster::daemon;
use vswitch_tests::ctl::assert_says;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::ssh::Ssh;
use vswitch_tests::{Cluster, Lab};

use super::{FILE, assert_reaches, left, nodes, write};
use crate::previous_version::{Version, copy_previous_programs, replace_programs};

const TOPOLOGY: &str = "
name: far
topology:
  nodes:
    a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}
    b: {host: host1, binds: ['cfg:/run/cfg'], exec: [ip addr add 192.0.2.2/24 dev eth1]}
    guest: {host: host1, kind: vm, disk: /tmp/a.img, memory: 16MB, kvm: false, cmd: -S}
  links: [{endpoints: ['a:eth1', 'b:eth1'], netem: {delay: 1ms}}]
";

fn upgrade(lab: &mut Lab) {
    replace_programs(lab, Version::Current);
    assert_eq!(lab.term(), 0);
    lab.start();
}

#[test]
#[ignore = "make test-upgrade builds the earlier programs and runs this test"]
fn a_lab_keeps_working_when_either_host_is_upgraded() {
    for upgraded in [0, 1] {
        let mut cluster = Cluster::without_daemons();
        for index in [0, 1] {
            let host = cluster.plug(index);
            copy_previous_programs(&host);
            replace_programs(&host, Version::Previous);
            cluster.labs.push(daemon(host, index, &[]));
        }
        cluster.join_all();
        write(&cluster.labs[0], TOPOLOGY);
        cluster.labs[1].sh("truncate -s 1M /tmp/a.img");
        Ssh::new(&cluster).ok(&["lab", "up", FILE]);

        let identities = |cluster: &Cluster| {
            let instance =
                cluster.labs[1].sh(&format!("cat {DATA_DIR}-labs/far/*/node-guest/disk/meta-data"));
            (Vec::from_iter(cluster.labs.iter().map(nodes)), instance)
        };
        let before = identities(&cluster);
        upgrade(&mut cluster.labs[upgraded]);
        cluster.wait_until_settled();

        let ssh = Ssh::new(&cluster);
        let run = |args: &[&str]| ssh.ctl(args);
        ssh.ok(&["lab", "up", FILE]);
        cluster.labs[1].ok(&["restart", "-t0", "clab-far-guest"]);
        assert_eq!(identities(&cluster), before);
        assert_says(&ssh.ok(&["lab", "inspect", "--name=far"]), &["clab-far-b", "clab-far-guest"]);

        ssh.ok(&["lab", "up", "--reconfigure", FILE]);
        assert_reaches(&run, "b", "192.0.2.1");
        assert_says(&run(&["lab", "down", "--cleanup", FILE]).stderr, &["deleted the disk"]);
        assert_eq!(left(&cluster), ["", ""]);
    }
}
