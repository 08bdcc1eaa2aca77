on: [push, pull_request]
jobs:
  ci:
    runs-on: ubuntu-latest
    # The checks expect root on Debian 12, with mounts, loop devices and namespaces.
    container:
      image: debian:12
      options: --privileged --init -v /dev:/dev
    steps:
      # `make check` compares with an old commit. Without git, the checkout would have
      # no history. And git distrusts the workspace, which another user owns.
      - run: apt-get update && apt-get install -y git ca-certificates libc6-dev
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with: { fetch-depth: 0 }
      # Debian 12 has neither zig nor GCC 16. That compiler must use the system's libraries.
      - uses: mamba-org/setup-micromamba@v2
      - run: |
          micromamba create -q -y -p /opt/gcc -c conda-forge gcc=16
          printf '#!/bin/sh\nexec /opt/gcc/bin/gcc --sysroot=/ "$@"\n' >/usr/local/bin/gcc
          chmod +x /usr/local/bin/gcc
          ln -s gcc /usr/local/bin/cc
      - run: .ci/run
