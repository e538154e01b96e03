name: Bug report
description: Report something that does not work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Do not report vulnerabilities here; see SECURITY.md. The output requested below contains host names, container names and
        addresses, so remove anything private. Never post join tokens.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Describe what you expected and what happened instead.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: List the commands that you ran, with their output.
      render: console
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Version
      description: Paste the output of `vswitchctl version`.
      render: text
    validations:
      required: true
  - type: textarea
    id: doctor
    attributes:
      label: Diagnostics
      description: Paste the output of `vswitchctl doctor`, even if it is an error. The command changes nothing.
      render: text
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: >
        Name your distribution, kernel (`uname -r`), container runtime and firewall. Say whether vswitchd runs as root, and how many
        hosts are in the cluster.
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: Daemon log
      description: Paste the relevant lines from `journalctl -u vswitchd`. Add `--user` for a rootless daemon.
      render: text
