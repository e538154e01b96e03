# Alert rules for the metrics that vswitchd serves at GET /metrics. Test them with `promtool test rules alerts-test.yml`.
groups:
  - name: vswitch
    rules:
      - alert: VswitchdDown
        expr: up{job="vswitch"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "vswitchd on {{ $labels.instance }} is not responding"
          description: "Containers on this host keep running, but no changes are possible. Run 'systemctl status vswitchd' and check the log."
      - alert: VswitchProblem
        # The two kinds that are left out have alerts of their own.
        expr: vswitch_problems{severity="error", kind!~"port_down|no_quorum"} > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "vswitchd on {{ $labels.instance }} has a problem: {{ $labels.kind }}"
          description: "Containers on this host may be cut off. Run 'vswitchctl doctor' on this host to see the cause and the remedy."
      - alert: VswitchWaiting
        expr: vswitch_problems{severity="warning", kind="waiting"} > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "vswitchd on {{ $labels.instance }} cannot complete an operation, such as restarting a container"
          description: "Run 'vswitchctl info' on this host, and read the reason under 'Waiting'."
      - alert: VswitchLosesFrames
        expr: >-
          sum by (instance, reason) (rate(vswitch_dropped_frames_total{reason=~"queue_full|tap_full|tunnel_too_big|unknown_vtep|underlay_.+|egress_flows"}[5m])) > 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} drops {{ $value | humanize }} frames per second: {{ $labels.reason }}"
          description: "Run 'vswitchctl drops' on this host to see the dropped frames, the cause and the remedy."
      - alert: VswitchPortDown
        # Only the first 1,000 ports of a host have their own series.
        expr: >-
          vswitch_port_up == 0
          or (vswitch_problems{severity="error", kind="port_down"} > 0 unless on (instance) vswitch_port_up == 0)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ if $labels.container }}interface {{ $labels.interface }} of container {{ $labels.container }}{{ else }}an interface{{ end }} on {{ $labels.instance }} is down"
          description: "Run 'vswitchctl port ls' on this host to see the reason."
      - alert: VswitchWorkerBusy
        expr: rate(vswitch_worker_cpu_seconds_total[5m]) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "worker {{ $labels.worker }} on {{ $labels.instance }} is using more than 90% of a CPU"
          description: "Increase vswitchd's --workers, or rate-limit the busiest containers. Run 'vswitchctl stats' to find them."
      - alert: VswitchNoQuorum
        expr: vswitch_cluster_member == 1 and vswitch_cluster_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no cluster leader"
          description: "Overlay networks cannot be changed. Run 'vswitchctl cluster health' to see which nodes are unreachable."
      - alert: VswitchSlowLog
        expr: vswitch_raft_sync_seconds > 0.1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "writing the cluster log to disk on {{ $labels.instance }} takes {{ $value | humanizeDuration }}"
          description: "A slow disk can delay changes in the whole cluster. Check for other programs that write to this disk."
      - alert: VswitchSlowCommits
        expr: rate(vswitch_raft_commit_seconds_sum[15m]) / rate(vswitch_raft_commit_seconds_count[15m]) > 1
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "cluster changes take {{ $value | humanizeDuration }} to commit on leader {{ $labels.instance }}"
          description: "A majority of the voters must write each change to disk. Run 'vswitchctl cluster health' to find a slow disk or node. If there is none, check the network between the nodes."
      - alert: VswitchFewDescriptors
        expr: vswitch_open_descriptors / vswitch_max_descriptors > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "vswitchd on {{ $labels.instance }} is using more than 90% of its file descriptors"
          description: "At the limit, new connections from containers are refused. Raise LimitNOFILE= in the systemd unit."
