name: Something is wrong
description: A lock that was lost, held twice, never came, or an error that misleads
body:
  - type: textarea
    attributes:
      label: What happened, and what did you expect?
      description: The full error, formatted with `{:?}`. Remove any private names and addresses first.
    validations:
      required: true
  - type: input
    attributes:
      label: Crates, their versions, and the version of Rust
      placeholder: lock-etcd 0.1.0, rustc 1.95.0
    validations:
      required: true
  - type: input
    attributes:
      label: Servers
      description: Their version, how many they are, what lies between them and you.
      placeholder: etcd 3.5.28, three members, a TCP load balancer before them
  - type: textarea
    attributes:
      label: A program that shows it
      render: rust
  - type: textarea
    attributes:
      label: The log of the crate (`RUST_LOG=lock_core=debug,lock_etcd=debug`), around the time
      render: text
