# Tests for alerts.yml. Run `promtool test rules alerts-test.yml` in this directory.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: up{job="vswitch", instance="a"}
        values: 1x5 0x10
      - series: vswitch_dropped_frames_total{instance="a", reason="tap_full"}
        values: 0+600x30
      - series: vswitch_dropped_frames_total{instance="a", reason="egress_isolated"}
        values: 0+600x30
      - series: vswitch_port_up{instance="a", container="web", interface="eth0", network="bridge", port="1"}
        values: 0x30
      - series: vswitch_cluster_member{instance="a"}
        values: 1x30
      - series: vswitch_cluster_has_leader{instance="a"}
        values: 1x20 0x10
      - series: vswitch_raft_commit_seconds_sum{instance="a"}
        values: 0+120x30
      - series: vswitch_raft_commit_seconds_count{instance="a"}
        values: 0+60x30
      - series: vswitch_raft_commit_seconds_sum{instance="b"}
        values: 5x30
      - series: vswitch_raft_commit_seconds_count{instance="b"}
        values: 1x30
      - series: vswitch_problems{instance="a", kind="blocked_vxlan", severity="error"}
        values: 0x5 1x10 0x14
      # A fault that passes, as during an upgrade, raises no alert.
      - series: vswitch_problems{instance="a", kind="tunnels", severity="error"}
        values: 0x8 1x3 0x18
      - series: vswitch_problems{instance="a", kind="encryption", severity="warning"}
        values: 1x30
      - series: vswitch_problems{instance="a", kind="port_down", severity="error"}
        values: 1x30
      - series: vswitch_problems{instance="b", kind="port_down", severity="error"}
        values: 1x30
      - series: vswitch_problems{instance="a", kind="waiting", severity="warning"}
        values: 2x30
    alert_rule_test:
      - eval_time: 10m
        alertname: VswitchProblem
        exp_alerts: []
      - eval_time: 12m
        alertname: VswitchProblem
        exp_alerts:
          - exp_labels: { instance: a, kind: blocked_vxlan, severity: critical }
            exp_annotations:
              summary: "vswitchd on a has a problem: blocked_vxlan"
              description: Containers on this host may be cut off. Run 'vswitchctl doctor' on this host to see the cause and the remedy.
      - eval_time: 17m
        alertname: VswitchProblem
        exp_alerts: []
      - eval_time: 14m
        alertname: VswitchWaiting
        exp_alerts: []
      - eval_time: 15m
        alertname: VswitchWaiting
        exp_alerts:
          - exp_labels: { instance: a, kind: waiting, severity: warning }
            exp_annotations:
              summary: vswitchd on a cannot complete an operation, such as restarting a container
              description: Run 'vswitchctl info' on this host, and read the reason under 'Waiting'.
      - eval_time: 5m
        alertname: VswitchdDown
        exp_alerts: []
      - eval_time: 10m
        alertname: VswitchdDown
        exp_alerts:
          - exp_labels: { job: vswitch, instance: a, severity: critical }
            exp_annotations:
              summary: vswitchd on a is not responding
              description: Containers on this host keep running, but no changes are possible. Run 'systemctl status vswitchd' and check the log.
      - eval_time: 20m
        alertname: VswitchLosesFrames
        exp_alerts:
          - exp_labels: { instance: a, reason: tap_full, severity: warning }
            exp_annotations:
              summary: "a drops 10 frames per second: tap_full"
              description: Run 'vswitchctl drops' on this host to see the dropped frames, the cause and the remedy.
      - eval_time: 6m
        alertname: VswitchPortDown
        exp_alerts:
          - exp_labels:
              { instance: a, container: web, interface: eth0, network: bridge, port: "1", severity: warning }
            exp_annotations:
              summary: interface eth0 of container web on a is down
              description: Run 'vswitchctl port ls' on this host to see the reason.
          - exp_labels: { instance: b, kind: port_down, severity: warning }
            exp_annotations:
              summary: an interface on b is down
              description: Run 'vswitchctl port ls' on this host to see the reason.
      - eval_time: 20m
        alertname: VswitchNoQuorum
        exp_alerts: []
      - eval_time: 24m
        alertname: VswitchNoQuorum
        exp_alerts:
          - exp_labels: { instance: a, severity: critical }
            exp_annotations:
              summary: a has no cluster leader
              description: Overlay networks cannot be changed. Run 'vswitchctl cluster health' to see which nodes are unreachable.
      - eval_time: 25m
        alertname: VswitchSlowCommits
        exp_alerts:
          - exp_labels: { instance: a, severity: warning }
            exp_annotations:
              summary: cluster changes take 2s to commit on leader a
              description: A majority of the voters must write each change to disk. Run 'vswitchctl cluster health' to find a slow disk or node. If there is none, check the network between the nodes.
