//! The note that suggests `--ports tap` to a host that only runs guests.

vswitch_needs::needs!(Root);

use vswitch_proto::api::{Info, Problem};
use vswitch_tests::wait::wait_until;
use vswitch_tests::{Cluster, Lab};

use super::words;

const FLAG: &str = "`--ports tap`, or set `ports = \"tap\"`";

fn info(lab: &Lab) -> Info {
    lab.http("GET", "/v1/info", "").parsed()
}

fn is_suggested(lab: &Lab) -> bool {
    let shown = lab.ctl(&["info"]);
    assert_eq!(shown.code, 0, "{shown:?}");
    shown.stderr.contains(FLAG)
}

#[test]
fn taps_are_suggested_only_if_guests_gain_and_no_container_loses() {
    let mut cluster = Cluster::joined(2);
    let lab = &mut cluster.labs[0];
    lab.ok(&words("network create -d overlay plain"));
    lab.ok(&words("network create -d overlay -o encrypted secret"));
    lab.ok(&words("network create -o vswitch.fastpath=off slow"));
    wait_until("the VXLAN device is used", || info(lab).data_plane.tunnels, |tunnels| tunnels == "kernel");
    lab.ok(&words("vm add --name local"));
    lab.ok(&words("vm add --name encrypted --net secret"));
    lab.ok(&words("vm add --name stream --net plain --stream"));
    assert!(!is_suggested(lab));

    lab.ok(&words("vm add --name guest --net plain"));
    lab.run_idle("slow", &["--net=slow"]);
    assert!(is_suggested(lab));
    let doctor = || lab.ctl(&["doctor"]);
    wait_until("doctor has the note and succeeds", doctor, |shown| {
        shown.code == 0 && shown.stdout.contains(FLAG)
    });
    assert_eq!(lab.http("GET", "/v1/problems", "").parsed::<Vec<Problem>>(), []);
    let metrics = lab.http("GET", "/metrics", "").body;
    assert!(
        metrics.lines().filter(|line| line.starts_with("vswitch_problems")).all(|line| line.ends_with(" 0"))
    );

    lab.run_idle("fast", &[]);
    assert!(!is_suggested(lab));
    lab.ok(&words("rm -f fast"));
    assert!(is_suggested(lab));

    // Following the advice has the promised effect.
    lab.term();
    lab.sh("echo 'ports = \"tap\"' >/tmp/vswitchd.toml");
    lab.start_with(&["--listen=10.8.0.1", "--node-name=host0", "--config=/tmp/vswitchd.toml"]);
    wait_until("the workers receive VXLAN", || info(lab).data_plane.tunnels, |tunnels| tunnels == "workers");
    assert!(!is_suggested(lab));
}
