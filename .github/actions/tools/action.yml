name: Tools of the tests
description: Installs Python, Node.js and Go, and micromamba, with which the tests install their other tools.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    # Only these programs go into PATH. The environment also has others, such as openssl, that would hide Debian's.
    - shell: bash
      run: |
        micromamba create --yes --quiet --prefix /opt/tools --override-channels --channel conda-forge \
          "python=$(<.python-version)" nodejs=26 go-nocgo=1.27
        ln -s /opt/tools/bin/{python3,node,npm,go} /usr/local/bin
