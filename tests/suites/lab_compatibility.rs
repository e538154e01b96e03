//! The behavior that containerlab's users, their scripts and their images rely on.

use std::fs;
use std::time::{Duration, Instant};

use vswitch_tests::ctl::assert_says;
use vswitch_tests::process::Process;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Host, Lab};

const FILE: &str = "/tmp/x.clab.yml";

/// Writes the lab `x` with these nodes and links, both in YAML's flow style.
fn write(host: &Host, nodes: &str, links: &str) {
    let text = format!("name: x\ntopology:\n  nodes: {{{nodes}}}\n  links: [{links}]\n");
    fs::write(host.path(FILE), text).unwrap();
}

#[test]
fn files_are_checked_without_a_daemon() {
    let host = Host::new();
    let check = |args: &[&str]| host.run(&[&["vswitchctl", "lab", "check"], args].concat());
    write(&host, "a: {licence: y}", "");
    let warned = check(&[FILE]);
    assert_eq!((warned.code, warned.stdout.as_str()), (0, "/tmp/x.clab.yml: lab x is valid\n"));
    assert_says(&warned.stderr, &["warning: /tmp/x.clab.yml: line 3", "did you mean license?"]);
    assert_eq!(check(&["--strict", "-t", FILE]).code, 2);

    host.sh("cp /tmp/x.clab.yml /tmp/good.yml");
    write(&host, "a: {binds: ['nothing:/nothing']}", "");
    let refused = check(&[FILE, "/tmp/good.yml"]);
    assert_eq!((refused.code, refused.stdout.as_str()), (2, "/tmp/good.yml: lab x is valid\n"));
    assert_says(&refused.stderr, &["/tmp/x.clab.yml: node a needs /tmp/nothing"]);

    fs::write(host.path(FILE), "name: '{{ .name }}'\ntopology: {nodes: {a: {} } }\n").unwrap();
    assert_says(&check(&[FILE]).stderr, &["undefined variable", "name: '<no value>'"]);
    host.sh("echo 'name: beside' >/tmp/x.clab_vars.yml; echo 'name: given' >/tmp/given.yml");
    assert_says(&check(&[FILE]).stdout, &["lab beside is valid"]);
    assert_says(&check(&[FILE, "--vars=/tmp/given.yml"]).stdout, &["lab given is valid"]);
}

#[test]
fn nodes_get_their_first_link_and_lose_their_last_one_live() {
    let lab = Lab::new();
    let nodes = "a: {network-mode: none}, b: {network-mode: none}";
    let link = |mac: &str| format!("{{endpoints: [{{node: a, interface: eth1, mac: '{mac}'}}, 'b:eth1']}}");
    write(&lab, nodes, "");
    lab.ok(&["lab", "up", FILE]);
    let ids = lab.ok(&["ps", "-q"]);
    for mac in ["02:00:00:00:00:01", "02:00:00:00:00:02"] {
        write(&lab, nodes, &link(mac));
        lab.ok(&["lab", "up", FILE]);
        assert_eq!(lab.exec_ok("clab-x-a", &["cat", "/sys/class/net/eth1/address"]).trim(), mac);
    }
    write(&lab, nodes, "");
    lab.ok(&["lab", "up", FILE]);
    assert_eq!(lab.exec_ok("clab-x-b", &["ls", "/sys/class/net"]), "lo\n");
    assert_eq!(lab.ok(&["ps", "-q"]), ids);
}

#[test]
fn a_node_is_recreated_if_a_live_change_is_killed_before_its_commands_ran() {
    let lab = Lab::new();
    // The command names eth1, so it runs again for that interface, and then blocks for as long as the file exists.
    let command = "touch /run/go/reached; while [ -e /run/go/block ]; do sleep 0.1; done; ip link set eth1 alias done || true";
    let nodes = format!("a: {{binds: ['go:/run/go'], exec: [\"sh -c '{command}'\"]}}, b: {{}}");
    lab.sh("mkdir /tmp/go");
    write(&lab, &nodes, "");
    lab.ok(&["lab", "up", FILE]);
    lab.sh("mv /tmp/go/reached /tmp/go/block");
    write(&lab, &nodes, "{endpoints: ['a:eth1', 'b:eth1']}");
    let mut up = Process::spawn(&lab, &["vswitchctl", "lab", "up", FILE]);
    wait_until("the command runs", || lab.path("/tmp/go/reached").exists(), |exists| *exists);
    up.signal("KILL");
    up.wait();
    lab.sh("rm /tmp/go/block");
    assert_says(&lab.ctl(&["lab", "up", FILE]).stderr, &["recreating node a: its start was interrupted"]);
    assert_eq!(lab.exec_ok("clab-x-a", &["cat", "/sys/class/net/eth1/ifalias"]), "done\n");
}

