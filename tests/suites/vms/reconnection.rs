//! A guest whose driver starts while vswitchd is not running.

use vswitch_tests::Lab;
use vswitch_tests::guest::{self, Guest};
use vswitch_tests::wait::wait_until;

use super::words;

#[test]
fn a_card_works_if_its_driver_started_without_the_daemon() {
    if !guest::is_available() {
        return;
    }
    let mut lab = Lab::new();
    lab.ok(&words("vm add --name vm"));
    lab.run_idle("c", &[]);
    let options = lab.ok(&words("vm options vm --memory 192m"));
    let (backend, card) = options.trim().rsplit_once(" -device ").unwrap();
    let (own, other) = (lab.address("vm", "bridge"), lab.address("c", "bridge"));
    let mut guest = Guest::boot(&lab, &[], backend);
    lab.kill9();
    wait_until(
        "QEMU notices",
        || guest.monitor("info chardev"),
        |all| all.contains("disconnected:unix:/run"),
    );
    guest.monitor(&format!("device_add {card}"));
    guest.eventually(&format!("ip link set eth0 up && ip address replace {own}/16 dev eth0"));
    lab.start();
    guest.eventually(&format!("ping -c 1 -W 1 {other}"));
    guest.sh("seq 30000 >/tmp/large; httpd -h /tmp");
    let large = lab.exec_ok("c", &["busybox", "wget", "-qO-", &format!("http://{own}/large")]);
    assert_eq!(large.lines().count(), 30_000);
}
