"""Runs a command with a small file system on /tmp."""

SMALL_TMP = 'mount -t tmpfs -o size=4m tmpfs "$0" && TMPDIR="$0" exec "$@"'