#[test]
fn scripts_for_containerlab_find_their_flags_files_and_namespaces() {
    let lab = Lab::new();
    let nodes =
        "a: {labels: {ansible-group: routers}, binds: ['__clabNodeDir__:/run/own']}, b: {network-mode: none}";
    write(&lab, nodes, "{endpoints: ['b:eth1', 'a:eth2']}");
    let deploy = || {
        lab.ok(&["lab", "deploy", "--reconfigure", "-t", FILE]);
        lab.inspect("clab-x-a").id
    };
    assert_ne!(deploy(), deploy());

    let read = |name: &str| fs::read_to_string(lab.path(format!("/tmp/clab-x/{name}"))).unwrap();
    let management = lab.endpoint("clab-x-a", "clab");
    let host =
        format!("      hosts:\n        clab-x-a:\n          ansible_host: {}\n", management.ip_address);
    let groups = format!("  children:\n    linux:\n{host}        clab-x-b:\n    routers:\n{host}");
    assert!(read("ansible-inventory.yml").ends_with(&groups), "{}", read("ansible-inventory.yml"));
    let data: serde_json::Value = serde_json::from_str(&read("topology-data.json")).unwrap();
    assert_eq!(data["nodes"]["a"]["mgmt-ipv4-address"], management.ip_address);
    assert_eq!(data["nodes"]["a"]["mgmt-ipv4-prefix-length"], management.ip_prefix_len);
    let end = &data["links"][0]["endpoints"]["z"];
    assert_eq!((&end["node"], &end["interface"]), (&"a".into(), &"eth2".into()));

    let has_interface = || lab.run(&["ip", "-n", "clab-x-a", "link", "show", "eth2"]).stdout;
    assert_says(&has_interface(), &[end["mac"].as_str().unwrap()]);
    lab.ok(&["restart", "-t0", "clab-x-a"]);
    wait_until("the name leads to the new namespace", has_interface, |link| link.contains("eth2"));
    assert_says(&lab.sh("ip netns exec clab-x-b ip link"), &["eth1"]);
    lab.ok(&["lab", "up", FILE]);

    assert_eq!(lab.ok(&["impair", "set", "a:eth2", "--delay=1ms"]), "clab-x-a:eth2\n");
    lab.sh("mkdir /tmp/y; sed 's/name: x/name: y/' /tmp/x.clab.yml >/tmp/y/y.clab.yml");
    lab.ok(&["lab", "up", "/tmp/y"]);
    assert_says(&lab.fails(&["link", "down", "a:eth2"], 4), &["several labs", "clab-x-a", "clab-y-a"]);
    assert_eq!(lab.sh("cd /tmp/y; /mnt/vswitchctl link down a:eth2"), "clab-y-a:eth2\n");

    let destroy_by_name = || lab.ctl(&["lab", "destroy", "--cleanup", "--name=y"]);
    let first = destroy_by_name();
    assert_eq!((first.code, first.stderr.as_str()), (0, ""));
    let second = destroy_by_name();
    assert_eq!(second.code, 0);
    assert_says(&second.stderr, &["there is no lab y", "specify its topology file"]);
    for _ in 0..2 {
        lab.ok(&["lab", "destroy", "--cleanup", "-t", FILE]);
    }
    assert_eq!(lab.sh("ls /tmp/y; ip netns; find /tmp -name 'clab-*'"), "y.clab.yml\n");
}

