# The steps of .ci/run, as parallel jobs.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    container:
      image: python:3.15-bookworm
      # Tests make network namespaces and mounts, and their killed jobs leave orphans to be reaped.
      options: --privileged --init --shm-size=8g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: style and types
            install: .ci/setup dev
            check: .ci/lint && .venv/bin/mypy -p ftrain
          - name: quick tier
            install: .ci/programs && .ci/setup test
            check: .ci/tests
          - name: slow tier
            install: .ci/programs && .ci/setup dev
            check: .ci/tier slow
          - name: GPU tier, emulated
            install: .ci/programs && .ci/gpu-setup
            check: .ci/tier gpu
    steps:
      - name: Make room for torch and the warm images
        run: rm -rf /unused/*/*
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install
        run: ${{ matrix.install }}
      - name: Check
        run: ${{ matrix.check }}
