name: Bug report
description: Quorate does something other than its manual says, or than etcd does
body:
  - type: markdown
    attributes:
      value: |
        Report a vulnerability as `SECURITY.md` says, not here.
        If data may be damaged, copy the data directory before you try anything else.
        Remove passwords, tokens, keys and values from what you paste.
  - type: textarea
    id: what
    attributes:
      label: What happened, and what did you expect?
      description: If you have tried it, say what etcd does, and which release.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce it
      description: Name the client and its version.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Output of `quorate --version`
      render: text
    validations:
      required: true
  - type: textarea
    id: setup
    attributes:
      label: Setup
      description: The members' flags or configuration, the engine, the file system, and how they are deployed.
  - type: textarea
    id: doctor
    attributes:
      label: Output of `quorate ctl doctor`
      render: text
  - type: textarea
    id: logs
    attributes:
      label: The members' logs around that time
      render: text
