//! `vswitchctl impair run`: one program behind an impaired link, on a machine without a daemon.

use std::fs;
use std::ops::RangeInclusive;

use vswitch_needs::Need;
use vswitch_tests::name_server::NameServer;
use vswitch_tests::outside::SERVER;
use vswitch_tests::process::{Output, Process};
use vswitch_tests::rootless::User;
use vswitch_tests::terminal::Terminal;
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Host, Outside, ssh};

vswitch_needs::needs!(Root);

const RUN: &str = "/mnt/vswitchctl impair run";
const PEER: &str = "/usr/bin/python3 /tmp/peer.py";

/// Lists the processes, files, mounts and interfaces that a run might leave behind.
const TRACES: &str = "
ps -e -o stat=,comm= | awk '$1 !~ /Z/ && $2 ~ /vswitch|sleep/'
find /tmp /run -path /run/own -prune -o -print | sort
cat /proc/self/mountinfo
ip -o link
";

fn sh(user: &User<'_>, script: &str) -> Output {
    user.run(&["bash", "-ec", &format!("cd; PATH=/usr/bin:/bin; {script}")])
}

/// Runs `impair run` with these arguments, which a shell splits.
fn run(user: &User<'_>, arguments: &str) -> Output {
    sh(user, &format!("exec {RUN} {arguments}"))
}

fn ok(user: &User<'_>, arguments: &str) -> String {
    run(user, arguments).succeeded(arguments)
}

/// Starts the server of `peer.py` on the machine's loopback interface.
fn serve(host: &Host) -> Process {
    fs::write(host.path("/tmp/peer.py"), include_str!("impair_run/peer.py")).unwrap();
    let server = Process::spawn(host, &["/usr/bin/python3", "/tmp/peer.py", "serve"]);
    server.wait_for("listening");
    server
}

fn last_number(text: &str) -> f64 {
    text.split_whitespace().last().and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("{text:?}"))
}

/// Repeats a measurement until it is in the range, because a busy machine can make any link worse.
fn reaches(what: &str, range: RangeInclusive<f64>, measure: impl FnMut() -> f64) {
    wait_until(what, measure, |found| range.contains(found));
}

#[test]
fn the_link_has_its_delay_its_rates_and_its_trace() {
    let host = Host::new();
    let user = User::new(&host);
    let server = serve(&host);

    // This is the link's very first packet.
    reaches("the round trip is twice the delay", 100.0..=102.0, || {
        let ping = run(&user, &format!("--delay 50ms -- {PEER} ping"));
        let summary = ping.stderr.lines().last().unwrap_or_default();
        assert!(summary.starts_with("vswitchctl: uplink: 1 frame, delay "), "{ping:?}");
        assert!(summary.contains("; downlink: 1 frame, delay "), "{ping:?}");
        last_number(&ping.stdout)
    });

    let download = |flags: &str| last_number(&ok(&user, &format!("{flags} -- {PEER} get 1000000")));
    let upload = |flags: &str| {
        let lines = server.output().lines().count();
        ok(&user, &format!("{flags} -- {PEER} put 1000000"));
        let is_new = |output: &String| output.lines().count() > lines && output.ends_with('\n');
        last_number(&wait_until("the server has the data", || server.output(), is_new))
    };
    reaches("a download fills the rate", 9.4..=10.0, || download("--rate 10mbit"));
    reaches("an upload fills the rate", 9.4..=10.0, || upload("--rate 10mbit"));

    // The trace has 24 Mbit/s, and replaces the rate of only one direction.
    sh(&user, r"printf '1\n1\n' >down.trace").succeeded("the trace");
    let flags = "--rate 16mbit --downlink trace=down.trace,queue=200";
    reaches("a download follows the trace", 22.0..=24.0, || download(flags));
    reaches("an upload keeps the rate", 15.0..=16.0, || upload(flags));
}

