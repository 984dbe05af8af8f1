# Functions that install the outside programs of .ci/run on Debian or Ubuntu, unless they are on PATH.
# Downloads go to the directory $scratch.

PATH="$PATH:$scratch/usr/bin:$scratch/kubernetes/bin:$scratch/actionlint/bin"
PATH="$PATH:$scratch/openapi/node_modules/.bin"

have() { hash "$@" 2>/dev/null; }

apt_get() {
    [ -n "${apt_updated:-}" ] || timeout 120 apt-get -qq update
    apt_updated=1
    DEBIAN_FRONTEND=noninteractive timeout 900 env -C "$scratch" apt-get -qq "$@"
}

# Extract only the programs, because installing the package would start a server.
extract() {
    apt_get download "$1"
    dpkg-deb --fsys-tarfile "$scratch/$1"_*.deb | tar -x -C "$scratch" ./usr/bin
}

from_conda() {
    timeout 600 micromamba create -q -y -p "$scratch/$1" -c conda-forge "${@:2}"
}

# Install it in $scratch/python. One on PATH might be private to root.
install_python() {
    [ -d "$scratch/python" ] || from_conda python "python=$python_version"
}

# Debian's build is too old.
install_node() {
    have node npm && [[ "$(node --version)" == v26.* ]] && return
    from_conda nodejs nodejs=26
    PATH="$scratch/nodejs/bin:$PATH"
}

install_actionlint() {
    have actionlint || from_conda actionlint actionlint=1.7
}

# The tests find these packages through NODE_PATH.
install_node_sdk() {
    timeout 300 npm install --prefix "$scratch/node" --ignore-scripts --no-audit --no-fund \
        openai@7.83.0 @grpc/grpc-js@1.14.7 @grpc/proto-loader@0.8.1 typescript@7.1.2 @types/node@26.6.13 \
        openapi-fetch@0.17.0
    # The generator needs an older TypeScript than the one that checks its output.
    timeout 300 npm install --prefix "$scratch/openapi" --ignore-scripts --no-audit --no-fund openapi-typescript@7.13.0
    export NODE_PATH="$scratch/node/node_modules"
}

# Debian's build reads its templates from a fixed path.
install_alertmanager() {
    local templates=/usr/share/prometheus/alertmanager
    if ! have prometheus-alertmanager || [ ! -e "$templates/default.tmpl" ]; then
        extract prometheus-alertmanager
        dpkg-deb --fsys-tarfile "$scratch"/prometheus-alertmanager_*.deb | tar -x -C / ".$templates"
    fi
}

install_servers() {
    if [ "$EUID" != 0 ]; then
        echo ".ci/run: installing servers and creating network namespaces needs root;" \
            "use sudo, or run ./scripts/test --all, which skips what is missing" >&2
        exit 2
    fi
    have prometheus promtool || extract prometheus
    have promtool || extract promtool # Newer distributions package it separately.
    install_alertmanager
    have etcd || extract etcd-server

    # These need shared libraries, so install them fully.
    local packages=()
    have systemd-analyze || packages+=(systemd)
    have redis-server || packages+=(redis-server)
    have chromium || packages+=(chromium)
    have jq || packages+=(jq)
    have curl || packages+=(curl)
    have pgrep ps || packages+=(procps)
    have shellcheck || packages+=(shellcheck)
    have busybox || packages+=(busybox)
    have ip || packages+=(iproute2)
    have haproxy || packages+=(haproxy)
    have make || packages+=(make)
    have parallel || packages+=(parallel)
    have faketime || packages+=(faketime)
    compgen -G '/usr/lib/postgresql/*/bin/initdb' >/dev/null || packages+=(postgresql)
    [ ${#packages[@]} = 0 ] || apt_get install -y --no-install-recommends "${packages[@]}"
    install_node
    install_node_sdk

    have kube-apiserver kubectl helm ||
        from_conda kubernetes kubernetes-server=1.34.3 kubernetes-client=1.34.3 kubernetes-helm
}