#[test]
fn links_are_dummies_lead_to_any_bridge_and_follow_netem() {
    let lab = Lab::new();
    let up = |netem: &str| {
        let links = format!(
            "{{type: dummy, endpoint: {{node: a, interface: stub}}}}, {{endpoints: ['a:eth1', 'b:eth1'], netem: {netem}}}, \
             {{endpoints: ['a:eth2', 'sw:a-name-longer-than-15-bytes']}}, \
             {{type: host, endpoint: {{node: b, interface: eth2}}, host-interface: up0}}"
        );
        write(&lab, "a: {kind: Linux}, b: {}, sw: {kind: OVS-Bridge}", &links);
        lab.ok(&["lab", "up", "--strict", FILE]);
        lab.ok(&["impair", "ls", "--format={{.container}}:{{.interface}} {{.delay_us}} {{.bits_per_s}}"])
    };
    assert_eq!(up("[{delay: 5ms}, {rate: 1000}]"), "clab-x-a:eth1 5000 0\nclab-x-b:eth1 0 1000000\n");
    let carriers = "cd /sys/class/net; cat stub/carrier eth2/carrier";
    assert_eq!(lab.exec_ok("clab-x-a", &["sh", "-c", carriers]), "1\n1\n");
    lab.sh("ip link show up0");

    // A changed impairment is applied live, and one that the user has set remains.
    let ids = lab.ok(&["ps", "-q"]);
    lab.ok(&["impair", "set", "a:eth2", "--delay=1ms"]);
    assert_eq!(up("[{delay: 7ms}]"), "clab-x-a:eth1 7000 0\nclab-x-a:eth2 1000 0\n");
    assert_eq!(lab.ok(&["ps", "-q"]), ids);

    // Both interfaces of a node on one bridge reach a node behind a second bridge.
    let ends = ["a:eth1 sw:p1", "a:eth2 sw:a-name-longer-than-15-bytes", "sw:p3 far:p1", "far:p2 b:eth1"];
    let links = ends.map(|ends| format!("{{endpoints: ['{}']}}", ends.replace(' ', "', '"))).join(", ");
    write(
        &lab,
        "a: {}, b: {exec: [ip addr add 192.0.2.2/24 dev eth1]}, sw: {kind: bridge}, far: {kind: bridge}",
        &links,
    );
    lab.ok(&["lab", "up", "--strict", FILE]);
    for interface in ["eth1", "eth2"] {
        lab.exec_ok("clab-x-a", &["ip", "addr", "add", "192.0.2.1/24", "dev", interface]);
        lab.exec_ok("clab-x-b", &["ip", "neigh", "flush", "all"]);
        lab.wait_until_reaches("clab-x-a", "192.0.2.2");
        lab.exec_ok("clab-x-a", &["ip", "addr", "flush", "dev", interface]);
    }
}

/// Nodes that note their progress in a shared file. `db` becomes healthy only after its command has noted its start.
const ORDERED: &str = r#"
name: x
topology:
  defaults: {binds: ['shared:/run/shared'], env-files: [vars.env], dns: {search: [lab.example]}}
  nodes:
    db:
      cmd: sh -c 'sleep 0.3; echo db >>/run/shared/order; exec sleep 9999'
      healthcheck: {test: [CMD-SHELL, grep db /run/shared/order]}
      aliases: [store.example]
      stages: {healthy: {exec: [{command: sh -c 'echo healthy >>/run/shared/order', phase: on-exit}]}}
    init:
      cmd: sh -c 'sleep 0.3; echo init >>/run/shared/order'
      stages: {create: {wait-for: [{node: db, stage: healthy}]}}
    app:
      env: {TWO: own}
      dns: {options: ['ndots:2']}
      startup-delay: 1
      exec: [sh -c 'echo app $ONE $TWO >>/run/shared/order']
      stages:
        healthy: {exec: [{command: sh -c 'echo last >>/run/shared/order'}]}
        configure: {exec: [{command: sh -c 'echo configure >>/run/shared/order'}]}
        create-links: {exec: [{command: sh -c 'echo links >>/run/shared/order'}]}
        create:
          wait-for: [{node: init, stage: exit}]
          exec: [{command: sh -c 'echo __clabNodeName__ is next >>/tmp/shared/order', target: host}]
"#;