#[test]
fn the_printed_seed_repeats_the_losses() {
    let host = Host::new();
    let user = User::new(&host);
    let server = serve(&host);

    let send = "bash -c 'for n in $(seq 60) ; do echo -n $0-$n >/dev/udp/host.vswitch.internal/9000; done'";
    let arrived = |flags: &str, tag: &str| {
        let output = run(&user, &format!("--uplink loss=50% {flags} -- {send} {tag}"));
        assert_eq!(output.code, 0, "{output:?}");
        ok(
            &user,
            &format!("--delay 1ms -- bash -c 'echo -n end.{tag} >/dev/udp/host.vswitch.internal/9000'"),
        );
        server.wait_for(&format!("end.{tag}"));

        let prefix = format!("{tag}-");
        let lines = server.output();
        let numbers: Vec<String> =
            lines.lines().filter_map(|line| line.strip_prefix(&prefix)).map(Into::into).collect();
        (numbers, output.stderr)
    };

    let (first, messages) = arrived("", "a");
    let seed = messages.lines().next().and_then(|line| line.strip_prefix("vswitchctl: seed ")).unwrap();
    assert!((1..60).contains(&first.len()), "{first:?}");
    assert_eq!(arrived(&format!("--seed {seed}"), "b").0, first);
    assert_ne!(arrived("", "c").0, first);
}

#[test]
fn what_the_program_sent_before_its_exit_arrives() {
    let host = Host::new();
    let user = User::new(&host);
    let server = serve(&host);

    ok(&user, &format!("--delay 200ms -- {PEER} datagram"));
    server.wait_for("last words");
    ok(&user, &format!("--delay 50ms --rate 2mbit -- {PEER} put 50000"));
    server.wait_for("received 50000 ");

    // While the server does not read, most of this stream waits in the gateway.
    host.sh("echo 4096 16384 65536 >/proc/sys/net/ipv4/tcp_wmem");
    server.pause();
    let mut blocked = user.spawns(&["sh", "-c", &format!("exec {RUN} --delay 1ms -- {PEER} put 500000")]);
    blocked.wait_for("delivering its last data");
    server.resume();
    assert_eq!(blocked.wait(), 0, "{}", blocked.output());
    server.wait_for("received 500000 ");

    let script = format!("exec {RUN} --uplink rate=1kbit -- {PEER} put 10000");
    let mut slow = user.spawns(&["sh", "-c", &script]);
    slow.wait_for("press Ctrl-C to discard it");
    slow.signal("TERM");
    assert_eq!(slow.wait(), 143, "{}", slow.output());
}

const MAKE_HTTPS_SERVER: &str = "
cd /tmp
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=www.example.test
echo secret page >page
";

const PYTEST: &str = r#"
import socket, urllib.request, pytest

def test_the_hosts_server_answers():
    assert urllib.request.urlopen("http://host.vswitch.internal:8000/page").read() == b"local page\n"

def test_localhost_is_our_own():
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("localhost", 8000))
"#;

#[test]
fn curl_reaches_an_external_server_over_https_also_through_a_local_proxy() {
    Need::Installed("openssl").require();
    let outside = Outside::new();
    let host = outside.machine();
    let user = User::new(&host);
    let names = NameServer::start(&outside, SERVER[0]);
    names.add("www.example.test", &SERVER);

    outside.distant().sh(MAKE_HTTPS_SERVER);
    fs::copy(outside.distant().path("/tmp/cert.pem"), host.path("/tmp/cert.pem")).unwrap();
    let script = "cd /tmp; exec openssl s_server -accept 443 -cert cert.pem -key key.pem -WWW";
    let server = Process::spawn(outside.distant(), &["sh", "-c", script]);
    server.wait_for("ACCEPT");

    let curl = format!("{RUN} --delay 10ms -- curl -sS --cacert /tmp/cert.pem https://www.example.test/page");
    assert_eq!(sh(&user, &format!("env -i {curl}")).succeeded("curl"), "secret page\n");

    let tunnel = format!(
        "while read -r line && [ ${{#line}} -gt 1 ]; do :; done; touch /tmp/proxied; printf 'HTTP/1.1 200 OK\\r\\n\\r\\n'; \
         exec busybox nc {} 443",
        SERVER[0]
    );
    let _proxy = Process::spawn(&host, &["busybox", "nc", "-ll", "-p", "3128", "-e", "sh", "-c", &tunnel]);
    wait_until("the proxy listens", || host.sh("ss -ltn"), |sockets| sockets.contains(":3128 "));
    let proxied = sh(&user, &format!("env -i https_proxy=http://localhost:3128 {curl}"));
    assert_eq!(proxied.succeeded("curl"), "secret page\n");
    assert!(host.path("/tmp/proxied").exists());
}

