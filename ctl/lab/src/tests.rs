//! Tests with topology files like those that users write.

use std::collections::BTreeMap;

use super::*;
use crate::run_args::{run_builtin, run_image, subnets};

/// Parses a topology file as if it were in `/srv/labs`, with `TAG` set in the environment.
fn try_read(text: &str) -> Result<(Lab, Vec<String>), String> {
    let variable = |name: &str| (name == "TAG").then(|| "10.5.1".to_owned());
    let environment =
        Environment { variable: &variable, directory: "/srv/labs", home: "/root", host: "", name: None };
    let (lab, warnings) = read(text, &environment).map_err(|problem| problem.to_string())?;
    Ok((lab, warnings.iter().map(Problem::to_string).collect()))
}

/// Parses a topology file that is expected to be valid.
fn lab(text: &str) -> Lab {
    let (lab, warnings) = try_read(text).unwrap();
    assert_eq!(warnings, Vec::<String>::new());
    lab
}

fn refused(text: &str) -> String {
    try_read(text).map(|_| ()).unwrap_err()
}

/// Returns the interfaces on each network, formatted as `r1:eth1`.
fn ends(lab: &Lab) -> BTreeMap<String, Vec<String>> {
    let ends = |network: &Network| {
        network.ends.iter().map(|(node, end)| format!("{node}:{}", end.interface)).collect()
    };
    lab.networks.iter().map(|(name, network)| (name.to_string(), ends(network))).collect()
}

const RING: &str = r#"
name: ring
topology:
  groups:
    routers:
      kind: linux
      image: example.org/frr:${TAG}
      binds:
        - cfg/daemons:/etc/frr/daemons
        - cfg/__clabNodeName__.conf:/etc/frr/frr.conf:ro
    hosts: {kind: linux, image: "example.org/tools:${TOOLS:=1.10}"}
  nodes:
    r1: {group: routers}
    r2: {group: routers, binds: [own/daemons:/etc/frr/daemons]}
    r3: {group: routers, cmd: "sh -c 'exec watchfrr zebra bgpd'"}
    PC1:
      group: hosts
      privileged: False
      cap-add: [NET_ADMIN]
      devices: [/dev/net/tun]
      exec:
        - ip addr add 192.0.2.2/24 dev eth1
        - bash -c 'echo "__clabNodeName__ of __clabLabName__" >/etc/motd; echo $$HOME'
  links:
    - endpoints: ["r1:eth1", "r2:eth1"]
    - endpoints: ["r2:eth2", "r3:eth1"]
    - endpoints: ["r3:eth2", "r1:eth2"]
      mtu: 1500
    - endpoints: ["PC1:eth1", "r1:eth3"]
"#;

#[test]
fn links_of_a_ring_become_networks_of_two() {
    let lab = lab(RING);
    let wanted = [
        ("ring-PC1.eth1", ["PC1:eth1", "r1:eth3"]),
        ("ring-r1.eth1", ["r1:eth1", "r2:eth1"]),
        ("ring-r1.eth2", ["r1:eth2", "r3:eth2"]),
        ("ring-r2.eth2", ["r2:eth2", "r3:eth1"]),
    ];
    let wanted = wanted.map(|(name, ends)| (name.to_owned(), ends.map(String::from).to_vec()));
    assert_eq!(ends(&lab), wanted.into());
    let mtu = |name: &str| lab.networks[name].mtu.unwrap();
    assert_eq!((mtu("ring-r1.eth1"), mtu("ring-r1.eth2")), (9500, 1500));
    let words = run_image(&lab, &lab.nodes["r2"], "/srv/labs/ring.clab.yml", None).join(" ");
    let (digest, settings) = (lab.digest(&lab.nodes["r2"]), lab.setting_digests(&lab.nodes["r2"]));
    assert_eq!(
        words,
        format!(
            "run --detach --hostname=r2 --label=lab=ring --label=lab.digest={digest} \
             --label=lab.file=/srv/labs/ring.clab.yml --label=lab.kind=linux --label=lab.node=r2 --label=lab.settings={settings} \
             --env=CLAB_INTFS=2 --env=CLAB_LABEL_CLAB_NODE_KIND=linux --env=CLAB_LABEL_CLAB_NODE_LONGNAME=clab-ring-r2 \
             --env=CLAB_LABEL_CLAB_NODE_NAME=r2 --env=CLAB_LABEL_CONTAINERLAB=ring \
             --volume=/srv/labs/cfg/r2.conf:/etc/frr/frr.conf:ro --volume=/srv/labs/own/daemons:/etc/frr/daemons \
             --name=clab-ring-r2 --label=lab.container=clab-ring-r2 --tty --pull=never --privileged --network=clab --network-alias=clab-ring-r2 --sysctl=net.ipv6.conf.all.disable_ipv6=0 \
             --sysctl=net.ipv4.ip_forward=1 \
             example.org/frr:10.5.1"
        )
    );
    let words = run_image(&lab, &lab.nodes["PC1"], "", None);
    assert!(words.contains(&"--cap-add=NET_ADMIN".into()) && !words.contains(&"--privileged".into()));
    assert!(words.contains(&"--device=/dev/net/tun".into()));
    let words = run_image(&lab, &lab.nodes["r3"], "", None);
    assert_eq!(words[words.len() - 3..], ["sh", "-c", "exec watchfrr zebra bgpd"]);
    let pc = &lab.nodes["PC1"];
    assert_eq!(pc.image.as_deref(), Some("example.org/tools:1.10"));
    assert_eq!(pc.exec[0], ["ip", "addr", "add", "192.0.2.2/24", "dev", "eth1"]);
    assert_eq!(pc.exec[1][2], "echo \"PC1 of clab-ring\" >/etc/motd; echo $HOME");
}

