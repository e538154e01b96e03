//! A lab whose nodes have images, which `docker` runs and `vswitchd` links.

use std::fs;

use vswitch_tests::ctl::remedy;
use vswitch_tests::lab::DATA_DIR;
use vswitch_tests::node_settings;
use vswitch_tests::process::Process;
use vswitch_tests::ssh::Ssh;

use super::*;

const FILE: &str = "/tmp/images.clab.yml";

// The nodes are unprivileged, because even root may lack some capabilities where the tests run.
const IMAGES: &str = "
name: images
topology:
  groups:
    images: {image: 'busybox:latest', image-pull-policy: Never, privileged: false, cap-add: [NET_ADMIN]}
  nodes:
    r1:
      group: images
      cmd: sleep 100000
      env: {WORD: two words}
      binds: ['data/__clabNodeName__:/data:ro']
      mgmt-ipv4: 172.20.20.77
      aliases: [first.example]
      env-files: [vars.env]
      dns: {search: [lab.example]}
      healthcheck: {test: [CMD, cat, /data/file], interval: 60}
      exec: [ip addr add 192.0.2.1/24 dev eth1, ip addr add 10.9.0.1/24 dev eth2]
    r2:
      group: images
      network-mode: none
      exec: [ip addr add 192.0.2.2/24 dev eth1, ip addr add 10.9.0.2/24 dev eth3]
    sw: {kind: bridge}
    beside:
      group: images
      cmd: sleep 100000
      network-mode: 'container:outside'
      exec: [ip addr add 198.18.0.2/24 dev net0]
    plain:
      exec:
        - ip addr add 198.51.100.3/24 dev eth1
        - ip addr add 203.0.113.1/24 dev eth2
        - ip addr add 198.18.0.1/24 dev eth3
    far: {kind: ext-container, exec: [ip addr add 203.0.113.2/24 dev eth5]}
  links:
    - endpoints: ['r1:eth1', 'r2:eth1']
    - endpoints: ['r2:eth2', 'plain:eth1']
    - endpoints: ['r1:eth2', 'sw:p1']
    - endpoints: ['sw:p2', 'r2:eth3']
    - endpoints: ['far:eth5', 'plain:eth2']
    - endpoints: ['beside:net0', 'plain:eth3']
";

fn write_lab_with_images(docker: &Docker) {
    docker.sh("mkdir -p /tmp/data/r1; echo bound >/tmp/data/r1/file");
    fs::write(docker.path(FILE), IMAGES).expect("the engine has the directory");
    fs::write(
        docker.path(FILE).with_file_name("vars.env"),
        "WORD=overridden\nSECRET='a b'\nKEY=\"c\nd\"\nDOCKER_HOST=e\n",
    )
    .expect("it is beside the file");
}