#[test]
fn ssh_initdb_and_pytest_work() {
    for program in [ssh::SERVER, "/usr/lib/postgresql", "/usr/bin/pytest-3"] {
        Need::Installed(program).require();
    }
    let host = Host::with_own_files();
    let user = User::new(&host);

    let key = sh(&user, "ssh-keygen -q -t ed25519 -N '' -f key; cat key.pub").succeeded("ssh-keygen");
    host.sh(&format!("cp -a {} /tmp/openssh", ssh::SERVER));
    host.run(&["sh", "-ec", ssh::MAKE_SERVER, "sh", key.trim(), "127.0.0.1"]).succeeded("the ssh server");
    let sshd = Process::spawn(&host, &["/usr/sbin/sshd", "-D", "-e", "-f", "/tmp/sshd_config"]);
    sshd.wait_for("Server listening");

    // ssh checks who owns both of these files. Since systemd 256, every host has one like the first.
    host.sh("echo 'User root' >/etc/ssh/ssh_config.d/20-system.conf");
    sh(&user, r"mkdir .ssh; printf 'IdentityFile ~/key\nStrictHostKeyChecking no\n' >.ssh/config")
        .succeeded("config");
    assert_eq!(ok(&user, "--delay 5ms -- ssh -o BatchMode=yes host.vswitch.internal id -un"), "root\n");

    ok(
        &user,
        "--delay 5ms -- $(ls /usr/lib/postgresql/*/bin/initdb | tail -n 1) --no-sync --no-locale -D database",
    );
    assert_eq!(host.sh("stat -c %U /tmp/own/database/PG_VERSION"), "lab\n");

    host.sh("mkdir /tmp/www; echo local page >/tmp/www/page");
    let _web = Process::spawn(&host, &["busybox", "httpd", "-f", "-p", "127.0.0.1:8000", "-h", "/tmp/www"]);
    wait_until("the web server listens", || host.sh("ss -ltn"), |sockets| sockets.contains(":8000 "));
    fs::write(host.path("/tmp/own/test_link.py"), PYTEST).unwrap();
    let report = ok(&user, "--delay 5ms -- /usr/bin/pytest-3 -q test_link.py");
    assert!(report.contains("2 passed"), "{report}");
}

#[test]
fn an_interactive_shell_has_ctrl_c_and_ctrl_z() {
    let host = Host::new();
    let user = User::new(&host);
    let mut words: Vec<&str> = user.prefix().iter().map(String::as_str).collect();
    words.extend(["bash", "--norc"]);
    let mut terminal = Terminal::spawn(&host, &words);

    let mut step = 0;
    let mut check = |terminal: &mut Terminal, word: &str, expected: &str| {
        step += 1;
        terminal.type_keys(&format!("echo step {step}: {word}.\n"));
        terminal.wait_for(&format!("step {step}: {expected}."));
    };
    let states = || host.sh("ps -e -o state=,comm= | awk '$2 ~ /^(sleep|vswitchctl)$/ { printf $1 }'");
    let wait_for_states = |expected: &str| drop(wait_until(expected, states, |found| found == expected));

    // The keys reach the program, and the command stops and dies with it.
    terminal.type_keys(&format!("cd; {RUN} --delay 1ms -- sleep 1000\n"));
    wait_until("the program runs", || host.sh("ps -e -o comm="), |names| names.contains("sleep"));
    terminal.type_keys("\x1a");
    wait_for_states("TT");
    check(&mut terminal, "$?", "148");
    terminal.type_keys("fg\n");
    wait_for_states("SS");
    terminal.type_keys("\x03");
    wait_for_states("");
    check(&mut terminal, "$?", "130");

    // In a shell behind the link, they reach only that shell's job.
    terminal.type_keys(&format!("PS1=inner: {RUN} --delay 1ms -- bash --norc\n"));
    terminal.wait_for("\x1b[?2004hinner:");
    terminal.type_keys("sleep 1000\n");
    wait_until("the job runs", || host.sh("ps -e -o comm="), |names| names.contains("sleep"));
    terminal.type_keys("\x1a");
    wait_for_states("ST");
    terminal.type_keys("fg\n");
    wait_for_states("SS");
    terminal.type_keys("\x03");
    wait_for_states("S");
    check(&mut terminal, "$(ls /sys/class/net | xargs)", "eth0 lo");

    terminal.type_keys("exit 7\n");
    wait_for_states("");
    check(&mut terminal, "$?", "7");
}

