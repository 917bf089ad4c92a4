name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write

jobs:
  files:
    runs-on: ubuntu-latest
    # The images are installed with mounts and an emulator of their own.
    container: {image: "rust:1.100-bookworm", options: --privileged}
    steps:
      - uses: actions/checkout@v4
      - uses: azure/setup-helm@v4
      - run: scripts/release
      - run: test -e "target/release-files/penstock-${GITHUB_REF_NAME#v}.tgz"
      - uses: softprops/action-gh-release@v2
        with: {draft: true, files: target/release-files/*}
