# Compares Cargo.lock with the RustSec database. deny.toml lists the advisories that do not affect Ashlar.
name: Advisories

on:
  push:
    branches: [main]
  pull_request:
  # New advisories appear without a change to the repository.
  schedule:
    - cron: "17 4 * * *"

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - run: cargo install --locked --debug cargo-deny
      - run: cargo deny --locked check advisories
