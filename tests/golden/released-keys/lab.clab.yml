# Uses every released key of a topology file. tests/suites/reference/released.rs checks this lab, but nothing starts it.
# Each release adds its new keys. Never remove one.
name: keys
prefix: released
encrypted: true
mgmt:
  network: keys
  driver: vswitch
  bridge: br-keys
  mtu: 1400
  ipv4-subnet: 172.30.0.0/24
  ipv4-gw: 172.30.0.1
  ipv4-range: 172.30.0.128/25
  ipv6-subnet: fd00:30::/64
  ipv6-gw: fd00:30::1
  ipv6-range: fd00:30::100/120
topology:
  defaults:
    restart-policy: always
  kinds:
    linux:
      labels: {team: a}
  groups:
    servers:
      env: {B: "2"}
  nodes:
    a:
      kind: linux
      group: servers
      type: server
      position: 0,0
      image: alpine
      image-pull-policy: never
      runtime: docker
      privileged: false
      cap-add: [NET_ADMIN]
      devices: [/dev/null]
      cgroup-parent: labs
      cgroupns-mode: private
      cpu-set: "0"
      pid-mode: host
      security-opts: [no-new-privileges]
      shm-size: 64MB
      entrypoint: sleep
      cmd: "1000"
      env-files: [node.env]
      user: root
      hostname: a
      binds: ["node.env:/node.env:ro"]
      ports: ["8080:80"]
      sysctls: {net.ipv4.ip_forward: 0}
      memory: 64MB
      cpu: 1
      exec: ["true"]
      mgmt-ipv4: 172.30.0.2
      mgmt-ipv6: fd00:30::2
      aliases: [first]
      dns: {servers: [192.0.2.53], search: [example.com], options: ["ndots:1"]}
      healthcheck: {test: [CMD, "true"], start-period: 1, interval: 1, timeout: 1, retries: 1}
    b:
      rootfs: /
      network-mode: none
      startup-delay: 1
      stages:
        create:
          wait-for: [{node: a, stage: healthy}]
        create-links:
          exec: [{command: "true", target: host, phase: on-exit}]
        configure: {exec: [{command: "true"}]}
        exit: {exec: [{command: "true"}]}
        healthy: {exec: [{command: "true"}]}
      healthcheck: {test: [CMD-SHELL, "true"]}
    c:
      host: host2
    guest:
      kind: vm
      disk: disk
      disk-size: 1GB
      nic: e1000
      kvm: false
      startup-config: |
        #cloud-config
        hostname: guest
    switch: {kind: bridge}
    ovs: {kind: ovs-bridge}
    existing: {kind: ext-container}
  links:
    - type: veth
      endpoints: ["a:eth1", "b:eth1"]
      mtu: 1500
      labels: {team: a}
      vars: {cost: 1}
      ipv4: [10.0.1.1/24, ""]
      ipv6: ["fd00:1::1/64", "fd00:1::2/64"]
      netem:
        delay: 20ms
        jitter: 1ms
        jitter-reorders: true
        loss: 1
        loss-burst: 2
        corruption: 1
        duplicate: 1
        reorder: 1
        rate: 10mbit
        limit: 100
        seed: 1
        rules: [{to: [10.0.3.0/24], delay: 45ms}]
    - endpoints:
        - {node: a, interface: eth2, mac: "02:00:00:00:00:01", labels: {team: a}, vars: {cost: 1}, netem: {schedule: schedule}}
        - {node: b, interface: eth2, ipv4: 10.0.2.2/24, ipv6: "fd00:2::2/64", netem: {trace: trace, codel: true, codel-target: 5ms, codel-interval: 100ms}}
      mtu: 1500
    - {endpoints: ["a:eth3", "c:eth1"], mtu: 1300, netem: {rate: 10mbit, queue: 64kb}}
    - endpoints: ["guest:eth1", "switch:p1"]
    - endpoints: ["existing:eth1", "ovs:p1"]
    - {type: dummy, endpoint: {node: a, interface: eth4}}
    - {type: host, endpoint: {node: a, interface: eth5}, host-interface: keys0}
    - {type: macvlan, endpoint: {node: a, interface: eth6}, host-interface: eth0, mode: bridge}
