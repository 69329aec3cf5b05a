# Checks the locked dependencies against the RustSec database, which changes without any commit here.
name: advisories
on:
  schedule:
    - cron: "17 5 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check advisories
      - run: cargo deny --locked --manifest-path bindings/python/Cargo.toml check --config deny.toml advisories
