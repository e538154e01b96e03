//! Workers split TCP frames before an impaired link, and merge the segments again behind it. Neither may change a result.

use std::net::{IpAddr, TcpListener, TcpStream};
use std::{fs, thread};

use anyhow::ensure;
use vswitch_proto::api::{Impaired, ImpairmentStats};
use vswitch_tests::netns::inside;
use vswitch_tests::wait::eventually;
use vswitch_tests::{Lab, pattern};

with_each_interface!(a_receiver_counts_what_the_links_count,);
with_rootless_wires!(a_receiver_counts_what_the_links_count,);

/// Configures node number `$0` in a row of three. Static neighbors keep losses from stalling it.
const CONFIGURE: &str = "
cd /proc/sys/net
echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding ipv4/tcp_ecn
echo reno >ipv4/tcp_congestion_control
for link in 1 2; do
    [ -e ipv6/conf/w$link ] || continue
    other=$((2 * link + 1 - $0))
    ip link set w$link address 02:00:00:00:0$link:0$0
    ip address add 10.0.$link.$0/24 dev w$link
    ip address add fd0$link::$0/64 dev w$link nodad
    for next in 10.0.$link.$other fd0$link::$other; do
        ip neigh replace $next lladdr 02:00:00:00:0$link:0$other dev w$link
        [ $0 = 2 ] || ip route add default via $next
    done
done
nft 'table inet seen { counter large {}; chain in { type filter hook prerouting priority 0; meta length > 1500 counter name large; }; }'
";

/// The nodes `n1`, `n2` and `n3`, with the wires `w1` and `w2` between them.
struct Row<'a> {
    lab: &'a Lab,
}

impl Row<'_> {
    fn new<'a>(lab: &'a Lab, options: &[&str]) -> Row<'a> {
        for wire in ["w1", "w2"] {
            lab.ok(&[
                &["network", "create", "--wire", "-o", "com.docker.network.driver.mtu=1500"],
                options,
                &[wire],
            ]
            .concat());
        }
        let links = ["--net=name=w1,interface=w1", "--net=name=w2,interface=w2"];
        for (name, links) in [("n1", &links[..1]), ("n2", &links[..]), ("n3", &links[1..])] {
            lab.run_idle(name, links);
        }
        for number in ["1", "2", "3"] {
            lab.exec_ok(&format!("n{number}"), &["sh", "-ec", CONFIGURE, number]);
        }
        Row { lab }
    }

    /// Impairs the packets for `n3` on both links.
    fn impair(&self, flags: &str) {
        let command = ["impair", "set", "n1:w1", "n2:w2", "--to=10.0.2.3,fd02::3", "--seed=1"];
        self.lab.ok(&command.into_iter().chain(flags.split(' ')).collect::<Vec<_>>());
    }

    fn stats(&self) -> [ImpairmentStats; 2] {
        let rows: Vec<Impaired> = self.lab.http("GET", "/v1/impairments?rules=true", "").parsed();
        [rows[0].stats, rows[1].stats]
    }

    /// Sends one stream with each IP version from `n1` to `n3`, and checks their contents.
    fn transfer(&self, bytes: usize) {
        let [from, to] = ["n1", "n3"].map(|name| self.lab.netns(name));
        thread::scope(|scope| {
            for address in ["10.0.2.3", "fd02::3"] {
                let address: IpAddr = address.parse().unwrap();
                let listener = inside(&to, || TcpListener::bind((address, 0))).unwrap();
                let sender = inside(&from, || TcpStream::connect(listener.local_addr()?)).unwrap();
                let receiver = listener.accept().unwrap().0;
                scope.spawn(move || pattern::transfer(sender, receiver, bytes));
            }
        });
    }

    /// Adds up some of a node's kernel counters.
    fn counters(&self, node: &str, names: &[&str]) -> u64 {
        let read = |file: &str| {
            inside(&self.lab.netns(node), || fs::read_to_string(format!("/proc/thread-self/net/{file}")))
                .unwrap()
        };
        let tables = read("snmp") + &read("netstat");
        let list = read("snmp6");

        let lines: Vec<&str> = tables.lines().collect();
        let of_tables = lines.chunks(2).flat_map(|pair| pair[0].split(' ').zip(pair[1].split(' ')));
        let all = of_tables.chain(list.lines().filter_map(|line| line.split_once(char::is_whitespace)));
        all.filter(|(name, _)| names.contains(name))
            .map(|(_, value)| value.trim().parse::<u64>().unwrap())
            .sum()
    }

    fn has_seen_gso_frames(&self, node: &str) -> bool {
        !self.lab.exec_ok(node, &["nft", "list counter inet seen large"]).contains("packets 0 ")
    }
}

fn a_receiver_counts_what_the_links_count(ports: &str) {
    let lab = Lab::with_ports(ports);
    lab.sh("cd /tmp; yes 4 | head -n 40 >bursts");

    for (options, is_lab) in [(&[][..], false), (&["--label=vswitch.checksum-offload=off"], true)] {
        let row = Row::new(&lab, options);

        // The trace makes 40 packets due at the same time.
        row.impair(
            "--trace=/tmp/bursts --loss=0.1% --duplicate=0.5% --codel-target=1ms --codel-interval=2ms",
        );
        row.transfer(2 << 20);
        eventually("every packet is accounted for", || {
            let [first, second] = row.stats();
            let sent = row.counters("n1", &["OutSegs", "RetransSegs"]);
            ensure!(
                (sent, first.released) == (first.frames, second.frames),
                "{sent} sent: {first:?} {second:?}"
            );

            // The kernel may count a GSO frame of marked segments as one packet.
            let marked = row.counters("n2", &["InCEPkts", "Ip6InCEPkts"]);
            let least = if is_lab { first.codel_marked } else { first.codel_marked.min(1) };
            ensure!((least..=first.codel_marked).contains(&marked), "{marked} marked: {first:?}");
            ensure!(first.duplicated > 0 && first.lost + second.lost > 0, "{first:?} {second:?}");
            Ok(())
        });

        // A merged frame gets new checksums, which must not hide a flipped bit.
        row.impair("--trace=/tmp/bursts --corruption=0.5%");
        row.transfer(1 << 20);
        assert!(row.counters("n3", &["InCsumErrors"]) > 0);
        assert_eq!(["n2", "n3"].map(|node| row.has_seen_gso_frames(node)), [!is_lab; 2]);

        // Without the impairments, a lab node that turns its offloads on can send GSO frames on the fast path again.
        if is_lab && ports != "tap" {
            lab.ok(&["impair", "rm", "n1:w1", "n2:w2"]);
            lab.exec_ok("n1", &["ethtool", "-K", "w1", "tx", "on"]);
            row.transfer(1 << 20);
            assert!(row.has_seen_gso_frames("n2"));
        }

        lab.ok(&["rm", "-f", "n1", "n2", "n3"]);
        lab.ok(&["network", "rm", "w1", "w2"]);
    }
}
