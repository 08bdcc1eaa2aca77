on: [push, pull_request]
jobs:
  ci:
    runs-on: ubuntu-latest
    # The checks expect GCC 16 and root on Debian, with mounts, loop devices and namespaces.
    container:
      image: gcc:16-trixie
      options: --privileged --init -v /dev:/dev
    steps:
      # `make check` compares with an old commit, so it needs the history.
      # git distrusts the workspace, which another user owns.
      - run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 }
      # .ci/run uses this to get zig, for which Debian has no package.
      - uses: mamba-org/setup-micromamba@v3
      - run: .ci/run