#[test]
fn the_program_runs_as_if_it_were_started_directly() {
    let host = Host::new();
    let user = User::new(&host);
    host.sh("echo of the group >/tmp/shared; chown 1718:44 /tmp/shared; chmod 0640 /tmp/shared");
    host.sh("echo 192.0.2.7 listed.test >>/etc/hosts; mkdir /etc/vswitch; echo broken >/etc/vswitch/vswitchd.toml");

    let look = "id -u; id -g; pwd; umask; ulimit -n; env | grep -v ^_= | sort; grep -E 'Sig(Blk|Ign)|CapEff' /proc/self/status; \
                ls /proc/self/fd; cat - /tmp/shared /dev/fd/7; getent hosts listed.test; printf %s \"$0\" | od -c";
    fs::write(host.path("/tmp/look"), look).unwrap();
    for identity in ["setpriv --reuid=1717 --regid=1717 --groups=44", "env"] {
        let script = |wrapper: &str| {
            format!(
                "cd /tmp/own; umask 027; ulimit -Sn 500; trap '' HUP; export VSWITCH_WORKERS=0; exec 7</etc/passwd; \
                 exec {identity} {wrapper} sh -c '. /tmp/look' $'\\xff'"
            )
        };
        let seen = |wrapper: &str| {
            host.run_with_input(&["bash", "-c", &script(wrapper)], b"input\n").succeeded(wrapper)
        };
        let direct = seen("");
        assert!(direct.contains("input\nof the group\nroot:"), "{direct}");
        assert_eq!(seen(&format!("{RUN} --delay 1ms")), direct);
    }

    for (program, code) in [("sh -c 'exit 42'", 42), ("no-such-program", 127), ("/etc/passwd", 126)] {
        let output = run(&user, &format!("--delay 1ms -- {program}"));
        assert_eq!((output.code, output.stderr.lines().count()), (code, 1), "{output:?}");
    }

    // Python tells a signal from an exit code. It also passes on that it ignores SIGCHLD.
    let status = format!(
        "import signal, subprocess as s; ignore = lambda: signal.signal(signal.SIGCHLD, signal.SIG_IGN); \
         print([s.call('{RUN} --delay 1ms -- sh -c'.split() + [f'kill -{{n}} $$'], preexec_fn=ignore) for n in (9, 13, 15, 40)])"
    );
    assert_eq!(user.does(&["/usr/bin/python3", "-c", &status]), "[-9, -13, -15, -40]\n");

    let script = "trap 'echo cleaning up; exit 3' TERM; echo waiting; while :; do sleep 0.1; done";
    let mut waiting = user.spawns(&["/mnt/vswitchctl", "impair", "run", "--delay=1ms", "sh", "-c", script]);
    waiting.wait_for("waiting");
    waiting.signal("TERM");
    assert_eq!(waiting.wait(), 3, "{}", waiting.output());
}

#[test]
fn mistakes_are_refused_before_the_program_starts() {
    let host = Host::new();
    let user = User::new(&host);
    let refused = |command: &str, code: i32, message: &str| {
        let output = sh(&user, &format!("{command} -- touch started"));
        assert_eq!((output.code, output.stderr.lines().count()), (code, 1), "{output:?}");
        assert!(output.stderr.contains(message) && !host.path("/tmp/own/started").exists(), "{output:?}");
    };

    for (flags, message) in [
        ("", "no impairment specified"),
        ("--delay 5", "give a number with the unit"),
        ("--delay 1ms --to 192.0.2.1", "unexpected argument '--to'"),
        ("--uplink dealy=1ms", "--uplink has the unknown key 'dealy' (did you mean delay?)"),
        ("--uplink delay=1ms,to=192.0.2.1", "remove the key 'to'"),
        ("--downlink loss=200%", "invalid loss '200%' in --downlink"),
        ("--downlink codel", "expected KEY=VALUE"),
        ("--downlink trace=missing", "missing"),
        ("--downlink trace=/etc/passwd", "/etc/passwd: "),
        ("--delay 9ms --jitter 5ms --downlink delay=1ms", "downlink: invalid jitter"),
        ("--queue 5 --downlink rate=1mbit", "uplink: a queue needs a bottleneck"),
    ] {
        refused(&format!("{RUN} {flags}"), 2, message);
    }

    // Without a vswitchd beside it, vswitchctl needs one in the PATH.
    host.sh("touch /tmp/vswitchctl; mount --bind /mnt/vswitchctl /tmp/vswitchctl");
    refused("PATH=/nowhere /tmp/vswitchctl impair run --delay 1ms", 125, "install vswitchd on this host");
    sh(&user, "PATH=/mnt /tmp/vswitchctl impair run --delay 0ms /bin/true").succeeded("vswitchd in the PATH");

    // This limit applies only below the new user namespace.
    let forbid = "unshare -r sh -c 'echo 0 >/proc/sys/user/max_user_namespaces; exec \"$@\"' sh";
    refused(
        &format!("{forbid} setpriv --bounding-set=-all {RUN} --delay 1ms"),
        125,
        "add the capability SYS_ADMIN",
    );

    refused(&format!("unshare -rpf {RUN} --delay 1ms"), 125, "/proc belongs to another PID namespace");

    host.sh("chmod 0600 /run/own/tun");
    refused(&format!("{RUN} --delay 1ms"), 125, "chmod 0666 /dev/net/tun");
}

