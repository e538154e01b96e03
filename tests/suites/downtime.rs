//! The manual's table "While vswitchd is down": what continues, pauses and stops. `ROWS` lists the tests of each row.

use std::fs;

use vswitch_tests::pages::root;

mod in_kernel;

/// The beginning of each row's first cell, and the tests that check the row, as `FILE: FUNCTION` below `tests/suites`.
const ROWS: [(&str, &[&str]); 12] = [
    (
        "Between containers on the [fast path]",
        &[
            "fast_path/in_kernel.rs: a_crash_and_a_restart_lose_nothing",
            "downtime/in_kernel.rs: a_long_stop_ends_all_traffic_but_busy_tcp",
        ],
    ),
    ("Forwarded in userspace", &["downtime/in_kernel.rs: traffic_in_userspace_pauses"]),
    ("Virtual machines", &["vms/reconnection.rs: a_card_works_if_its_driver_started_without_the_daemon"]),
    ("Between a [LAN]", &["downtime/in_kernel.rs: traffic_from_a_lan_continues_briefly"]),
    (
        "[Offloaded](gateway.md#kernel-offload) TCP",
        &[
            "gateway/in_kernel.rs: connections_outlive_the_daemon",
            "gateway/clients_in_kernel.rs: connections_of_clients_outlive_the_daemon",
            "downtime/in_kernel.rs: a_long_stop_ends_all_traffic_but_busy_tcp",
        ],
    ),
    (
        "Proxied TCP",
        &[
            "gateway/restarts.rs: a_truncated_download_fails",
            "gateway/restarts.rs: waiting_programs_get_an_error",
        ],
    ),
    (
        "[Offloaded UDP flows]",
        &[
            "gateway/datagrams_in_kernel.rs: a_flow_keeps_its_port_when_the_daemon_is_killed",
            "downtime/in_kernel.rs: a_long_stop_ends_all_traffic_but_busy_tcp",
        ],
    ),
    (
        "Other UDP flows",
        &[
            "downtime/in_kernel.rs: traffic_in_userspace_pauses",
            "systemd/handover.rs: traffic_waits_for_the_next_daemon",
            "cluster_ports.rs: a_udp_client_keeps_receiving_after_its_node_restarts",
        ],
    ),
    (
        "New connections",
        &[
            "gateway/in_kernel.rs: new_connections_wait_for_the_next_daemon",
            "systemd/handover.rs: no_client_is_refused",
            "systemd/handover.rs: stops_and_failures_close_the_ports",
        ],
    ),
    (
        "Connections that another node relays",
        &[
            "long_paths.rs: a_download_continues_or_is_reset_after_a_restart_at_home",
            "gateway/restarts.rs: idle_relayed_connections_continue",
        ],
    ),
    (
        "DNS queries to the gateway",
        &[
            "downtime/in_kernel.rs: traffic_in_userspace_pauses",
            "systemd/handover.rs: traffic_waits_for_the_next_daemon",
        ],
    ),
    ("DNS queries of Docker containers", &["docker/resolver.rs: docker_answers_while_the_daemon_is_down"]),
];

#[test]
fn each_row_of_the_table_has_a_test() {
    let page = include_str!("../../docs/upgrade.md");
    let (_, section) = page.split_once("## While vswitchd is down").unwrap();
    let table = section.lines().skip_while(|line| !line.starts_with("| ---")).skip(1);
    let rows: Vec<&str> = table.map_while(|line| line.strip_prefix("| ")).collect();
    assert_eq!(rows.len(), ROWS.len(), "{rows:#?}");

    for (row, (traffic, tests)) in rows.into_iter().zip(ROWS) {
        assert!(row.starts_with(traffic), "{row}");
        for test in tests {
            let (file, function) = test.split_once(": ").unwrap();
            let source = fs::read_to_string(root().join("tests/suites").join(file)).unwrap();
            assert!(source.contains(&format!("fn {function}(")), "{test} does not exist");
        }
    }
}