pub(super) fn a_lab_with_images(docker: &Docker) {
    write_lab_with_images(docker);
    for outside in ["far", "outside"] {
        docker.starts(outside, &["--net=none", "--cap-add=NET_ADMIN"]);
    }
    let before = docker.does(&["ps", "-aq"]);
    let networks = docker.does(&["network", "ls", "-q"]);
    let up = || docker.ctl(&["lab", "up", FILE]);
    // The next `lab up` completes the work of a killed one, and of the `docker` command that it had started.
    let mut killed = Process::spawn(docker, &["vswitchctl", "lab", "up", FILE]);
    let names = || docker.does(&["ps", "-a", "--format={{.Names}}"]);
    wait_until("a container is there", names, |names| names.contains("clab-images"));
    killed.signal("KILL");
    killed.wait();
    assert_eq!(up().code, 0);
    let first = up();
    assert_eq!((first.code, first.stderr.as_str()), (0, ""), "{first:?}");
    let row = |name: &str| first.stdout.lines().find(|line| line.starts_with(name)).unwrap_or_default();
    assert_says(
        row("r1"),
        &["linux", "busybox:latest", "running", "172.20.20.77", "3fff:172:20:20:", "clab-images-r1"],
    );
    docker.wait_for_ping("clab-images-r1", "192.0.2.2");
    docker.wait_for_ping("clab-images-r1", "10.9.0.2");
    docker.wait_for_ping("far", "203.0.113.1");
    docker.wait_for_ping("outside", "198.18.0.1");
    assert_eq!(
        docker.does(&[
            "exec",
            "clab-images-r1",
            "sh",
            "-c",
            "cat /data/file; echo $WORD $CLAB_INTFS $SECRET \"$KEY\"; hostname"
        ]),
        "bound\ntwo words 2 a b c\nd\nr1"
    );
    assert_eq!(docker.ok(&["lab", "exec", "-t", FILE, "r2", "cat", "/sys/class/net/eth1/mtu"]), "9500\n");
    assert_says(&docker.ok(&["lab", "run", "-t", FILE, "r2", "ip", "address"]), &["192.0.2.2/24"]);
    a_node_has_its_healthcheck_and_dns_settings(docker);
    let running = docker.does(&["ps", "-q", "--no-trunc"]);
    // A container whose image was committed from a node inherits the node's labels, but is not a node.
    docker.does(&["commit", "--pause=false", "clab-images-r1", "saved"]);
    docker.does(&["create", "--name=saved", "--net=none", "saved"]);
    assert_eq!(up(), first);
    assert_eq!(docker.does(&["ps", "-q", "--no-trunc"]), running);

    links_change_and_return_in_place(docker);
    a_deleted_interface_is_repaired(docker);
    a_name_that_another_lab_has_stays_in_its_lab(docker);

    docker.ok(&["lab", "down", FILE]);
    docker.does(&["rm", "saved"]);
    docker.does(&["rmi", "saved"]);
    assert_eq!((docker.does(&["ps", "-aq"]), docker.does(&["network", "ls", "-q"])), (before, networks));
    assert!(!docker.ok(&["ps", "-a", "--format={{.Names}}"]).contains("clab-images"));
    assert!(!docker.within("far", &["ls", "/sys/class/net"]).contains("eth5"));
    assert!(!docker.within("outside", &["ls", "/sys/class/net"]).contains("net0"));

    // If one node fails to start, the other nodes are rolled back.
    fs::write(docker.path(FILE), IMAGES.replace("sleep 100000", "no-such-program")).unwrap();
    let refused = up();
    assert!(refused.code == 1 && refused.stderr.lines().count() == 1, "{refused:?}");
    assert_says(&refused.stderr, &["node r1: docker run: ", "no-such-program"]);
    assert!(!names().contains("clab-images"));

    a_node_ends_before_it_is_linked(docker);

    the_management_interface_is_not_impaired(docker);

    // vswitchd does not track containers that use the host's network.
    let settings = "{image: 'busybox:latest', image-pull-policy: Never, privileged: false, network-mode: host, cmd: sleep 9999}";
    fs::write(docker.path(FILE), format!("name: images\ntopology: {{nodes: {{r1: {settings}}}}}\n"))
        .expect("it can be written again");
    assert_eq!(up().code, 0);
    assert_eq!(docker.ok(&["lab", "ls", "--format={{.name}} {{.running}}"]), "images 1\n");
    docker.ok(&["lab", "down", "--name=images"]);
    assert_eq!(docker.ok(&["lab", "ls", "-q"]), "");
}

fn the_management_interface_is_not_impaired(docker: &Docker) {
    let node = "{image: 'busybox:latest', image-pull-policy: Never, privileged: false, cmd: sleep 9999}";
    let links = "[{endpoints: ['a:eth1', 'b:eth1']}]";
    let nodes = format!("nodes: {{a: {node}, b: {node}, c: {node}}}");
    fs::write(docker.path(FILE), format!("name: images\ntopology: {{{nodes}, links: {links}}}\n")).unwrap();
    docker.ok(&["lab", "up", FILE]);

    for (sender, to, code) in [("c:eth0", "--to=b", 3), ("c", "--to=b", 2), ("c", "--to=172.20.20.0/24", 2)] {
        let refusal = docker.fails(&["impair", "set", sender, to, "--loss=100%"], code);
        assert_says(&refusal, &["(eth0) of a node with an image belongs to Docker's"]);
    }

    // A partition would cover only the link, so it must name that. A delay gets a warning.
    let refusal = docker.fails(&["impair", "set", "a", "--to=b", "--loss=100%"], 2);
    assert_says(&refusal, &["would not cover every path", "(eth0) of a node with an image"]);
    assert_eq!(docker.ok(&["impair", "ls", "-q"]), "");
    docker.ok(&remedy(&refusal).split(' ').skip(1).collect::<Vec<_>>());
    docker.does(&["exec", "clab-images-a", "ping", "-c1", "b"]);
    let listed = docker.ok(&["impair", "ls", "--format={{.interface}} {{.to}} {{.loss_ppm}}"]);
    assert_eq!(listed, "eth1 [clab-images-b] 1000000\n");

    let delayed = docker.ctl(&["impair", "set", "b", "--to=a", "--delay=1ms"]);
    assert_eq!(delayed.code, 0);
    assert_says(&delayed.stderr, &["the rule covers only the links of clab-images-b"]);
    docker.ok(&["lab", "down", FILE]);
}

