# Read before every shell block: strict settings, and the steps that a guide leaves to its reader.
set -aeEuo pipefail
trap 'echo "Exit status $?: $BASH_COMMAND" >&2' ERR
set +a

# Repeats a command until it succeeds.
eventually() {
    local deadline=$((SECONDS + 180))
    until "$@" >/tmp/eventually.log 2>&1; do
        [ $SECONDS -lt $deadline ] || { cat /tmp/eventually.log; return 1; }
        sleep 2
    done
}

# Starts nodes from their bundles, with a directory in place of each host.
start_nodes() {
    local node
    for node; do
        mkdir -p hosts
        cp -rp "bundles/$node" "hosts/$node"
        [ ! -e primacy.seed ] || cp -rp primacy.seed* "hosts/$node"
        primacy run --config "$PWD/hosts/$node/primacy.toml" --node "$node" >"hosts/$node.log" 2>&1 &
    done
}

# Starts a MariaDB server of no cluster in /tmp/NAME, with further options.
start_mariadb() {
    local directory=/tmp/$1
    shift
    install -d -o mysql "$directory"
    mariadb-install-db --no-defaults --user=mysql --datadir="$directory/data" --skip-test-db >/dev/null
    mariadbd --no-defaults --user=mysql --datadir="$directory/data" --socket="$directory/socket" \
        --skip-name-resolve "$@" >"$directory.log" 2>&1 &
    eventually mariadb --socket "$directory/socket" -e 'SELECT 1'
}

# Prints one field of the local cluster, which is started if necessary.
local_cluster() {
    primacy up --json | jq -er ".$1"
}

set -a
