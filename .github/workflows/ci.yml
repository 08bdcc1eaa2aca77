on: [push, pull_request]
jobs:
  ci:
    runs-on: ubuntu-latest
    # The checks expect root on Debian 12, with mounts, loop devices and namespaces.
    container:
      image: debian:12
      options: --privileged --init -v /dev:/dev
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update && apt-get install -y xz-utils
      - uses: mlugg/setup-zig@v2
        with: { version: 0.15.2 }
      - run: .ci/run