#[test]
fn a_node_with_an_image_forwards_unless_its_file_says_otherwise() {
    for (settings, wanted) in [
        ("", &["--sysctl=net.ipv4.ip_forward=1"][..]),
        (", sysctls: {net.ipv4.ip_forward: 0}", &["--sysctl=net.ipv4.ip_forward=0"]),
        (
            ", sysctls: {net.ipv4.conf.default.forwarding: 0}",
            &["--sysctl=net.ipv4.conf.default.forwarding=0"],
        ),
        (", network-mode: host", &[]),
    ] {
        let lab = lab(&format!("name: x\ntopology: {{nodes: {{a: {{image: frr{settings}}}}}}}"));
        let mut words = run_image(&lab, &lab.nodes["a"], "", None);
        words.retain(|word| word.contains("forward"));
        assert_eq!(words, wanted);
    }
}

#[test]
fn binds_have_containerlabs_directories() {
    let binds = "['__clabNodeDir__/config:/config', '__clabDir__/shared:/shared:ro']";
    let lab = lab(&format!("name: x\ntopology: {{nodes: {{r1: {{binds: {binds}}}}}}}\n"));
    let words = run_builtin(&lab, &lab.nodes["r1"], "", None);
    for volume in ["/srv/labs/clab-x/r1/config:/config", "/srv/labs/clab-x/shared:/shared:ro"] {
        assert!(words.contains(&format!("--volume={volume}")), "no {volume} in {words:?}");
    }
}

#[test]
fn a_bind_below_a_directory_with_a_colon_is_refused() {
    let environment =
        Environment { variable: &|_| None, directory: "/srv/10:30", home: "", host: "", name: None };
    let text = |bind: &str| format!("name: x\ntopology: {{nodes: {{a: {{binds: ['{bind}']}}}}}}\n");
    let refused = read(&text("cfg:/cfg"), &environment).unwrap_err();
    assert!(refused.message.contains("/srv/10:30/cfg, which contains a colon"), "{refused}");
    assert!(read(&text("/etc:/cfg"), &environment).is_ok());
}

const SWITCHED: &str = "
name: fair_queueing
prefix: ''
mgmt:
  network: fixed
  ipv4_subnet: 198.51.100.0/24
  ipv6-subnet: 2001:db8:100::/80
topology:
  defaults:
    env: {COLLECTOR: 198.51.100.8, AS: 1}
    exec: ['touch /tmp/ready']
    binds: [../scripts:/scripts]
  kinds:
    linux: {rootfs: rootfs/tools, sysctls: {net.ipv4.ip_forward: 1}}
  nodes:
    AP: {kind: bridge}
    host_a: {mgmt_ipv4: 198.51.100.2, env: {AS: 65001}, ports: ['8008:8008'], cpu: 1.5}
    host_b: {kind: linux, network-mode: none, restart-policy: no, entrypoint: 'tini -- httpd'}
    side: {kind: linux, network-mode: 'container:host_a'}
  links:
    - endpoints: ['host_a:eth1', 'AP:eth1']
    - endpoints: ['AP:eth2', 'host_b:eth0']
      mtu: 1400
    - type: veth
      endpoints:
        - {node: host_a, interface: up0, mac: '02:00:00:00:00:01'}
        - {node: host_b, interface: eth1}
