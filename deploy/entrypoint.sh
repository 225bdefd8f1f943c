#!/bin/sh
# Usage: primacy-node NODE BUNDLE.tar
#
# The agent rewrites its configuration and certificates, so they must be on the node's volume.
# The bundle is unpacked only at the first start.
set -eu

directory=$(dirname "$PRIMACY_CONFIG")
if [ ! -d "$directory" ]; then
    mkdir -p "$directory.new"
    tar --extract --no-same-owner --file "$2" --directory "$directory.new"
    sync --file-system "$directory.new"
    mv "$directory.new" "$directory"
fi
exec primacy run --config "$PRIMACY_CONFIG" --node "$1"