fn a_node_has_its_healthcheck_and_dns_settings(docker: &Docker) {
    let settings = "--format={{.Config.Healthcheck.Test}} {{.HostConfig.DnsSearch}} {{.NetworkSettings.Networks.clab.Aliases}}";
    assert_says(
        &docker.does(&["inspect", settings, "clab-images-r1"]),
        &["cat /data/file", "lab.example", "first.example"],
    );
}

fn links_change_and_return_in_place(docker: &Docker) {
    let up = || docker.ctl(&["lab", "up", FILE]);
    let ids = || docker.does(&["ps", "-q", "--no-trunc"]);
    let running = ids();
    // A link is added and removed while the containers keep running.
    for (more, has_link) in [("    - endpoints: ['r1:eth7', 'r2:eth7']\n", true), ("", false)] {
        fs::write(docker.path(FILE), [IMAGES, more].concat()).expect("it can be written again");
        assert_eq!(up().code, 0);
        assert_eq!(docker.within("clab-images-r1", &["ls", "/sys/class/net"]).contains("eth7"), has_link);
        assert_eq!(ids(), running);
    }

    // A container that Docker restarts gets its links, their impairments and its addresses back.
    docker.ok(&["impair", "set", "clab-images-r2:eth1", "--delay=1ms"]);
    docker.does(&["restart", "-t", "0", "clab-images-r2"]);
    docker.wait_for_ping("clab-images-r1", "192.0.2.2");
    assert_eq!(up().code, 0);
    assert_eq!((ids(), docker.ok(&["impair", "ls", "-q"]).as_str()), (running, "clab-images-r2:eth1\n"));
}

/// A `docker` wrapper that kills the container right after reporting it as running.
const LATE: &str = r#"#!/bin/sh
/usr/bin/docker "$@" || exit
if [ "$1 $2" = "container inspect" ]; then /usr/bin/docker kill "$3" >/dev/null 2>&1 && /usr/bin/docker wait "$3" >/dev/null; fi
exit 0
"#;

fn a_node_ends_before_it_is_linked(docker: &Docker) {
    let node = "{image: 'busybox:latest', image-pull-policy: Never, privileged: false, network-mode: none}";
    let lab = format!("name: images\ntopology: {{nodes: {{r1: {node}}}}}\n");
    docker.sh("mkdir /tmp/late; install /dev/null /tmp/late/docker");
    for (path, content) in [(FILE, lab.as_str()), ("/tmp/late/docker", LATE)] {
        fs::write(docker.path(path), content).expect("the directory is there");
    }
    let refused = docker.run(&["env", "PATH=/tmp/late", "/mnt/vswitchctl", "lab", "up", FILE]);
    assert_eq!(refused.code, 1, "{refused:?}");
    assert_says(&refused.stderr, &["node r1: its command exited immediately: "]);
}

pub(super) fn nodes_have_their_settings(docker: &Docker) {
    let lab = |args: &[&str]| docker.ctl(&[&["lab"], args].concat());
    node_settings::check(docker, "docker", &lab, &|args| docker.does(args));
}

/// A lab whose node with an image is on another host.
const FAR: &str = "
name: far
topology:
  nodes:
    here: {network-mode: none, exec: [ip addr add 192.0.2.1/24 dev eth1]}
    there:
      host: host1
      image: 'busybox:latest'
      image-pull-policy: Never
      privileged: false
      cap-add: [NET_ADMIN]
      cmd: sleep 100000
      binds: ['page:/page']
      exec: [ip addr add 192.0.2.2/24 dev eth1]
  links: [{endpoints: ['here:eth1', 'there:eth1']}]
";

