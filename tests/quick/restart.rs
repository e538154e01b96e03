//! A daemon that is killed or terminated, and started again, beside running containers.

use vswitch_tests::Lab;
use vswitch_tests::wait::wait_until;

/// Output of `inspect` for all networks and containers.
fn everything(lab: &Lab) -> Vec<String> {
    let mut shown = vec![lab.ok(&["network", "inspect", "bridge", "net", "host", "none"])];
    for name in ["a", "b", "c"] {
        shown.push(lab.ok(&["inspect", name]));
    }
    shown
}

/// Starts a lab with the containers a, b and c in two networks, where a pings b continuously.
fn populated() -> Lab {
    let lab = Lab::new();
    lab.ok(&["network", "create", "--ipv6", "--subnet", "10.6.0.0/24", "--subnet", "fd00:6::/64", "net"]);
    lab.run_idle("b", &[]);
    lab.ok(&["network", "connect", "--alias", "bee", "net", "b"]);
    lab.run_idle("c", &["--net=net"]);
    lab.ok(&["run", "-d", "--name=a", "--", "busybox", "ping", "-i", "0.1", "b"]);
    lab.assert_reaches("b", "c");
    lab
}

/// Number of replies to a's ping.
fn answers(lab: &Lab) -> usize {
    lab.ok(&["logs", "a"]).lines().filter(|line| line.contains("bytes from")).count()
}

fn wait_for_answers(lab: &Lab, more_than: usize) {
    wait_until("the running ping gets answers", || answers(lab), |now| *now > more_than);
}

#[test]
fn killed_or_terminated_and_started_again_everything_is_as_before() {
    let mut lab = populated();
    wait_for_answers(&lab, 3);
    let before = everything(&lab);
    for is_killed in [true, false] {
        let processes = ["a", "b", "c"].map(|name| lab.inspect(name).state.pid);
        if is_killed {
            lab.kill9();
        } else {
            assert_eq!(lab.term(), 0, "{}", lab.log());
        }
        assert!(processes.iter().all(|pid| lab.path(format!("/proc/{pid}/ns")).exists()), "they run on");
        lab.start();
        assert_eq!(everything(&lab), before);
        let at_start = answers(&lab);
        wait_for_answers(&lab, at_start + 3);
        lab.wait_until_reaches("b", "c.net");
        assert!(lab.exec_ok("c", &["cat", "/etc/hosts"]).contains("\tbee"));
    }
    // The new daemon has full control of the containers.
    lab.ok(&["network", "disconnect", "net", "b"]);
    lab.assert_cannot_reach("c", "10.6.0.2");
    lab.ok(&["network", "connect", "net", "b"]);
    lab.assert_reaches("c", "b");
    lab.run_idle("d", &[]);
    lab.assert_reaches("d", "a");
}