#[test]
fn twenty_runs_at_once_have_their_own_links() {
    let host = Host::new();
    let user = User::new(&host);
    let server = serve(&host);

    // All programs have the same port open at the same time. Each sends as many datagrams as its number says, and even ones lose them.
    let program = "busybox httpd -p 8080 -h /tmp; touch up.$0; until [ -e go ]; do sleep 0.2; done; \
                   for n in $(seq $0); do echo -n from.$0 >/dev/udp/host.vswitch.internal/9000; done";
    fs::write(host.path("/tmp/program"), program).unwrap();
    let mut runs = Vec::new();
    for number in 1..=20 {
        let loss = if number % 2 == 0 { 100 } else { 0 };
        let script =
            format!("cd; exec {RUN} --delay {number}ms --loss {loss}% -- bash -ec '. /tmp/program' {number}");
        runs.push(user.spawns(&["sh", "-c", &script]));
    }
    wait_until("all programs run", || host.sh("ls /tmp/own").lines().count(), |count| *count == 20);
    host.sh("touch /tmp/own/go");

    for (number, run) in (1..).zip(&mut runs) {
        assert_eq!(run.wait(), 0, "{}", run.output());
        let output = run.output();
        assert!(output.contains(&format!(" uplink: {number} frame")), "{output}");
        assert!(output.contains("left running: busybox\n"), "{output}");
    }

    let expected: Vec<usize> = (1..=20).map(|number| if number % 2 == 0 { 0 } else { number }).collect();
    let count = |number: usize| server.output().matches(&format!("from.{number}\n")).count();
    wait_until("the datagrams arrive", || Vec::from_iter((1..=20).map(count)), |counts| *counts == expected);
}

#[test]
fn nothing_is_left_however_the_run_ends() {
    let host = Host::new();
    let user = User::new(&host);
    let before = host.sh(TRACES);
    let program = "setsid sleep 1000 & (trap '' TERM; exec sleep 1000) & echo started; exec sleep 1000";

    for prefix in [user.prefix(), &[]] {
        let start = || {
            let mut words: Vec<&str> = prefix.iter().map(String::as_str).collect();
            words.extend(["/mnt/vswitchctl", "impair", "run", "--delay=1ms", "sh", "-c", program]);
            let run = Process::spawn(&host, &words);
            run.wait_for("started");
            run
        };

        let mut run = start();
        let on_host = host.sh(TRACES);
        assert!(on_host.ends_with(&before), "a run changes the host: {on_host}");
        run.signal("KILL");
        assert_eq!(run.wait(), 137);
        wait_until("nothing is left", || host.sh(TRACES), |after| *after == before);

        let mut run = start();
        host.sh(&format!(
            "kill -9 $(ps --ppid {} -o pid=,comm= | awk '$2 == \"vswitchd\" {{ print $1 }}')",
            run.pid()
        ));
        assert_eq!(run.wait(), 125, "{}", run.output());
        assert!(run.output().contains("the program has lost its link"), "{}", run.output());
        assert_eq!(host.sh(TRACES), before);
    }

    let output = run(&user, "--delay 1ms -- sh -c 'setsid sleep 1000 &'");
    assert!(output.code == 0 && output.stderr.contains("ended what the program left running"), "{output:?}");
    assert_eq!(host.sh(TRACES), before);
}
