# Uses the released keys that the lab in lab.clab.yml cannot have.
name: routes
routes: auto
topology:
  nodes: {a: {}, b: {}}
  links:
    - endpoints: ["a:eth1", "b:eth1"]
