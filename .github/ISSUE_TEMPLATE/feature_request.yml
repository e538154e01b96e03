name: Feature request
description: Suggest a new feature or an improvement.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What are you trying to do?
      description: Describe your use case, and why vswitch does not support it today.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: Proposed solution
      description: Show the commands or options that you would like to use. If another tool has this feature, name the tool.
  - type: textarea
    id: alternatives
    attributes:
      label: Workarounds
      description: Describe any workarounds or alternatives that you have tried.
