name: frr
topology:
  defaults:
    image: quay.io/frrouting/frr:10.5.1
    binds:
      - frr/daemons:/etc/frr/daemons
      - frr/frr.conf:/etc/frr/frr.conf
  nodes:
    r1:
      exec:
        - ip address add 10.0.0.1/32 dev lo
        - ip address add 10.0.12.1/24 dev eth1
        - ip address add 10.0.13.1/24 dev eth2
    r2:
      exec:
        - ip address add 10.0.0.2/32 dev lo
        - ip address add 10.0.12.2/24 dev eth1
        - ip address add 10.0.23.2/24 dev eth2
    r3:
      exec:
        - ip address add 10.0.0.3/32 dev lo
        - ip address add 10.0.13.3/24 dev eth1
        - ip address add 10.0.23.3/24 dev eth2
  links:
    - endpoints: ["r1:eth1", "r2:eth1"]
    - endpoints: ["r1:eth2", "r3:eth1"]
    - endpoints: ["r2:eth2", "r3:eth2"]