#[test]
fn nodes_wait_for_each_other_and_have_their_names_and_variables() {
    let lab = Lab::new();
    fs::write(lab.path(FILE), ORDERED).unwrap();
    let variables =
        "\u{feff}# comment\r\nexport ONE='a # b' # comment\rTWO: file\t# comment\nKEY=\"c\r\nd\\n$TWO\"\n";
    let utf16: Vec<u8> = variables.encode_utf16().flat_map(u16::to_le_bytes).collect();
    lab.sh("mkdir /tmp/shared");
    let start = Instant::now();
    // The second run changes nothing, because both files have the same variables.
    for file in [utf16.as_slice(), variables.as_bytes()] {
        fs::write(lab.path("/tmp/vars.env"), file).unwrap();
        lab.ok(&["lab", "up", "--strict", FILE]);
        assert_eq!(
            lab.sh("cat /tmp/shared/order"),
            "db\nhealthy\ninit\napp is next\nlinks\nconfigure\napp a # b own\nlast\n"
        );
        assert!(start.elapsed() >= Duration::from_millis(1600));
    }
    assert_says(
        &lab.exec_ok("clab-x-app", &["cat", "/etc/resolv.conf"]),
        &["search containers.vswitch.internal lab.example", "ndots:2"],
    );
    lab.assert_reaches("clab-x-app", "store.example");
    assert_eq!(lab.exec_ok("clab-x-app", &["printenv", "KEY"]), "c\nd\nfile\n");
}

