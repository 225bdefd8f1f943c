#!/usr/bin/env bash
# Installs those of the named Debian packages that are missing, without starting their services.
# A temporary policy-rc.d blocks the start; an existing one is restored afterwards.
set -euo pipefail

die() {
    echo "primacy: $*" >&2
    exit 2
}

if ! command -v apt-get >/dev/null; then
    echo "primacy: this is not Debian; install the equivalents of these packages yourself: $*" >&2
    exit 0
fi

missing=()
for package in "$@"; do
    status=$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null || true)
    [ "$status" = installed ] || missing+=("$package")
done
[ ${#missing[@]} -gt 0 ] || exit 0
[ "$(id -u)" = 0 ] || die "run as root, or first: sudo apt-get install --no-install-recommends ${missing[*]}"

PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
exec 9>/run/primacy-install-system.lock
flock 9

policy=/usr/sbin/policy-rc.d
kept=""
restore() {
    rm -f "$policy"
    if [ -n "$kept" ]; then mv "$kept" "$policy"; fi
}
if [ -e "$policy" ] || [ -L "$policy" ]; then
    kept="$policy.primacy-kept"
    mv "$policy" "$kept"
fi
trap restore EXIT
printf '#!/bin/sh\nexit 101\n' >"$policy"
chmod 755 "$policy"

echo "primacy: installing ${missing[*]} (apt), without starting a service"
export DEBIAN_FRONTEND=noninteractive
apt-get -qq update
apt-get -qq -o DPkg::Lock::Timeout=300 install --no-install-recommends -y "${missing[@]}" >/dev/null

# A package enables its own service for the next boot; primacy starts its servers itself.
if [ -d /run/systemd/system ] && command -v systemctl >/dev/null; then
    for package in "${missing[@]}"; do
        for unit in $(dpkg --listfiles "$package" | grep -E '/systemd/system/[^/@]+\.service$'); do
            systemctl disable --quiet "${unit##*/}" || true
        done
    done
fi
