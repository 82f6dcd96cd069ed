name: Tools of the tests
description: Installs Python, Node.js and Go, and micromamba, with which the tests install their other tools.

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # Only these programs go into PATH. The environment also has others, such as openssl, that would hide Debian's.
    - shell: bash
      run: |
        micromamba create --yes --quiet --prefix /opt/tools --override-channels --channel conda-forge \
          "python=$(<.python-version)" nodejs=26
        ln -s /opt/tools/bin/{python3,node,npm} /usr/local/bin