";

#[test]
fn nodes_at_a_bridge_share_its_network() {
    let lab = lab(SWITCHED);
    let wanted = [
        ("fair_queueing-AP", ["host_a:eth1", "host_b:eth0"]),
        ("fair_queueing-host_a.up0", ["host_a:up0", "host_b:eth1"]),
    ];
    let wanted = wanted.map(|(name, ends)| (name.to_owned(), ends.map(String::from).to_vec()));
    assert_eq!(ends(&lab), wanted.into());
    assert_eq!(lab.networks["fair_queueing-AP"].summary(), "bridge 1400");
    assert_eq!(lab.management.ipv4, Some("198.51.100.0/24".parse().unwrap()));
    let words = run_builtin(&lab, &lab.nodes["host_a"], "", None);
    for word in [
        "--name=host_a.new",
        "--hostname=host-a",
        "--env=AS=65001",
        "--env=COLLECTOR=198.51.100.8",
        "--sysctl=net.ipv4.ip_forward=1",
        "--volume=/srv/labs/../scripts:/scripts",
        "--publish=8008:8008",
        "--cpus=1.5",
        "--rootfs=/srv/labs/rootfs/tools",
        "--network=name=fixed,interface=eth0,ip=198.51.100.2",
        "--network=name=fair_queueing-AP,interface=eth1",
        "--network=name=fair_queueing-host_a.up0,interface=up0,mac-address=02:00:00:00:00:01",
        "--init",
    ] {
        assert!(words.iter().any(|other| other.starts_with(word)), "no {word} in {words:?}");
    }
    assert_eq!(words[words.len() - 3..], ["--", "sleep", "2147483647"]);
    let macs: Vec<_> =
        lab.networks.values().flat_map(|network| network.ends.values().map(|end| end.mac)).collect();
    assert!(
        macs.iter().all(|mac| mac.is_unicast() && macs.iter().filter(|other| *other == mac).count() == 1)
    );
    let words = run_builtin(&lab, &lab.nodes["host_b"], "", None);
    assert_eq!(words[words.len() - 4..], ["--tty", "--", "--", "httpd"]);
    assert!(words.contains(&"--entrypoint=tini".into()) && words.contains(&"--restart=no".into()));
    assert!(!words.iter().any(|word| word.contains("name=fixed")), "{words:?}");
    let words = run_builtin(&lab, &lab.nodes["side"], "", Some("host_a"));
    assert!(words.contains(&"--network=container:host_a".into()), "{words:?}");
    assert!(!words.iter().any(|word| word.starts_with("--hostname")), "{words:?}");
}

#[test]
fn a_bridge_is_a_node_only_if_it_cannot_be_a_network() {
    for (link, nodes) in [
        ("endpoints: ['a:e2', 'two:p1']", ""),
        ("endpoints: ['one:p2', 'a:e2']", "one"),
        ("endpoints: ['one:p2', 'two:p1']", "one two"),
        ("endpoints: ['a:e2', 'two:p1'], netem: [{loss: 1}]", ""),
        ("endpoints: ['a:e2', 'two:p1'], netem: {loss: 1}", "two"),
        ("type: dummy, endpoint: 'two:p1'", "two"),
        ("type: macvlan, endpoint: 'two:p1', host-interface: eno1", "two"),
    ] {
        let lab = lab(&format!(
            "name: x\ntopology: {{defaults: {{image: frr}}, nodes: {{a: {{}}, one: {{kind: bridge}}, two: {{kind: bridge}}}}, \
             links: [{{endpoints: ['a:e1', 'one:p1']}}, {{{link}}}]}}\n"
        ));
        let found = lab.nodes.values().filter(|node| node.kind == Kind::Linux && node.image.is_none());
        assert_eq!(found.map(|node| &*node.name).collect::<Vec<_>>().join(" "), nodes, "{link}");
    }
}

