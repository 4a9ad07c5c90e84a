# Finds what new releases of the dependencies break, before the pins are raised.
name: Extended tests with the newest dependencies

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  NEWEST: "1"

jobs:
  tests:
    name: ${{ matrix.tiers }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
        tiers: [extended, quick slow, gpu]
    steps:
      - name: Make room for torch and the warm images
        run: rm -rf /unused/*/*
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2 # for the GPU tier's Python
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Install
        run: .ci/programs && .ci/setup dev
      - name: Install for the emulated GPU
        run: .ci/gpu-setup
      - name: Show what differs from the pins
        run: .ci/pin && git -c safe.directory="$PWD" diff --unified=0 .ci
      - name: Test
        if: ${{ !cancelled() }} # the CPU tests also run if a new torch breaks the emulator
        run: .ci/tier ${{ matrix.tiers }}
