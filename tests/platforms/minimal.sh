#!/usr/bin/env bash
# Build a minimal Debian stable that has only what the README asks for. `make test-minimal` calls this script.
#
# Usage, as root on Debian, from the root of a clone: tests/platforms/minimal.sh FOLDER
# Afterward, `FOLDER/run COMMAND ...` runs a command there as an ordinary user, in a copy of the clone whose path has a
# space. A second call keeps the system and the user's download caches, and replaces that copy. It takes 9 GB.
set -euo pipefail
folder=$(realpath --canonicalize-missing "${1:?usage: $0 FOLDER}")
root=$folder/root
project="/home/user/My Projects/flowdistill"
packages=make,python3,python3-venv,ca-certificates

check_host() {
    if [[ $EUID != 0 || ! -f /etc/debian_version ]] || ! unshare --mount true; then
        echo "The minimal system needs root on Debian or Ubuntu, and the permission to mount." >&2
        exit 1
    fi
    if [[ -e $root && ! -f $folder/debootstrap.log ]]; then
        echo "$root exists, but is not from this script. Choose another folder." >&2
        exit 1
    fi
    if ! command -v debootstrap > /dev/null || [[ ! -d /usr/share/doc/debian-archive-keyring ]]; then
        export DEBIAN_FRONTEND=noninteractive
        apt-get -o DPkg::Lock::Timeout=600 update
        apt-get -o DPkg::Lock::Timeout=600 install --yes --no-install-recommends debootstrap debian-archive-keyring
    fi
}

install_system() {
    mkdir -p "$folder"
    rm -rf --one-file-system "$root"
    # debootstrap mounts /proc. In a namespace of its own, it leaves no mount behind even if it is killed.
    if ! unshare --mount debootstrap --variant=minbase --include=$packages stable "$root" > "$folder/debootstrap.log"; then
        tail "$folder/debootstrap.log" >&2
        exit 1
    fi
    chroot "$root" useradd --create-home user
}

# A real machine would have its own settings for the network.
copy_network_settings() {
    for file in /etc/resolv.conf /etc/hosts /etc/pip.conf /etc/uv/uv.toml /etc/ssl/certs/ca-certificates.crt; do
        if [[ -f $file ]]; then
            install -D --mode 644 $file "$root$file"
        fi
    done
}

# Copy the files as a ZIP archive of the repository has them, but with the uncommitted changes.
copy_project() {
    rm -rf --one-file-system "$root$project"
    mkdir -p "$root$project"
    git ls-files -z --cached --others --exclude-standard |
        tar --create --null --files-from - --ignore-failed-read |
        tar --extract --directory "$root$project"
    chroot "$root" chown -R user:user "$(dirname "$project")"
}

write_launcher() {
    printf '#!/usr/bin/env bash\nproject=%q\n' "$project" > "$folder/run"
    cat >> "$folder/run" << 'END'
root=$(dirname "$(realpath "$0")")/root
# The user gets the variables of a fresh login, and those with which this machine reaches the package index and the Hub.
variables=(HOME=/home/user USER=user PATH=/usr/bin:/bin TERM=xterm)
for name in SSL_CERT_FILE REQUESTS_CA_BUNDLE PIP_CERT; do
    variables+=("$name=/etc/ssl/certs/ca-certificates.crt")
done
for name in $(compgen -e | grep -iE '_proxy$|^(PIP_INDEX_URL|UV_DEFAULT_INDEX|HF_ENDPOINT|HF_HUB_DISABLE_XET|.*_TIMEOUT)$'); do
    variables+=("$name=${!name}")
done
# The mounts exist only in this namespace, so the folder can be deleted afterward.
exec unshare --mount bash -ec '
    mount -t proc proc "$0/proc"
    mount --rbind /dev "$0/dev"
    mount --rbind /sys "$0/sys"
    exec chroot --userspec=user:user "$0" "$@"' "$root" env -i -C "$project" "${variables[@]}" "$@"
END
    chmod +x "$folder/run"
}

check_host
[[ -d $root/home/user ]] || install_system
copy_network_settings
copy_project
write_launcher
