# The tests run on the runner itself: in a container, kubelets get no cgroups to delegate, and containerd
# cannot mount its overlays.
name: run as root
description: Prepares a runner for the tests, with caches, and runs a command as root.
inputs:
  command:
    description: a shell command
    required: true
  cache:
    description: the name of the build cache, which jobs that compile the same code should share
    required: true
  kernels:
    description: the guest kernels that the command needs, as for scripts/kernels.sh
    default: ""
  go:
    description: a version of Go instead of the one in .github/go-version
    default: ""

runs:
  using: composite
  steps:
    - uses: actions/setup-go@b7ad1dad31e06c5925ef5d2fc7ad053ef454303e # v7.0.0
      id: go
      with:
        go-version: ${{ inputs.go }}
        go-version-file: ${{ inputs.go == '' && '.github/go-version' || '' }}
        cache: false # it would share one cache between all jobs
    - name: Cache modules and compiled code
      uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: |
          ~/.cache/go-build
          ~/go/pkg/mod
        key: go-${{ inputs.cache }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('**/go.sum') }}
        restore-keys: go-${{ inputs.cache }}-${{ steps.go.outputs.go-version }}-
    - name: Cache guest kernels, helm and the programs of Kubernetes
      if: inputs.kernels != '' || inputs.cache == 'cluster' || contains(inputs.cache, 'chart')
      uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
      with:
        path: |
          ~/.cache/cnikit/e2e
          ~/.cache/cnikit/helm
          ~/.cache/cnikit/guest/6.12
        key: programs-${{ inputs.cache }}-${{ steps.go.outputs.go-version }}-${{ hashFiles('internal/test/**/go.sum', 'scripts/*.sh') }}
        restore-keys: programs-

    - name: Prepare the runner
      shell: bash
      run: |
        # GitHub promises only 14 GB, which is too little for the modules, the build cache and Kubernetes.
        sudo rm -rf /usr/local/{lib/android,.ghcup} /usr/share/{dotnet,swift} /opt/hostedtoolcache/CodeQL
        sudo apt-get -qq update
        # Ubuntu does not have this package for every kernel. A test fails if it lacks a module.
        sudo apt-get -qq -y install "linux-modules-extra-$(uname -r)" || echo "::warning::no extra modules for $(uname -r)"
        sudo modprobe br_netfilter # the kernel does not load it on demand
        sudo sysctl -w kernel.apparmor_restrict_unprivileged_userns=0
    - name: Fetch the guest kernels, which come from Debian
      if: inputs.kernels != ''
      shell: bash
      env:
        KERNELS: ${{ inputs.kernels }}
      run: |
        mkdir -p ~/.cache/cnikit/guest
        docker run --rm -e KERNELS -e CNIKIT_GUEST_CACHE=/kernels -v ~/.cache/cnikit/guest:/kernels -v "$PWD/scripts:/scripts:ro" \
          debian:trixie sh -c 'apt-get -qq update && apt-get -qq -y install kmod xz-utils && /scripts/kernels.sh $KERNELS'

    - name: Run
      shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        git config --global --add safe.directory '*' # root works in the clone of the runner's user
        sudo --preserve-env env "PATH=$PATH:/usr/sbin:/sbin" "HOME=$HOME" bash -c "$COMMAND"
    - name: Return the caches to the runner's user
      if: always()
      shell: bash
      run: sudo chown -R "$(id -u):$(id -g)" ~/.cache ~/go