#[test]
fn a_virtual_machine_has_its_own_hardware_and_none_of_the_defaults_for_containers() {
    let lab = lab("
name: x
topology:
  defaults: {image: frr, cmd: sh, exec: [ls]}
  nodes: {a: {kind: VM, disk: 'a,b.qcow2', memory: 1.5GB, cpu: 2, nic: e1000}, b: {}}
  links: [{endpoints: ['a:eth2', 'b:eth1']}]
");
    let (node, qemu) = (&lab.nodes["a"], vswitch_proto::qemu::Qemu { version: (7, 2), has_kvm: false });
    assert_eq!((&node.image, node.exec.len(), node.cmd.len()), (&None, 0, 0));
    let mac = vm::management_mac(&lab, node);
    let device = |interface: &str, mtu| vm::Device {
        interface: interface.into(),
        is_server: true,
        network: "n".into(),
        mac,
        mtu,
        is_wire: false,
        has_dhcp4: true,
        has_dhcp6: false,
        static_config: None,
    };
    let devices = vm::by_position(vec![device("eth2", 1442), device("eth0", 1500)]);
    let (command, warnings) = node.extras.vm.as_ref().unwrap().options("a", qemu, &devices, &[]);
    let command = command.join(" ");
    assert!(warnings.len() == 1 && warnings[0].starts_with("the MTU of a:eth2 is 1442"), "{warnings:?}");
    assert!(!command.contains("host_mtu"), "{command}");
    let management =
        format!("mac={} -device e1000 -netdev stream,id=vswitch2,server=on", vm::management_mac(&lab, node));
    for part in ["-smp 2", "if=ide", "-m 1536M", "-accel kvm -accel tcg", &management] {
        assert!(command.contains(part), "no `{part}` in {command}");
    }
    assert!(!run_builtin(&lab, node, "", None).iter().any(|word| word.starts_with("--memory")));
}

#[test]
fn a_guest_gets_no_seed_if_its_options_may_provide_one() {
    let needs_seed = |keys: &str| {
        let lab = lab(&format!("name: x\ntopology: {{nodes: {{a: {{kind: vm, disk: d, {keys}}}}}}}\n"));
        lab.nodes["a"].extras.vm.as_ref().unwrap().needs_seed(&lab.nodes["a"].cmd)
    };
    for cmd in
        ["-cdrom seed.iso", "--drive file=seed.img", "-smbios type=1,serial=ds=nocloud", "-append 'ro ds=x'"]
    {
        assert!(!needs_seed(&format!("cmd: \"{cmd}\"")), "{cmd}");
        assert!(needs_seed(&format!("cmd: \"{cmd}\", startup-config: \"#cloud-config\\n\"")), "{cmd}");
    }
    for cmd in ["", "-smp 2,threads=2", "-drive if=pflash,file=OVMF.fd", "-name cdrom -S"] {
        assert!(needs_seed(&format!("cmd: \"{cmd}\"")), "{cmd}");
    }
}

#[test]
fn a_name_with_a_comma_is_no_other_setting() {
    let links = r#"[{endpoints: ['a:eth1', 'b:up,rate="1']}]"#;
    let lab = lab(&format!("name: x\ntopology: {{nodes: {{a: {{}}, b: {{}}}}, links: {links}}}\n"));
    let words = run_builtin(&lab, &lab.nodes["b"], "", None).join(" ");
    assert!(words.contains(r#"--network=name=x-a.eth1,"interface=up,rate=""1",mac-address="#), "{words}");
}

#[test]
fn links_lead_to_interfaces_of_the_host() {
    let text = "
name: x
topology:
  defaults: {image: one, exec: [/start.sh]}
  nodes: {a: {host: h2}, b: {}, sw: {kind: bridge}}
  links:
    - endpoints: ['host:br-host', 'sw:p1']
    - endpoints: ['b:eth1', 'host:up']
    - endpoints: ['host:far', 'a:eth1']
";
    let lab = lab(text);
    let host = &lab.nodes[HOST];
    assert_eq!((host.kind, &host.host, host.exec.len()), (Kind::Host, &None, 0), "without defaults");
    let found = ends(&lab);
    assert_eq!(found["x-a.eth1"], ["a:eth1", "host:far"]);
    assert_eq!(found["x-b.eth1"], ["b:eth1", "host:up"]);
    assert_eq!(found["x-sw"], ["host:br-host"]);
    assert!(lab.networks["x-a.eth1"].is_overlay, "a is on another machine");
    assert!(!self::lab(RING).nodes.contains_key(HOST));
}

#[test]
fn the_usual_subnets_are_for_files_without_any() {
    for (management, flags) in [
        ("{}", "--ipv6 --subnet=172.20.20.0/24 --subnet=3fff:172:20:20::/64"),
        ("{network: b, ipv4-subnet: 172.30.0.0/24}", "--subnet=172.30.0.0/24"),
        ("{ipv6-subnet: '2001:db8::/64'}", "--ipv6 --subnet=2001:db8::/64"),
        ("{ipv4-subnet: auto}", ""),
        (
            "{ipv4-subnet: 10.0.0.0/24, ipv4-gw: 10.0.0.9, ipv4-range: 10.0.0.128/25}",
            "--subnet=10.0.0.0/24 --gateway=10.0.0.9 --ip-range=10.0.0.128/25",
        ),
        ("{ipv4-subnet: auto, ipv6-subnet: auto}", "--ipv6"),
    ] {
        let lab = lab(&format!("name: x\nmgmt: {management}\ntopology: {{nodes: {{a: {{}}}}}}\n"));
        assert_eq!(subnets(&lab.management).join(" "), flags, "{management}");
    }
}

#[test]
fn keys_without_effect_are_warnings() {
    let text = "name: x\nmgmt: {brigde: b}\ntopology:\n  nodes:\n    a: {imgae: x, license: y, image: '${NO}'}\n  linsk: []\n";
    assert_eq!(
        try_read(text).unwrap().1,
        [
            "the variable NO is not set, so ${NO} is not expanded",
            "line 2, column 8: mgmt has the unknown key 'brigde' (did you mean bridge?)",
            "line 5, column 9: node a has the unknown key 'imgae' (did you mean image?)",
            "line 5, column 19: license of node a has no effect in vswitch",
            "line 6, column 3: topology has the unknown key 'linsk' (did you mean links?)",
        ]
    );
}

fn with(nodes: &str, links: &str) -> String {
    refused(&format!("name: x\ntopology:\n  nodes: {{{nodes}}}\n  links: [{links}]\n"))
}

#[test]
fn impossible_settings_are_refused_by_name() {
    for (message, expected) in [
        (refused("topology: {nodes: {a: {}}}"), "no 'name'"),
        (refused("name: x"), "no 'topology'"),
        (refused("name: x y\ntopology: {nodes: {a: {}}}"), "line 1, column 7: a lab name may only contain"),
        (refused("name: x\ntopology: {}"), "0 nodes"),
        (refused("name: x\nmgmt: {ipv4-gw: 10.0.0.1}"), "10.0.0.1 is not in the ipv4-subnet of mgmt"),
        (refused("name: x\nencrypted: maybe"), "invalid value 'maybe' for encrypted"),
        (with("srl: {kind: nokia_srlinux}", ""), "nodes of kind nokia_srlinux are not supported"),
        (with("a: {exec: ['echo \"']}", ""), "a quotation mark is not closed"),
        (with("a: {binds: [x]}", ""), "the bind 'x' is not"),
        (with("a: {mgmt-ipv4: 1.2.3}", ""), "'1.2.3' is not a valid IPv4 address"),
        (with("a b: {}", ""), "'clab-x-a b' is not a valid container name"),
        (
            with("a: {stages: {create: {wait-for: [{node: a}]}}}", ""),
            "a can never start, because wait-for forms a cycle",
        ),
        (with("a: {stages: {create: {wait-for: [{node: c}]}}}", ""), "a waits for 'c', which is not a node"),
        (
            with("a: {}, b: {stages: {create: {wait-for: [{node: a, stage: healthy}]}}}", ""),
            "has no healthcheck",
        ),
        (with("a: {stages: {boot: {}}}", ""), "'boot' is not a stage"),
        (with("a: {stages: {exit: {exec: [{command: ls, phase: late}]}}}", ""), "'late' is not a phase"),
        (with("a: {stages: {exit: {exec: [{target: host}]}}}", ""), "an exec command is empty"),
        (with("a: {healthcheck: {test: [ls]}}", ""), "must be CMD or CMD-SHELL"),
        (with("a: {aliases: ['b,ip=1']}", ""), "'b,ip=1' is not a valid alias"),
        (with("a: {dns: {servers: [x]}}", ""), "'x' is not a valid address of a DNS server"),
        (with("a: {kind: vm}", ""), "needs the key 'disk'"),
        (with("a: {disk: a.qcow2}", ""), "node a is of kind linux, which has no key 'disk'"),
        (with("a: {kind: vm, disk: d, exec: [ls]}", ""), "node a is of kind vm, which has no key 'exec'"),
        (with("a: {kind: vm, disk: d, memory: 512}", ""), "'512' is not a memory size"),
        (with("a: {kind: vm, disk: d, disk-size: 65TB}", ""), "'65TB' is not a disk size"),
        (with("a: {kind: vm, disk: d, cpu: 1.5}", ""), "'1.5' is not a whole number of CPUs"),
        (with("a: {kind: vm, disk: d, nic: 'e1000,romfile=x'}", ""), "is not a device model"),
        (with("a: {kind: vm, disk: d, network-mode: host}", ""), "cannot share a network"),
        (with("a: {kind: vm, disk: d}", "{endpoints: ['a:ge0', 'host:up']}"), "must be named eth0 to eth23"),
        (with("a: {runtime: ignite}", ""), "ignite"),
        (
            with("a: {privileged: nope}", ""),
            "invalid value 'nope' for privileged; expected 'true' or 'false'",
        ),
    ] {
        assert!(message.contains(expected), "no `{expected}` in {message}");
    }
}

#[test]
fn impossible_links_are_refused_by_name() {
    let link = |one: &str, other: &str| with("a: {}, b: {}", &format!("{{endpoints: ['{one}', '{other}']}}"));
    for (message, expected) in [
        (link("a:eth1", "c:eth1"), "there is no node 'c'"),
        (link("a:eth1", "b"), "NODE:INTERFACE"),
        (link("a:eth1", "a:eth2"), "a cannot be linked to itself"),
        (link("a:eth1", "b:ethernet-1/1"), "'ethernet-1/1' is not a valid Linux interface name"),
        (link("a:eth0", "b:eth1"), "eth0 of a is reserved for the management network"),
        (link("a:eth1", "host:sixteen-letters-"), "'sixteen-letters-' is not a valid Linux interface name"),
        (link("host:eth8", "host:eth9"), "host cannot be linked to itself"),
        (
            with("a: {}, host: {kind: host, host: h2}", "{endpoints: ['a:eth1', 'host:up']}"),
            "host is a remote host",
        ),
        (with("a: {}, b: {kind: host}", "{endpoints: ['a:eth1', 'b:up']}"), "write its interface as host:up"),
        (with("a: {}", "{type: dummy, endpoints: ['a:e1', 'a:e2']}"), "must have one endpoint, not 2"),
        (
            with("a: {}, b: {}", "{endpoints: ['a:e1', 'b:e1'], netem: {delay: 5}}"),
            "invalid delay '5' in netem",
        ),
        (with("a: {}, b: {}", "{endpoints: ['a:e1', 'b:e1'], netem: {jitter: 5ms}}"), "netem: "),
        (link("a:eth1", "mgmt-net:a1"), "type mgmt-net"),
        (link("macvlan:eno1", "macvlan:eno2"), "macvlan:eno1 must be linked to a node"),
        (with("a: {}", "{type: macvlan, mode: vepa}"), "only the mode bridge"),
        (
            with(
                "a: {}, b: {host: h2}",
                "{endpoints: ['a:e1', 'macvlan:e']}, {endpoints: ['b:e1', 'macvlan:e']}",
            ),
            "on different hosts",
        ),
        (with("a: {}", "{type: vxlan, endpoint: {}}"), "links of type vxlan"),
        (with("a: {}, b: {}", "{endpoints: ['a:eth1', 'b:eth1'], mtu: 10}"), "the MTU '10'"),
        (with("a: {}, b: {}", "{endpoints: ['a:eth1']}"), "a link must have two endpoints, not 1"),
        (
            with("a: {}, b: {}", "{endpoints: ['a:eth1', 'b:eth1']}, {endpoints: ['a:eth1', 'b:eth2']}"),
            "a:eth1 is used in two links",
        ),
        (
            with("a: {}, b: {network-mode: 'container:a'}, c: {network-mode: 'container:b'}", ""),
            "c cannot share",
        ),
    ] {
        assert!(message.contains(expected), "no `{expected}` in {message}");
    }
}

#[test]
fn a_machine_of_a_vendor_is_refused_whatever_its_kind_has() {
    let text = "
name: two
topology:
  kinds:
    srl: {type: ixr6, image: example.org/srlinux}
  nodes:
    srl1: {kind: srl, startup-config: srl1.json}
    srl2: {kind: srl, startup-config: srl2.json}
  links:
    - endpoints: ['srl1:e1-1', 'srl2:e1-1']
";
    assert!(refused(text).starts_with("line 7, column 18: nodes of kind srl are not supported; use linux, "));
}

#[test]
fn a_command_may_take_several_lines() {
    let text = "
name: x
topology:
  nodes:
    r1:
      exec:
      - >-
        vtysh -c 'conf t'
        -c 'router bgp 65000'
        -c '  neighbor 192.0.2.2 remote-as external'
";
    let words =
        ["vtysh", "-c", "conf t", "-c", "router bgp 65000", "-c", "  neighbor 192.0.2.2 remote-as external"];
    assert_eq!(lab(text).nodes["r1"].exec, [words]);
}

#[test]
fn a_lab_that_is_too_large_is_refused() {
    let nodes = |count: usize| (0..count).map(|number| format!("n{number}: {{}}, ")).collect::<String>();
    let text = |count| format!("name: x\ntopology:\n  nodes: {{{}}}\n", nodes(count));
    assert_eq!(lab(&text(limits::NODES_MAX)).nodes.len(), limits::NODES_MAX);
    assert!(refused(&text(limits::NODES_MAX + 1)).contains("1001 nodes; it must have 1 to 1000"));
}

/// Builds a topology file with `count` empty nodes and the given defaults.
fn with_defaults(defaults: &str, count: usize) -> String {
    let nodes: String = (0..count).map(|number| format!("n{number}: {{}}, ")).collect();
    format!("name: x\ntopology:\n  defaults: {{{defaults}}}\n  nodes: {{{nodes}}}\n")
}

fn numbered(count: usize, item: impl Fn(usize) -> String) -> String {
    (0..count).map(item).collect()
}

#[test]
fn a_small_file_cannot_expand_without_bounds() {
    let variables = |count| format!("env: {{{}}}", numbered(count, |n| format!("V{n}: 1, ")));
    let long = "x".repeat(100_000);
    let aliases = format!("env: {{A: &a {long}, {}}}", numbered(1000, |n| format!("V{n}: *a, ")));
    let nested = format!("position: [&a [{}], {}]", "1, ".repeat(1000), "*a, ".repeat(1000));
    for (text, expected) in [
        (with_defaults(&variables(40_000), 1000), "more than 500000 words"),
        (with_defaults(&format!("cmd: {}", "a ".repeat(100_000)), 1000), "more than 500000 words"),
        (with_defaults(&format!("user: {long}"), 1000), "more than 16777216 bytes"),
        (with_defaults(&format!("ports: [{}]", "1-65535, ".repeat(10_000)), 1), "more than 262144 ports"),
        (with_defaults(&aliases, 1), "more than 16777216 bytes of text"),
        (with_defaults(&nested, 1), "more than 200000 values"),
        (
            format!("name: x\ntopology:\n  groups:\n    ? {long}\n    : {{}}\n"),
            "a group has more than 255 bytes",
        ),
    ] {
        let message = refused(&text);
        assert!(message.contains(expected), "no `{expected}` in {message}");
    }
    assert_eq!(lab(&with_defaults(&variables(100), 1000)).nodes["n999"].env.len(), 100);
}

/// An algorithm with quadratic run time would need at least 10^10 steps for each of these files.
#[test]
fn long_lines_and_lists_are_read() {
    let plain = with_defaults("", 1);
    assert_eq!(lab(&format!("# {}\n{plain}", "${".repeat(400_000))).nodes.len(), 1);
    assert_eq!(lab(&format!("{}# {}\n{plain}", " ".repeat(400_000), "${A}".repeat(100_000))).nodes.len(), 1);
    let unset = numbered(100_000, |n| format!("${{V{n}}}"));
    assert_eq!(try_read(&with_defaults(&format!("user: '{unset}'"), 1)).unwrap().1.len(), 100_000);
    let binds = numbered(60_000, |n| format!("/a:/{n}, "));
    let binds = lab(&with_defaults(&format!("binds: [{binds}/b:/0]"), 1)).nodes["n0"].binds.clone();
    assert_eq!((binds.len(), binds[0].target.as_str(), binds[59_999].source.as_str()), (60_000, "/1", "/b"));
}

#[test]
fn names_that_an_engine_would_parse_as_flags_are_refused() {
    for (node, expected) in [
        ("a: {image: --privileged, cmd: busybox}", "'--privileged' is not an image name"),
        ("a: {image: '-v/:/host'}", "'-v/:/host' is not an image name"),
        ("--help: {kind: ext-container}", "'--help' is not a container name"),
        ("a: {network-mode: 'container:b,name=host'}", "'b,name=host' is not a container name"),
        ("a: {host: -oProxyCommand=x}", "is not a valid ssh destination"),
    ] {
        let message = refused(&format!("name: x\ntopology: {{nodes: {{{node}}}}}\n"));
        assert!(
            message.starts_with("line 2, ") && message.contains(expected),
            "no `{expected}` in {message}"
        );
    }
}

#[test]
fn other_settings_are_values_of_their_own_flags() {
    let keys = ["user", "hostname", "memory", "cpu", "restart-policy", "entrypoint", "pid-mode", "cpu-set"];
    let texts: String = keys.iter().map(|key| format!("{key}: --bad, ")).collect();
    let lists = "ports: [--bad], cap-add: [--bad], devices: [--bad], binds: ['--bad:/x:--bad']";
    let maps =
        "env: {--bad: --bad}, sysctls: {--bad: --bad}, labels: {--bad: --bad, lab=y: z, lab.runtimes: z}";
    let lab = lab(&with_defaults(&format!("image: busybox, privileged: false, {texts}{lists}, {maps}"), 1));
    for words in [run_image(&lab, &lab.nodes["n0"], "", None), run_builtin(&lab, &lab.nodes["n0"], "", None)]
    {
        assert!(!words.iter().any(|word| word.starts_with("--bad")), "{words:?}");
        let own = |word: &&String| word.starts_with("--label=lab=") || word.contains(labels::RUNTIMES);
        assert_eq!(words.iter().filter(own).collect::<Vec<_>>(), ["--label=lab=x"]);
    }
}

#[test]
fn the_directory_of_the_file_stays_inside_its_argument() {
    let node = |directory: &str, settings: &str| {
        let environment = Environment { variable: &|_| None, directory, home: "", host: "", name: None };
        read(&with_defaults(settings, 1), &environment).map(|(lab, _)| lab.nodes["n0"].clone())
    };
    let exec = node("/srv/Bob's labs -r", "exec: [ls __clabDir__/a]").unwrap().exec;
    assert_eq!(exec, [["ls", "/srv/Bob's labs -r/clab-x/a"]]);
    let refused = node("/srv:/etc", "binds: ['__clabDir__:/a']").unwrap_err();
    assert!(refused.message.contains("which contains a colon"), "{refused}");
}

/// netlab writes lists in flow style, leaves `group` empty, and uses dummy links for stub networks.
#[test]
fn a_file_from_netlab_has_no_warnings() {
    let text = r#"
name: ospf
prefix: "clab"
mgmt: {network: netlab_mgmt, ipv4-subnet: 192.168.121.0/24, ipv6-subnet: "fd00:df:1ab::/64"}
topology:
  nodes:
    r1:
      mgmt-ipv4: 192.168.121.101
      kind: linux
      restart-policy: 'no'
      exec: ['sleep 1']
      image: quay.io/frrouting/frr:10.7.1
      group:
      binds:
      - node_files/-shared-hosts:/etc/hosts:ro
  links:
  - type: dummy
    endpoint:
      node: "r1"
      interface: "eth2"
"#;
    assert_eq!(ends(&lab(text)), [("ospf-r1.eth2".to_owned(), vec!["r1:eth2".to_owned()])].into());
}

#[test]
fn a_queue_without_a_bottleneck_is_ignored_with_a_warning() {
    let file = |netem: &str| {
        format!(
            "name: x\ntopology:\n  nodes: {{a: , b: }}\n  links:\n    - {{endpoints: [a:e1, b:e1], netem: {{{netem}}}}}"
        )
    };

    let (read, warnings) = try_read(&file("delay: 1ms, queue: 10")).unwrap();
    assert_eq!(read.networks, lab(&file("delay: 1ms")).networks);
    assert!(
        matches!(&warnings[..], [warning] if warning.contains("'queue' in netem is ignored")),
        "{warnings:?}"
    );

    assert_ne!(lab(&file("rate: 1mbit, queue: 10")).networks, lab(&file("rate: 1mbit")).networks);
}