pub(super) fn a_lab_with_an_image_on_another_host(hosts: &mut [Docker]) {
    let [one, two] = &*hosts else { panic!("there are two") };
    let (ssh, file) = (Ssh::between(&[one, two]), "/tmp/lab/far.clab.yml");
    one.sh("mkdir /tmp/lab; echo copied >/tmp/lab/page");
    fs::write(one.path(file), FAR).expect("the directory was made");
    let networks = || [one, two].map(|host| host.does(&["network", "ls", "-q"]));
    let before = networks();
    let table = ssh.ok(&["lab", "up", file]);
    let row = table.lines().find(|line| line.starts_with("there")).unwrap_or_else(|| panic!("{table}"));
    assert_says(row, &["host1", "busybox:latest", "running", "172.20.20.", "clab-far-there"]);
    two.wait_for_ping("clab-far-there", "192.0.2.1");
    assert_eq!(ssh.ok(&["lab", "exec", "--name=far", "there", "cat", "/page"]), "copied\n");

    // The node runs in the other host's Docker Engine, and another `lab up` changes nothing.
    let containers = || [one, two].map(|host| host.does(&["ps", "-aq", "--no-trunc"]));
    let nodes = || (one.ok(&["ps", "-aq"]), containers());
    let running = nodes();
    assert!(running.1[0].is_empty() && running.1[1].lines().count() == 1, "{running:?}");
    assert_eq!(ssh.ok(&["lab", "up", file]), table);
    assert_eq!(nodes(), running);

    // A removed node is recreated on that host, and nothing else changes.
    two.does(&["rm", "-f", "clab-far-there"]);
    ssh.ok(&["lab", "up", file]);
    two.wait_for_ping("clab-far-there", "192.0.2.1");
    let repaired = nodes();
    assert!(repaired.0 == running.0 && repaired.1[1] != running.1[1], "{running:?}, then {repaired:?}");

    // With vswitch's driver, each host has its own management network.
    fs::write(one.path(file), [FAR, "mgmt: {driver: vswitch}\n"].concat()).expect("it can be written again");
    assert_eq!(ssh.ctl(&["lab", "up", file]).code, 0);
    two.wait_for_ping("clab-far-there", "192.0.2.1");
    assert_eq!(two.ok(&["impair", "set", "there:eth0", "--delay=1ms"]), "clab-far-there:eth0\n");
    let running = nodes();
    ssh.ok(&["lab", "up", file]);
    assert_eq!(nodes(), running);

    // Removing the node from vswitchd only leaves the same state as an interrupted start.
    two.ok(&["rm", "-f", "clab-far-there"]);
    assert_eq!(ssh.ok(&["lab", "down", file]), "far\n");
    assert_eq!((containers(), networks()), (<[String; 2]>::default(), before));
    for host in [one, two] {
        assert_eq!(host.ok(&["ps", "-aq"]), "");
        assert_eq!(host.sh(&format!("ls {DATA_DIR}-labs")), "");
    }
}

fn a_deleted_interface_is_repaired(docker: &Docker) {
    docker.ok(&["lab", "exec", "-t", FILE, "r2", "ip", "link", "delete", "eth1"]);
    assert_says(&docker.ctl(&["lab", "up", FILE]).stderr, &["recreating node r2: it lost the link on eth1"]);
    assert_eq!(docker.ok(&["impair", "ls", "-q"]), "clab-images-r2:eth1\n");

    docker.does(&["kill", "clab-images-r2"]);
    docker.ok(&["lab", "up", FILE]);
    assert_eq!(docker.ok(&["impair", "ls", "-q"]), "clab-images-r2:eth1\n");
    docker.wait_for_ping("clab-images-r1", "192.0.2.2");
}

fn a_name_that_another_lab_has_stays_in_its_lab(docker: &Docker) {
    const TWIN: &str = "/tmp/twin.clab.yml";
    let node = "{image: 'busybox:latest', image-pull-policy: Never, privileged: false, cmd: sleep 9999}";
    let text = format!("name: twin\ntopology: {{nodes: {{r1: {node}}}}}\n");
    fs::write(docker.path(TWIN), text).expect("the directory is there");
    let own = docker.ok(&["lab", "up", "--format={{.ipv4_address}}", TWIN]);

    for (container, address) in [("clab-twin-r1", own.trim_end()), ("clab-images-r1", "172.20.20.77")] {
        let answer = docker.within(container, &["nslookup", "-type=a", "r1."]);
        let found: Vec<&str> = answer.lines().filter_map(|line| line.strip_prefix("Address: ")).collect();
        assert_eq!(found, [address], "{answer}");
    }
    docker.ok(&["lab", "down", TWIN]);
}