/// Each template would need gigabytes, or many times the size of its last string. The process has room for neither.
#[test]
fn templates_are_refused_before_they_allocate_large_values() {
    const LIMITED: &str = "ulimit -d 150000; exec /mnt/vswitchctl \"$@\"";
    let lab = Lab::with_idle(&["a", "b"]);
    let assert_refused = |args: &[&str], template: &str| {
        let output = lab.run(&[&["sh", "-c", LIMITED, "sh"], args].concat());
        assert!(matches!(output.code, 1 | 2), "{template}: {}: {}", output.code, output.stderr);
        assert_says(&output.stderr, &["the template needs more than", "67108864 bytes"]);
    };
    // `$s` has 7 MB.
    let start = r#"{{$s := printf "%1000000s" ""}}{{$s = print $s $s $s $s $s $s $s}}"#;
    let many = "$s ".repeat(30);
    let mut both = ["print", "println", "html", "js", "urlquery", "printf \"\""]
        .map(|call| format!("{call} {many}"))
        .to_vec();
    both.push(format!("printf \"{}\" $s", "%[1]9s".repeat(30)));
    let for_labs = [
        r#"printf "%999999d" (seq 9999)"#,
        r#"printf "%.999999d" (slice (slice (seq 60) (seq 60)) (seq 999))"#,
        r#"conv.Join (seq 99) $s"#,
        r#"strings.ReplaceAll "1" $s (seq 999)"#,
        r#"strings.Split "" $s"#,
        r#"ToJSONPretty (seq 99) $s """#,
        r#"ToJSONPretty (seq 99) "" $s"#,
    ];
    for call in both.iter().map(String::as_str).chain(for_labs) {
        fs::write(lab.path(FILE), format!("{start}{{{{$s = {call}}}}}")).unwrap();
        assert_refused(&["lab", "check", FILE], call);
    }
    let for_format =
        ["{{pad $s 99999999999 0}}", r#"{{join (split .ID "") $s}}"#, "{{range 5}}{{$s}}{{end}}"];
    for action in for_format {
        assert_refused(&["inspect", "-f", &format!("{start}{action}"), "a", "b"], action);
    }
    // Tables pad every row to the widest cell, and need memory for each cell.
    for row in [
        r#"{{if eq .Names "a"}}{{range 4}}{{$s}}{{end}}{{end}}\t."#,
        r#"{{$s = "\t"}}{{range 23}}{{$s = print $s $s}}{{end}}{{$s}}"#,
    ] {
        assert_refused(&["ps", "--format", &format!("table {start}{row}")], row);
    }
}

#[test]
fn lab_inspect_points_to_the_log_of_a_watcher_that_failed() {
    let lab = Lab::new();
    lab.sh("mkdir /tmp/shared");
    // The command of `a` fails when it runs again.
    let nodes = "a: {binds: ['shared:/run/shared'], exec: [mkdir /run/shared/a]}, \
                 b: {}, c: {}, d: {network-mode: 'container:b'}";
    write(&lab, nodes, "");
    lab.ok(&["lab", "up", FILE]);
    let inspect = || lab.ctl(&["lab", "inspect", FILE]).stderr;
    assert_eq!(inspect(), "");
    // This takes the name that `c` needs while it is being restored.
    lab.run_idle("clab-x-c.new", &[]);
    for (node, reason) in [
        ("a", "node a: mkdir /run/shared/a: exit code 1"),
        ("b", "cannot restore node b, because"),
        ("c", "cannot restore node c: "),
    ] {
        lab.ok(&["restart", "-t0", &format!("clab-x-{node}")]);
        let warning = wait_until(reason, inspect, |warning| warning.contains(reason));
        let (_, path) = warning.trim().rsplit_once("; see ").unwrap();
        assert_says(&lab.sh(&format!("cat {path}")), &["restoring node a", reason]);
    }
    lab.ok(&["rm", "-f", "clab-x-c.new"]);
    lab.ok(&["lab", "up", FILE]);
    assert_eq!(inspect(), "");
    lab.ok(&["lab", "down", FILE]);
    assert_eq!(lab.sh(&format!("ls -A {}-labs", lab.ok(&["info", "--format={{.data_dir}}"]).trim())), "");
}

mod in_kernel {
    vswitch_needs::needs!(Root);

    use super::*;

    #[test]
    fn macvlan_links_lead_to_the_lan_of_a_host_interface() {
        let cluster = Cluster::unjoined(1);
        let lab = &cluster.labs[0];
        lab.sh("ip link set u0 mtu 1400");
        cluster.fabric().sh("ip address add 192.0.2.9/24 dev bridge0");
        let nodes =
            "a: {exec: [ip addr add 192.0.2.1/24 dev eth1]}, b: {exec: [ip addr add 192.0.2.2/24 dev eth1]}";
        let links = "{endpoints: ['a:eth1', 'macvlan:u0']}, \
                     {type: macvlan, endpoint: {node: b, interface: eth1}, host-interface: u0, mode: bridge}";
        write(lab, nodes, links);
        lab.ok(&["lab", "up", "--strict", FILE]);
        lab.wait_until_reaches("clab-x-a", "192.0.2.9");
        lab.wait_until_reaches("clab-x-b", "192.0.2.1");
        assert_eq!(lab.exec_ok("clab-x-b", &["cat", "/sys/class/net/eth1/mtu"]), "1400\n");
        assert_eq!(lab.ctl(&["lab", "up", FILE]).stderr, "");
        lab.ok(&["lab", "down", FILE]);
        assert!(!lab.ok(&["network", "ls"]).contains("macvlan"));
    }
}

/// Ansible reads YAML 1.1 with PyYAML.
#[test]
fn names_stay_strings_in_the_ansible_inventory() {
    vswitch_needs::Need::Installed("/usr/lib/python3/dist-packages/yaml").require();
    let nodes = [
        ("no", "on"),
        ("null", "~"),
        ("True", "OFF"),
        ("y", "1:30"),
        ("010", "2001-12-14"),
        ("0x1f", "<<"),
        ("1.5", "a: \"b\\\u{7f}\u{85}\u{2028} #"),
    ];
    let node = |(name, group): (&str, &str)| {
        let group: String = group.chars().map(|c| format!("\\u{:04x}", u32::from(c))).collect();
        format!("'{name}': {{network-mode: none, labels: {{ansible-group: \"{group}\"}}}}")
    };
    let lab = Lab::new();
    write(&lab, &nodes.map(node).join(", "), "");
    lab.sh(&format!("echo 'prefix: \"\"' >>{FILE}"));
    lab.ok(&["lab", "up", FILE]);
    let script = "import json, yaml
groups = yaml.safe_load(open('/tmp/clab-x/ansible-inventory.yml'))['all']['children']
print(json.dumps([[host, group] for group in groups for host in groups[group]['hosts']]))";
    let parsed = lab.run(&["/usr/bin/python3", "-c", script]).succeeded("PyYAML");
    let parsed: Vec<(String, String)> = serde_json::from_str(&parsed).expect(&parsed);
    assert!(nodes.iter().all(|&(name, group)| parsed.contains(&(name.into(), group.into()))), "{parsed:?}");
    // Unlike PyYAML, other parsers take `y` for a boolean.
    assert_says(&lab.sh("cat /tmp/clab-x/ansible-inventory.yml"), &["\"y\":"]);
}
