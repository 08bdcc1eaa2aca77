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
      - run: apt-get update && apt-get install -y git ca-certificates xz-utils
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with: { fetch-depth: 0 }
      - uses: mlugg/setup-zig@v2
        with: { version: 0.15.2 }
      - run: .ci/run
